"""The clock by which the load generator measures and waits."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol


class PacingClock(Protocol):
    def now(self) -> float:
        """Current time in seconds, from an arbitrary start."""
        ...

    async def sleep(self, seconds: float) -> None: ...


class SystemPacingClock:
    """Sleeps in a thread, which is 0.1 to 0.3 ms late.

    The timers of an event loop are up to a millisecond early or late: longer than many operations take.
    """

    def __init__(self) -> None:
        self.now = time.perf_counter
        self._thread = ThreadPoolExecutor(1, "clock")

    async def sleep(self, seconds: float) -> None:
        await asyncio.get_running_loop().run_in_executor(self._thread, time.sleep, seconds)

    def close(self) -> None:
        self._thread.shutdown(wait=False)
