"""Deadlines on the server's monotonic clock, for the requests of a pipelined stream and for unary calls.

A timeout starts when the server reads it, so a request that was delayed in the network, a proxy or a socket
could be executed long after its caller gave up. A deadline cannot be delayed. The server reports its clock,
and the caller converts its own deadlines (Cristian, "Probabilistic Clock Synchronization", 1989).
"""

import asyncio
import os
from collections.abc import Callable
from functools import partial
from math import inf
from time import monotonic
from typing import Final

from cacheservice.util.remote_clock import MAX_DRIFT

CLOCK_HEADER: Final = "cacheservice-clock-ms"
"""The response header with the first reading of the server's clock."""
DEADLINE_HEADER: Final = "cacheservice-deadline"
"""The request header with a unary call's deadline on each clock that the caller knows: "ID=MS,ID=MS"."""
CLOCK_ID: Final = os.urandom(6).hex()
"""Names this process's clock, because a load balancer may pass each call to another server."""
_MIN_GAIN_MS: Final = 5
"""Minimum improvement, in milliseconds, for which the estimate of the server's clock is updated."""
_MIN_LAG_SECONDS: Final = 0.01
"""A smaller difference between two clocks may be the time between their readings."""
_ROUNDING_MS: Final = 2
_MAX_DRIFT: Final[float] = MAX_DRIFT

real_time: Final[Callable[[], float]] = partial(monotonic)
"""The monotonic clock in seconds. The wrapper hides it from freezegun, which would stop all timeouts."""


def may_freeze(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether the loop has asyncio's own clock, which is never cached, but which freezegun stops."""
    return getattr(loop.time, "__func__", None) is asyncio.BaseEventLoop.time


def clock_ms() -> int:
    """Returns the time that this process reports to its callers, in milliseconds from an arbitrary start."""
    return int(monotonic() * 1_000)


def reading_in(headers: dict[str, str]) -> int:
    """Returns the server's clock from its response headers, in milliseconds; 0 if it reports none."""
    reading = headers.get(CLOCK_HEADER, "")
    return int(reading) if reading.isdecimal() and len(reading) < 19 else 0


class ClockEstimate:
    """A lower bound of a server's clock. `time` returns the local time in seconds."""

    def __init__(self, time: Callable[[], float]) -> None:
        self._time = time
        self._offset_ms = -inf
        """The server's clock minus the local one, as of `_measured_ms`."""
        self._measured_ms = 0.0

    def observe(self, reading_ms: int) -> None:
        """Updates the estimate with a time that the server has just reported. Ignores 0, for no report."""
        now_ms = self._time() * 1_000
        if reading_ms and reading_ms > self._at_least(now_ms):
            self._offset_ms, self._measured_ms = reading_ms - now_ms, now_ms

    def _at_least(self, local_ms: float) -> float:
        return local_ms + self._offset_ms - (local_ms - self._measured_ms) * _MAX_DRIFT

    def deadline_ms(self, deadline: float) -> int:
        """Converts a local time, in seconds, to a server time that is no later; 0 if unknown.

        After a long silence, the allowance for drift is limited to a quarter of the remaining time.
        """
        if self._offset_ms == -inf:
            return 0
        shortened = deadline - max(0.0, deadline - self._time()) / 4
        converted = max(self._at_least(deadline * 1_000), shortened * 1_000 + self._offset_ms)
        return max(1, int(converted) - _ROUNDING_MS)


class ServerClock(ClockEstimate):
    """A ClockEstimate for deadlines by the running event loop's time.

    asyncio's own loop stands still in a test that freezes the time, whereas the server's clock goes on.
    So with that loop, the estimate uses the real time and no timer.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._may_freeze = may_freeze(self._loop)
        super().__init__(real_time if self._may_freeze else self._loop.time)
        self.is_known: asyncio.Future[None] = self._loop.create_future()
        """A future that is done once the server's clock has been estimated for the first time."""

    def observe(self, reading_ms: int) -> None:
        if reading_ms and reading_ms > self._at_least(self._time() * 1_000) + _MIN_GAIN_MS:
            if self._may_freeze:
                self._record(reading_ms)
            else:  # uvloop caches its time, which may be from before the reading. It is current in a timer.
                self._loop.call_later(0.001, self._record, reading_ms)

    def deadline_ms(self, deadline: float) -> int:
        if self._may_freeze:
            lag = real_time() - self._loop.time()
            if abs(lag) > _MIN_LAG_SECONDS:
                return super().deadline_ms(deadline + lag)
        return super().deadline_ms(deadline)

    def _record(self, reading_ms: int) -> None:
        super().observe(reading_ms)
        if not self.is_known.done():
            self.is_known.set_result(None)
