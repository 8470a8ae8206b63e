"""Lets the commands that run outside a window, such as EXEC, take turns with those of other connections."""

import asyncio
from collections import deque
from collections.abc import Callable
from math import inf
from time import monotonic
from typing import TypeVar

from cacheservice.frontends.resp.batches import TURN_SECONDS

T = TypeVar("T")


class TurnQueue:
    """A FIFO queue that begins calls for TURN_SECONDS in each iteration of the event loop.

    It is for requests that are usually short, but whose cost is unknown beforehand. Cheap ones run together,
    and share messages to other nodes. They are not jobs of util/scheduler.py, which would limit them to a
    third of a busy loop's time.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._steps: deque[Callable[[], None]] = deque()
        self._used: float | None = None
        """Seconds that the steps of this turn have taken; None if it has had none."""

    def call(self, function: Callable[..., T], *args: object) -> asyncio.Future[T]:
        """Makes a call now, or else queues it. Cancelling the future of its outcome skips a queued call."""
        future: asyncio.Future[T] = self._loop.create_future()

        def step() -> None:
            if not future.cancelled():
                try:
                    future.set_result(function(*args))
                except Exception as error:
                    future.set_exception(error)

        self._steps.append(step)
        self._run_steps()
        return future

    def _run_steps(self) -> None:
        is_new_turn = self._used is None
        self._used = self._used or 0.0
        while self._steps and (used := self._used) <= TURN_SECONDS:
            began, self._used = monotonic(), inf  # So that no step begins within another.
            self._steps.popleft()()
            self._used = used + monotonic() - began
        if is_new_turn:
            self._loop.call_soon(self._next_turn)

    def _next_turn(self) -> None:
        self._used = None
        if self._steps:
            self._run_steps()
