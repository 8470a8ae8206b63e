"""Runs one expensive step per event loop iteration."""

from collections import deque
from collections.abc import Callable
from typing import Final

from cacheservice.limits import BYTES_PER_TURN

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
        self._light: deque[Callable[[], None]] = deque()
        self._is_scheduled = False
        self._reply_bytes = 0
        self.is_turn_full = False
        """Whether this iteration's replies have cost as much as a step, so that requests should wait."""

    def count_reply(self, size: int) -> None:
        """Counts a reply of `size` bytes towards `is_turn_full`. A request does not show what it costs."""
        self._reply_bytes += size
        self.is_turn_full = self._reply_bytes >= BYTES_PER_TURN
        self._schedule()

    def wait(self, step: Callable[[], None]) -> None:
        """Queues the step for a later iteration of the event loop."""
        self._waiting.append(step)
        self._schedule()

    def wait_for_room(self, step: Callable[[], None]) -> None:
        """Queues a step that is probably cheap. It passes the others, as a sparse flow does in RFC 8290."""
        self._light.append(step)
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
        self._is_scheduled = self.is_turn_full = False
        self._reply_bytes = 0
        try:
            while self._light and not self.is_turn_full:
                self._light.popleft()()
            if self._waiting:
                self.is_turn_full = False  # Or the light steps could starve this one.
                self._waiting.popleft()()
        finally:
            self.is_turn_full = self._reply_bytes >= BYTES_PER_TURN
            if self._waiting or self._light:
                self._schedule()


def _nothing() -> None: ...
