"""Detects hot keys, which a node serves so often that clients should spread their reads over replicas.

A sample of the served keys is counted with the Space-Saving algorithm. The weight of an operation grows with
time, which has the same effect as a decay of earlier ones: Cormode, Shkapenyuk, Srivastava and Xu, "Forward
decay", ICDE 2009.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from heapq import nlargest
from math import exp

from cacheservice.node.shard.stats.space_saving import SpaceSaving

HOT_MS = 1_000
"""How long a client treats a key as hot after a response has marked it, in milliseconds."""
MIN_RATE = 1_000
"""Minimum rate of a hot key, in operations per second.

A node serves about a hundred times as many, and would not notice a lower rate.
"""
MIN_SHARE = 0.05
"""Minimum share of the node's operations that a hot key must have, in addition to MIN_RATE.

Below it, spreading the reads relieves the node so little that the callers' smaller batches cost more. It also
limits the number of hot keys: to 40, because of HYSTERESIS.
"""
HYSTERESIS = 0.5
"""A hot key stays hot down to this fraction of MIN_RATE and MIN_SHARE.

A hot key has fewer operations here, because its other owners take over reads, and callers share reads.
"""

DECAY_MS = 5_000
"""Time after which an operation counts for 1/e. 86 % of all weight is from the last ten seconds."""
CAPACITY = 1_024
"""Number of keys that are counted. A count is too high by at most a fiftieth of the hot-key threshold."""
UPDATE_MS = 100
"""Interval at which the hot keys are determined, as long as any keys are served."""

_MAX_EXPONENT = 100.0
"""Multiple of DECAY_MS after which the weights are scaled: the latest is then e**100 times the first."""


class HotKeyDetector:
    """Counts sampled keys, and determines the hot ones. Times are those of Clock.now_ms.

    Only keys for which `may_be_hot` returns True are reported.
    """

    def __init__(self, now: int, may_be_hot: Callable[[str], bool]) -> None:
        self.keys: frozenset[str] = frozenset()
        """The keys that were hot when the last sample was counted."""
        self._may_be_hot = may_be_hot
        self._counts = SpaceSaving(CAPACITY)
        self._since = now
        """Time at which an operation has the weight 1."""
        self._updated_at = now
        self._candidates: set[str] = set()
        """The keys whose rate may have reached MIN_RATE since the last update. No others can become hot."""

    def count(self, keys: Iterable[str], each: int, now: int) -> None:
        """Counts sampled accesses; every key in `keys` represents `each` operations."""
        weight = self._weight(now)
        threshold = MIN_RATE / _rate(1.0, weight)
        for key in keys:
            if self._counts.add(key, each * weight) >= threshold:
                self._candidates.add(key)
        if now - self._updated_at >= UPDATE_MS:
            self._update(now)

    def among(self, keys: Collection[str], now: int) -> frozenset[str]:
        """Returns the subset of `keys` that is currently hot."""
        if self.keys and now - self._updated_at >= HOT_MS:
            # Nothing has been counted for so long that no key can be hot.
            self.keys = frozenset()
        return self.keys.intersection(keys)

    def top(self, limit: int, now: int) -> list[tuple[str, float]]:
        """Returns the keys that are served most, with their operations per second.

        The rates are lower bounds, apart from sampling errors. Keys served less than about once in ten
        seconds are omitted.
        """
        weight = self._weight(now)
        rates = ((key, _rate(certain, weight)) for key, certain in self._counts.certain())
        seen = ((key, rate) for key, rate in rates if rate >= 0.1)
        return nlargest(limit, seen, key=lambda item: item[1])

    def _update(self, now: int) -> None:
        self._updated_at = now
        weight = self._weight(now)
        min_rate = max(MIN_RATE, MIN_SHARE * _rate(self._counts.total, weight))
        enter_threshold = min_rate / _rate(1.0, weight)
        exit_threshold = enter_threshold * HYSTERESIS
        self.keys = frozenset(
            key
            for key in self._candidates | self.keys
            if self._counts.bounds(key)[0] >= (exit_threshold if key in self.keys else enter_threshold)
            and self._may_be_hot(key)
        )
        self._candidates.clear()

    def _weight(self, now: int) -> float:
        """Returns the forward-decay weight of an operation at `now`; rescales counts before they overflow."""
        exponent = (now - self._since) / DECAY_MS
        if exponent > _MAX_EXPONENT:
            self._counts.scale(exp(-exponent))
            self._since = now
            return 1.0
        return exp(exponent)


def _rate(weight: float, weight_now: float) -> float:
    """Converts a key's accumulated forward-decay weight to operations per second."""
    return weight / weight_now * 1_000 / DECAY_MS
