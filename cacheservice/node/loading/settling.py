"""Settle windows: for `settle_ms` after a deletion or invalidation, a load may still return the old value.

These are the remote markers of Nishtala et al., "Scaling Memcache at Facebook" (NSDI 2013). Markers do not
travel. Each holder notes when it learned of a change, on its own monotonic clock, and assumes a change at the
last moment at which it could have missed one. All times are readings of `Clock.now_ms`.

An unchanged key may be taken for a changed one: about 1 % of the keys with 20,000 deletions per node and
window, and most keys with ten times as many. The metric `cacheservice_load_provisional_total` counts the
values that are kept only until their window ends. All regions need the same setting.

A plain `set` does not tell when its load began, so a service that fills the cache with it must add its
longest load time to `settle_seconds`.
"""

from collections.abc import Callable, Sequence
from typing import Final

from cacheservice.clock import Clock
from cacheservice.keys import namespace_of
from cacheservice.node.loading.change_times import (
    LONG_AGO,
    MAX_SLOTS,
    SLOT_BYTES,
    ChangeTimes,
    InvalidationTimes,
    RoleHistory,
)
from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.tombstones.tombstones import RangeTombstone
from cacheservice.store import Entry, Packed, is_collection, is_provisional, ttl_of, unpack, value_start

TABLES_PART: Final = 3
"""The tables of change times together take at most 1/TABLES_PART of the memory for all tables."""


class Settling:
    """Knows which keys have recently changed, and shortens the lives of their new entries."""

    def __init__(self, clock: Clock, namespaces: Namespaces, budgets: Budgets) -> None:
        policies = {"": namespaces.default, **namespaces.by_name}
        names = [name for name, policy in policies.items() if policy.settle_ms]
        budget = budgets.add_table("settle windows", None, budgets.memory.max_table_bytes // TABLES_PART)
        tables = len(names) + InvalidationTimes.TABLES if names else 0
        slots = max(1, min(MAX_SLOTS, budget.limit // SLOT_BYTES // max(1, tables)))
        budget.resize(tables * slots * SLOT_BYTES)
        self._keys = {name: ChangeTimes(slots) for name in names}
        """A table per namespace, so that the deletions of one application do not affect another."""
        self.is_on = bool(self._keys)
        self.provisional = 0
        """Number of entries whose life was limited to a window."""
        self._clock = clock
        self._namespaces = namespaces
        self._invalidations = InvalidationTimes(slots if names else 1, namespaces)
        self._as_holder = RoleHistory(clock.now_ms())
        self._as_primary = RoleHistory(LONG_AGO)

    def covers(self, key: str) -> bool:
        """Whether the key's namespace has settle windows."""
        return self.is_on and self._namespaces.of(key).settle_ms > 0

    def changed(self, key: str) -> None:
        """Opens the key's window, because its value has changed in the origin."""
        if self.covers(key):
            self._times(key).record(key, self._clock.now_ms())

    def stored(self, key: str, packed: Packed) -> None:
        """Opens the key's window if a stored entry shows a recent change: a replica may miss the deletion."""
        now, settle_ms = self._clock.now_ms(), self._namespaces.of(key).settle_ms
        if not settle_ms:
            return
        if is_provisional(packed):
            self._times(key).record(key, min(now, now + ttl_of(packed, now) - settle_ms))
        elif is_collection(packed) and not unpack(Packed(packed[: value_start(packed)])).is_fresh(now):
            self.changed(key)  # Removed, except for its request ids.

    def invalidated(self, tombstone: RangeTombstone) -> None:
        """Opens the window of a tag or prefix."""
        if self.is_on:
            self._invalidations.record(tombstone, self._clock.now_ms())

    def term_began(self, is_holder: Callable[[str], bool], *, has_gap: bool) -> None:
        """Notes the keys that this node holds from now on. With `has_gap`, it may have missed any change."""
        if self.is_on:
            self._as_holder.began(is_holder, self._clock.now_ms(), has_gap)

    def primaries_changed(self, is_primary: Callable[[str], bool], *, has_gap: bool) -> None:
        """Notes the keys whose primary this node now is. With `has_gap`, another may have leased any key."""
        if self.is_on:
            self._as_primary.began(is_primary, self._clock.now_ms(), has_gap)

    def unknown_load_ms(self, key: str) -> int:
        """Returns `lease_ms` while a lease from the key's previous primary may be running; otherwise 0."""
        lease_ms = self._namespaces.of(key).lease_ms
        horizon = self._clock.now_ms() - lease_ms
        return lease_ms if self._as_primary.since(key, horizon) > horizon else 0

    def window_end(self, key: str, tags: Sequence[str], began: int, earlier_ms: int = 0) -> int | None:
        """Returns the end of the window in which a load began; None if there was no window.

        The load began at `began`, or up to `earlier_ms` before.
        """
        if not self.covers(key):
            return None
        settle_ms = self._namespaces.of(key).settle_ms
        horizon = began - earlier_ms - settle_ms
        times = [
            self._as_holder.since(key, horizon),
            self._times(key).latest(key),
            self._invalidations.latest(key, tags, horizon),
        ]
        changed = min(max(times), began)  # A later change voids the lease instead.
        return changed + settle_ms if changed > horizon else None

    def limit(self, key: str, entry: Entry, began: int, earlier_ms: int = 0) -> None:
        """Makes an entry *provisional* if its load began in a window: it expires when the window ends."""
        end = self.window_end(key, entry.tags, began, earlier_ms)
        if end is not None:
            self.provisional += 1
            entry.make_provisional(max(end, self._clock.now_ms()))

    def _times(self, key: str) -> ChangeTimes:
        return self._keys.get(namespace_of(key)) or self._keys[""]
