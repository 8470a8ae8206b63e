"""Measures how long requests wait before they are read, and reports slow requests."""

import asyncio
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Any, Final

from cacheservice.rpc.server import LATE_SECONDS, OnSlow
from cacheservice.telemetry.latency import CallWaits, waits_of_next_call

MARGIN: Final = 2.0
"""Safety factor: a request is accepted if its timeout is at least this multiple of its expected wait."""
TIMER_SECONDS: Final = 0.01
"""Interval at which a node measures how long requests wait until they are read."""


def _later(seconds: float, call: Callable[[], None]) -> None:
    asyncio.get_running_loop().call_later(seconds, call)


class QueueDelayEstimator:
    """Estimates how long data waited in a socket while the event loop was busy.

    In each iteration the loop polls the sockets, reads them one by one, and runs timers. So if a periodic
    timer is overdue, data that is read now has been waiting at least since the timer was due.
    """

    def __init__(
        self,
        now: Callable[[], float] = monotonic,
        later: Callable[[float, Callable[[], None]], object] = _later,
    ) -> None:
        self._now = now
        self._later = later
        self._due = 0.0
        """When the timer is due, in monotonic seconds. No timer runs while nothing is read."""
        self._due_before = 0.0
        """When the previous timer should have run."""
        self._ran = 0.0
        """When the previous timer actually ran; equal to `_due_before` if there was none."""
        self._is_scheduled = False
        self._has_read = False
        """Whether data was read since the timer was set."""

    def arrival_time(self) -> float:
        """Returns the estimated arrival time, on the monotonic clock, of data that is being read now."""
        now = self._now()
        if not self._is_scheduled:
            self._due_before = self._ran = now
            self._schedule(now)
        else:
            self._has_read = True
        return min(now, self._due)

    def _schedule(self, now: float) -> None:
        self._is_scheduled = True
        self._has_read = False
        self._due = now + TIMER_SECONDS
        self._later(TIMER_SECONDS, self._run)

    def _run(self) -> None:
        self._is_scheduled = False
        now = self._now()
        if self._has_read or now - self._due > TIMER_SECONDS:
            self._due_before, self._ran = self._due, now
            self._schedule(now)

    def since(self, arrived: float) -> float:
        """Returns how many seconds have passed since a result of `arrival_time`."""
        return self._now() - arrived

    def wait(self, arrived: float) -> tuple[float, float]:
        """Returns a request's queueing delay so far and its expected latency, both in seconds.

        The expected latency is up to MARGIN times the delay, but only if earlier requests were delayed too.
        So one slow iteration of the event loop does not shed requests that can still meet their deadlines.
        """
        waited = self._now() - arrived
        earlier = self._ran - min(self._due_before, arrived)
        return waited, max(waited, MARGIN * min(waited, earlier))


class SlowRequestTracker:
    """Reports a stream's requests that take LATE_SECONDS or longer to `on_slow`.

    A request with a fast, immediate response costs one clock reading.
    """

    def __init__(self, on_slow: OnSlow, arrivals: QueueDelayEstimator) -> None:
        self._on_slow = on_slow
        self._arrivals = arrivals
        self._waits = CallWaits(monotonic)
        """The waits of the request that was started last."""

    def start(self) -> None:
        """Starts to attribute waits to a new request. Must be called before each request is processed."""
        self._waits = waits_of_next_call(monotonic)

    def finish(self, request: Any, arrived: float, queued: float) -> None:
        """Reports a request with an immediate response if it was slow. `queued` is in seconds."""
        seconds = self._arrivals.since(arrived)
        if seconds >= LATE_SECONDS:
            self._on_slow(request, self._waits, queued, seconds)

    def defer(
        self, request: Any, build: Callable[[], bytes], arrived: float, queued: float
    ) -> Callable[[], bytes]:
        """Wraps the `build` function of a pending response to report the request if it was slow."""
        self._waits.is_taken = True
        return partial(self._finish_deferred, build, request, self._waits, arrived, queued)

    def _finish_deferred(
        self, build: Callable[[], bytes], request: Any, waits: CallWaits, arrived: float, queued: float
    ) -> bytes:
        message = build()
        seconds = self._arrivals.since(arrived)
        if seconds >= LATE_SECONDS:
            self._on_slow(request, waits, queued, seconds)
        return message
