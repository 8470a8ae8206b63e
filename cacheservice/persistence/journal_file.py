"""A journal as a file: records that are appended, each with a checksum, so that a torn end can be told.

docs/snapshots.md has the details. Everything here blocks, and belongs in a worker thread.
"""

from __future__ import annotations

import os
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from struct import Struct
from typing import BinaryIO, Final

from pydantic import BaseModel, ConfigDict, NonNegativeInt, ValidationError
from xxhash import xxh3_64, xxh3_64_intdigest
from zstandard import FRAME_HEADER, ZstdCompressor, ZstdDecompressor

from cacheservice.files import create_private
from cacheservice.node.shard.rows import pack_rows, unpack_rows
from cacheservice.persistence.blocks import FENCES, KEPT, KINDS, SnapshotBlock
from cacheservice.persistence.file import COMPRESSION_LEVEL, UnusableSnapshot, write_all
from cacheservice.persistence.restoring import JournalBlock, SnapshotTime

JOURNAL_TITLE: Final = b"cacheservice journal "
JOURNAL_FORMAT: Final = 1
JOURNAL_FIRST_LINE: Final = JOURNAL_TITLE + b"%d\n" % JOURNAL_FORMAT

_HEADER: Final = Struct("<IBQ")
"""Size of the data, kind, and checksum of both: XXH3 (64 bits) of the data, with the kind as its seed."""
_OPENING: Final = len(KINDS)
"""Kind of the first record."""
_MAX_OPENING_BYTES: Final = 1_024
"""More than the first line and the first record take together."""
_SEARCH_BYTES: Final = 1 << 20


class EmptyJournal(UnusableSnapshot):
    """A crash came before the first record was on the disk, so the file has no changes."""


class OpeningRecord(BaseModel):
    """The first record of a journal. Times are in milliseconds."""

    model_config = ConfigDict(frozen=True)

    cluster_id: str
    node_id: str
    wall_ms: NonNegativeInt
    """When the file was begun, since 1970."""
    now_ms: NonNegativeInt
    """The same moment by the clock that the times in packed entries refer to."""
    starts_over: bool
    """Whether the node had not restored its earlier files, so that they do not count any longer."""

    @property
    def taken(self) -> SnapshotTime:
        return SnapshotTime(self.wall_ms, self.now_ms)


class JournalWriter:
    """Writes a new file. Every method may raise OSError; the file must not be written any further then."""

    def __init__(self, path: Path, opening: OpeningRecord) -> None:
        """Raises FileExistsError if there is such a file."""
        self.path = path
        self.size = 0
        """Number of bytes that are on the disk."""
        self._file = create_private(path)
        self._compressor = ZstdCompressor(level=COMPRESSION_LEVEL)
        try:
            self._append(JOURNAL_FIRST_LINE + _record(_OPENING, opening.model_dump_json().encode()))
        except BaseException:
            self.close()
            path.unlink()
            raise
        self._needless_size = 0 if opening.starts_over else self.size

    def append(self, blocks: Iterable[SnapshotBlock]) -> None:
        """Adds the blocks, and waits until they are on the disk."""
        self._append(
            b"".join(
                _record(KINDS.index(block.kind), self._compressor.compress(pack_rows(block.rows)))
                for block in blocks
            )
        )

    def close(self) -> None:
        self._file.close()

    def end(self) -> None:
        """Closes the file, and removes it if nothing was added to it.

        Otherwise a disk that fails again and again would leave thousands of them.
        """
        self.close()
        if self.size == self._needless_size:
            self.path.unlink(missing_ok=True)

    def _append(self, data: bytes) -> None:
        try:
            write_all(self._file, data)
            os.fsync(self._file.fileno())
        except OSError:
            # Whoever waited for it is told that it is not on the disk, and needs the room.
            with suppress(OSError):
                os.ftruncate(self._file.fileno(), self.size)
            raise
        self.size += len(data)


def _record(kind: int, data: bytes) -> bytes:
    return _HEADER.pack(len(data), kind, xxh3_64_intdigest(data, kind)) + data


class JournalReader:
    """Reads all sound records of a file. If the node was killed, the last one may be torn."""

    def __init__(self, path: Path) -> None:
        """Raises OSError, and UnusableSnapshot if the file does not even have its first record."""
        self.path = path
        self.torn_bytes = 0
        """Number of bytes at the end that belong to no sound record, once everything has been read."""
        self.damaged_bytes = 0
        """Number of such bytes before the last sound record: they had been on the disk."""
        self._sound_bytes = 0
        """Offset of the end of the last sound record."""
        self.opening = self._opening_record()

    def damage(self) -> str:
        """Reads the whole file. Describes damage that has sound records after it; "" if there is none.

        A crash can tear only the end of a file. Raises OSError, and UnusableSnapshot for unknown records.
        """
        for _ in self._records():
            pass
        if self.torn_bytes and self._has_record_after(self._sound_bytes):
            # The size of a record is wrong, so the following ones were not found.
            self.damaged_bytes += self.torn_bytes
            self.torn_bytes = 0
        return f"{self.damaged_bytes:,} bytes in its middle are damaged" if self.damaged_bytes else ""

    def damaged_end(self) -> str:
        """After `damage`: describes an end that is neither cut short nor filled with zeros, or returns ""."""
        if self.torn_bytes < _HEADER.size:
            return ""
        with self.path.open("rb") as file:
            file.seek(self._sound_bytes)
            is_torn = _is_cut_short(file, self.torn_bytes)
            file.seek(-_HEADER.size, os.SEEK_END)
            is_torn = is_torn or not any(file.read())
        return "" if is_torn else f"its last {self.torn_bytes:,} bytes are damaged"

    def fences(self) -> Iterator[SnapshotBlock]:
        """Yields what was invalidated."""
        return (block for block in self._blocks() if block.kind == FENCES)

    def changes(self) -> Iterator[JournalBlock]:
        """Yields what was written and removed, in the order in which that happened."""
        return ((self.opening.taken, block) for block in self._blocks() if block.kind != FENCES)

    def _opening_record(self) -> OpeningRecord:
        with self.path.open("rb") as file:
            start = file.read(_MAX_OPENING_BYTES)
        if len(start) < _MAX_OPENING_BYTES and _is_torn_opening(start) and not self._has_record_after(0):
            raise EmptyJournal("it is incomplete, and ends before its first change")
        if not start.startswith(JOURNAL_TITLE):
            raise UnusableSnapshot("it is not a journal")
        if not start.startswith(JOURNAL_FIRST_LINE):
            raise UnusableSnapshot(f"its format is not {JOURNAL_FORMAT}, which this version reads")
        with closing(self._records()) as records:
            kind, text = next(records, (None, b""))
        if kind != _OPENING:
            raise UnusableSnapshot("its first record is damaged")
        try:
            return OpeningRecord.model_validate_json(text)
        except ValidationError:
            raise UnusableSnapshot("its first record is not of this version") from None

    def _has_record_after(self, offset: int) -> bool:
        """Searches for a sound record, by the first bytes of its zstandard frame."""
        with self.path.open("rb") as file:
            end = os.fstat(file.fileno()).st_size
            for start in range(offset + _HEADER.size, end, _SEARCH_BYTES):
                file.seek(start)
                chunk, found = file.read(_SEARCH_BYTES + len(FRAME_HEADER)), -1
                while (found := chunk.find(FRAME_HEADER, found + 1)) >= 0:
                    file.seek(start + found - _HEADER.size)
                    record = _read_record(file, end - file.tell())
                    if record is not None and record[2]:
                        return True
        return False

    def _blocks(self) -> Iterator[SnapshotBlock]:
        decompressor = ZstdDecompressor()
        for kind, data in self._records():
            if kind != _OPENING:
                yield SnapshotBlock(KINDS[kind], KEPT, unpack_rows(decompressor.decompress(data)))

    def _records(self) -> Generator[tuple[int, bytes]]:
        """Yields the kind and data of all sound records.

        The file is open only meanwhile: there may be more journals than a process may have open files.
        """
        self.torn_bytes = self.damaged_bytes = 0
        with self.path.open("rb") as file:
            self._sound_bytes = file.seek(len(JOURNAL_FIRST_LINE))
            left = os.fstat(file.fileno()).st_size - len(JOURNAL_FIRST_LINE)
            while (record := _read_record(file, left)) is not None:
                kind, data, is_sound = record
                left -= _HEADER.size + len(data)
                if not is_sound:
                    self.torn_bytes += _HEADER.size + len(data)
                    continue
                if kind > _OPENING:
                    raise UnusableSnapshot(
                        f"it has a record of kind {kind}, which this version does not know"
                    )
                self._sound_bytes += self.torn_bytes + _HEADER.size + len(data)
                self.damaged_bytes += self.torn_bytes
                self.torn_bytes = 0
                yield kind, data
        self.torn_bytes += max(0, left)


def _read_record(file: BinaryIO, left: int) -> tuple[int, bytes, bool] | None:
    """Returns kind, data and whether the checksum is right; None if the record exceeds the `left` bytes."""
    if left < _HEADER.size:
        return None
    header = file.read(_HEADER.size)
    if len(header) < _HEADER.size:
        raise UnusableSnapshot("it was cut short while it was read")
    size, kind, checksum = _HEADER.unpack(header)
    if size > left - _HEADER.size:
        return None
    data = file.read(size)
    return kind, data, xxh3_64_intdigest(data, kind) == checksum


def _is_cut_short(file: BinaryIO, left: int) -> bool:
    """Whether the last `left` bytes of the file, at least a header, are the beginning of one record.

    A size that exceeds the file does not prove it: the header may be damaged or overwritten.
    """
    size, kind, checksum = _HEADER.unpack(file.read(_HEADER.size))
    if size <= left - _HEADER.size or kind >= _OPENING:
        return False
    start = file.read(len(FRAME_HEADER))
    digest = xxh3_64(start, kind)
    while chunk := file.read(_SEARCH_BYTES):
        digest.update(chunk)
    return FRAME_HEADER.startswith(start) and digest.intdigest() != checksum


def _is_torn_opening(content: bytes) -> bool:
    """Whether a file ends before the end of its first record, apart from zeros."""
    content = content.rstrip(b"\0")
    line, record = content[: len(JOURNAL_FIRST_LINE)], content[len(JOURNAL_FIRST_LINE) :]
    if not JOURNAL_FIRST_LINE.startswith(line):
        return False
    return len(record) < _HEADER.size or len(record) < _HEADER.size + _HEADER.unpack_from(record)[0]
