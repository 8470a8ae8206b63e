"""Index of the entries of a segment that expire soon."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable

from cacheservice.store.entry import dead_at, dead_before

TICK_MS = 1_000
HORIZON_MS = 32_000
"""How far ahead the index reaches.

Rebuilding it means looking at all entries, which takes about 0.3 us each: one and a half percent of a core
with a million of them. A longer horizon would make that rarer, but put more entries in the index, which cost
some two hundred bytes each if few of them expire in the same second.
"""
REFRESH_MS = 8_000
"""How long before the horizon is reached the index has to be rebuilt."""

_NO_TICK = 1 << 63
_NEVER = dead_before(2**64 - 1)


class NearExpiry:
    """Keys by the tick in which their entries die, for the next half minute (a calendar queue: Brown, CACM
    1988).

    Entries that live longer cost nothing here. In return, the owner has to move the horizon before it is
    reached; `is_outdated` tells when. `advance` does so if no entry dies that soon, or else `refresh`, which
    looks at all of them.
    """

    __slots__ = ("_buckets", "_earliest", "horizon", "limit", "soonest")

    def __init__(self, now: int) -> None:
        self._buckets: dict[int, dict[str, None]] = {}
        self._earliest = _NO_TICK
        """Lower bound of the ticks that have a bucket."""
        self.soonest = _NEVER
        """No entry outside the index is less than this; at least `limit`."""
        self._set_horizon(now)

    def is_outdated(self, now: int) -> bool:
        return now >= self.horizon - REFRESH_MS

    @property
    def is_empty(self) -> bool:
        return not self._buckets

    def advance(self, now: int) -> bool:
        """Moves the horizon ahead, unless entries outside the index may die before it; returns if it did."""
        if self.soonest < dead_before(now + HORIZON_MS):
            return False
        self._set_horizon(now)
        return True

    def refresh(self, entries: Iterable[tuple[str, bytes]], now: int) -> None:
        """Moves the horizon ahead, and indexes those of the segment's `entries` that die before it."""
        self._set_horizon(now)
        limit, first = self.limit, now // TICK_MS
        ends = [dead_before(tick * TICK_MS) for tick in range(first, self.horizon // TICK_MS)]
        rows: list[dict[str, None]] = [{} for _ in ends]
        self.soonest = _NEVER
        for key, packed in entries:
            if packed < self.soonest:
                # Comparing bytes takes a third of the time of decoding each entry's time of death.
                place = bisect_right(ends, packed) if packed < limit else 0
                if place:
                    rows[place - 1][key] = None
                else:
                    self.note(key, packed)
        self._buckets |= {tick: row for tick, row in enumerate(rows, first) if row}
        self._earliest = min(self._buckets, default=_NO_TICK)

    def note(self, key: str, packed: bytes) -> None:
        """Must be called for each new entry that is less than `soonest`. Indexes it if it dies soon."""
        if packed >= self.limit:
            self.soonest = dead_before(dead_at(packed))
            return
        tick = dead_at(packed) // TICK_MS
        bucket = self._buckets.get(tick)
        if bucket is None:
            self._buckets[tick] = {key: None}
            self._earliest = min(self._earliest, tick)
        else:
            bucket[key] = None

    def remove(self, key: str, packed: bytes) -> None:
        """Removes an entry from the index; `packed` must be less than `limit`."""
        tick = dead_at(packed) // TICK_MS
        bucket = self._buckets.get(tick)
        if bucket is not None:
            bucket.pop(key, None)
            if not bucket:
                del self._buckets[tick]

    def take_due(self, now: int, limit: int) -> list[str]:
        """Removes and returns up to `limit` keys whose tick is over."""
        end = now // TICK_MS
        if self._earliest >= end:
            return []
        keys: list[str] = []
        for tick in sorted(tick for tick in self._buckets if tick < end):
            bucket = self._buckets[tick]
            if len(keys) + len(bucket) > limit:
                keys += [bucket.popitem()[0] for _ in range(limit - len(keys))]
                break
            keys += bucket
            del self._buckets[tick]
        self._earliest = min(self._buckets, default=_NO_TICK)
        return keys

    def _set_horizon(self, now: int) -> None:
        self.horizon = (now + HORIZON_MS) // TICK_MS * TICK_MS
        self.limit = dead_before(self.horizon)
