"""Limits the rate of bulk work: warming, imports, copies, backups and restores."""

import asyncio
import math
import time
from collections.abc import Callable

BATCHES_A_SECOND = 10
"""Number of batches into which one second's items are divided, so that the load is even."""


class Pacer:
    """Spaces items evenly. The first ones begin at once, and idle time earns no burst."""

    def __init__(self, rate: float | None, clock: Callable[[], float] = time.monotonic) -> None:
        """`rate` is the maximum number of items a second; None for no limit."""
        self._seconds_each = 1 / rate if rate else 0.0
        self._clock = clock
        self._next_at = -math.inf

    def reserve(self, count: int = 1) -> float:
        """Takes the next turn for `count` items. Returns the seconds until they may begin."""
        now = self._clock()
        begins_at = max(now, self._next_at)
        self._next_at = begins_at + count * self._seconds_each
        return begins_at - now

    async def wait(self, count: int = 1) -> None:
        """Takes the next turn for `count` items, and sleeps until they may begin."""
        await asyncio.sleep(self.reserve(count))


def batch_size(rate: float | None, limit: int) -> int:
    """Returns the number of items in a batch for `rate` items a second: from 1 to `limit`."""
    return max(1, min(limit, int(rate) // BATCHES_A_SECOND)) if rate else limit
