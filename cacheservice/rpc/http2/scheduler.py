"""Spreads what takes milliseconds over turns of the event loop."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

LARGE_BYTES: Final = 1024 * 1024
"""Minimum size of messages that are handed on one at a time."""

Soon = Callable[[Callable[[], None]], object]
"""Schedules a function to run after the current callback, like `call_soon` of an event loop."""


class Turns:
    """Lets one large step happen in each turn of the event loop, in order.

    Reading a full buffer, joining a large message, and decoding and storing it take up to some milliseconds
    each, so the event loop must read and answer small messages in between.
    """

    def __init__(self, soon: Soon) -> None:
        self._soon = soon
        self._waiting: deque[Callable[[], None]] = deque()
        self._is_scheduled = False

    def wait(self, step: Callable[[], None]) -> None:
        """Calls the function when it is its turn."""
        self._waiting.append(step)
        self._schedule()

    def pause(self) -> None:
        """Leaves the next turn to what the current step has begun."""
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
