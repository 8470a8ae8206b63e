"""Readers and writers for snapshots and journals.

A node's folder has the files NUMBER.snapshot and NUMBER.journal, which are specified here, a manifest
(manifest.py) and the write-intent log (intent_log.py). Backups have a format of their own (tools/backups.py).
Sizes and checksums have their least significant byte first, and the numbers in the tables of rows below their
most significant.

A *snapshot* consists of:

1. The line "cacheservice snapshot 4". The number is FORMAT.
2. Blocks, each a frame of zstandard (RFC 8878).
3. The `Footer` as JSON, which lists the blocks. A reader ignores fields that it does not know.
4. The footer's size and its XXH3 checksum, 8 bytes each, and the word "complete".

A *block* holds rows, each a text and its data. It has the number of rows, the size of all texts in bytes, the
length of each text in characters, and the length of each row's data in bytes, as 4 bytes each. All texts
follow in UTF-8, and then all data. By the kind of block, a row is:

    fences      a tag, or a prefix with any filter; its `RangeKind` (1 byte), and the version up to which
                entries are invalid (8 bytes). A tenant's has a short form (node/tombstones/stored_form.py)
    tombstones  a key; the version of its deletion (8 bytes)
    entries     a key; its packed entry (store/entry.py)
    parts       a key; deltas that build a large collection (node/collections/large.py), before the entry
                that names its revision

The footer has further blocks, in base64:

    hours       a key; how often it was read (8 bytes)
    writes      a key; its version before the first write, the time of that write, whether (1 byte) and
                when it was last replaced or deleted (8 bytes each), and the number of its group of linked
                keys or 0 (4 bytes)

A *journal* has the changes since the snapshot of its number was begun, or since a process was started. Its
first line is that of a snapshot, with "journal" in place of "snapshot". Each record after it has the size of
its data (4 bytes), its kind (1 byte), a checksum of both (8 bytes), and the data. The last record may be
incomplete after a crash. The kinds are:

    5     the first record, as JSON: cluster and node, the time by both clocks, and the folder's clock
    7     the start of a commit: the node's monotonic clock, as decimal digits in a zstandard frame
    8     the number of a commit's blocks, encoded like the clock, if it has several and includes a
          transaction on several keys. They are restored only if all are complete
    0     a block of fences
    1     a block of keys that the node has dropped ("let go"), with the versions of their entries
    2-4   a block of tombstones, entries or parts
    6     a block of entries that replace even a higher version

In a journal, the entry of a large collection has the deltas since the previous commit. If their base is in no
earlier record or snapshot, the collection is left out. A file with a fence of an unknown kind is unusable.

All functions block, and must run in a worker thread.
"""

import os
from collections.abc import Collection, Generator, Iterable, Iterator
from contextlib import closing, suppress
from functools import cached_property
from io import FileIO
from itertools import islice
from operator import attrgetter
from pathlib import Path
from struct import Struct
from typing import BinaryIO, Final

from pydantic import BaseModel, ConfigDict, NonNegativeInt, ValidationError
from xxhash import xxh3_64, xxh3_64_intdigest
from zstandard import COMPRESSOBJ_FLUSH_BLOCK, FRAME_HEADER, ZstdCompressor, ZstdDecompressor

from cacheservice.limits import BULK_BYTES
from cacheservice.node.batches.rows import SnapshotRow, UnjoinedRows, pack_rows, unpack_rows
from cacheservice.node.replication.forked_writes import SavedWrites
from cacheservice.node.shard.stats.hourly_reads import HourOfReads
from cacheservice.persistence.blocks import (
    ENTRIES,
    JOURNALED,
    KINDS,
    RANGE_TOMBSTONES,
    REPLACED,
    JournalBlock,
    SnapshotBlock,
    SnapshotTime,
)
from cacheservice.persistence.disk_clock import FileTime, Reading
from cacheservice.persistence.threads import batch_scheduling, yield_cpu
from cacheservice.store import Dictionary
from cacheservice.store.entry import LAYOUT
from cacheservice.util.files import create_private

MAGIC: Final = b"cacheservice snapshot "
FORMAT: Final = 3 + LAYOUT
"""Of snapshots and journals; it grows with the layout of entries. Files with another number are refused."""
FIRST_LINE: Final = MAGIC + b"%d\n" % FORMAT
COMPRESSION_LEVEL: Final = 1
STEP_BYTES: Final = 64 * 1024
"""Bytes to compress before yielding the CPU: one zstandard block, about 0.3 ms of work."""
SYNC_BYTES: Final = 16 << 20
"""Bytes after which an unfinished snapshot is synced. Until then, its pages take memory from the entries."""
JOURNAL_STEP_BYTES: Final = 512 * 1024
"""Bytes that the journal compresses or writes at a time. After each step, its thread waits for the GIL."""

_TRAILER: Final = Struct("<QQ8s")
_TRAILER_MARK: Final = b"complete"


class InvalidFile(Exception):
    """A snapshot or journal is damaged, incomplete, in an unsupported format, or from another cluster."""


class BlockInfo(BaseModel):
    """Location and checksum of a block in a snapshot file."""

    model_config = ConfigDict(frozen=True)

    kind: str
    warmth: NonNegativeInt
    rows: NonNegativeInt
    offset: NonNegativeInt
    size: NonNegativeInt
    """Compressed size in bytes."""
    checksum: NonNegativeInt
    """XXH3 (64 bits) of the compressed bytes."""


class StoredHour(BaseModel):
    """The keys that were read most in an hour."""

    model_config = ConfigDict(frozen=True, ser_json_bytes="base64", val_json_bytes="base64")

    began_ms: int
    """Start of the hour, on the same clock as `Footer.now_ms`."""
    keys: bytes
    """The keys and their read counts, encoded as a compressed block."""


class StoredDictionary(BaseModel):
    """A namespace's in-memory compression dictionary. The values in the snapshot do not depend on it."""

    model_config = ConfigDict(frozen=True, ser_json_bytes="base64", val_json_bytes="base64")

    namespace: str
    generation: NonNegativeInt
    data: bytes


class StoredWrites(BaseModel):
    """The keys that the node has written without a majority."""

    model_config = ConfigDict(frozen=True, ser_json_bytes="base64", val_json_bytes="base64")

    keys: bytes
    """The keys and how they were written, encoded as a compressed block."""
    has_gap: bool
    given_up: bytes | None = None
    """The fingerprints of the keys that it has written since their last holders were given up."""
    noeviction: bytes | None = None
    """The versions of the `noeviction` keys that it has written while an owner was behind, as a block."""


class Footer(BaseModel):
    """Metadata and block index at the end of a snapshot file, stored as JSON."""

    model_config = ConfigDict(frozen=True)

    cluster_id: str
    node_id: str
    wall_ms: NonNegativeInt
    """Start time of the snapshot, in milliseconds since 1970."""
    now_ms: NonNegativeInt
    """Start time of the snapshot on the monotonic clock that the entries' timestamps use."""
    entries: NonNegativeInt
    blocks: tuple[BlockInfo, ...]
    """Index of all blocks, in restore order."""
    hours: tuple[StoredHour, ...]
    """Hourly statistics of the most read keys, newest first."""
    dictionaries: tuple[StoredDictionary, ...]
    version: NonNegativeInt
    """The node's hybrid logical clock before it read the entries."""
    clock: Reading
    """Start time of the snapshot on the folder's clock."""
    writes: StoredWrites | None = None
    """Only in a snapshot that follows the last write of the node's side."""
    noeviction: NonNegativeInt = 0
    """The `Namespaces.noeviction_digest` of the namespaces that are stored with the journaled ones."""

    @property
    def taken(self) -> SnapshotTime:
        return SnapshotTime(self.wall_ms, self.now_ms)


class SnapshotWriter:
    """Writes a new snapshot file. Every method may raise OSError."""

    def __init__(self, path: Path) -> None:
        """Creates the snapshot file. Raises FileExistsError if `path` exists."""
        self.path = path
        self.size = 0
        """Number of bytes written so far."""
        self._synced = 0
        self._file = create_private(path)
        self._compressor = ZstdCompressor(level=COMPRESSION_LEVEL)
        self._blocks: list[tuple[tuple[int, int], BlockInfo]] = []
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
                block.restore_order,
                BlockInfo(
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
        if self.size - self._synced >= SYNC_BYTES:
            os.fsync(self._file.fileno())
            self._synced = self.size

    def finish(
        self,
        cluster_id: str,
        node_id: str,
        taken: SnapshotTime,
        clock: Reading,
        hours: Iterable[HourOfReads] = (),
        dictionaries: Iterable[Dictionary] = (),
        version: int = 0,
        writes: SavedWrites | None = None,
        noeviction: int = 0,
    ) -> Footer:
        """Writes the footer, syncs the file to disk, and closes it."""
        blocks = tuple(block for _, block in sorted(self._blocks, key=lambda item: item[0]))
        record = Footer(
            cluster_id=cluster_id,
            node_id=node_id,
            wall_ms=taken.wall_ms,
            now_ms=taken.now_ms,
            entries=sum(block.rows for block in blocks if block.kind == ENTRIES),
            blocks=blocks,
            noeviction=noeviction,
            hours=tuple(
                StoredHour(began_ms=hour.began, keys=self._compressor.compress(hour.packed)) for hour in hours
            ),
            dictionaries=tuple(
                StoredDictionary(namespace=each.namespace, generation=each.generation, data=each.data)
                for each in dictionaries
            ),
            version=version,
            clock=clock,
            writes=None
            if writes is None
            else StoredWrites(
                keys=self._compressor.compress(writes.rows),
                has_gap=writes.has_gap,
                given_up=writes.given_up,
                noeviction=writes.noeviction and self._compressor.compress(writes.noeviction),
            ),
        )
        text = record.model_dump_json().encode()
        self._write(text + _TRAILER.pack(len(text), xxh3_64_intdigest(text), _TRAILER_MARK))
        os.fsync(self._file.fileno())
        self.close()
        return record

    def close(self) -> None:
        self._file.close()

    def _compressed(self, data: bytes) -> bytes:
        """Compresses data into one zstandard frame, yielding the CPU after every STEP_BYTES."""
        frame, view = self._compressor.compressobj(size=len(data)), memoryview(data)
        parts: list[bytes] = []
        with batch_scheduling():
            for start in range(0, len(data), STEP_BYTES):
                if start:
                    yield_cpu()
                parts += (
                    frame.compress(view[start : start + STEP_BYTES]),
                    frame.flush(COMPRESSOBJ_FLUSH_BLOCK),
                )
        return b"".join([*parts, frame.flush()])

    def _write(self, data: bytes) -> None:
        write_all(self._file, data)
        self.size += len(data)


def write_all(file: FileIO, data: bytes) -> None:
    """Writes all of `data` to an unbuffered file. Raises OSError."""
    remaining = memoryview(data)
    while remaining:
        # A nearly full disk may accept only part of the data.
        remaining = remaining[file.write(remaining) :]


class _PackedRows(Collection[SnapshotRow]):
    """The rows of a block, unpacked on first access.

    Unpacking holds the GIL; reading and decompressing do not. Deferring it lets the reader thread run in
    parallel with the event loop.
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
    """Reads a snapshot file. Every method may raise InvalidFile or OSError."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._file = path.open("rb", buffering=0)
        try:
            self.size = os.fstat(self._file.fileno()).st_size
            self.footer = self._read_footer()
        except BaseException:
            self._file.close()
            raise
        self._buffer = bytearray()
        """Read buffer, reused because allocating memory for a block costs more than reading it."""

    def close(self) -> None:
        self._file.close()

    def time(self) -> FileTime:
        return FileTime(self.footer.taken, self.footer.clock)

    def verify(self) -> None:
        """Verifies the checksum of every block. Raises InvalidFile on a mismatch."""
        for block in self.footer.blocks:
            self._read_block(block)

    def blocks(self) -> Iterator[SnapshotBlock]:
        """Yields the blocks in the order in which they are restored."""
        decompressor = ZstdDecompressor()
        for block in self.footer.blocks:
            rows = _PackedRows(decompressor.decompress(self._read_block(block)))
            yield SnapshotBlock(block.kind, block.warmth, rows)

    def hours(self) -> list[HourOfReads]:
        """Returns the snapshot's hourly statistics of the most read keys, if it has any."""
        decompressor = ZstdDecompressor()
        return [HourOfReads(hour.began_ms, decompressor.decompress(hour.keys)) for hour in self.footer.hours]

    def writes(self) -> SavedWrites | None:
        """Returns the keys that were written without a majority, if the snapshot lists them."""
        if (stored := self.footer.writes) is None:
            return None
        decompress = ZstdDecompressor().decompress
        noeviction = stored.noeviction and decompress(stored.noeviction)
        return SavedWrites(decompress(stored.keys), stored.has_gap, stored.given_up, noeviction)

    def dictionaries(self) -> list[Dictionary]:
        """Returns the compression dictionaries stored in the snapshot, if any."""
        return [
            Dictionary(each.data, 0, each.namespace, each.generation) for each in self.footer.dictionaries
        ]

    def _read_footer(self) -> Footer:
        first = self._read(0, len(FIRST_LINE))
        if not first.startswith(MAGIC):
            raise InvalidFile("it is not a snapshot")
        if first != FIRST_LINE:
            raise InvalidFile(f"its format is not {FORMAT}, which this version reads")
        end = self.size - _TRAILER.size
        if end < len(FIRST_LINE):
            raise InvalidFile("it is incomplete")
        size, checksum, mark = _TRAILER.unpack(self._read(end, _TRAILER.size))
        if mark != _TRAILER_MARK or size > end - len(FIRST_LINE):
            raise InvalidFile("it is incomplete")
        text = self._read(end - size, size)
        if xxh3_64_intdigest(text) != checksum:
            raise InvalidFile("its footer is damaged")
        try:
            record = Footer.model_validate_json(text)
        except ValidationError:
            raise InvalidFile("its footer has an unsupported format") from None
        blocks = sorted(record.blocks, key=attrgetter("offset"))
        ends = [len(FIRST_LINE), *(block.offset + block.size for block in blocks)]
        if [*(block.offset for block in blocks), end - size] != ends or not all(
            block.kind in KINDS for block in blocks
        ):
            raise InvalidFile("its footer does not fit the file")
        return record

    def _read_block(self, block: BlockInfo) -> memoryview:
        """Reads a compressed block and verifies its checksum. The result is valid until the next call."""
        if len(self._buffer) < block.size:
            self._buffer = bytearray(block.size)
        data = memoryview(self._buffer)[: block.size]
        self._read_into(data, block.offset)
        if xxh3_64_intdigest(data) != block.checksum:
            raise InvalidFile(f"the {block.size:,} bytes at {block.offset:,} are damaged")
        return data

    def _read(self, offset: int, size: int) -> bytes:
        data = bytearray(size)
        self._read_into(memoryview(data), offset)
        return bytes(data)

    def _read_into(self, remaining: memoryview, offset: int) -> None:
        while remaining:
            size = os.preadv(self._file.fileno(), [remaining], offset)
            if not size:
                raise InvalidFile("it is incomplete")
            remaining, offset = remaining[size:], offset + size


JOURNAL_MAGIC: Final = b"cacheservice journal "
JOURNAL_FIRST_LINE: Final = JOURNAL_MAGIC + b"%d\n" % FORMAT

_RECORD_PREFIX: Final = Struct("<IBQ")
"""Prefix of a journal record: data size, kind, and XXH3 (64 bits) of the data, seeded with the kind."""
_HEADER_KIND: Final = len(KINDS)
"""Record kind of the journal header."""
_RECORD_KINDS: Final = (*KINDS, "header", REPLACED, "clock", "group")
_CLOCK_KIND: Final = _RECORD_KINDS.index("clock")
"""Record kind of a reading of the writer's monotonic clock."""
_GROUP_KIND: Final = _RECORD_KINDS.index("group")
"""Record kind of a number of following records, which count only if none of them is torn."""
_MAX_HEADER_BYTES: Final = 1_024
"""Upper bound on the size of a journal's version line and header record together."""
_SEARCH_BYTES: Final = 1 << 20


class EmptyJournal(InvalidFile):
    """A journal has no changes, because the node crashed before its header reached the disk."""


class JournalHeader(BaseModel):
    """The first record of a journal. Times are in milliseconds."""

    model_config = ConfigDict(frozen=True)

    cluster_id: str
    node_id: str
    wall_ms: NonNegativeInt
    """Creation time of the journal file, in milliseconds since 1970."""
    now_ms: NonNegativeInt
    """Creation time of the journal file on the monotonic clock that the entries' timestamps use."""
    clock: Reading
    """Creation time of the journal file on the folder's clock."""

    @property
    def taken(self) -> SnapshotTime:
        return SnapshotTime(self.wall_ms, self.now_ms)


class JournalWriter:
    """Appends to a new journal file. Every method may raise OSError, after which no more may be appended."""

    def __init__(self, path: Path, header: JournalHeader) -> None:
        """Creates the journal file and syncs its header. Raises FileExistsError if `path` exists."""
        self.path = path
        self.size = 0
        """Number of bytes that are on the disk."""
        self._file = create_private(path)
        self._compressor = ZstdCompressor(level=COMPRESSION_LEVEL)
        try:
            self._append([JOURNAL_FIRST_LINE, _record(_HEADER_KIND, header.model_dump_json().encode())])
        except BaseException:
            self.close()
            path.unlink()
            raise
        self._empty_size = self.size

    def append(self, blocks: Iterable[SnapshotBlock], now_ms: int = 0, *, is_atomic: bool = False) -> None:
        """Appends the clock reading `now_ms` unless it is 0, then a record per block, and syncs the file.

        With `is_atomic`, a reader finds all blocks or none after a crash.
        """
        self._append(self._records(blocks, now_ms, is_atomic=is_atomic))

    def _records(self, blocks: Iterable[SnapshotBlock], now_ms: int, *, is_atomic: bool) -> Iterator[bytes]:
        compress = self._compressor.compress
        if now_ms:
            yield _record(_CLOCK_KIND, compress(b"%d" % now_ms))
        if is_atomic:
            blocks = list(blocks)
            if len(blocks) > 1:
                yield _record(_GROUP_KIND, compress(b"%d" % len(blocks)))
        for block in blocks:
            kind, rows = _RECORD_KINDS.index(block.kind), block.rows
            if not isinstance(rows, UnjoinedRows):
                yield _record(kind, compress(pack_rows(rows)))
            elif sum(map(len, strings := rows.packed())) < BULK_BYTES:
                yield _record(kind, compress(b"".join(strings)))
            else:
                yield from self._bulk_record(kind, strings)

    def _bulk_record(self, kind: int, strings: list[bytes | memoryview]) -> Iterator[bytes]:
        """Yields a record in steps. It is compressed twice, because its size and checksum come first."""
        size, checksum = 0, xxh3_64(seed=kind)
        for data in self._frame(strings):
            size += len(data)
            checksum.update(data)
        yield _RECORD_PREFIX.pack(size, kind, checksum.intdigest())
        yield from self._frame(strings)

    def _frame(self, strings: list[bytes | memoryview]) -> Iterator[bytes]:
        frame = self._compressor.compressobj(size=sum(map(len, strings)))
        yield from map(frame.compress, _in_steps(strings))
        yield frame.flush()

    def close(self) -> None:
        self._file.close()

    def end(self) -> None:
        """Closes the journal, and deletes it if it has no changes.

        A disk that fails repeatedly would otherwise leave thousands of empty journals.
        """
        with closing(self), suppress(FileNotFoundError):
            if self.size == self._empty_size == self.path.lstat().st_size:
                self.path.unlink()

    def _append(self, strings: Iterable[bytes]) -> None:
        size = 0
        try:
            for data in _in_steps(strings):
                write_all(self._file, data)
                size += len(data)
            os.fsync(self._file.fileno())
        except BaseException:
            # The write is reported as failed, so reclaim its space.
            with suppress(OSError):
                os.ftruncate(self._file.fileno(), self.size)
            raise
        self.size += size


def _in_steps(strings: Iterable[bytes | memoryview]) -> Iterator[bytes]:
    """Yields the concatenation of the strings, about JOURNAL_STEP_BYTES at a time."""
    step: list[memoryview] = []
    size = 0
    for string in strings:
        for start in range(0, len(string), JOURNAL_STEP_BYTES):
            step.append(memoryview(string)[start : start + JOURNAL_STEP_BYTES])
            size += len(step[-1])
            if size >= JOURNAL_STEP_BYTES:
                yield b"".join(step)
                step, size = [], 0
    yield b"".join(step)


def _record(kind: int, data: bytes) -> bytes:
    return _RECORD_PREFIX.pack(len(data), kind, xxh3_64_intdigest(data, kind)) + data


class JournalReader:
    """Reads all valid records of a file. If the node was killed, the last one may be torn."""

    def __init__(self, path: Path) -> None:
        """Reads the journal's header. Raises InvalidFile if it is missing or damaged, and OSError."""
        self.path = path
        self.torn_bytes = 0
        """Number of bytes at the end that belong to no valid record, once everything has been read."""
        self.damaged_bytes = 0
        """Number of invalid bytes before the last valid record. A crash cannot cause these."""
        self._valid_bytes = 0
        """Offset of the end of the last valid record."""
        self._last_clock = b""
        self.header = self._read_header()

    def time(self) -> FileTime:
        """Returns the journal's creation time and, once `damage` has scanned it, its duration."""
        header = self.header
        last = int(ZstdDecompressor().decompress(self._last_clock)) if self._last_clock else header.now_ms
        return FileTime(header.taken, header.clock, last - header.now_ms)

    def damage(self) -> str:
        """Scans the journal, and describes any corruption before its last valid record; "" if there is none.

        A crash can tear only the end of a file. Raises OSError, and InvalidFile for unknown records.
        """
        for kind, data in self._records():
            if kind == _CLOCK_KIND:
                self._last_clock = data
        if self.torn_bytes and self._has_record_after(self._valid_bytes):
            # The size of a record is wrong, so the following ones were not found.
            self.damaged_bytes += self.torn_bytes
            self.torn_bytes = 0
        return f"{self.damaged_bytes:,} bytes in its middle are damaged" if self.damaged_bytes else ""

    def damaged_end(self) -> str:
        """Describes corruption at the journal's end; "" if the end is valid, truncated or zero-filled.

        Call `damage` first.
        """
        if self.torn_bytes < _RECORD_PREFIX.size:
            return ""
        with self.path.open("rb") as file:
            file.seek(self._valid_bytes)
            is_torn = _is_truncated(file, self.torn_bytes)
            file.seek(-_RECORD_PREFIX.size, os.SEEK_END)
            is_torn = is_torn or not any(file.read())
        return "" if is_torn else f"its last {self.torn_bytes:,} bytes are damaged"

    def range_tombstones(self) -> Iterator[SnapshotBlock]:
        """Yields the journal's blocks of tag and prefix invalidations."""
        return self._blocks(range_tombstones=True)

    def changes(self) -> Iterator[JournalBlock]:
        """Yields the journal's blocks of writes and deletions, oldest first."""
        return ((self.header.taken, block) for block in self._blocks(range_tombstones=False))

    def _read_header(self) -> JournalHeader:
        with self.path.open("rb") as file:
            start = file.read(_MAX_HEADER_BYTES)
        if len(start) < _MAX_HEADER_BYTES and _is_torn_header(start) and not self._has_record_after(0):
            raise EmptyJournal("it is incomplete, and ends before its first change")
        if not start.startswith(JOURNAL_MAGIC):
            raise InvalidFile("it is not a journal")
        if not start.startswith(JOURNAL_FIRST_LINE):
            raise InvalidFile(f"its format is not {FORMAT}, which this version reads")
        with closing(self._records()) as records:
            kind, text = next(records, (None, b""))
        if kind != _HEADER_KIND:
            raise InvalidFile("its first record is damaged")
        try:
            return JournalHeader.model_validate_json(text)
        except ValidationError:
            raise InvalidFile("its first record has an unsupported format") from None

    def _has_record_after(self, offset: int) -> bool:
        """Whether a valid record follows `offset`. Finds candidates by zstandard's magic number."""
        with self.path.open("rb") as file:
            end = os.fstat(file.fileno()).st_size
            for start in range(offset + _RECORD_PREFIX.size, end, _SEARCH_BYTES):
                file.seek(start)
                chunk, found = file.read(_SEARCH_BYTES + len(FRAME_HEADER)), -1
                while (found := chunk.find(FRAME_HEADER, found + 1)) >= 0:
                    file.seek(start + found - _RECORD_PREFIX.size)
                    record = _read_record(file, end - file.tell())
                    if record is not None and record[2]:
                        return True
        return False

    def _blocks(self, *, range_tombstones: bool) -> Iterator[SnapshotBlock]:
        decompressor = ZstdDecompressor()
        for kind, data in _whole_groups(self._records()):
            is_block = kind not in (_HEADER_KIND, _CLOCK_KIND, _GROUP_KIND)
            if is_block and (_RECORD_KINDS[kind] == RANGE_TOMBSTONES) == range_tombstones:
                yield SnapshotBlock(
                    _RECORD_KINDS[kind], JOURNALED, unpack_rows(decompressor.decompress(data))
                )

    def _records(self) -> Generator[tuple[int, bytes]]:
        """Yields the kind and data of all valid records.

        The file is open only during iteration, because journals may outnumber the limit on open files.
        """
        self.torn_bytes = self.damaged_bytes = 0
        with self.path.open("rb") as file:
            self._valid_bytes = file.seek(len(JOURNAL_FIRST_LINE))
            remaining = os.fstat(file.fileno()).st_size - len(JOURNAL_FIRST_LINE)
            while (record := _read_record(file, remaining)) is not None:
                kind, data, is_valid = record
                remaining -= _RECORD_PREFIX.size + len(data)
                if not is_valid:
                    self.torn_bytes += _RECORD_PREFIX.size + len(data)
                    continue
                if kind >= len(_RECORD_KINDS):
                    raise InvalidFile(f"it has a record of kind {kind}, which this version does not know")
                self._valid_bytes += self.torn_bytes + _RECORD_PREFIX.size + len(data)
                self.damaged_bytes += self.torn_bytes
                self.torn_bytes = 0
                yield kind, data
        self.torn_bytes += max(0, remaining)


def _whole_groups(records: Iterator[tuple[int, bytes]]) -> Iterator[tuple[int, bytes]]:
    """Yields a journal's records, except for a group that is cut off by the end of the file."""
    for kind, data in records:
        size = int(ZstdDecompressor().decompress(data)) if kind == _GROUP_KIND else 0
        group = list(islice(records, size))
        if len(group) == size:
            yield from ((kind, data), *group)


def _read_record(file: BinaryIO, remaining: int) -> tuple[int, bytes, bool] | None:
    """Reads a journal record as (kind, data, is_valid). Returns None if it exceeds the `remaining` bytes."""
    if remaining < _RECORD_PREFIX.size:
        return None
    prefix = file.read(_RECORD_PREFIX.size)
    if len(prefix) < _RECORD_PREFIX.size:
        raise InvalidFile("it was cut short while it was read")
    size, kind, checksum = _RECORD_PREFIX.unpack(prefix)
    if size > remaining - _RECORD_PREFIX.size:
        return None
    data = file.read(size)
    return kind, data, xxh3_64_intdigest(data, kind) == checksum


def _is_truncated(file: BinaryIO, remaining: int) -> bool:
    """Whether the file's last `remaining` bytes, at least a record prefix, are one truncated journal record.

    A size that exceeds the file is not proof: the prefix itself may be damaged.
    """
    size, kind, checksum = _RECORD_PREFIX.unpack(file.read(_RECORD_PREFIX.size))
    if size <= remaining - _RECORD_PREFIX.size or kind == _HEADER_KIND or kind >= len(_RECORD_KINDS):
        return False
    start = file.read(len(FRAME_HEADER))
    digest = xxh3_64(start, kind)
    while chunk := file.read(_SEARCH_BYTES):
        digest.update(chunk)
    return FRAME_HEADER.startswith(start) and digest.intdigest() != checksum


def _is_torn_header(content: bytes) -> bool:
    """Whether a journal's content ends within its header, ignoring trailing zeros."""
    content = content.rstrip(b"\0")
    line, record = content[: len(JOURNAL_FIRST_LINE)], content[len(JOURNAL_FIRST_LINE) :]
    if not JOURNAL_FIRST_LINE.startswith(line):
        return False
    return (
        len(record) < _RECORD_PREFIX.size
        or len(record) < _RECORD_PREFIX.size + _RECORD_PREFIX.unpack_from(record)[0]
    )
