"""A segment: one part of the store's hash table, small enough to process in one short step."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import count
from math import ceil
from typing import Final

from librt.vecs import vec
from mypy_extensions import i64, u8

from cacheservice.store.bounds import SLOTS_PER_STEP
from cacheservice.store.entry import FLAGS, tags_of, version_of
from cacheservice.store.expiry import ExpiryIndex
from cacheservice.store.marks import Marks
from cacheservice.store.policy import EvictionPolicy
from cacheservice.store.slots import FIRST_SLOT, Renumbering
from cacheservice.store.table import Table
from cacheservice.store.tag_filter import TagFilter
from cacheservice.store.tiers import CACHED

MAX_ENTRIES = 1_280
"""Maximum number of entries in a segment; a larger one is split."""

HASH_BITS: Final = 64
_READ_BYTES: Final = 256
"""Size of a segment's bitmap of reads: a power of two, with a bit for each slot up to MAX_ENTRIES."""
_SPARSE_ENTRIES: Final = 32
_USES: Final = count(1)
"""Numbers the uses of entries in sparse segments. Only their order matters."""


class Segment:
    """The entries whose hashes share a prefix, with their table, eviction order, expiry index and tag index.

    An entry keeps its slot until it is removed, or the segment is split, merged or compacted. In all methods,
    `key_hash` is `hash(key)`, and `cost` is the result of the cost function for the entry.
    """

    __slots__ = (
        "_cost",
        "_last_uses",
        "_read",
        "_tag_filter",
        "bytes",
        "depth",
        "expiry",
        "marks",
        "policy",
        "table",
        "tags",
    )

    def __init__(
        self, policy: EvictionPolicy, cost: Callable[[str, bytes], int], tag_filter: TagFilter, depth: int = 0
    ) -> None:
        """All segments of a store share its `tag_filter`."""
        self._tag_filter = tag_filter
        self.table = Table()
        self.policy = policy
        self.expiry = ExpiryIndex()
        self.tags = TagIndex()
        self.marks = Marks()
        self.depth = depth
        """Number of leading bits that the hashes of all keys in the segment have in common."""
        self.bytes = 0
        self._cost = cost
        self._read = vec[u8]([0] * _READ_BYTES)
        self._last_uses: dict[int, int] = {}
        """By slot, for the cached entries that were added or used since the segment `is_sparse`."""

    @property
    def count(self) -> int:
        return self.policy.count + self.policy.protected

    @property
    def is_sparse(self) -> bool:
        """Whether protected entries leave so few others that their order says little about their age."""
        return self.policy.count < min(_SPARSE_ENTRIES, self.policy.protected)

    @property
    def fullness(self) -> int:
        """Number of cached entries for its share of the hashes.

        Hashes spread keys evenly, but not bytes: by bytes, a large value would evict its hot neighbours.
        """
        return self.policy.count << self.depth

    def get(self, key: str, key_hash: i64) -> bytes | None:
        """Returns the entry, and counts this as a read."""
        slot, packed = self.table.lookup(key, key_hash)
        if slot:
            self.count_read(slot)
        return packed

    def count_read(self, slot: int) -> None:
        """Tells the policy that the entry was used, and notes it for `take_reads`."""
        self.use(slot)
        index = slot >> 3 & _READ_BYTES - 1
        bits: int = self._read[index]
        self._read[index] = bits | 1 << (slot & 7)

    def use(self, slot: int) -> None:
        policy = self.policy
        if not policy.protected:
            policy.use(slot)
        elif policy.tier_of(slot):
            policy.use_protected(slot)
        else:
            policy.use(slot)
            self._note_use(slot)

    def _note_use(self, slot: int) -> None:
        if self.is_sparse:
            self._last_uses[slot] = next(_USES)
        elif self._last_uses:
            self._last_uses = {}

    def last_use_of_victim(self) -> tuple[int, int]:
        """Returns what orders the victims of several segments: the last use if known, and the version."""
        slot = self.policy.victim()
        return self._last_uses.get(slot, 0), version_of(self.table.packed(slot))

    def victim_cost(self) -> int:
        slot = self.policy.victim()
        return self._cost(self.table.key(slot), self.table.packed(slot))

    def take_reads(self) -> list[str]:
        """Returns the keys that were read since the last call, or since the slots were renumbered."""
        slots: list[int] = []
        for index in range(_READ_BYTES):
            bits: int = self._read[index]
            if bits:
                self._read[index] = 0
                slots += [(index << 3) + bit for bit in range(8) if bits >> bit & 1]
        return self.keys([slot for slot in slots if slot >= FIRST_SLOT and self.table.holds(slot)])

    def forget_reads(self) -> None:
        self._read = vec[u8]([0] * _READ_BYTES)

    def peek(self, key: str, key_hash: i64) -> bytes | None:
        """Returns the entry without counting a use."""
        return self.table.lookup(key, key_hash)[1]

    def add(
        self, key: str, key_hash: i64, packed: bytes, cost: int, cold: bool = False, tier: int = CACHED
    ) -> None:
        """Adds an entry for a key that the segment does not have; with `cold`, as the coldest of its tier."""
        slot = self.table.add(key, key_hash, packed)
        self._enqueue(slot, key_hash, tier, cold)
        self._index(slot, packed)
        self.bytes += cost

    def move(self, slot: int, key_hash: i64, tier: int) -> None:
        """Moves the slot's entry to another tier, where it is like one that is added."""
        self._dequeue(slot)
        self._enqueue(slot, key_hash, tier, False)

    def _enqueue(self, slot: int, key_hash: i64, tier: int, cold: bool) -> None:
        if tier:
            self.policy.add_protected(slot, tier, cold)
        elif cold:
            self.policy.add_coldest(slot)
        else:
            self.policy.add(slot, key_hash)
            if self.policy.protected:
                self._note_use(slot)

    def _dequeue(self, slot: int) -> None:
        if self.policy.tier_of(slot):
            self.policy.remove_protected(slot)
        else:
            self.policy.remove(slot)
            if self._last_uses:
                self._last_uses.pop(slot, 0)

    def replace(self, slot: int, replaced: bytes, packed: bytes, growth: int) -> None:
        """Replaces the slot's entry by one that costs `growth` more. Counts as a use."""
        self._unindex(slot, replaced)
        self.table.replace(slot, packed)
        self.use(slot)
        self._index(slot, packed)
        self.bytes += growth

    def rewrite(self, slot: int, packed: bytes) -> int:
        """Replaces the slot's entry by one with the same times and tags; returns how much more it costs."""
        key = self.table.key(slot)
        growth = self._cost(key, packed) - self._cost(key, self.table.packed(slot))
        self.table.replace(slot, packed)
        self.bytes += growth
        return growth

    def remove(self, slot: int, key: str, packed: bytes) -> int:
        """Removes the slot's entry, which has this key and these bytes, and returns its cost."""
        self._dequeue(slot)
        return self._release(slot, key, packed)

    def spare(self, recall: Callable[[str], bool], most: int) -> int:
        """Counts a use of each next victim for which `recall` is true, up to `most`. Returns their number."""
        for spared in range(most):
            slot = self.policy.victim()
            if not recall(self.table.key(slot)):
                return spared
            self.count_read(slot)
        return most

    def victim(self) -> tuple[int, str, bytes]:
        """Returns the least valuable cached entry, with its slot and key. There must be one."""
        slot = self.policy.victim()
        return slot, self.table.key(slot), self.table.packed(slot)

    def evict(self, slot: int, key: str, packed: bytes) -> int:
        """Like `remove`, for the `victim`."""
        self.policy.evict(slot, hash(key))
        if self._last_uses:
            self._last_uses.pop(slot, 0)
        return self._release(slot, key, packed)

    def hottest(self, share: float) -> list[int]:
        """Returns this share of the slots, roughly the most valuable first."""
        return self.policy.hottest_in_all_tiers()[: ceil(self.count * share)]

    def slots_with(self, prefix: str) -> list[int]:
        """Returns the slots of the keys that begin with `prefix`."""
        table = self.table
        return [slot for slot in table.slots() if not prefix or table.key(slot).startswith(prefix)]

    def keys(self, slots: list[int] | None = None) -> list[str]:
        """Returns the keys of the slots; by default all, in no particular order."""
        return self.table.keys(self.table.slots() if slots is None else slots)

    def items(self, slots: list[int] | None = None) -> list[tuple[str, bytes]]:
        """Returns the keys and packed entries of the slots; by default all, in no particular order."""
        table = self.table
        return [(table.key(slot), table.packed(slot)) for slot in (table.slots() if slots is None else slots)]

    def merged(self, other: Segment) -> Segment:
        """Returns a segment with the entries of both halves of a split. Neither half changes."""
        merged = Segment(self.policy, self._cost, self._tag_filter, self.depth - 1)
        merged._copy_all(self)
        renumbering = [0] * other.table.end
        for slot in other.table.slots():
            key, packed = other.table.key(slot), other.table.packed(slot)
            renumbering[slot] = merged.table.add(key, hash(key), packed)
            merged.expiry.record(renumbering[slot], packed)
            merged.tags.add(renumbering[slot], tags_of(packed))
        merged.policy.absorb(other.policy, renumbering)
        merged.marks.absorb(other.marks, renumbering)
        merged._last_uses.update(other._last_uses_after(renumbering))
        merged.bytes = self.bytes + other.bytes
        return merged

    def compact(self) -> None:
        """Copies keys and small entries to newly allocated memory, and releases the free slots."""
        self._copy_all(self)

    def _copy_all(self, source: Segment) -> None:
        slots = source.table.slots()
        self._copy_from(source, slots, source.table.copy(slots))

    def _copy_from(self, source: Segment, slots: list[int], table: Table) -> None:
        """Replaces all entries with those that `source` has in `slots`, of which `table` is a copy."""
        renumbering = [0] * source.table.end
        for index, slot in enumerate(slots):
            renumbering[slot] = FIRST_SLOT + index
        self.table = table
        self.policy = source.policy.copy(renumbering)
        self.expiry = source.expiry.copy(slots)
        self.tags = source.tags.copy(renumbering)
        marks = Marks()
        marks.absorb(source.marks, renumbering)
        self.marks = marks
        self._last_uses = source._last_uses_after(renumbering)
        self.forget_reads()

    def _last_uses_after(self, renumbering: Renumbering) -> dict[int, int]:
        return {renumbering[slot]: use for slot, use in self._last_uses.items() if renumbering[slot]}

    def _release(self, slot: int, key: str, packed: bytes) -> int:
        """Removes an entry from the table and the indexes, after the policy has dropped it. Returns its
        cost."""
        self.expiry.remove(slot)
        self.marks.remove(slot)
        self._unindex(slot, packed)
        self.table.remove(slot)
        cost = self._cost(key, packed)
        self.bytes -= cost
        return cost

    def _index(self, slot: int, packed: bytes) -> None:
        self.expiry.record(slot, packed)
        if packed[FLAGS]:
            tags = tags_of(packed)
            self.tags.add(slot, tags)
            for tag in tags:
                self._tag_filter.add(tag)

    def _unindex(self, slot: int, packed: bytes) -> None:
        if packed[FLAGS]:
            tags = tags_of(packed)
            self.tags.remove(slot, tags)
            for tag in tags:
                self._tag_filter.remove(tag)


class Split:
    """Moves the entries of a segment whose hash has a 1 as its next bit to a new segment.

    Most of the work can be done ahead, in steps that change nothing. Reads between them do no harm, because
    the eviction order is copied last. Any change of the segment's entries or table makes `is_valid` false,
    and the split must then begin again.
    """

    def __init__(self, segment: Segment) -> None:
        self.segment = segment
        self._table = segment.table
        self._changes = segment.table.changes
        self._next_slot: int = FIRST_SLOT
        self._going: list[int] = []
        self._staying: list[int] = []
        self._going_bytes = 0
        self._copies: list[Table] = []

    @property
    def is_valid(self) -> bool:
        return self.segment.table is self._table and self._table.changes == self._changes

    def prepare(self) -> bool:
        """Takes one step. Returns False if none was left."""
        table = self._table
        if self._next_slot < table.end:
            shift: i64 = HASH_BITS - 1 - self.segment.depth
            for slot in table.slots_between(self._next_slot, self._next_slot + SLOTS_PER_STEP):
                key = table.key(slot)
                key_hash: i64 = hash(key)
                if key_hash >> shift & 1:
                    self._going.append(slot)
                    self._going_bytes += self.segment._cost(key, table.packed(slot))
                else:
                    self._staying.append(slot)
            self._next_slot += SLOTS_PER_STEP
        elif len(self._copies) < 2:
            self._copies.append(table.copy(self._staying if self._copies else self._going))
        else:
            return False
        return True

    def finish(self) -> Segment:
        """Takes the remaining steps, splits the segment, and returns the new one."""
        while self.prepare():
            pass
        segment = self.segment
        segment.depth += 1
        other = Segment(segment.policy, segment._cost, segment._tag_filter, segment.depth)
        other.bytes = self._going_bytes
        segment.bytes -= other.bytes
        other._copy_from(segment, self._going, self._copies[0])
        segment._copy_from(segment, self._staying, self._copies[1])
        return other


class TagIndex:
    """Index of a segment's slots by tag. A tag on a single entry, the usual case, costs one dict item."""

    __slots__ = ("_slots",)

    def __init__(self) -> None:
        self._slots: dict[str, int | dict[int, None]] = {}

    def add(self, slot: int, tags: Iterable[str]) -> None:
        for tag in tags:
            stored = self._slots.get(tag)
            if isinstance(stored, dict):
                stored[slot] = None
            elif stored is None or stored == slot:
                self._slots[tag] = slot
            else:
                self._slots[tag] = {stored: None, slot: None}

    def remove(self, slot: int, tags: Iterable[str]) -> None:
        for tag in tags:
            stored = self._slots.get(tag)
            if isinstance(stored, dict):
                stored.pop(slot, None)
                if not stored:
                    del self._slots[tag]
            elif stored == slot:
                del self._slots[tag]
        if not self._slots:
            self._slots.clear()  # Only this frees the hash table.

    def slots(self, tag: str) -> list[int]:
        """Slots of the entries that have `tag`."""
        stored = self._slots.get(tag)
        if stored is None:
            return []
        return list(stored) if isinstance(stored, dict) else [stored]

    def slots_with_any(self, tags: list[str]) -> list[int]:
        """Slots of the entries that have any of `tags`, once for each of them."""
        return [slot for tag in tags if tag in self._slots for slot in self.slots(tag)]

    def copy(self, renumbering: Renumbering) -> TagIndex:
        """Returns an index of the slots that `renumbering` keeps."""
        copy = TagIndex()
        for tag in self._slots:
            for slot in self.slots(tag):
                if renumbering[slot]:
                    copy.add(renumbering[slot], (tag,))
        return copy

    def __len__(self) -> int:
        return len(self._slots)
