"""Lets periodic work wake the process together.

Periodic work shares one timer. Heartbeats come every 250 ms, and a node looks for its own stalls every 100
ms, both counted from the same moment. The tasks that deliver hints and range tombstones sleep until a
heartbeat finds something undelivered. The keepalive checks of connections come up to a second early, so that
as many as 16 share a wake-up.

Upkeep, such as expiry and the memory limit, has a round every 50 ms. If neither the entries, the connections
nor the term have changed for a second, it rests. It then has a round only at each full second, which is when
entries expire. The first change ends the rest within 100 ms.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

SLACK: Final = 0.1
"""Fraction of its delay by which `TimerSlack` may bring a timer forward."""
MAX_TOGETHER: Final = 16
"""Number of timers that `TimerSlack` lets fire together, so that they do not hold up requests."""


@dataclass(slots=True)
class _Work:
    period_ms: int
    step: Callable[[], bool | None]
    done: asyncio.Future[None]
    due_ms: int

    def run(self) -> None:
        """Never raises, which would end the other work too. The step may cancel `done`."""
        try:
            if self.step() and not self.done.done():
                self.done.set_result(None)
        except asyncio.CancelledError:
            self.done.cancel()
        except Exception as error:
            if not self.done.done():
                self.done.set_exception(error)


class Ticker:
    """Runs periodic work from one timer.

    A tick is a multiple of a period. All periods count from one moment, so most of their ticks coincide.
    Ticks that the process has missed are skipped.
    """

    def __init__(self) -> None:
        self.late_ms = 0
        """For a running step, the time since its tick was due."""
        self._work: list[_Work] = []
        self._began: float | None = None
        """The loop's time from which the milliseconds of this class count."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ms = 0

    def repeat(self, period_ms: int, step: Callable[[], bool | None]) -> asyncio.Future[None]:
        """Calls `step` at each tick, until it returns True or raises, or the future is cancelled.

        No task wakes meanwhile, which would cost an idle node more than most steps do.
        """
        loop = asyncio.get_running_loop()
        if self._began is None:
            self._began = loop.time()
        due_ms = _next_tick(round((loop.time() - self._began) * 1_000), period_ms)
        work = _Work(period_ms, step, loop.create_future(), due_ms)
        self._work.append(work)
        self._wake_by(due_ms, loop, self._began)
        return work.done

    def tick(self, period_ms: int) -> asyncio.Future[None]:
        """Waits for the next tick."""
        return self.repeat(period_ms, lambda: True)

    def _wake_by(self, due_ms: int, loop: asyncio.AbstractEventLoop, began: float) -> None:
        if self._timer is None or due_ms < self._timer_ms:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_ms = due_ms
            self._timer = loop.call_at(began + due_ms / 1_000, self._run, due_ms, loop, began)

    def _run(self, due_ms: int, loop: asyncio.AbstractEventLoop, began: float) -> None:
        now_ms = max(due_ms, round((loop.time() - began) * 1_000))  # A timer may fire a millisecond early.
        for work in self._work:
            if work.due_ms <= now_ms and not work.done.done():
                self.late_ms, work.due_ms = now_ms - work.due_ms, _next_tick(now_ms, work.period_ms)
                work.run()
        self._work = [work for work in self._work if not work.done.done()]
        self._timer = None
        if self._work:
            self._wake_by(min([work.due_ms for work in self._work]), loop, began)


class TimerSlack:
    """Groups the timers of many like objects, which would cause a long iteration if all shared a tick."""

    def __init__(self) -> None:
        self._due = 0.0
        self._count = 0

    def delay(self, now: float, seconds: float) -> float:
        """Returns `seconds`, or a little less if an earlier timer is due then."""
        shared = self._due - now
        if self._count < MAX_TOGETHER and (1 - SLACK) * seconds <= shared <= seconds:
            self._count += 1
            return shared
        self._due, self._count = now + seconds, 1
        return seconds


def _next_tick(now_ms: int, period_ms: int) -> int:
    return ((now_ms + 1) // period_ms + 1) * period_ms
