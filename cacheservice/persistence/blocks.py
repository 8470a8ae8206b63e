"""Blocks of rows, the unit in which snapshots and journals are written and restored.

A row is a (text, bytes) pair: a key and its packed entry, a key and the version of its deletion, or a range
tombstone's pattern and its kind and version. This module is compiled, and has all per-row loops.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice, starmap
from struct import Struct
from typing import Final, NamedTuple, TypeAlias

from mypy_extensions import i64

from cacheservice.clock import Clock
from cacheservice.keys import namespace_of
from cacheservice.node.batches.rows import SnapshotRow, UnjoinedRows
from cacheservice.node.changes import Change
from cacheservice.node.collections.large import large_in, unjoined_with_deltas
from cacheservice.node.collections.stored import summary_start
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.shard.compression import Compression
from cacheservice.node.shard.disk.journal import PendingRecords
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tombstones.stored_form import from_stored
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone
from cacheservice.persistence.assembly import part_rows
from cacheservice.store import (
    HASH_BITS,
    CompressedEntry,
    Dictionary,
    Packed,
    Store,
    contents_bytes,
    dead_before,
    shifted,
    value_start,
    version_of,
    versions_of,
)

RANGE_TOMBSTONES: Final = "fences"
TOMBSTONES: Final = "tombstones"
ENTRIES: Final = "entries"
DROPPED: Final = "let go"
PARTS: Final = "parts"
KINDS: Final = (RANGE_TOMBSTONES, DROPPED, TOMBSTONES, ENTRIES, PARTS)
"""Block kinds in restore order. Deletions come first, so that a deleted entry is never restored.

DROPPED blocks list keys whose state the node has discarded, whatever its version, and occur only in journals.
PARTS blocks have the contents of large collections. Each stays before the block with its entry.
"""
REPLACED: Final = "replaced"
"""Journal blocks of entries that replace any version. A crash could separate a drop from its successor."""
JOURNALED: Final = 0
"""The `warmth` of entries in namespaces with a journal or without eviction, restored before serving."""
LEVELS: Final = 8
"""Number of hotness levels into which a snapshot divides entries without a journal."""
OLDER: Final = JOURNALED + 1 + LEVELS
"""Lowest `warmth` of blocks that may be restored in the background.

Recently written entries have lower levels and are restored before serving: another replica's snapshot may
predate them, and this node must then serve them.
"""
JOURNAL_BLOCK_ROWS: Final = 500
"""Maximum number of rows in a journal block. Packing a block holds the GIL, and stalls the event loop."""
BLOCK_BYTES: Final = 1024 * 1024
"""Target size of an uncompressed snapshot block, in bytes.

From this size on, `bytes.join` releases the GIL. Smaller blocks are also slower, because the writer thread
acquires the GIL several times per block.
"""
BLOCK_ROWS: Final = 1_500
"""Maximum number of entries in a snapshot block."""
DECOMPRESSED_PER_STEP: Final = 32 * 1024
"""Bytes of entries that a snapshot decompresses in one step."""
ENTRIES_PER_GROUP: Final = 30_000
"""Minimum number of snapshot entries per hash range in `Regrouping`: about thirty store segments."""
GROUP_ROWS: Final = 500
GROUP_BYTES: Final = 256 * 1024
"""`Regrouping` emits a block when a group reaches this many bytes, or GROUP_ROWS entries."""
STORE_BYTES_PER_GROUP: Final = 64 * GROUP_BYTES
"""Store capacity in bytes required per `Regrouping` group. Bounds the memory of buffered rows."""

_VERSION: Final = Struct(">Q")
_RANGE_TOMBSTONE: Final = Struct(">BQ")

HeldRow: TypeAlias = "tuple[str, Packed | CompressedEntry]"
"""A key and its entry, which can be decompressed even after the store has dropped its dictionary."""

ROUNDING_MS: Final = 2
"""Clock offsets up to this many milliseconds are rounding errors, and are ignored."""
NO_ROOM: Final = "there is no room for them in max_memory, or in the share of their namespace"
TOO_LARGE: Final = "each is larger than max_memory, or than the share of its namespace"
FUTURE_VERSION: Final = "their timestamps are ahead of this machine's clock"
CHANGED: Final = "they may have been replaced or deleted since the snapshot"
INCOMPLETE_COLLECTION: Final = "they are collections of which the files lack a part"
UNCERTAIN: Final = "they may have been written or moved while the node served"


class SnapshotBlock(NamedTuple):
    """A batch of rows of one kind from a snapshot or journal."""

    kind: str
    """The kind of the block's rows, such as entries or tombstones; one of KINDS, or REPLACED."""
    warmth: int
    """Restore priority of a block of entries, lowest first: JOURNALED, then recent entries from hot to cold,
    then (from OLDER on) older entries from hot to cold."""
    rows: Collection[SnapshotRow]

    @property
    def restore_order(self) -> tuple[int, int]:
        """Sort key that puts blocks into the order in which they must be restored."""
        return KINDS.index(ENTRIES if self.kind == PARTS else self.kind), self.warmth


class BlockBuilder:
    """Buffers the entries of one hotness level until they fill a snapshot block."""

    def __init__(self, warmth: int) -> None:
        self._warmth = warmth
        self._entries: dict[str, bytes] = {}
        """Buffered entries. Unlike a list of tuples, this dict is not tracked by the garbage collector."""
        self._size = 0

    def add(self, found: list[HeldRow]) -> Iterator[SnapshotBlock | None]:
        """Decompresses and buffers entries. Yields each block that becomes full, and None to end a step."""
        decompressed = 0
        for key, held in found:
            if decompressed >= DECOMPRESSED_PER_STEP:
                decompressed = 0
                yield None
            packed = held.decompressed() if isinstance(held, CompressedEntry) else held
            if isinstance(held, CompressedEntry):
                decompressed += len(packed)
            self._entries[key] = packed
            self._size += len(packed)
            if (large := large_in(packed)) is not None:
                for row in part_rows(key, large):
                    yield SnapshotBlock(PARTS, self._warmth, [row])
                self._size += large.memory
            if self._size >= BLOCK_BYTES or len(self._entries) >= BLOCK_ROWS:
                yield self.take()

    def take(self) -> SnapshotBlock:
        """Returns the buffered entries as a block, which may be empty, and clears the buffer."""
        entries, self._entries, self._size = self._entries, {}, 0
        return SnapshotBlock(ENTRIES, self._warmth, entries.items())


class Regrouping:
    """Regroups snapshot entries into blocks by key hash, so that restoring them causes fewer CPU cache
    misses.

    Hashes differ between processes, so the rows of a stored block are scattered over the whole store; a
    regrouped block touches only a few segments. The restore order is preserved. Buffered rows take at most
    1/64 of the store's capacity.
    """

    def __init__(self, entries: int, store_bytes: int) -> None:
        """Chooses the number of groups from the snapshot's entry count and the store's capacity in bytes."""
        groups = max(1, min(entries // ENTRIES_PER_GROUP, store_bytes // STORE_BYTES_PER_GROUP))
        self._bits: i64 = groups.bit_length() - 1
        """Number of leading bits that the hashes of a group have in common."""
        self._groups: list[list[SnapshotRow]] = [[] for _ in range(1 << self._bits)]
        self._sizes = [0] * len(self._groups)
        self._warmth = JOURNALED

    def add(self, block: SnapshotBlock) -> Iterator[SnapshotBlock]:
        """Distributes a block's entries over the groups, and yields each group that becomes full."""
        if block.kind != ENTRIES or not self._bits:
            yield block
            return
        if block.warmth != self._warmth:
            yield from self.flush()
            self._warmth = block.warmth
        groups, sizes = self._groups, self._sizes
        for row in block.rows:
            key, packed = row
            position: i64 = hash(key)
            group = position >> HASH_BITS - self._bits
            groups[group].append(row)
            sizes[group] += len(key) + len(packed)
            if len(groups[group]) >= GROUP_ROWS or sizes[group] >= GROUP_BYTES:
                yield self._take(group)

    def flush(self) -> Iterator[SnapshotBlock]:
        """Yields all buffered entries as blocks."""
        for group in range(len(self._groups)):
            if self._groups[group]:
                yield self._take(group)

    def _take(self, group: int) -> SnapshotBlock:
        rows, self._groups[group], self._sizes[group] = self._groups[group], [], 0
        return SnapshotBlock(ENTRIES, self._warmth, rows)


def held_rows(store: Store, compression: Compression, keys: list[str], now: int) -> list[HeldRow]:
    """Looks up keys in the store, and returns a (key, entry) row for each that exists and has not expired."""
    found = [store.peek(key, now) for key in keys]
    return [(keys[index], compression.attach_dictionary(held)) for index, held in enumerate(found) if held]


def collect_dictionaries(rows: list[HeldRow], by_namespace: dict[str, Dictionary]) -> None:
    """Updates `by_namespace` with the highest-ranked compression dictionary that the rows use."""
    for dictionary in {held.dictionary for _, held in rows if isinstance(held, CompressedEntry)}:
        if by_namespace.get(dictionary.namespace, dictionary).rank <= dictionary.rank:
            by_namespace[dictionary.namespace] = dictionary


def split_by_age(rows: list[HeldRow], since: int) -> tuple[list[HeldRow], list[HeldRow]]:
    """Splits rows into (recent, older). An entry is recent if its version is at least `since`."""
    recent: list[HeldRow] = []
    older: list[HeldRow] = []
    for row in rows:
        held = row[1]
        version = held.version if isinstance(held, CompressedEntry) else version_of(held)
        (recent if version >= since else older).append(row)
    return recent, older


def blocks_of(records: PendingRecords) -> Iterator[SnapshotBlock]:
    """Converts pending journal records into blocks, in restore order."""
    entries, dropped = records.entries, records.dropped
    edited: dict[str, list[bytes | memoryview]] = {}
    for row in records.parts:
        yield SnapshotBlock(PARTS, JOURNALED, [row])
    for key, packed in records.entries.items():
        large, edits = large_in(packed), records.edits.get(key)
        if large is not None and edits is not None and edits.revision == large.revision:
            edited[key] = unjoined_with_deltas(packed, summary_start(packed), edits.deltas)
        elif large is not None:
            for row in part_rows(key, large):
                yield SnapshotBlock(PARTS, JOURNALED, [row])
    replaced = {key: entries[key] for key in dropped if key in entries}
    if replaced:
        entries = {key: packed for key, packed in entries.items() if key not in replaced}
        dropped = {key: version for key, version in dropped.items() if key not in replaced}
    of_kinds: tuple[tuple[str, Iterator[SnapshotRow]], ...] = (
        (RANGE_TOMBSTONES, map(range_tombstone_row, records.range_tombstones)),
        (DROPPED, starmap(tombstone_row, dropped.items())),
        (REPLACED, iter(replaced.items())),
        (TOMBSTONES, starmap(tombstone_row, records.removals.items())),
        (ENTRIES, iter(entries.items())),
    )
    for kind, rows in of_kinds:
        while batch := list(islice(rows, JOURNAL_BLOCK_ROWS)):
            if edited and kind in (REPLACED, ENTRIES):
                yield SnapshotBlock(kind, JOURNALED, _with_edits(batch, edited))
            else:
                yield SnapshotBlock(kind, JOURNALED, batch)


def _with_edits(rows: list[SnapshotRow], edited: dict[str, list[bytes | memoryview]]) -> UnjoinedRows:
    return UnjoinedRows([key for key, _ in rows], [edited.get(key, [packed]) for key, packed in rows])


def changes_from(kind: str, rows: list[SnapshotRow], shift: int) -> list[Change]:
    """Decodes rows into writes or deletions, and adds `shift` milliseconds to the entries' timestamps."""
    if kind in (DROPPED, TOMBSTONES):
        return list(map(deletion_from, rows))
    if kind not in (ENTRIES, REPLACED):
        raise ValueError(f"a block of {kind} has no changes")
    if not shift:
        versions = versions_of([packed for _, packed in rows])
        return [Change(row[0], versions[index], Packed(row[1])) for index, row in enumerate(rows)]
    return [Change(key, version_of(packed), shifted(Packed(packed), shift)) for key, packed in rows]


def restored_changes(
    kind: str, rows: list[SnapshotRow], shift: int, strict_shift: int | None, namespaces: Namespaces
) -> list[Change]:
    """Like `changes_from`, but uses `strict_shift`, if given, for the rows of strict namespaces."""
    if strict_shift is None or not namespaces.any_strict:
        return changes_from(kind, rows, shift)
    strict: list[SnapshotRow] = []
    others: list[SnapshotRow] = []
    for row in rows:
        (strict if namespaces.of(row[0]).is_strict else others).append(row)
    return changes_from(kind, strict, strict_shift) + changes_from(kind, others, shift)


def without_expired(changes: list[Change], now: int) -> list[Change]:
    """Filters out writes of entries that have expired at `now`. Deletions are kept."""
    dead = dead_before(now + 1)
    return [change for change in changes if (packed := change.packed) is None or packed >= dead]


def replay_expired(shard: Shard, changes: list[Change], now: int) -> list[Change]:
    """Discards what the expired entries have replaced, and returns the other changes.

    Storing them would take the room of live entries, with which they never shared the memory.
    """
    dead = dead_before(now + 1)
    for change in changes:
        packed = change.packed
        if packed is not None and packed < dead:
            shard.version_above(change.version)
            if 0 < shard.version(change.key) < change.version:
                shard.discard(change.key, is_replaced=True)
    return without_expired(changes, now)


def tombstone_row(key: str, version: int) -> SnapshotRow:
    return key, _VERSION.pack(version)


def deletion_from(row: SnapshotRow) -> Change:
    """Decodes a tombstone row into a deletion."""
    key, data = row
    return Change(key, _VERSION.unpack(data)[0], None)


def range_tombstone_row(tombstone: RangeTombstone) -> SnapshotRow:
    return tombstone.pattern, _RANGE_TOMBSTONE.pack(tombstone.kind, tombstone.version)


def range_tombstone_from(row: SnapshotRow) -> RangeTombstone:
    """Decodes a snapshot or journal row into a tag or prefix invalidation."""
    pattern, data = row
    kind, version = _RANGE_TOMBSTONE.unpack(data)
    return from_stored(RangeTombstone(RangeKind(kind), pattern, version))


@dataclass(frozen=True, slots=True)
class SnapshotTime:
    """Start time of a snapshot or journal on the writer's wall clock and monotonic clock, in milliseconds."""

    wall_ms: int
    now_ms: int
    shift: int | None = None
    """The result of `shift_to`, if a `DiskClock` has measured it."""
    strict_shift: int | None = None
    """Replaces `shift_to` for strict entries, which a wrong wall clock must not expire."""

    @staticmethod
    def of(clock: Clock) -> SnapshotTime:
        return SnapshotTime(clock.wall_ms(), clock.now_ms())

    def shift_to(self, clock: Clock) -> int:
        """Returns the offset in milliseconds that converts the file's timestamps to `clock.now_ms` readings.

        Without `shift`, the file's age is measured on the wall clock, and is zero if that went backwards.
        """
        shift = self.shift
        if shift is None:
            shift = clock.now_ms() - self.now_ms - max(0, clock.wall_ms() - self.wall_ms)
        return shift if abs(shift) > ROUNDING_MS else 0


JournalBlock = tuple[SnapshotTime, SnapshotBlock]
"""A journal block and the start time of its file, which is needed to convert its timestamps."""


class SkippedEntries:
    """Counts the entries that a restore skipped, by reason. Expired and deleted entries are not counted."""

    def __init__(self, max_value_bytes: int = 0) -> None:
        """With `max_value_bytes` above 0, also counts larger restored values as `oversized`."""
        self.oversized = 0
        """Number of restored values that are larger than `max_value_bytes`."""
        self._max_value_bytes = max_value_bytes
        self.by_reason: dict[str, int] = {}
        self.read = 0
        """Number of the snapshot's entries that were offered to the store, or had expired."""
        self.has_future_invalidation = False
        """Whether an invalidation was left out, because the clock cannot follow its version."""
        self.has_irreplaceable = False
        """Whether a durable entry, or one that must never be evicted, was left out."""

    @property
    def total(self) -> int:
        return sum(list(self.by_reason.values()))

    def clear(self) -> None:
        self.by_reason.clear()

    def add(self, reason: str, count: int) -> None:
        if count > 0:
            self.by_reason[reason] = self.by_reason.get(reason, 0) + count

    def add_unread(self, reason: str, entries: int) -> None:
        """Counts the unread remainder of a snapshot that has `entries` entries in total."""
        self.add(reason, entries - self.read - self.by_reason.get(CHANGED, 0))

    def add_refused(
        self, shard: Shard, namespaces: Namespaces, changes: Sequence[Change], versions: Sequence[int]
    ) -> None:
        """Counts the entries that the shard rejected (their item in `versions` is 0), and oversized values.

        A rejected durable entry is treated as evicted, so that its predecessor does not stay.
        """
        limit = self._max_value_bytes
        for index, change in enumerate(changes):
            key, packed = change.key, change.packed
            if packed is None:
                continue
            if versions[index]:
                if 0 < limit < len(packed) and len(packed) - value_start(packed) > limit:
                    self.oversized += 1
                continue
            if shard.range_tombstones.covers(key, packed):
                continue
            part = _part(shard, key)
            self.has_irreplaceable = self.has_irreplaceable or not part.evicts
            if namespaces.awaits_disk(key) and not shard.holds(key, change.version):
                part.drop(key)  # First, so that `evict` only reports the key, and counts no eviction.
                part.evict(key)
            if change.version > shard.latest_version and shard.too_far_ahead:
                self.add(FUTURE_VERSION, 1)
            else:
                self.add(TOO_LARGE if len(packed) + contents_bytes(packed) > part.max_bytes else NO_ROOM, 1)


def _part(shard: Shard, key: str) -> Store:
    parts = shard.store.parts
    return parts.get(namespace_of(key), parts[""])
