"""Lets the transactions and scripts of all connections take turns."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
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
        self._is_scheduled = False

    def call(self, function: Callable[..., T], *args: object) -> asyncio.Future[T]:
        """Queues a call, and returns the future of its outcome. Cancelling the future skips the call."""
        future: asyncio.Future[T] = self._loop.create_future()

        def step() -> None:
            if not future.cancelled():
                try:
                    future.set_result(function(*args))
                except Exception as error:
                    future.set_exception(error)

        self._steps.append(step)
        self._schedule()
        return future

    def _schedule(self) -> None:
        if self._steps and not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._turn)

    def _turn(self) -> None:
        until = monotonic() + TURN_SECONDS
        try:
            while self._steps:
                self._steps.popleft()()
                if monotonic() >= until:
                    break
        finally:
            self._is_scheduled = False
            self._schedule()
