"""Tells whether a key has changed since a value was read that is older than its lease.

Tombstones cannot tell that: a write erases them, and may then expire or be evicted. A primary knows nothing
of the time before it took a key over, and so counts that as a change.

An unchanged key may be taken for a changed one, which costs a load. With the most slots, that happens to
0.1 % of the fills whose age spans 10,000 changes on their node, and to a third if it spans 100,000.

The times are kept by hash, in up to 3 MiB, and a changed key is never accepted. At READ COMMITTED a client
states an age of zero, because a key that changes often would otherwise hardly be shared. A client that is
suspended underestimates its age.
"""

from collections.abc import Callable, Sequence
from typing import Final

from cacheservice.clock import Clock
from cacheservice.node.loading.change_times import (
    MAX_SLOTS,
    SLOT_BYTES,
    ChangeTimes,
    InvalidationTimes,
    RoleHistory,
)
from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone

TABLES_PART: Final = 32
"""The keys' times take at most 1/TABLES_PART of the memory for all tables."""
PATTERNS_PART: Final = 8
"""Each table of tags or prefixes has 1/PATTERNS_PART of the keys' slots."""


class LastChanges:
    def __init__(self, clock: Clock, namespaces: Namespaces, budgets: Budgets) -> None:
        slots = min(MAX_SLOTS, budgets.memory.max_table_bytes // TABLES_PART // SLOT_BYTES)
        fewer = slots // PATTERNS_PART
        size = (slots + fewer * (InvalidationTimes.TABLES + 1)) * SLOT_BYTES
        budgets.add_table("last changes", None).resize(size)
        self._clock = clock
        self._keys = ChangeTimes(slots)
        self._invalidations = InvalidationTimes(fewer, namespaces)
        self._listed_tags = ChangeTimes(fewer)
        """Has versions in place of times, because a lease may follow a listing within a millisecond."""
        self._as_primary = RoleHistory(clock.now_ms())

    def changed(self, key: str) -> None:
        self._keys.record(key, self._clock.now_ms())

    def invalidated(self, tombstone: RangeTombstone) -> None:
        self._invalidations.record(tombstone, self._clock.now_ms())

    def prefix_listed(self, prefix: str) -> None:
        self._invalidations.record_prefix(prefix, self._clock.now_ms())

    def tag_listed(self, tag: str, version: int) -> None:
        self._listed_tags.record(tag, version)
        self.invalidated(RangeTombstone(RangeKind.TAG, tag, version))

    def term_began(self, is_primary: Callable[[str], bool], *, has_gap: bool) -> None:
        self._as_primary.began(is_primary, self._clock.now_ms(), has_gap)

    def of_key(self, key: str) -> int:
        """Returns when the key was last written or deleted, at the latest."""
        return self._keys.latest(key)

    def is_covered_since(self, key: str, tags: Sequence[str], time: int) -> bool:
        """Whether an invalidation or a takeover at that time or later may concern such an entry."""
        before = time - 1
        return (
            max(self._as_primary.since(key, before), self._invalidations.latest(key, tags, before)) > before
        )

    def is_listed_after(self, tags: Sequence[str], version: int) -> bool:
        return any(self._listed_tags.latest(tag) > version for tag in tags)
