"""Runs one expensive step per event loop iteration."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

LARGE_BYTES: Final = 1024 * 1024
"""Minimum size of a message that is delivered in an event loop iteration of its own."""

Soon = Callable[[Callable[[], None]], object]
"""Schedules a function to run after the current callback, like `call_soon` of an event loop."""


class StepQueue:
    """A FIFO queue that runs one expensive step per event loop iteration.

    Reading a full buffer, or reassembling, decoding or storing a large message, takes milliseconds. Small
    requests are served between these steps.

    This is not the `Scheduler` of util/scheduler.py, whose jobs get only a third of a busy loop's time. The
    steps here have no such limit, because they carry replication and the requests of busy connections.
    """

    def __init__(self, soon: Soon) -> None:
        self._soon = soon
        self._waiting: deque[Callable[[], None]] = deque()
        self._is_scheduled = False

    def wait(self, step: Callable[[], None]) -> None:
        """Queues the step for a later iteration of the event loop."""
        self._waiting.append(step)
        self._schedule()

    def skip(self) -> None:
        """Skips one iteration, to leave time for work that the current step has started."""
        self._waiting.appendleft(_nothing)
        self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._soon(self._next)

    def _next(self) -> None:
        self._is_scheduled = False
        step = self._waiting.popleft()
        try:
            step()
        finally:
            if self._waiting:
                self._schedule()


def _nothing() -> None: ...
