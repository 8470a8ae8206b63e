"""Samples operations for statistics, at a rate that adapts to the load."""

from collections.abc import Sequence
from random import Random
from typing import Final

MAX_PER_SECOND: Final = 1_000
"""Target number of samples per second. Below this load, every operation is sampled."""
WINDOW_MS: Final = 100
"""Interval at which the sampling rate is adjusted to the load."""
_MAX_PER_WINDOW: Final = 2 * MAX_PER_SECOND * WINDOW_MS // 1_000
"""Number of samples in one window that triggers an immediate adjustment of the sampling rate."""


class Sampler:
    """Samples operations; each sample represents `weight` operations. Times are those of Clock.now_ms.

    The caller subtracts the number of its operations from `skip`, and calls `places` once that is negative.
    So most operations cost no call.

    The gaps between samples are random, to avoid aliasing with patterns in the workload.
    """

    def __init__(self, random: Random, now: int) -> None:
        self.weight = 1
        self.skip = 0
        """Number of operations to skip before the next one that is selected."""
        self._random = random
        self._selected = 0
        self._since = now

    def places(self, size: int, now: int) -> Sequence[int]:
        """Returns the sampled positions in the batch of `size` operations that made `skip` negative."""
        position = self.skip + size
        if now - self._since >= WINDOW_MS or (self.weight > 1 and self._selected >= _MAX_PER_WINDOW):
            position = self._adjust_rate(position, now)
        if self.weight == 1:
            self.skip = 0
            self._selected += size
            return range(size)
        places: list[int] = []
        while position < size:
            places.append(position)
            position += 1 + int(self._random.random() * (2 * self.weight - 1))
        self.skip = position - size
        self._selected += len(places)
        return places

    def _adjust_rate(self, distance: int, now: int) -> int:
        """Adjusts the sampling rate to the load; returns the `distance` to the next sample, rescaled."""
        before = self.weight
        elapsed = max(now - self._since, WINDOW_MS // 4)
        self.weight = 1 + self._selected * before * 1_000 // (elapsed * MAX_PER_SECOND)
        self._selected = 0
        self._since = now
        return distance * self.weight // before
