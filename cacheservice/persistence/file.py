"""A snapshot as a file: a line with the version of the format, compressed blocks, and a closing record.

docs/snapshots.md has the details. Everything here blocks, and belongs in a worker thread.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator
from functools import cached_property
from io import FileIO
from operator import attrgetter
from pathlib import Path
from struct import Struct
from typing import Final

from pydantic import BaseModel, ConfigDict, NonNegativeInt, ValidationError
from xxhash import xxh3_64_intdigest
from zstandard import COMPRESSOBJ_FLUSH_BLOCK, ZstdCompressor, ZstdDecompressor

from cacheservice.files import create_private
from cacheservice.node.shard.rows import SnapshotRow, pack_rows, unpack_rows
from cacheservice.node.shard.stats.hourly_reads import HourOfReads
from cacheservice.persistence.blocks import ENTRIES, KINDS, SnapshotBlock
from cacheservice.persistence.restoring import SnapshotTime
from cacheservice.persistence.worker import as_batch_work, step_aside
from cacheservice.store import Dictionary

TITLE: Final = b"cacheservice snapshot "
FORMAT: Final = 1
FIRST_LINE: Final = TITLE + b"%d\n" % FORMAT
COMPRESSION_LEVEL: Final = 1
STEP_BYTES: Final = 64 * 1024
"""Number of bytes that are compressed without a pause: one of zstandard's blocks, in 0.3 ms."""

_END: Final = Struct("<QQ8s")
_END_MARK: Final = b"complete"


class UnusableSnapshot(Exception):
    """The file is damaged, incomplete, of another version, or no snapshot at all."""


class WrittenBlock(BaseModel):
    """Where a block is in the file."""

    model_config = ConfigDict(frozen=True)

    kind: str
    warmth: NonNegativeInt
    rows: NonNegativeInt
    offset: NonNegativeInt
    size: NonNegativeInt
    """Number of bytes in the file."""
    checksum: NonNegativeInt
    """XXH3 (64 bits) of these bytes."""


class WrittenHour(BaseModel):
    """The keys that were read most in an hour."""

    model_config = ConfigDict(frozen=True, ser_json_bytes="base64", val_json_bytes="base64")

    began_ms: int
    """When it began, by the clock of ClosingRecord.now_ms."""
    keys: bytes
    """The keys and how often each was read, in the form of a block."""


class WrittenDictionary(BaseModel):
    """What the values of a namespace were compressed with in memory. Those in the file are not."""

    model_config = ConfigDict(frozen=True, ser_json_bytes="base64", val_json_bytes="base64")

    namespace: str
    generation: NonNegativeInt
    data: bytes


class ClosingRecord(BaseModel):
    """What is known once everything has been written. Times are in milliseconds."""

    model_config = ConfigDict(frozen=True)

    cluster_id: str
    node_id: str
    wall_ms: NonNegativeInt
    """When the snapshot was begun, since 1970."""
    now_ms: NonNegativeInt
    """The same moment by the clock that the times in packed entries refer to."""
    entries: NonNegativeInt
    blocks: tuple[WrittenBlock, ...]
    """In the order in which they are restored."""
    hours: tuple[WrittenHour, ...] = ()
    """The latest hours in which anything was read, the latest first.

    They are here and not among the blocks because earlier versions read only the kinds of blocks they know.
    """
    dictionaries: tuple[WrittenDictionary, ...] = ()
    name: str = ""
    """The name that the node gave the file, without its suffix; "" in files of earlier versions."""

    @property
    def taken(self) -> SnapshotTime:
        return SnapshotTime(self.wall_ms, self.now_ms)


class SnapshotWriter:
    """Writes a new file. Every method may raise OSError."""

    def __init__(self, path: Path) -> None:
        """Raises FileExistsError if there is such a file."""
        self.path = path
        self.size = 0
        """Number of bytes written so far."""
        self._file = create_private(path)
        self._compressor = ZstdCompressor(level=COMPRESSION_LEVEL)
        self._blocks: list[tuple[tuple[int, int], WrittenBlock]] = []
        try:
            self._write(FIRST_LINE)
        except OSError:
            self.close()
            path.unlink()
            raise

    def add(self, block: SnapshotBlock) -> None:
        written = self._compressed(pack_rows(block.rows))
        self._blocks.append(
            (
                block.place,
                WrittenBlock(
                    kind=block.kind,
                    warmth=block.warmth,
                    rows=len(block.rows),
                    offset=self.size,
                    size=len(written),
                    checksum=xxh3_64_intdigest(written),
                ),
            )
        )
        self._write(written)

    def finish(
        self,
        cluster_id: str,
        node_id: str,
        taken: SnapshotTime,
        hours: Iterable[HourOfReads] = (),
        dictionaries: Iterable[Dictionary] = (),
    ) -> ClosingRecord:
        """Writes the closing record, and waits until everything is on the disk."""
        blocks = tuple(block for _, block in sorted(self._blocks, key=lambda item: item[0]))
        record = ClosingRecord(
            cluster_id=cluster_id,
            node_id=node_id,
            wall_ms=taken.wall_ms,
            now_ms=taken.now_ms,
            entries=sum(block.rows for block in blocks if block.kind == ENTRIES),
            blocks=blocks,
            hours=tuple(
                WrittenHour(began_ms=hour.began, keys=self._compressor.compress(hour.packed))
                for hour in hours
            ),
            dictionaries=tuple(
                WrittenDictionary(namespace=each.namespace, generation=each.generation, data=each.data)
                for each in dictionaries
            ),
            name=self.path.stem,
        )
        text = record.model_dump_json().encode()
        self._write(text + _END.pack(len(text), xxh3_64_intdigest(text), _END_MARK))
        os.fsync(self._file.fileno())
        self.close()
        return record

    def close(self) -> None:
        self._file.close()

    def _compressed(self, data: bytes) -> bytes:
        """Returns one frame, and leaves the processor to others between the steps."""
        frame, view = self._compressor.compressobj(size=len(data)), memoryview(data)
        parts: list[bytes] = []
        with as_batch_work():
            for start in range(0, len(data), STEP_BYTES):
                if start:
                    step_aside()
                parts += (
                    frame.compress(view[start : start + STEP_BYTES]),
                    frame.flush(COMPRESSOBJ_FLUSH_BLOCK),
                )
        return b"".join([*parts, frame.flush()])

    def _write(self, data: bytes) -> None:
        write_all(self._file, data)
        self.size += len(data)


def write_all(file: FileIO, data: bytes) -> None:
    """Writes everything to a file without a buffer. Raises OSError."""
    left = memoryview(data)
    while left:
        # On a full disk, the last write that succeeds may be a part of what was asked for.
        left = left[file.write(left) :]


class _PackedRows(Collection[SnapshotRow]):
    """Rows that are unpacked by whoever uses them first.

    That needs the interpreter's lock. Reading and decompressing do not, so a thread that does nothing else
    works side by side with the event loop.
    """

    def __init__(self, block: bytes) -> None:
        self._block = block

    @cached_property
    def _rows(self) -> list[SnapshotRow]:
        return unpack_rows(self._block)

    def __len__(self) -> int:
        return len(self._rows)

    def __iter__(self) -> Iterator[SnapshotRow]:
        return iter(self._rows)

    def __contains__(self, row: object) -> bool:
        return row in self._rows


class SnapshotReader:
    """Reads a file that is complete. Methods raise UnusableSnapshot if it is not sound, and OSError."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._file = path.open("rb", buffering=0)
        try:
            self.size = os.fstat(self._file.fileno()).st_size
            self.record = self._closing_record()
        except BaseException:
            self._file.close()
            raise
        self._buffer = bytearray()
        """For the latest block. New memory for each would cost more than to read it."""

    def close(self) -> None:
        self._file.close()

    def verify(self) -> None:
        """Reads the whole file, and compares it with the checksums."""
        for block in self.record.blocks:
            self._bytes_of(block)

    def blocks(self) -> Iterator[SnapshotBlock]:
        """Yields the blocks in the order in which they are restored."""
        decompressor = ZstdDecompressor()
        for block in self.record.blocks:
            rows = _PackedRows(decompressor.decompress(self._bytes_of(block)))
            yield SnapshotBlock(block.kind, block.warmth, rows)

    def hours(self) -> list[HourOfReads]:
        """Returns the hours that the writer was given; none if that was an earlier version."""
        decompressor = ZstdDecompressor()
        return [HourOfReads(hour.began_ms, decompressor.decompress(hour.keys)) for hour in self.record.hours]

    def dictionaries(self) -> list[Dictionary]:
        """Returns the dictionaries that the writer was given; none if that was an earlier version."""
        return [
            Dictionary(each.data, 0, each.namespace, each.generation) for each in self.record.dictionaries
        ]

    def _closing_record(self) -> ClosingRecord:
        first = self._read(0, len(FIRST_LINE))
        if not first.startswith(TITLE):
            raise UnusableSnapshot("it is not a snapshot")
        if first != FIRST_LINE:
            raise UnusableSnapshot(f"its format is not {FORMAT}, which this version reads")
        end = self.size - _END.size
        if end < len(FIRST_LINE):
            raise UnusableSnapshot("it is incomplete")
        size, checksum, mark = _END.unpack(self._read(end, _END.size))
        if mark != _END_MARK or size > end - len(FIRST_LINE):
            raise UnusableSnapshot("it is incomplete")
        text = self._read(end - size, size)
        if xxh3_64_intdigest(text) != checksum:
            raise UnusableSnapshot("its closing record is damaged")
        try:
            record = ClosingRecord.model_validate_json(text)
        except ValidationError:
            raise UnusableSnapshot("its closing record is not of this version") from None
        blocks = sorted(record.blocks, key=attrgetter("offset"))
        ends = [len(FIRST_LINE), *(block.offset + block.size for block in blocks)]
        if [*(block.offset for block in blocks), end - size] != ends or not all(
            block.kind in KINDS for block in blocks
        ):
            raise UnusableSnapshot("its closing record does not fit the file")
        return record

    def _bytes_of(self, block: WrittenBlock) -> memoryview:
        """Valid until the next call."""
        if len(self._buffer) < block.size:
            self._buffer = bytearray(block.size)
        data = memoryview(self._buffer)[: block.size]
        self._fill(data, block.offset)
        if xxh3_64_intdigest(data) != block.checksum:
            raise UnusableSnapshot(f"the {block.size:,} bytes at {block.offset:,} are damaged")
        return data

    def _read(self, offset: int, size: int) -> bytes:
        data = bytearray(size)
        self._fill(memoryview(data), offset)
        return bytes(data)

    def _fill(self, left: memoryview, offset: int) -> None:
        while left:
            size = os.preadv(self._file.fileno(), [left], offset)
            if not size:
                raise UnusableSnapshot("it is incomplete")
            left, offset = left[size:], offset + size
