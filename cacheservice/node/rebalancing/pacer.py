"""Limits the rate of what a node sends in the background."""

import asyncio

from cacheservice.clock import Clock

MIN_PAUSE_MS = 10
"""Time by which a transfer may run ahead of its rate: a shorter sleep takes much longer than asked for."""


class Pacer:
    def __init__(self, clock: Clock, bytes_per_second: int) -> None:
        self._clock = clock
        self._bytes_per_ms = bytes_per_second / 1_000
        self._free_at = 0.0

    async def sent(self, size: int) -> None:
        """Counts `size` bytes as sent, and waits until the rate has covered all earlier ones."""
        now = self._clock.now_ms()
        begins = max(float(now), self._free_at)
        self._free_at = begins + size / self._bytes_per_ms
        if begins - now >= MIN_PAUSE_MS:
            await asyncio.sleep((begins - now) / 1_000)
