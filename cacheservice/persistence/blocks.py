"""The blocks of snapshots and journals: rows of one kind, and their form as bytes.

A row is a text with its data: a key with the packed entry, a key with the version at which it was removed, or
the pattern of a fence with its kind and version.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import islice, starmap
from struct import Struct
from typing import Final, NamedTuple, TypeAlias

from mypy_extensions import i64

from cacheservice.node.operations import Change
from cacheservice.node.shard.compression import Compression
from cacheservice.node.shard.journal import Notes
from cacheservice.node.shard.rows import SnapshotRow
from cacheservice.node.shard.tombstones import Fence, FenceKind
from cacheservice.store import (
    HASH_BITS,
    Dictionary,
    HeldEntry,
    Packed,
    Store,
    dead_before,
    shifted,
    version_of,
    versions_of,
)

FENCES: Final = "fences"
TOMBSTONES: Final = "tombstones"
ENTRIES: Final = "entries"
LET_GO: Final = "let go"
KINDS: Final = (FENCES, LET_GO, TOMBSTONES, ENTRIES)
"""In the order in which they are restored: an entry must not come back if its removal is known.

Snapshots have no rows of the kind LET_GO.
"""
KEPT: Final = 0
"""Warmth of entries that are restored first, and in any case."""
LEVELS: Final = 8
"""Number of parts into which the other entries are sorted by how warm they are."""
OLDER: Final = KEPT + 1 + LEVELS
"""Least warmth of entries that may be restored while the node serves.

The recent ones come before, in levels of their own. Another owner's snapshot may be from before they were
written, and that node must hear of them when it asks.
"""
ROWS_TOGETHER: Final = 500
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
ROOM_PER_GROUP: Final = 64 * GROUP_BYTES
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
    """For entries, KEPT if their namespace has a journal. Otherwise 1, or OLDER, for the hottest, and more
    for colder ones."""
    rows: Collection[SnapshotRow]

    @property
    def place(self) -> tuple[int, int]:
        """Blocks are restored in the order of their places."""
        return KINDS.index(self.kind), self.warmth


class Level:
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

    def __init__(self, entries: int, room: int) -> None:
        """`entries` is the number in the snapshot, `room` the size of the store in bytes."""
        groups = max(1, min(entries // ENTRIES_PER_GROUP, room // ROOM_PER_GROUP))
        self._bits: i64 = groups.bit_length() - 1
        """Number of leading bits that the hashes of a group have in common."""
        self._groups: list[list[SnapshotRow]] = [[] for _ in range(1 << self._bits)]
        self._sizes = [0] * len(self._groups)
        self._warmth = KEPT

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
    return [(keys[place], compression.expand_later(held)) for place, held in enumerate(found) if held]


def note_dictionaries(rows: list[HeldRow], by_namespace: dict[str, Dictionary]) -> None:
    """Adds the dictionaries of the entries, unless there is one with a higher rank."""
    for dictionary in {held.dictionary for _, held in rows if isinstance(held, HeldEntry)}:
        if by_namespace.get(dictionary.namespace, dictionary).rank <= dictionary.rank:
            by_namespace[dictionary.namespace] = dictionary


def by_age(rows: list[HeldRow], since: int) -> tuple[list[HeldRow], list[HeldRow]]:
    """Returns the rows of entries whose version is at least `since`, and the others."""
    recent: list[HeldRow] = []
    older: list[HeldRow] = []
    for row in rows:
        held = row[1]
        version = held.version if isinstance(held, HeldEntry) else version_of(held)
        (recent if version >= since else older).append(row)
    return recent, older


def blocks_of(notes: Notes) -> Iterator[SnapshotBlock]:
    """Yields what has to be written down of a journal's notes."""
    of_kinds: tuple[tuple[str, Iterator[SnapshotRow]], ...] = (
        (FENCES, map(fence_row, notes.fences)),
        (LET_GO, starmap(tombstone_row, notes.let_go.items())),
        (TOMBSTONES, starmap(tombstone_row, notes.removals.items())),
        (ENTRIES, iter(notes.entries.items())),
    )
    for kind, rows in of_kinds:
        while some := list(islice(rows, ROWS_TOGETHER)):
            yield SnapshotBlock(kind, KEPT, some)


def changes_from(kind: str, rows: list[SnapshotRow], shift: int) -> list[Change]:
    """Returns the entries or deletions that the rows stand for, with all times moved by `shift`."""
    if kind in (LET_GO, TOMBSTONES):
        return list(map(removal_from, rows))
    if not shift:
        versions = versions_of([packed for _, packed in rows])
        return [Change(row[0], versions[place], Packed(row[1])) for place, row in enumerate(rows)]
    return [Change(key, version_of(packed), shifted(Packed(packed), shift)) for key, packed in rows]


def without_dead(changes: list[Change], now: int) -> list[Change]:
    """Leaves out entries that are dead."""
    dead = dead_before(now + 1)
    return [change for change in changes if (packed := change.packed) is None or packed >= dead]


def tombstone_row(key: str, version: int) -> SnapshotRow:
    return key, _VERSION.pack(version)


def removal_from(row: SnapshotRow) -> Change:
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
