"""Reads the files of Redis and Valkey: an RDB file, a single AOF, or an appendonlydir.

All files are checked, and their commands replayed, before the first entry is imported.
"""

from __future__ import annotations

import gzip
import os
import re
import sqlite3
import stat
import zlib
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, BinaryIO, Final, NamedTuple

from xxhash import xxh3_64

from cacheservice.clock import Clock
from cacheservice.tools.importers.aof import (
    AofReader,
    AofReplay,
    Keyspace,
    LeftOut,
    RdbReference,
    StoredKey,
    listed_files,
    manifest_of,
)
from cacheservice.tools.importers.packing import Pieces, UnsupportedValue
from cacheservice.tools.importers.rdb import (
    RdbLayout,
    RdbReader,
    UnreadableRdb,
    check,
    has_rdb_magic,
    keys_of,
    packed_elements,
    read_elements,
    read_packed,
    skip,
)
from cacheservice.tools.importers.source import (
    MAX_BATCH_BYTES,
    KeyBatch,
    KeyFilter,
    Position,
    SourceFailed,
    SourceValue,
    collection_value,
)
from cacheservice.tools.importers.tally import KeyTally

MAX_SCANNED_KEYS: Final = 100_000
"""Number of keys after which a batch is yielded even if it is empty, so that progress is reported."""
STANDARD_INPUT: Final = Path("-")

_PIECE_BYTES: Final = 1024 * 1024
_HEAD_BYTES: Final = 4_096
_GZIP: Final = b"\x1f\x8b"
_COMMANDS: Final = re.compile(rb"(#[^\n]*\n)*\*\d+\r\n")
_PART_OF_AN_AOF: Final = re.compile(r"\.\d+\.(base\.(aof|rdb)|incr\.aof)(\.gz)?$")

_Read = Callable[[RdbReader, int, str], Any]


class _FileKey(NamedTuple):
    database: int
    name: bytes
    expires_ms: int
    """Expiry time in milliseconds since 1970; 0 for never."""
    read: Callable[[], Any]
    """Loads the value: a bytearray, a collection, its Pieces, or LeftOut."""


class FileSource:
    """Import source that reads one Redis database from an RDB file or an AOF.

    A position is a count of keys already read. It is valid until the files change.
    """

    def __init__(self, path: Path, selects: KeyFilter, clock: Clock, page: int, database: int = 0) -> None:
        """Opens the files, or raises SourceFailed.

        `path` is a plain or gzipped file, a pipe, "-" for standard input, an appendonlydir or its manifest.
        `page` is the maximum number of keys per batch.
        """
        self.other_databases: Counter[int] = Counter()
        """Number of selected keys in each database that is not imported."""
        self.gaps: list[str] = []
        self.warnings: list[str] = []
        self._path = path
        self._selects = selects
        self._clock = clock
        self._page = page
        self._database = database
        self._fingerprint: list[int] = []
        self._progress = 0.0
        with _file_errors(), ExitStack() as opened:
            self._manifest = manifest_of(path)
            paths = listed_files(self._manifest) if self._manifest else [path]
            # Open all files now: a running server deletes them when it rewrites its AOF.
            self._files = [(each.name, opened.enter_context(self._open(each))) for each in paths]
            self._opened = opened.pop_all()

    def batches(self, start: Position | None) -> Iterator[KeyBatch]:
        with _file_errors():
            keys = self._keys()
            done = start["keys"] if start and start["file"] == self._fingerprint else 0
            # The beginning of 1970, by Clock.now_ms.
            epoch = self._clock.now_ms() - self._clock.wall_ms()
            values: dict[bytes, SourceValue] = {}
            tally, size, number = KeyTally(), 0, 0
            for number, key in enumerate(keys, 1):
                if key.database != self._database:
                    if self._selects(key.name):
                        self.other_databases[key.database] += 1
                elif number > done and (found := self._value(key, epoch, tally)):
                    values[key.name] = found
                    size += found.size
                if len(values) == self._page or size >= MAX_BATCH_BYTES or number % MAX_SCANNED_KEYS == 0:
                    yield self._batch(values, tally, number)
                    values, tally, size = {}, KeyTally(), 0
            self._progress = 1.0
            yield self._batch(values, tally, number)

    def progress(self) -> float:
        return self._progress

    def close(self) -> None:
        self._opened.close()

    def _open(self, path: Path) -> BinaryIO:
        if path == STANDARD_INPUT:
            if os.isatty(0):
                raise SourceFailed("the standard input is a terminal, not a file or a pipe")
            return os.fdopen(os.dup(0), "rb")
        try:
            return path.open("rb")
        except OSError as error:
            subject = f"{path.name}, which the manifest lists," if self._manifest else "it"
            raise SourceFailed(f"{subject} cannot be read: {error.strerror}") from None

    def _keys(self) -> Iterator[_FileKey]:
        """Checks all files, and returns the keys that a server has after it has loaded them."""
        (name, first), *increments = [(name, self._seekable(file)) for name, file in self._files]
        head = first.read(_HEAD_BYTES)
        first.seek(0)
        layout = None
        # An AOF may have no command yet.
        if not (_COMMANDS.match(head) or (not head and self._manifest)):
            if not has_rdb_magic(head):
                raise UnreadableRdb(f"this is not an RDB file or an AOF{_format_hint(head)}")
            with self._errors_naming(name):
                layout = check(first)
        self._record_gaps(layout)
        if layout and not (layout.has_commands or increments):
            return self._keys_in(first, layout)
        return self._replayed(layout, [(name, first), *increments])

    def _seekable(self, file: BinaryIO) -> BinaryIO:
        """Returns the file; or a temporary one with its content, if it is a pipe or compressed."""
        status = os.fstat(file.fileno())
        if stat.S_ISREG(status.st_mode):
            self._fingerprint += [status.st_size, status.st_mtime_ns]
        else:
            file = self._spooled(file)
        file.seek(0)
        is_compressed = file.read(len(_GZIP)) == _GZIP
        file.seek(0)
        return self._spooled(gzip.GzipFile(fileobj=file, mode="rb")) if is_compressed else file

    def _spooled(self, content: BinaryIO | gzip.GzipFile) -> BinaryIO:
        copy = self._opened.enter_context(TemporaryFile())  # noqa: SIM115
        digest = xxh3_64()
        while piece := content.read(_PIECE_BYTES):
            copy.write(piece)
            digest.update(piece)
        self._fingerprint.append(digest.intdigest())
        copy.seek(0)
        return copy

    def _record_gaps(self, layout: RdbLayout | None) -> None:
        if layout and layout.is_of_a_cluster:
            self.gaps.append(
                "it has one shard of a Redis Cluster, and other shards were not read:"
                " import the file of each primary with --partial"
            )
        if self._manifest:
            listed = {name for name, _ in self._files}
            names = sorted(each.name for each in self._manifest.parent.iterdir())
            if others := [name for name in names if _PART_OF_AN_AOF.search(name) and name not in listed]:
                self.warnings.append(f"not read, as the manifest does not list them: {', '.join(others)}")
        elif _PART_OF_AN_AOF.search(self._path.name) or (
            layout and layout.is_base and not layout.has_commands
        ):
            self.gaps.append(
                "it is one file of an AOF, and the changes in the other files were not read:"
                " name the appendonlydir instead"
            )
        elif layout and not layout.has_commands and (self._path.parent / "appendonlydir").is_dir():
            self.warnings.append("the appendonlydir beside it was not read, and may have later changes")

    def _keys_in(self, file: BinaryIO, layout: RdbLayout) -> Iterator[_FileKey]:
        file.seek(layout.start)
        reader = RdbReader(file)
        for key in keys_of(reader):
            place = RdbReference(key.value_type, reader.position)
            self._progress = place.position / layout.end
            read = partial(_read, reader, layout, place, self._read_packed)
            yield _FileKey(key.database, key.name, key.expires_ms, read)
            if reader.position == place.position:
                skip(reader, key.shape)

    def _read_packed(self, reader: RdbReader, value_type: int, kind: str) -> Pieces | bytearray:
        return read_packed(reader, value_type, kind, self._clock.wall_ms())

    def _replayed(self, layout: RdbLayout | None, files: list[tuple[str, BinaryIO]]) -> Iterator[_FileKey]:
        """Replays AOF files and yields the resulting keys. `layout` describes their RDB base, if any."""
        base = files[0][1]
        base.seek(layout.start if layout else 0)
        reader = RdbReader(base, piece_bytes=_HEAD_BYTES)

        def load(place: RdbReference, read: _Read = read_elements) -> Any:
            assert layout is not None
            position = base.tell()  # AofReader may be reading the same file.
            reader.go_to(place.position)
            value = _read(reader, layout, place, read)
            base.seek(position)
            return value

        keyspace = self._opened.enter_context(closing(Keyspace(load)))
        if layout:
            for key in keys_of(reader):
                keyspace.put(
                    key.database,
                    key.name,
                    StoredKey(RdbReference(key.value_type, reader.position), key.expires_ms),
                )
                keyspace.spill_if_full(len(key.name))
                skip(reader, key.shape)
            base.seek(layout.end) if layout.has_commands else base.seek(0, os.SEEK_END)
        for name, file in files:
            commands, replay = AofReader(file), AofReplay(keyspace)
            with self._errors_naming(name):
                for command in commands.commands():
                    replay.apply(command)
                if commands.incomplete_bytes and file is not files[-1][1]:
                    raise SourceFailed("the file is incomplete: it ends within a command")
            if commands.incomplete_bytes:
                self.gaps.append(
                    f"the AOF is cut off: its last {commands.incomplete_bytes:,} bytes are an unfinished"
                    " command or transaction, and later changes may be missing"
                )
        total = keyspace.count()
        for number, (database, key_name, stored) in enumerate(keyspace.items()):
            self._progress = number / total
            read = (
                partial(load, stored.value, self._read_packed)
                if isinstance(stored.value, RdbReference)
                else partial(getattr, stored, "value")
            )
            yield _FileKey(database, key_name, stored.expires_ms, read)

    @contextmanager
    def _errors_naming(self, name: str) -> Iterator[None]:
        """Adds the file's name to errors, if there are several files."""
        try:
            yield
        except SourceFailed as error:
            if self._manifest is None:
                raise
            raise type(error)(f"{name}: {error}") from None

    def _value(self, key: _FileKey, epoch: int, tally: KeyTally) -> SourceValue | None:
        """Returns a key's value to import, or None after counting the key as skipped in `tally`."""
        expires_ms = epoch + key.expires_ms if key.expires_ms else 0
        if not self._selects(key.name):
            tally.not_selected += 1
            return None
        try:
            if not 0 != key.expires_ms <= self._clock.wall_ms():
                value = key.read()
                if isinstance(value, LeftOut):
                    raise UnsupportedValue(value.reason)
                if isinstance(value, bytearray):
                    return SourceValue(bytes(value), expires_ms)
                pieces = value if isinstance(value, Pieces) else packed_elements(value, self._clock.wall_ms())
                if found := collection_value(pieces, expires_ms):
                    return found
            tally.gone += 1
        except UnsupportedValue as reason:
            tally.leave_out(str(reason), key.name)
        return None

    def _batch(self, values: dict[bytes, SourceValue], tally: KeyTally, number: int) -> KeyBatch:
        return KeyBatch(
            list(values), partial(_select_values, values), tally, {"file": self._fingerprint, "keys": number}
        )


def _read(reader: RdbReader, layout: RdbLayout, place: RdbReference, read: _Read) -> Any:
    """Reads the value at the reader's position. For an unsupported one, rewinds and returns LeftOut."""
    try:
        return read(reader, place.value_type, layout.values[place.value_type][0])
    except UnsupportedValue as reason:
        reader.go_to(place.position)
        return LeftOut(str(reason))


def _select_values(values: dict[bytes, SourceValue], keys: list[bytes]) -> dict[bytes, SourceValue]:
    return {key: values[key] for key in keys}


def _format_hint(head: bytes) -> str:
    if not head:
        return ": it is empty"
    if head[257:262] == b"ustar" or head.startswith((b"\x28\xb5\x2f\xfd", b"\xfd7zXZ", b"BZh", b"PK")):
        return ": unpack it first, as only gzip is read directly"
    return ""


@contextmanager
def _file_errors() -> Iterator[None]:
    try:
        yield
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise SourceFailed(f"the compressed file is damaged or incomplete: {error}") from None
    except OSError as error:
        raise SourceFailed(
            f"it cannot be read, or copied to a temporary file (TMPDIR): {error.strerror}"
        ) from None
    except sqlite3.Error as error:
        raise SourceFailed(f"the keys cannot be kept in a temporary file (TMPDIR): {error}") from None
