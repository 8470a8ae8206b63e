"""Remembers, in constant memory, when keys, tags and prefixes have last changed at the latest.

Times are readings of `Clock.now_ms`. An answer may be too late, but never too early.
"""

from array import array
from collections.abc import Callable, Sequence
from typing import Final

from librt.vecs import vec
from mypy_extensions import i64

from cacheservice.key_filters import has_filter, prefix_of
from cacheservice.keys import is_in_database_0
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.tombstones.filtered import covers_key
from cacheservice.node.tombstones.tenant_index import name_for, name_of
from cacheservice.node.tombstones.tombstones import DATABASE_0_KINDS, RangeKind, RangeTombstone, plain_kind

_SLOT_BITS: Final = 18
MAX_SLOTS: Final = 1 << _SLOT_BITS
"""With 20,000 recent names in so many slots, about 1 % of the others seem changed."""
SLOT_BYTES: Final = 8
MAX_FILTERS: Final = 256
"""Number of the latest filters that are remembered. An older one counts for its whole prefix."""
MAX_TERMS: Final = 16
"""Number of past terms for which a node remembers which keys it held."""
LONG_AGO: Final = -(1 << 50)
"""A time before any reading of `Clock.now_ms`."""
_DIGEST_MASK: Final = (1 << 3 * _SLOT_BITS) - 1


class ChangeTimes:
    """Upper bounds for the times at which any number of names last changed.

    A Bloom filter with times for bits: Boldi and Vigna, "Compact Approximation of Lattice Functions" (2003).
    """

    def __init__(self, slots: int = MAX_SLOTS) -> None:
        # Interpreted, a vec copies an array at once, but converts a list item by item.
        times = array("q", [LONG_AGO]) * slots
        self._slots = vec[i64](times)
        self._count: i64 = slots

    def record(self, name: str, time: i64) -> None:
        slots, digest = self._slots, _digest(name)
        for _part in range(3):
            slot = self._slot(digest)
            slots[slot] = max(slots[slot], time)
            digest >>= _SLOT_BITS

    def latest(self, name: str) -> int:
        slots, digest = self._slots, _digest(name)
        first, second = slots[self._slot(digest)], slots[self._slot(digest >> _SLOT_BITS)]
        return min(min(first, second), slots[self._slot(digest >> 2 * _SLOT_BITS)])

    def _slot(self, digest: i64) -> i64:
        return (digest & (MAX_SLOTS - 1)) * self._count >> _SLOT_BITS


def _digest(name: str) -> i64:
    """Each write calls this. A str keeps the hash that the store has computed."""
    digest: i64 = hash(name)
    return digest & _DIGEST_MASK


class InvalidationTimes:
    """The times of the invalidations by tag and by prefix."""

    TABLES: Final = 2

    def __init__(self, slots: int, namespaces: Namespaces) -> None:
        self._namespaces = namespaces
        self._tags = ChangeTimes(slots)
        self._prefixes = ChangeTimes(slots)
        self._prefix_lengths: dict[int, int] = {}
        """By length, when a prefix was last invalidated."""
        self._tenant_lengths: dict[int, int] = {}
        """The same for the patterns of tenants, whose names are among the prefixes."""
        self._filters: dict[str, int] = {}
        """When each prefix with a filter was last invalidated, the latest last."""
        self._database_0_flushed_at = LONG_AGO

    def record(self, tombstone: RangeTombstone, now: int) -> None:
        pattern = tombstone.pattern
        if tombstone.kind in DATABASE_0_KINDS:
            self._database_0_flushed_at = now
        elif plain_kind(tombstone.kind) is RangeKind.TAG:
            self._tags.record(pattern, now)
        elif name := name_of(pattern):
            self._prefixes.record(name, now)
            self._tenant_lengths[len(prefix_of(pattern))] = now
        elif has_filter(pattern):
            self._filters.pop(pattern, None)
            self._filters[pattern] = now
            if len(self._filters) > MAX_FILTERS:
                oldest = next(iter(self._filters))
                self.record_prefix(prefix_of(oldest), self._filters.pop(oldest))
        else:
            self.record_prefix(pattern, now)

    def record_prefix(self, prefix: str, time: int) -> None:
        self._prefixes.record(prefix, time)
        self._prefix_lengths[len(prefix)] = max(time, self._prefix_lengths.get(len(prefix), time))

    def latest(self, key: str, tags: Sequence[str], horizon: int) -> int:
        """Returns the time of the last one that may cover such an entry. It counts only after `horizon`."""
        times = [self._database_0_flushed_at if is_in_database_0(key) else LONG_AGO]
        times += [self._tags.latest(tag) for tag in tags]
        times += [
            self._prefixes.latest(key[:length])
            for length, time in self._prefix_lengths.items()
            if time > horizon
        ]
        for length, time in self._tenant_lengths.items():
            if time > horizon and len(name := name_for(key, length)) > length:
                times.append(self._prefixes.latest(name))
        for pattern, time in reversed(self._filters.items()):
            if time <= horizon:
                break
            if covers_key(pattern, key, self._namespaces):
                times.append(time)
        return max(times)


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
