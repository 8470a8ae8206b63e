"""Closed and open loops: operations start one after the other, or when they are due.

In a closed loop each caller waits for its response. A server that stops for a second then delays each caller
only once, and the operations that they would have started in that second are neither sent nor measured. This
is coordinated omission (Gil Tene, How NOT to Measure Latency, 2013). In an open loop operations are due at
fixed times, whatever the server does, and their latency counts from then.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol

from cacheservice.tools.loadgen.plan import LoadOperation

Perform = Callable[[LoadOperation, float], Awaitable[None]]
"""Performs the operation, whose latency counts from the given moment."""

_MIN_SLEEP = 0.001
_MAX_SLEEP = 0.1


class PacingClock(Protocol):
    def now(self) -> float:
        """Current time in seconds, from an arbitrary start."""
        ...

    async def sleep(self, seconds: float) -> None: ...


class SystemPacingClock:
    """A clock that sleeps in a thread, and wakes only 0.1 to 0.3 ms late.

    The timers of an event loop are up to a millisecond early or late: longer than many operations take.
    """

    def __init__(self) -> None:
        self.now = time.perf_counter
        self._thread = ThreadPoolExecutor(1, "clock")

    async def sleep(self, seconds: float) -> None:
        await asyncio.get_running_loop().run_in_executor(self._thread, time.sleep, seconds)

    def close(self) -> None:
        self._thread.shutdown(wait=False)


class Loop(Protocol):
    async def run(self) -> None:
        """Generates load until `stop`, then waits for the operations in flight."""
        ...

    def stop(self) -> None: ...

    def not_started(self) -> int:
        """Number of operations that are due but have not started."""
        ...


class ClosedLoop:
    """Closed-loop load: each caller starts an operation when its previous one has completed."""

    def __init__(
        self, callers: int, operations: Iterator[LoadOperation], perform: Perform, clock: PacingClock
    ) -> None:
        self._callers = callers
        self._operations = operations
        self._perform = perform
        self._now = clock.now
        self._is_stopped = False

    async def run(self) -> None:
        await asyncio.gather(*(self._call() for _ in range(self._callers)))

    def stop(self) -> None:
        self._is_stopped = True

    def not_started(self) -> int:
        return 0

    async def _call(self) -> None:
        for operation in self._operations:
            if self._is_stopped:
                return
            await self._perform(operation, self._now())


class OpenLoop:
    """Starts an operation every `interval` seconds, the first one at the moment `first`.

    At most `callers` operations are in flight. Others have to wait, but their latency still counts from when
    they were due.
    """

    def __init__(
        self,
        callers: int,
        interval: float,
        first: float,
        operations: Iterator[LoadOperation],
        perform: Perform,
        clock: PacingClock,
        record_start_delay: Callable[[float], None],
    ) -> None:
        self._callers = callers
        self._interval = interval
        self._first = first
        self._operations = operations
        self._perform = perform
        self._clock = clock
        self._record_start_delay = record_start_delay
        self._started_count = 0
        self._idle: deque[asyncio.Future[None]] = deque()
        self._stopped_at: float | None = None

    async def run(self) -> None:
        callers = [asyncio.create_task(self._call()) for _ in range(self._callers)]
        await self._wake_callers()
        await asyncio.gather(*callers)

    def stop(self) -> None:
        if self._stopped_at is None:
            self._stopped_at = self._clock.now()

    def not_started(self) -> int:
        until = self._clock.now() if self._stopped_at is None else self._stopped_at
        return max(0, int((until - self._first) / self._interval) + 1 - self._started_count)

    @property
    def _next_due(self) -> float:
        return self._first + self._started_count * self._interval

    async def _wake_callers(self) -> None:
        """Wakes one idle caller for each operation that is due, until the loop is stopped."""
        while self._stopped_at is None:
            for _ in range(min(self.not_started(), len(self._idle))):
                self._idle.popleft().set_result(None)
            # Lets the callers start, which determines when the next operation is due.
            await asyncio.sleep(0)
            wait = self._next_due - self._clock.now()
            await self._clock.sleep(min(max(wait, _MIN_SLEEP), _MAX_SLEEP))
        for caller in self._idle:
            caller.set_result(None)

    async def _call(self) -> None:
        new_future = asyncio.get_running_loop().create_future
        for operation in self._operations:
            while self._stopped_at is None and self._next_due > self._clock.now():
                turn = new_future()
                self._idle.append(turn)
                await turn
            if self._stopped_at is not None:
                return
            due = self._next_due
            self._started_count += 1
            self._record_start_delay(self._clock.now() - due)
            await self._perform(operation, due)
