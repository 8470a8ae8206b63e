"""Time that stands still while a busy machine does not let the event loop run."""

import asyncio
import time

TICK_SECONDS = 0.01
LONGEST_TICK_SECONDS = 0.02


class SteadyTime:
    """Real time, in which no turn of the running event loop takes longer than LONGEST_TICK_SECONDS.

    So a short timeout still ends for those who wait, but not because the process has stalled.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._now = self._ticked_at = time.monotonic()
        self._tick()

    def now(self) -> float:
        return self._now + min(time.monotonic() - self._ticked_at, LONGEST_TICK_SECONDS)

    def advance(self, seconds: float) -> None:
        """As if the event loop had been blocked for so long."""
        self._now += seconds

    def _tick(self) -> None:
        self._now, self._ticked_at = self.now(), time.monotonic()
        self._loop.call_at(self._now + TICK_SECONDS, self._tick)
