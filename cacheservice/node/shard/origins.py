"""Keeps a read-modify-write from carrying an entry's contents past an invalidation.

A fence's version is chosen before the fence arrives. A touch or an edit in between gives old contents a
higher version, so the new entry keeps the version of its source as its origin, and fences compare that.
Origins take memory, so they are recorded only while a fence may be on its way.
"""

from __future__ import annotations

from typing import Final

from cacheservice.clock import LOGICAL_BITS, Clock
from cacheservice.node.shard.tombstones import FENCE_MS, Fences
from cacheservice.store import Entry, PartitionedStore, Store, origin_of, tags_of

_FENCE_VERSIONS: Final = FENCE_MS << LOGICAL_BITS


class Origins:
    """Decides the `Entry.origin` of a primary's writes."""

    def __init__(self, store: Store | PartitionedStore, clock: Clock, fences: Fences) -> None:
        self._store = store
        self._clock = clock
        self._fences = fences
        self._tagged_until = clock.now_ms()
        self._all_until = self._tagged_until

    def expect_fence(self, within_ms: int, tags_only: bool) -> None:
        """Records origins for that long. Must be called before a fence's version is read from this node."""
        until = self._clock.now_ms() + min(within_ms, FENCE_MS)
        self._tagged_until = max(self._tagged_until, until)
        if not tags_only:
            self._all_until = max(self._all_until, until)

    def inherit(self, key: str, entry: Entry, source: int, now: int) -> None:
        """Sets the origin of a new entry. `source` is the lowest origin that its write has read, or 0."""
        entry.origin = 0
        if source and now < (self._tagged_until if entry.tags else self._all_until):
            origin = max(source, self._above_past_fences(key, entry, now))
            entry.origin = origin if origin < entry.version else 0

    def _above_past_fences(self, key: str, entry: Entry, now: int) -> int:
        """Returns an origin that no past fence covers. A source with another key or tags may be older."""
        # Another node, or a disk, may still have fences that this node has dropped or never had.
        unknown = max(self._fences.forgotten_for(key, entry.tags), entry.version - _FENCE_VERSIONS)
        replaced = self._store.peek(key, now)
        if replaced is not None and tags_of(replaced) == entry.tags:
            unknown = min(unknown, origin_of(replaced) - 1)  # It has survived them.
        return max(unknown, self._fences.above(key, entry.tags)) + 1
