"""Reads an RDB file of Redis or Valkey."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from crcmod import mkCrcFun

from cacheservice.clock import Clock
from cacheservice.importers.packing import Unfit
from cacheservice.importers.rdb_collections import COLLECTION_TYPES, read_collection
from cacheservice.importers.rdb_reader import RdbReader, UnreadableRdb
from cacheservice.importers.rdb_shapes import Shape, dialect, skip
from cacheservice.importers.source import (
    MAX_BATCH_BYTES,
    MAX_SOURCE_VALUE_BYTES,
    TOO_LARGE,
    KeyBatch,
    Position,
    Selects,
    SourceFailed,
    SourceValue,
)
from cacheservice.importers.tally import KeyTally

MAX_PASSED: Final = 100_000
"""Maximum number of keys without a value to import after which there is a batch all the same."""

_TITLE: Final = re.compile(rb"REDIS\d{4}|VALKEY\d{3}")
_TITLE_BYTES: Final = 9
_CHECKSUM_BYTES: Final = 8
_PIECE_BYTES: Final = 1024 * 1024
_END: Final = 255
_DATABASE: Final = 254
_EXPIRES_SECONDS: Final = 253
_EXPIRES_MS: Final = 252

_crc = mkCrcFun(0x1AD93D23594C935A9, initCrc=0, rev=True)
"""CRC-64 with the polynomial of David T. Jones."""


class RdbSource:
    """The strings and collections of one database in the file.

    A position is the number of keys before it, and is good for as long as the file does not change.
    """

    def __init__(self, path: Path, selects: Selects, clock: Clock, page: int, database: int = 0) -> None:
        """`page` is the maximum number of keys in a batch. Raises SourceFailed if there is no such file."""
        self._selects = selects
        self._clock = clock
        self._page = page
        self._database = database
        try:
            self._file = path.open("rb")
            status = os.fstat(self._file.fileno())
        except OSError as error:
            raise SourceFailed(f"it cannot be read: {error.strerror}") from None
        self._size = status.st_size
        self._stamp = [status.st_size, status.st_mtime_ns]
        self._reader: RdbReader | None = None
        self.other_databases: Counter[int] = Counter()

    def batches(self, start: Position | None) -> Iterator[KeyBatch]:
        check(self._file)
        self._reader = reader = RdbReader(self._file)
        done = start["keys"] if start and start["file"] == self._stamp else 0
        # The beginning of 1970, by Clock.now_ms.
        epoch = self._clock.now_ms() - self._clock.wall_ms()
        values: dict[bytes, SourceValue] = {}
        tally, size, number = KeyTally(), 0, 0
        for number, key in enumerate(keys_of(reader), 1):
            expires_ms = epoch + key.expires_ms if key.expires_ms else 0
            if key.database != self._database:
                self.other_databases[key.database] += 1
                skip(reader, key.shape)
            elif number <= done or not self._is_wanted(key, expires_ms, tally):
                skip(reader, key.shape)
            elif key.kind != "string":
                if packed := self._collection(reader, key, tally):
                    values[key.name] = SourceValue(packed, expires_ms, is_collection=True)
                    size += len(packed)
            elif (value := reader.string_up_to(MAX_SOURCE_VALUE_BYTES)) is None:
                tally.leave_out(TOO_LARGE, key.name)
            else:
                values[key.name] = SourceValue(value, expires_ms)
                size += len(value)
            if len(values) == self._page or size >= MAX_BATCH_BYTES or number % MAX_PASSED == 0:
                yield self._batch(values, tally, number)
                values, tally, size = {}, KeyTally(), 0
        yield self._batch(values, tally, number)

    def progress(self) -> float:
        return self._reader.position / self._size if self._reader else 0

    def close(self) -> None:
        self._file.close()

    def _is_wanted(self, key: RdbKey, expires_ms: int, tally: KeyTally) -> bool:
        """Whether the value is to be read. Otherwise counts the key."""
        if not self._selects(key.name):
            tally.not_selected += 1
        elif key.kind != "string" and key.value_type not in COLLECTION_TYPES:
            tally.leave_out(key.kind, key.name)
        elif 0 != expires_ms <= self._clock.now_ms():
            tally.gone += 1
        else:
            return True
        return False

    def _collection(self, reader: RdbReader, key: RdbKey, tally: KeyTally) -> bytes:
        """Reads the key's collection. If there is nothing to import, counts the key and returns no bytes."""
        start = reader.position
        try:
            packed = read_collection(reader, key.value_type, self._clock.wall_ms())
        except Unfit as reason:
            tally.leave_out(str(reason), key.name)
            reader.go_to(start)
            skip(reader, key.shape)
            return b""
        if not packed:
            tally.gone += 1
        return packed

    def _batch(self, values: dict[bytes, SourceValue], tally: KeyTally, number: int) -> KeyBatch:
        return KeyBatch(list(values), partial(_some_of, values), tally, {"file": self._stamp, "keys": number})


class RdbKey(NamedTuple):
    """What an RDB file has before a value."""

    name: bytes
    value_type: int
    kind: str
    """The name of its type."""
    shape: Shape
    database: int
    expires_ms: int
    """When it expires, in milliseconds since 1970; 0 for never."""


def check(file: BinaryIO) -> None:
    """Reads the whole file and compares its checksum, unless it has none. Then goes back to the beginning.

    Raises UnreadableRdb if the file is damaged or incomplete, so that nothing of it is imported.
    """
    title = file.read(_TITLE_BYTES)
    left = file.seek(0, os.SEEK_END) - _CHECKSUM_BYTES
    if not _TITLE.fullmatch(title) or left < _TITLE_BYTES:
        raise UnreadableRdb("this is no RDB file")
    file.seek(left - 1)
    # A file that is cut off after eight zeros would otherwise pass for one without a checksum.
    if file.read(1)[0] != _END:
        raise UnreadableRdb("the file is damaged or incomplete: its end is missing")
    expected = int.from_bytes(file.read(_CHECKSUM_BYTES), "little")
    file.seek(0)
    found = 0
    while expected and (piece := file.read(min(left, _PIECE_BYTES))):
        found = _crc(piece, found)
        left -= len(piece)
    if found != expected:
        raise UnreadableRdb("the file is damaged or incomplete: its checksum is wrong")
    file.seek(0)


def keys_of(reader: RdbReader) -> Iterator[RdbKey]:
    """Yields all keys, from the beginning of the file on. Before the next one, the value has to be read or
    skipped. Raises UnreadableRdb."""
    values, records = dialect(is_valkey=reader.take(_TITLE_BYTES).startswith(b"VALKEY"))
    database = expires_ms = 0
    while (first := reader.byte()) != _END:
        if first in values:
            kind, shape = values[first]
            yield RdbKey(reader.string(), first, kind, shape, database, expires_ms)
            expires_ms = 0
        elif first == _EXPIRES_MS:
            expires_ms = int.from_bytes(reader.take(8), "little", signed=True)
        elif first == _EXPIRES_SECONDS:
            expires_ms = int.from_bytes(reader.take(4), "little", signed=True) * 1_000
        elif first == _DATABASE:
            database = reader.length()
        elif first in records:
            skip(reader, records[first])
        else:
            raise reader.error(
                f"type {first} is unknown: the file may be of a later version; import from the server instead"
            )


def _some_of(values: dict[bytes, SourceValue], keys: list[bytes]) -> dict[bytes, SourceValue]:
    return {key: values[key] for key in keys}
