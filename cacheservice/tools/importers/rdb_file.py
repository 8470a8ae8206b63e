"""Checks an RDB file of Redis or Valkey, and lists its keys."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from typing import BinaryIO, Final, NamedTuple

from crcmod import mkCrcFun

from cacheservice.tools.importers.rdb_reader import RdbReader, UnreadableRdb
from cacheservice.tools.importers.rdb_shapes import Shape, dialect, skip

_TITLE: Final = re.compile(rb"(?:[^\x00-\x08\n]*\n)*?(REDIS(\d{4})|VALKEY\d{3})")
"""Lines before it are messages that were redirected with the data, such as redis-cli's about passwords."""
_AFTER_THE_END: Final = re.compile(rb"([0-9a-f]{40})?([ -~]{10,}\n)*")
"""The marker that `redis-cli --rdb -` cannot cut off a pipe, and its last messages."""
_HEAD_BYTES: Final = 4_096
_TITLE_BYTES: Final = 9
_FIRST_WITH_CHECKSUM: Final = 5
_CHECKSUM_BYTES: Final = 8
_PIECE_BYTES: Final = 1024 * 1024
_END: Final = 255
_DATABASE: Final = 254
_EXPIRES_SECONDS: Final = 253
_EXPIRES_MS: Final = 252
_ABOUT: Final = 250
_SLOT: Final = 244

_crc = mkCrcFun(0x1AD93D23594C935A9, initCrc=0, rev=True)
"""CRC-64 with the polynomial of David T. Jones."""


class UnknownRdbType(UnreadableRdb):
    """The file has a type that this version does not know. It need not be damaged."""


class RdbLayout(NamedTuple):
    """Where a file has its RDB data, and what that tells about the file."""

    start: int
    end: int
    values: Mapping[int, tuple[str, Shape]]
    """The names and shapes of its types."""
    has_commands: bool
    """Whether commands follow the end, as in an AOF."""
    is_base: bool
    """Whether it was written as the base of an appendonlydir."""
    is_of_a_cluster: bool
    """Known from Redis 7.4 and Valkey 8 on."""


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


def has_title(head: bytes) -> bool:
    """Whether a file that begins with these bytes has RDB data."""
    return _TITLE.match(head) is not None


def check(file: BinaryIO) -> RdbLayout:
    """Reads all of the RDB data, and compares its checksum unless it has none.

    Raises UnreadableRdb if the file is damaged or incomplete, so that nothing of it is imported.
    """
    file.seek(0)
    if not (title := _TITLE.match(file.read(_HEAD_BYTES))):
        raise UnreadableRdb("this is no RDB file")
    start = file.seek(title.start(1))
    reader = RdbReader(file)
    about: dict[bytes, bytes | None] = {}
    try:
        for key in keys_of(reader, about.__setitem__):
            skip(reader, key.shape)
        size = reader.position - start
        has_checksum = not title[2] or int(title[2]) >= _FIRST_WITH_CHECKSUM
        expected = int.from_bytes(reader.take(_CHECKSUM_BYTES), "little") if has_checksum else 0
        if expected and _checksum(file, start, size) != expected:
            raise UnreadableRdb("its checksum is wrong")
        end = file.seek(reader.position)
        rest = file.read(_HEAD_BYTES)
        has_commands = rest.startswith((b"*", b"#"))
        if not has_commands and (len(rest) == _HEAD_BYTES or not _AFTER_THE_END.fullmatch(rest)):
            raise reader.error("other data follows its end")
    except UnknownRdbType:
        raise
    except UnreadableRdb as error:
        has_passed_a_terminal = title[0].endswith(b"\r\n" + title[1])
        hint = " (a terminal has changed it: use kubectl or docker exec without -t)" * has_passed_a_terminal
        raise UnreadableRdb(f"the file is damaged or incomplete: {error}{hint}") from None
    values, _ = dialect(is_valkey=not title[2])
    return RdbLayout(start, end, values, has_commands, about.get(b"aof-base") == b"1", b"slot-info" in about)


def _checksum(file: BinaryIO, start: int, size: int) -> int:
    file.seek(start)
    found = 0
    while piece := file.read(min(size, _PIECE_BYTES)):
        found = _crc(piece, found)
        size -= len(piece)
    return found


def keys_of(
    reader: RdbReader, note: Callable[[bytes, bytes | None], None] = lambda *_: None
) -> Iterator[RdbKey]:
    """Yields all keys, from the beginning of the file on. Before the next one, the value has to be read or
    skipped. `note` gets the name and value of each field about the server. Raises UnreadableRdb."""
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
        elif first == _ABOUT:
            note(reader.string_up_to(_HEAD_BYTES) or b"", reader.string_up_to(_HEAD_BYTES))
        elif first in records:
            if first == _SLOT:
                note(b"slot-info", None)  # As Valkey calls it.
            skip(reader, records[first])
        else:
            raise UnknownRdbType(
                f"type {first} is unknown, at byte {reader.position}: the file may be of a later version;"
                " import from the server instead"
            )
