"""Finds the keys that a node serves most, for `cacheservice hotkeys`.

A sample of the served keys is counted with the Space-Saving algorithm. The weight of an operation grows with
time, which has the same effect as a decay of earlier ones: Cormode, Shkapenyuk, Srivastava and Xu, "Forward
decay", ICDE 2009.
"""

from collections.abc import Iterable
from heapq import nlargest
from math import exp

from cacheservice.node.shard.stats.space_saving import SpaceSaving

DECAY_MS = 5_000
"""Time after which an operation counts for 1/e. 86 % of all weight is from the last ten seconds."""
CAPACITY = 1_024
"""Number of keys that are counted. A count is too high by at most a thousandth of all operations."""

_MAX_EXPONENT = 100.0
"""Multiple of DECAY_MS after which the weights are scaled: the latest is then e**100 times the first."""


class HotKeyDetector:
    """Estimates the rates of the most frequent keys. Times are those of Clock.now_ms."""

    def __init__(self, now: int) -> None:
        self._counts = SpaceSaving(CAPACITY)
        self._since = now
        """Time at which an operation has the weight 1."""

    def count(self, keys: Iterable[str], each: int, now: int) -> None:
        """Counts sampled accesses; every key in `keys` represents `each` operations."""
        weight = each * self._weight(now)
        for key in keys:
            self._counts.add(key, weight)

    def top(self, limit: int, now: int) -> list[tuple[str, float]]:
        """Returns the keys that are served most, with their operations per second.

        The rates are lower bounds, apart from sampling errors. Keys served less than about once in ten
        seconds are omitted.
        """
        weight = self._weight(now)
        rates = ((key, _rate(certain, weight)) for key, certain in self._counts.certain())
        seen = ((key, rate) for key, rate in rates if rate >= 0.1)
        return nlargest(limit, seen, key=lambda item: item[1])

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
