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

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from typing import Final

from xxhash import xxh3_64_intdigest

from cacheservice.clock import Clock
from cacheservice.key_filters import has_filter, prefix_of
from cacheservice.keys import is_in_database_0, namespace_of
from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.tombstones.filtered import covers_key
from cacheservice.node.tombstones.tombstones import DATABASE_0_KINDS, RangeKind, RangeTombstone, plain_kind
from cacheservice.store import Entry, Packed, is_collection, is_provisional, ttl_of, unpack, value_start

SLOT_BITS: Final = 18
"""A table has up to 2**18 slots. With 20,000 names in a window, about 1 % of the others then seem changed."""
SLOT_BYTES: Final = 8
MAX_FILTERS: Final = 256
"""Number of the latest filters that are remembered. The window of an older one covers its whole prefix."""
TABLES_PART: Final = 3
"""The tables of change times together take at most 1/TABLES_PART of the memory for all tables."""
MAX_TERMS: Final = 16
"""Number of past terms for which a node remembers which keys it held."""
LONG_AGO: Final = -(1 << 50)
"""A time before any reading of `Clock.now_ms`."""


class ChangeTimes:
    """Upper bounds for the times at which any number of names last changed, in constant memory.

    A Bloom filter with times for bits: Boldi and Vigna, "Compact Approximation of Lattice Functions" (2003).
    """

    def __init__(self, slots: int = 1 << SLOT_BITS) -> None:
        self._slots = array("q", [LONG_AGO]) * slots

    def record(self, name: str, time: int) -> None:
        for slot in self._slots_of(name):
            self._slots[slot] = max(self._slots[slot], time)

    def latest(self, name: str) -> int:
        return min([self._slots[slot] for slot in self._slots_of(name)])

    def _slots_of(self, name: str) -> list[int]:
        digest = xxh3_64_intdigest(name.encode(errors="surrogatepass"))
        return [(digest >> (part * SLOT_BITS)) % len(self._slots) for part in range(3)]


class RoleHistory:
    """Remembers for which keys this node had a role, such as that of a holder, in the latest terms."""

    def __init__(self, known_since: int) -> None:
        self._known_since = known_since
        self._has_role: Callable[[str], bool] = lambda _: True
        self._past: list[tuple[int, Callable[[str], bool]]] = []
        """When each term ended, and for which keys this node had the role in it; the latest first."""

    def began(self, has_role: Callable[[str], bool], now: int, has_gap: bool) -> None:
        """Notes a new term. With `has_gap`, this node may have been without the role for any key."""
        self._past.insert(0, (now, self._has_role))
        self._has_role = has_role
        while len(self._past) > (0 if has_gap else MAX_TERMS):
            self._known_since = self._past.pop()[0]

    def since(self, key: str, horizon: int) -> int:
        """Returns since when this node has had the role for the key. It is exact only after `horizon`."""
        for ended, had_role in self._past:
            if ended > horizon and not had_role(key):
                return ended
        return self._known_since


class Settling:
    """Knows which keys have recently changed, and shortens the lives of their new entries."""

    def __init__(self, clock: Clock, namespaces: Namespaces, budgets: Budgets) -> None:
        policies = {"": namespaces.default, **namespaces.by_name}
        names = [name for name, policy in policies.items() if policy.settle_ms]
        kinds = [RangeKind.TAG, RangeKind.PREFIX] if names else []
        budget = budgets.add_table("settle windows", None, budgets.memory.max_table_bytes // TABLES_PART)
        tables = len(names) + len(kinds)
        slots = max(1, min(1 << SLOT_BITS, budget.limit // SLOT_BYTES // max(1, tables)))
        budget.resize(tables * slots * SLOT_BYTES)
        self._keys = {name: ChangeTimes(slots) for name in names}
        """A table per namespace, so that the deletions of one application do not affect another."""
        self.is_on = bool(self._keys)
        self.provisional = 0
        """Number of entries whose life was limited to a window."""
        self._clock = clock
        self._namespaces = namespaces
        self._patterns = {kind: ChangeTimes(slots) for kind in kinds}
        self._prefix_lengths: dict[int, int] = {}
        """By length, when a prefix was last invalidated."""
        self._filters: dict[str, int] = {}
        """When each prefix with a filter was last invalidated, the latest last."""
        self._database_0_flushed_at = LONG_AGO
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
        if not self.is_on:
            return
        now, pattern = self._clock.now_ms(), tombstone.pattern
        if tombstone.kind in DATABASE_0_KINDS:
            self._database_0_flushed_at = now
        elif plain_kind(tombstone.kind) is RangeKind.TAG:
            self._patterns[RangeKind.TAG].record(pattern, now)
        elif has_filter(pattern):
            self._filters.pop(pattern, None)
            self._filters[pattern] = now
            if len(self._filters) > MAX_FILTERS:
                oldest = next(iter(self._filters))
                self._prefix_changed(prefix_of(oldest), self._filters.pop(oldest))
        else:
            self._prefix_changed(pattern, now)

    def _prefix_changed(self, prefix: str, time: int) -> None:
        self._patterns[RangeKind.PREFIX].record(prefix, time)
        self._prefix_lengths[len(prefix)] = max(time, self._prefix_lengths.get(len(prefix), time))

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
        times = [self._as_holder.since(key, horizon), self._times(key).latest(key)]
        if is_in_database_0(key):
            times.append(self._database_0_flushed_at)
        times += [self._patterns[RangeKind.TAG].latest(tag) for tag in tags]
        times += [
            self._patterns[RangeKind.PREFIX].latest(key[:length])
            for length, time in self._prefix_lengths.items()
            if time > horizon
        ]
        for pattern, time in reversed(self._filters.items()):
            if time <= horizon:
                break
            if covers_key(pattern, key, self._namespaces):
                times.append(time)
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
