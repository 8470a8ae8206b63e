"""Measures how long requests wait before they are read, and finds those with a slow response."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Any, Final

from cacheservice.latency import CALL_WAITS, CallWaits
from cacheservice.rpc.server import LATE_SECONDS, OnSlow

MARGIN: Final = 2.0
"""Requests are accepted if they allow so many times their expected wait."""
TIMER_SECONDS: Final = 0.01
"""Interval at which a node measures how long requests wait until they are read."""


def _later(seconds: float, call: Callable[[], None]) -> None:
    asyncio.get_running_loop().call_later(seconds, call)


class QueueDelayEstimator:
    """Estimates when data arrived that is read now: nobody sees it arrive while the event loop is busy.

    In each turn, the event loop first learns which connections have data, and then reads one after the other.
    Timers run between two turns. So if a timer is late, what is read now has been there since it was due.
    """

    def __init__(
        self,
        now: Callable[[], float] = monotonic,
        later: Callable[[float, Callable[[], None]], object] = _later,
    ) -> None:
        self._now = now
        self._later = later
        self._due = 0.0
        """When the timer should run. While nothing is read, there is none."""
        self._due_before = 0.0
        """When the previous timer should have run."""
        self._ran = 0.0
        """When it ran; the same if there was none."""
        self._is_scheduled = False
        self._has_read = False

    def at(self) -> float:
        """Returns the time by which data had arrived that is read now."""
        now = self._now()
        if not self._is_scheduled:
            self._due_before = self._ran = now
            self._schedule(now)
        self._has_read = True
        return min(now, self._due)

    def _schedule(self, now: float) -> None:
        self._is_scheduled = True
        self._has_read = False
        self._due = now + TIMER_SECONDS
        self._later(TIMER_SECONDS, self._run)

    def _run(self) -> None:
        self._is_scheduled = False
        if self._has_read:
            self._due_before, self._ran = self._due, self._now()
            self._schedule(self._ran)

    def since(self, arrived: float) -> float:
        """Returns how many seconds have passed since a result of `at`."""
        return self._now() - arrived

    def wait(self, arrived: float) -> tuple[float, float]:
        """Returns for how many seconds a request has waited, and how many to expect until it is answered.

        If earlier ones had to wait, too, that is MARGIN times as much: the answer will take as long again.
        A single long turn is no reason to refuse what can still be done in time.
        """
        waited = self._now() - arrived
        earlier = self._ran - min(self._due_before, arrived)
        return waited, max(waited, MARGIN * min(waited, earlier))


class LateRequests:
    """Tells `watch` which requests of a stream are answered late. Times are in seconds.

    A request that is answered in time, and at once, costs one reading of the clock.
    """

    def __init__(self, watch: OnSlow, arrivals: QueueDelayEstimator) -> None:
        self._watch = watch
        self._arrivals = arrivals
        self._waits = CallWaits(monotonic)
        """Those of the next request. Requests that are answered at once wait for nothing, and share one."""

    def begins(self) -> None:
        """Must be called before each request is processed."""
        if CALL_WAITS.get() is not self._waits:
            CALL_WAITS.set(self._waits)

    def answered(self, request: Any, arrived: float, queued: float) -> None:
        """Must be called when that was answered at once. It had waited for `queued` before it was begun."""
        seconds = self._arrivals.since(arrived)
        if seconds >= LATE_SECONDS:
            self._watch(request, self._waits, queued, seconds)

    def goes_on(
        self, request: Any, answer: Callable[[], bytes], arrived: float, queued: float
    ) -> Callable[[], bytes]:
        """Must be called when it was not. Returns a function that creates the same answer later.

        That keeps the request, whose memory counts until it is answered anyway (see LargeMessage).
        """
        waits, self._waits = self._waits, CallWaits(monotonic)
        return partial(self._answered_later, answer, request, waits, arrived, queued)

    def _answered_later(
        self, answer: Callable[[], bytes], request: Any, waits: CallWaits, arrived: float, queued: float
    ) -> bytes:
        message = answer()
        seconds = self._arrivals.since(arrived)
        if seconds >= LATE_SECONDS:
            self._watch(request, waits, queued, seconds)
        return message
