"""Selects so many of the operations for closer inspection that it costs next to nothing."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Final

MAX_PER_SECOND: Final = 1_000
"""Approximate number of operations selected in a second. As long as there are no more, all of them are."""
WINDOW_MS: Final = 100
"""Interval at which the weight follows the load."""
_MOST_IN_WINDOW: Final = 2 * MAX_PER_SECOND * WINDOW_MS // 1_000
"""Number of selected operations after which a weight follows a growing load at once."""


class Sampler:
    """Selects operations; each stands for `weight` of them. Times are those of Clock.now_ms.

    The caller subtracts the number of its operations from `skip`, and calls `places` once that is negative.
    So most operations cost no call.

    The distances between the selected ones are random, so that they never match a pattern of the callers.
    """

    def __init__(self, random: Random, now: int) -> None:
        self.weight = 1
        self.skip = 0
        """Number of operations to skip before the next one that is selected."""
        self._random = random
        self._selected = 0
        self._since = now

    def places(self, size: int, now: int) -> Sequence[int]:
        """Returns the positions of those selected among `size` operations, with which `skip` went below 0."""
        place = self.skip + size
        if now - self._since >= WINDOW_MS or (self.weight > 1 and self._selected >= _MOST_IN_WINDOW):
            place = self._adapted(place, now)
        if self.weight == 1:
            self.skip = 0
            self._selected += size
            return range(size)
        places: list[int] = []
        while place < size:
            places.append(place)
            place += 1 + int(self._random.random() * (2 * self.weight - 1))
        self.skip = place - size
        self._selected += len(places)
        return places

    def _adapted(self, distance: int, now: int) -> int:
        """Chooses the weight for the present load, and returns the distance to the next one in proportion."""
        before = self.weight
        elapsed = max(now - self._since, WINDOW_MS // 4)
        self.weight = 1 + self._selected * before * 1_000 // (elapsed * MAX_PER_SECOND)
        self._selected = 0
        self._since = now
        return distance * self.weight // before
