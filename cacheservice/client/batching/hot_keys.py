"""Tracks the keys that nodes have reported as hot, so that their reads can be spread over replicas."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from random import random

MAX_HOT = 1_000
"""Maximum number of keys. A node reports at most 40; the keys reported longest ago are forgotten first."""
MIN_COALESCED_CALLERS = 3.0
"""If at least this many callers share each read on average, a hot key is read only from its primary.

They share one row, so the primary hardly notices more of them. Another owner would only mean more
batches.
"""
_SMOOTHING = 1 / 8


@dataclass(slots=True)
class _Hot:
    until: float
    owner_choice: float
    callers: float


class KnownHotKeys:
    """The keys that responses have recently marked as hot, each with an expiry time.

    When a key becomes hot, it gets a random number, which selects the owner that this client reads it from.
    """

    def __init__(
        self, now: Callable[[], float] = time.monotonic, random: Callable[[], float] = random
    ) -> None:
        self._now = now
        self._random = random
        self.entries: dict[str, _Hot] = {}
        """State by key, which may have expired. Empty if no key can be hot, which is quick to check."""

    def record(self, key: str, hot_ms: int, callers: int = 0) -> None:
        """Records that the key is hot for `hot_ms` from now.

        `callers` is the number of this client's callers that read only this key in the batch; 0 for a
        multi-key read.
        """
        until = self._now() + hot_ms / 1_000
        hot = self.entries.pop(key, None) or _Hot(until, self._random(), callers)
        hot.until = until
        if callers:
            hot.callers += (callers - hot.callers) * _SMOOTHING
        self.entries[key] = hot
        if len(self.entries) > MAX_HOT:
            del self.entries[next(iter(self.entries))]

    def owner_choice(self, key: str) -> float:
        """Number from 0 to below 1 that selects the owner to read the hot key from.

        It is 0, for the primary, if many callers share each read; see MIN_COALESCED_CALLERS.
        """
        hot = self.entries.get(key)
        return 0.0 if hot is None or hot.callers >= MIN_COALESCED_CALLERS else hot.owner_choice

    def __contains__(self, key: str) -> bool:
        hot = self.entries.get(key)
        if hot is None:
            return False
        if hot.until <= self._now():
            del self.entries[key]
            return False
        return True

    def __iter__(self) -> Iterator[str]:
        return iter([key for key, hot in self.entries.items() if hot.until > self._now()])

    def has_all(self, keys: Iterable[str]) -> bool:
        return bool(self.entries) and all(key in self for key in keys)
