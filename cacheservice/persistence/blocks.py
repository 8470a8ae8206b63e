"""The blocks of snapshots and journals: rows of one kind, and their form as bytes.

A row is a text with its data: a key with the packed entry, a key with the version at which it was removed, or
the pattern of a fence with its kind and version.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice, starmap
from struct import Struct
from typing import Final, NamedTuple, TypeAlias

from mypy_extensions import i64

from cacheservice.clock import Clock
from cacheservice.namespace import namespace_of
from cacheservice.node.operations import Change
from cacheservice.node.shard.compression import Compression
from cacheservice.node.shard.journal import PendingRecords
from cacheservice.node.shard.rows import SnapshotRow
from cacheservice.node.shard.shard import Shard
from cacheservice.node.shard.tombstones import Fence, FenceKind
from cacheservice.store import (
    HASH_BITS,
    Dictionary,
    HeldEntry,
    Packed,
    Store,
    dead_before,
    shifted,
    tags_of,
    value_start,
    version_of,
    versions_of,
)

FENCES: Final = "fences"
TOMBSTONES: Final = "tombstones"
ENTRIES: Final = "entries"
DROPPED: Final = "let go"
KINDS: Final = (FENCES, DROPPED, TOMBSTONES, ENTRIES)
"""In the order in which they are restored: an entry must not come back if its removal is known.

Snapshots have no rows of the kind DROPPED.
"""
JOURNALED: Final = 0
"""Warmth of entries that are restored first, and in any case."""
LEVELS: Final = 8
"""Number of parts into which the other entries are sorted by how warm they are."""
OLDER: Final = JOURNALED + 1 + LEVELS
"""Least warmth of entries that may be restored while the node serves.

The recent ones come before, in levels of their own. Another owner's snapshot may be from before they were
written, and that node must hear of them when it asks.
"""
JOURNAL_BLOCK_ROWS: Final = 500
"""Maximum number of rows in a block of a journal. While a thread packs them, the event loop has to wait."""
BLOCK_BYTES: Final = 1024 * 1024
"""Size of the entries from which a block of a snapshot is complete, in bytes.

From this size on, Python joins bytes without the interpreter's lock, so the event loop need not wait for it.
Smaller blocks are slower, too: a thread needs that lock several times for each one.
"""
BLOCK_ROWS: Final = 1_500
"""Number of entries from which a block is complete, however small they are."""
ENTRIES_PER_GROUP: Final = 30_000
"""Least number of a snapshot's entries for each group of hashes in `Regrouping`: some thirty segments."""
GROUP_ROWS: Final = 500
GROUP_BYTES: Final = 256 * 1024
"""Number of entries, and size of keys and entries in bytes, from which a group is a block."""
STORE_BYTES_PER_GROUP: Final = 64 * GROUP_BYTES
"""Least size of the store in bytes for each group."""

_VERSION: Final = Struct(">Q")
_FENCE: Final = Struct(">BQ")

HeldRow: TypeAlias = "tuple[str, Packed | HeldEntry]"
"""A key with its entry, which can be expanded even after the store has dropped its dictionary."""


class SnapshotBlock(NamedTuple):
    """Some rows of a snapshot."""

    kind: str
    """One of KINDS."""
    warmth: int
    """JOURNALED if their namespace has a journal. Otherwise 1, or OLDER, for the hottest, and more
    for colder ones."""
    rows: Collection[SnapshotRow]

    @property
    def restore_order(self) -> tuple[int, int]:
        """Blocks are restored in the order of their places."""
        return KINDS.index(self.kind), self.warmth


class BlockBuilder:
    """Entries that are about equally warm, until there are enough for a block."""

    def __init__(self, warmth: int) -> None:
        self._warmth = warmth
        self._entries: dict[str, bytes] = {}
        """Unlike a list of rows, it is nothing that the garbage collector spends milliseconds on."""
        self._size = 0

    def add(self, found: list[HeldRow]) -> Iterator[SnapshotBlock]:
        """Takes entries, and yields the blocks that they complete."""
        for key, held in found:
            packed = held.expanded() if isinstance(held, HeldEntry) else held
            self._entries[key] = packed
            self._size += len(packed)
            if self._size >= BLOCK_BYTES or len(self._entries) >= BLOCK_ROWS:
                yield self.take()

    def take(self) -> SnapshotBlock:
        """Removes the entries that are in no block yet, and returns theirs. It may be empty."""
        entries, self._entries, self._size = self._entries, {}, 0
        return SnapshotBlock(ENTRIES, self._warmth, entries.items())


class Regrouping:
    """Sorts the entries of a snapshot's blocks into new ones, each with keys whose hashes are close together.

    Hashes differ from process to process, so the rows of a file belong all over the store, and storing one
    would mean waiting for a dozen places in memory. Those of a new block go into a few segments. Blocks
    keep the order of their places. What waits here takes at most a sixty-fourth of the store's size.
    """

    def __init__(self, entries: int, store_bytes: int) -> None:
        """`entries` is the number in the snapshot, `store_bytes` the size of the store in bytes."""
        groups = max(1, min(entries // ENTRIES_PER_GROUP, store_bytes // STORE_BYTES_PER_GROUP))
        self._bits: i64 = groups.bit_length() - 1
        """Number of leading bits that the hashes of a group have in common."""
        self._groups: list[list[SnapshotRow]] = [[] for _ in range(1 << self._bits)]
        self._sizes = [0] * len(self._groups)
        self._warmth = JOURNALED

    def add(self, block: SnapshotBlock) -> Iterator[SnapshotBlock]:
        """Takes the next block, and yields those that are complete."""
        if block.kind != ENTRIES or not self._bits:
            yield block
            return
        if block.warmth != self._warmth:
            yield from self.rest()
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

    def rest(self) -> Iterator[SnapshotBlock]:
        """Yields the entries that are in no new block yet."""
        for group in range(len(self._groups)):
            if self._groups[group]:
                yield self._take(group)

    def _take(self, group: int) -> SnapshotBlock:
        rows, self._groups[group], self._sizes[group] = self._groups[group], [], 0
        return SnapshotBlock(ENTRIES, self._warmth, rows)


def held_rows(store: Store, compression: Compression, keys: list[str], now: int) -> list[HeldRow]:
    """Returns the keys with their entries, without those that are dead or gone."""
    found = [store.peek(key, now) for key in keys]
    return [(keys[index], compression.expand_later(held)) for index, held in enumerate(found) if held]


def collect_dictionaries(rows: list[HeldRow], by_namespace: dict[str, Dictionary]) -> None:
    """Adds the dictionaries of the entries, unless there is one with a higher rank."""
    for dictionary in {held.dictionary for _, held in rows if isinstance(held, HeldEntry)}:
        if by_namespace.get(dictionary.namespace, dictionary).rank <= dictionary.rank:
            by_namespace[dictionary.namespace] = dictionary


def split_by_age(rows: list[HeldRow], since: int) -> tuple[list[HeldRow], list[HeldRow]]:
    """Returns the rows of entries whose version is at least `since`, and the others."""
    recent: list[HeldRow] = []
    older: list[HeldRow] = []
    for row in rows:
        held = row[1]
        version = held.version if isinstance(held, HeldEntry) else version_of(held)
        (recent if version >= since else older).append(row)
    return recent, older


def blocks_of(notes: PendingRecords) -> Iterator[SnapshotBlock]:
    """Yields what has to be written down of a journal's notes."""
    of_kinds: tuple[tuple[str, Iterator[SnapshotRow]], ...] = (
        (FENCES, map(fence_row, notes.fences)),
        (DROPPED, starmap(tombstone_row, notes.let_go.items())),
        (TOMBSTONES, starmap(tombstone_row, notes.removals.items())),
        (ENTRIES, iter(notes.entries.items())),
    )
    for kind, rows in of_kinds:
        while batch := list(islice(rows, JOURNAL_BLOCK_ROWS)):
            yield SnapshotBlock(kind, JOURNALED, batch)


def changes_from(kind: str, rows: list[SnapshotRow], shift: int) -> list[Change]:
    """Returns the entries or deletions that the rows stand for, with all times moved by `shift`."""
    if kind in (DROPPED, TOMBSTONES):
        return list(map(deletion_from, rows))
    if not shift:
        versions = versions_of([packed for _, packed in rows])
        return [Change(row[0], versions[index], Packed(row[1])) for index, row in enumerate(rows)]
    return [Change(key, version_of(packed), shifted(Packed(packed), shift)) for key, packed in rows]


def without_expired(changes: list[Change], now: int) -> list[Change]:
    """Leaves out entries that are dead."""
    dead = dead_before(now + 1)
    return [change for change in changes if (packed := change.packed) is None or packed >= dead]


def tombstone_row(key: str, version: int) -> SnapshotRow:
    return key, _VERSION.pack(version)


def deletion_from(row: SnapshotRow) -> Change:
    """Returns the deletion that the row stands for."""
    key, data = row
    return Change(key, _VERSION.unpack(data)[0], None)


def fence_row(fence: Fence) -> SnapshotRow:
    return fence.pattern, _FENCE.pack(fence.kind, fence.version)


def fence_from(row: SnapshotRow) -> Fence:
    """Returns what `fence_row` was given."""
    pattern, data = row
    kind, version = _FENCE.unpack(data)
    return Fence(FenceKind(kind), pattern, version)


ROUNDING_MS: Final = 2
"""By how much two clocks may seem to differ because their readings are whole milliseconds."""


@dataclass(frozen=True, slots=True)
class SnapshotTime:
    """When a snapshot was begun, by both clocks of its node, in milliseconds."""

    wall_ms: int
    now_ms: int

    @staticmethod
    def of(clock: Clock) -> SnapshotTime:
        return SnapshotTime(clock.wall_ms(), clock.now_ms())

    def shift_to(self, clock: Clock) -> int:
        """Returns what to add to times in the snapshot to get readings of `clock.now_ms`.

        The time in between is that of the wall clock. If that went back, no time has passed.
        """
        shift = clock.now_ms() - self.now_ms - max(0, clock.wall_ms() - self.wall_ms)
        return shift if abs(shift) > ROUNDING_MS else 0


JournalBlock: TypeAlias = "tuple[SnapshotTime, SnapshotBlock]"
"""A block of a journal, with the time to which those of its entries refer."""


NO_ROOM: Final = "there is no room for them in max_memory, or in the share of their namespace"
TOO_LARGE: Final = "each is larger than max_memory, or than the share of its namespace"
FUTURE_VERSION: Final = "they were written in the future, by this machine's clock"
SUPERSEDED: Final = "other nodes may have had later values"
UNCERTAIN: Final = "they may have been written or moved while the node served"


class SkippedEntries:
    """Entries that have expired, or were deleted or invalidated, do not count."""

    def __init__(self, max_value_bytes: int = 0) -> None:
        """Without `max_value_bytes`, no value counts as `oversized`."""
        self.oversized = 0
        """Number of restored values that are larger than `max_value_bytes`."""
        self._max_value_bytes = max_value_bytes
        self.by_reason: dict[str, int] = {}
        self.read = 0
        """Number of the snapshot's entries that were offered to the store, or had expired."""

    @property
    def total(self) -> int:
        return sum(list(self.by_reason.values()))

    def clear(self) -> None:
        self.by_reason.clear()

    def add(self, reason: str, count: int) -> None:
        if count > 0:
            self.by_reason[reason] = self.by_reason.get(reason, 0) + count

    def add_unread(self, reason: str, entries: int) -> None:
        """Counts the rest of a snapshot with that many entries."""
        self.add(reason, entries - self.read - self.by_reason.get(SUPERSEDED, 0))

    def add_refused(self, shard: Shard, changes: Sequence[Change], versions: Sequence[int]) -> None:
        """Counts the changes for which the shard has returned the version 0, and oversized ones."""
        limit = self._max_value_bytes
        for index, change in enumerate(changes):
            key, packed = change.key, change.packed
            if packed is None:
                continue
            if versions[index]:
                if 0 < limit < len(packed) and len(packed) - value_start(packed) > limit:
                    self.oversized += 1
                continue
            if shard.fences.above(key, tags_of(packed)) >= change.version:
                continue
            if change.version > shard.latest_version and shard.too_far_ahead:
                self.add(FUTURE_VERSION, 1)
            else:
                self.add(TOO_LARGE if len(packed) > _limit(shard, key) else NO_ROOM, 1)


def _limit(shard: Shard, key: str) -> int:
    parts = shard.store.parts
    return parts.get(namespace_of(key), parts[""]).max_bytes
