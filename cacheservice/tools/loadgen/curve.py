"""Latency by percentile, for a plot whose axis stretches the highest percentiles (as in HdrHistogram)."""

from __future__ import annotations

from cacheservice.tools.loadgen.histogram import Histogram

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


def curve(histogram: Histogram) -> tuple[list[float], list[float]]:
    """Returns positions and latencies in milliseconds of at most 320 percentiles of a non-empty histogram."""
    # Higher percentiles would only repeat the latency of the slowest operation.
    least_left = 1 / histogram.count
    lefts = [10 ** (-step / _STEPS_A_POWER) for step in range(_STEPS)]
    found = histogram.at(100 * (1 - left) for left in lefts if left >= least_left)
    return [100 / (100 - percentile) for percentile in found], list(found.values())


def ticks(count: int) -> dict[int, str]:
    """Returns positions and labels up to about the end of the curve of `count` operations."""
    return {place: label for place, label in _TICKS.items() if place <= 10 * count}
