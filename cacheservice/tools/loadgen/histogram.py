"""Latency histogram with constant relative precision, like HdrHistogram (Gil Tene).

A cell holds the first four decimal digits of a latency in microseconds. Latencies below 10 ms are exact,
longer ones are rounded down by under 0.1 %, and the maximum is one hour. That gives at most 57,601 cells, or
6 MB.

The package hdrhistogram (0.10.8) is not used: it records at least twice as slowly, and has no wheels for
Linux on Arm.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable
from math import ceil

PERCENTILES = (50.0, 90.0, 99.0, 99.9)
LONGEST_MICROSECONDS = 3_600_000_000

Latencies = defaultdict[int, int]
"""Number of operations by the `cell` of their latency."""

_EXACT = 10_000

_STEPS = 320
_STEPS_A_POWER = 40
"""Number of percentiles per power of ten: from 90 to 99, from 99 to 99.9, and so on."""
_TICKS = {
    1: "0",
    2: "50",
    10: "90",
    100: "99",
    1_000: "99.9",
    10_000: "99.99",
    100_000: "99.999",
    1_000_000: "99.9999",
}
"""Percentiles by their position on the axis: position n means that one in n operations is slower."""


def cell(seconds: float) -> int:
    """Lower bound, in microseconds, of the cell that counts this latency."""
    microseconds = int(seconds * 1e6)
    if microseconds < _EXACT:
        return microseconds
    microseconds = min(microseconds, LONGEST_MICROSECONDS)
    unit: int = 10 ** (len(str(microseconds)) - 4)
    return microseconds - microseconds % unit


class Histogram:
    """Distribution of operation latencies. Results are in milliseconds, and 0 if it is empty."""

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()

    @property
    def count(self) -> int:
        return self._counts.total()

    @property
    def max(self) -> float:
        return max(self._counts, default=0) / 1_000

    def add(self, latencies: Latencies) -> None:
        self._counts.update(latencies)

    def at(self, percentiles: Iterable[float]) -> dict[float, float]:
        """Returns the latency in milliseconds at each percentile (0 to 100), by the nearest-rank method."""
        cells = iter(sorted(self._counts.items()))
        count = self.count
        found = {}
        latency = seen = 0
        for percent in sorted(percentiles):
            # Rounded, so that 99.9 % of 1,000 is 999 in spite of binary fractions.
            rank = min(count, max(1, ceil(round(percent * count / 100, 6))))
            while seen < rank:
                latency, times = next(cells)
                seen += times
            found[percent] = latency / 1_000
        return found


def curve(histogram: Histogram) -> tuple[list[float], list[float]]:
    """Returns the x and y values of a percentile plot: 1 / (1 - quantile), and latency in milliseconds."""
    # Higher percentiles would only repeat the latency of the slowest operation.
    least_left = 1 / histogram.count
    lefts = [10 ** (-step / _STEPS_A_POWER) for step in range(_STEPS)]
    found = histogram.at(100 * (1 - left) for left in lefts if left >= least_left)
    return [100 / (100 - percentile) for percentile in found], list(found.values())


def ticks(count: int) -> dict[int, str]:
    """Returns the labels of a percentile axis by position, for a histogram of `count` operations."""
    return {place: label for place, label in _TICKS.items() if place <= 10 * count}
