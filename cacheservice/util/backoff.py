"""Pauses between the attempts of something that keeps failing."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    pass


class Backoff:
    """Exponential backoff with jitter: pauses in seconds, up to `longest`."""

    def __init__(self, first: float, longest: float) -> None:
        self._first = first
        self._longest = longest
        self._bound = first

    def next(self) -> float:
        pause = random.uniform(self._bound / 2, self._bound)
        self._bound = min(self._longest, self._bound * 2)
        return pause

    def reset(self) -> None:
        self._bound = self._first
