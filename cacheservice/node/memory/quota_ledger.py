"""Counts an application's memory, and keeps fast writers near their quota.

A quota limits the memory of the keys under an application's prefixes. `Quotas` (quotas.py) evicts the excess
in the background, because finding the coldest entries takes a walk through the store. A fast writer could
fill the store meanwhile, and evict others' entries.

So once the excess is a quarter of the quota, each write first evicts among the keys that were written last.
That always suffices, because these include the writes that went beyond the quarter.

Protected entries have the same shares of a quota as of the store (store/tiers.py). `Quotas` demotes the
entries of a tier that exceeds its share.
"""

from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator
from typing import Final

from cacheservice.clock import Clock
from cacheservice.node.namespaces import Namespaces
from cacheservice.store import Store
from cacheservice.store.meter import Meter
from cacheservice.store.tiers import CACHED, PROTECTED_TIERS, TierBytes

RECENT_KEYS: Final = 1_024
"""Number of keys among which a write chooses its victims. A transaction's own keys come on top."""


class QuotaLedger:
    """What an application holds in the store. Like the store, it counts expired entries until they go."""

    def __init__(
        self,
        application: str,
        prefixes: tuple[str, ...],
        max_bytes: int,
        parts: Iterable[Store],
        evicted: Counter[str],
        namespaces: Namespaces,
        clock: Clock,
    ) -> None:
        self.application = application
        self.max_bytes = max_bytes
        self.always_fits = max_bytes // 8
        """The size up to which evictable entries, such as locks, are accepted however much is `kept`."""
        self.limit = max_bytes
        """The quota at present: above `max_bytes` while nodes are missing."""
        self.is_in_transaction = False
        """Whether `trim` must wait, because entries that are being moved may exist twice."""
        self._prefixes = prefixes
        self._clock = clock
        self._evicted = evicted
        self._namespaces = namespaces
        self._tiers = TierBytes()
        self._meters = {part: Meter(self.covers, self._tiers) for part in parts}
        self._evictable = [meter for part, meter in self._meters.items() if part.evicts]
        self._kept = [meter for part, meter in self._meters.items() if not part.evicts]
        self._recent: OrderedDict[str, Store] = OrderedDict()
        """The keys that were written last, with their partitions; the latest last."""
        self._inherited = 0
        """Evictable bytes from before the quota. New entries do not pay for a quota that was lowered."""

    def covers(self, key: str) -> bool:
        """Whether the key's entry counts towards the quota."""
        return key.startswith(self._prefixes) and not self._namespaces.of(key).is_strict

    def open(self) -> Iterator[None]:
        """Counts the existing entries in steps, and all changes until `close`."""
        for part, meter in self._meters.items():
            for size in part.attach(meter):
                self._inherited += size if part.evicts else 0
                yield

    def close(self) -> None:
        for part, meter in self._meters.items():
            part.detach(meter)

    def largest_entry(self) -> int:
        """Returns the size up to which an evictable entry fits."""
        return max(self.always_fits, min(self.max_bytes, self.limit - self.kept))

    def scale(self, takeover_factor: float) -> None:
        limit = int(self.max_bytes * takeover_factor)
        if limit < self.limit:
            self._inherited = self.evictable
        self.limit = limit

    @property
    def evictable(self) -> int:
        """Bytes in the partitions that evict."""
        return _total(self._evictable)

    @property
    def kept(self) -> int:
        """Bytes in the partitions that never evict."""
        return _total(self._kept)

    def share_out(self, allowed: int) -> None:
        """Sets the bytes of which the protected tiers have their shares."""
        for meter in self._evictable:
            meter.limit = allowed

    def overfull_tiers(self, allowed: int) -> list[int]:
        """Returns the protected tiers that exceed their shares of `allowed` bytes."""
        return [tier for tier in PROTECTED_TIERS if self._tiers.room(tier, allowed) < 0]

    def protected(self, allowed: int) -> int:
        """Returns the bytes in the other protected tiers."""
        return sum([self._tiers.of(tier) for tier in PROTECTED_TIERS if self._tiers.room(tier, allowed) >= 0])

    def before_write(self, part: Store, key: str) -> None:
        """Calls `trim` for an entry that does not count yet, since it may only be moving from another key."""
        if part.evicts:
            self._recent.pop(key, None)
            self.trim()
            self._recent[key] = part

    def trim(self) -> None:
        """Evicts recently written entries if the quota is exceeded by a quarter."""
        if self.is_in_transaction:
            return
        held = self.evictable
        self._inherited = min(self._inherited, held)
        allowed = max(self._inherited, self.limit - self.kept)
        most = allowed + self.max_bytes // 4
        if held > most:
            victims = self._victims()
            for row, key in enumerate(victims):
                # Ranking is costly, so the colder half also makes room for the next writes.
                if self.evictable <= (allowed if 2 * row < len(victims) else most):
                    break
                part = self._recent.pop(key)
                if (tier := part.tier_of(key)) == CACHED or self._tiers.room(tier, allowed) < 0:
                    self.evict(part, key)
        while len(self._recent) > RECENT_KEYS:
            self._recent.popitem(last=False)

    def evict(self, part: Store, key: str) -> None:
        part.evict(key)
        self._evicted[self.application] += 1

    def _victims(self) -> list[str]:
        """Returns the recent keys that have entries: the expired, then the coldest, the journaled last."""
        rows = [(key, part) for key, part in self._recent.items() if part.peek(key, -1) is not None]
        self._recent = OrderedDict(rows)
        for key, part in rows:
            part.second_chance(key)
        ranks: dict[str, float] = {}
        for each in self._meters:
            ranks.update(each.ranks([key for key, part in rows if part is each]))
        now = self._clock.now_ms()
        order = {
            key: (part.peek(key, now) is not None, self._namespaces.of(key).is_retained, -ranks[key])
            for key, part in rows
        }
        return sorted(order, key=lambda key: order[key])


def _total(meters: list[Meter]) -> int:
    total = 0
    for meter in meters:
        total += meter.bytes
    return total
