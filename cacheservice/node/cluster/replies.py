"""The reply to a request to another node, which can reach its receiver without a turn of the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator
from contextvars import Context, copy_context
from typing import Any, Generic, TypeVar, cast

T = TypeVar("T")


class PendingReply(Generic[T]):
    """A future with one callback, which `deliver` calls at once. It can also be awaited.

    Every other use creates a real `future`, which then decides the outcome and schedules the callback.
    """

    def __init__(self, future: asyncio.Future[T] | None = None) -> None:
        self._future = future
        self._callback: Callable[[PendingReply[T]], None] | None = None
        self._context: Context | None = None
        self._is_delivered = False
        self._result: T | None = None

    def __await__(self) -> Generator[Any, None, T]:
        return self.future.__await__()

    @property
    def future(self) -> asyncio.Future[T]:
        future = self._future
        if future is None:
            future = self._future = asyncio.get_running_loop().create_future()
            if self._is_delivered:
                future.set_result(cast("T", self._result))
            elif self._callback is not None:
                future.add_done_callback(self._call_back, context=self._context)
        return future

    def when_done(self, callback: Callable[[PendingReply[T]], None]) -> None:
        """Sets the callback. It runs in the present context, and never before this method has returned."""
        self._callback = callback
        if self._future is None:
            self._context = copy_context()
        else:
            self._future.add_done_callback(self._call_back)

    def deliver(self, result: T) -> None:
        """Sets the result of a reply that is not done. The caller must be prepared for the callback."""
        if self._future is not None or self._context is None:
            self.future.set_result(result)
            return
        self._is_delivered, self._result = True, result
        self._context.run(self._call_back, None)

    def _call_back(self, _: object) -> None:
        callback, self._callback = self._callback, None
        if callback is not None:
            callback(self)

    def done(self) -> bool:
        return self._is_delivered if self._future is None else self._future.done()

    def cancelled(self) -> bool:
        return self._future is not None and self._future.cancelled()

    def result(self) -> T:
        """Returns the result of a reply that is done, or raises its error."""
        return cast("T", self._result) if self._is_delivered else self.future.result()


def reply_to(sent: Awaitable[T]) -> PendingReply[T]:
    """Returns the reply to a request of a transport. Runs a coroutine as a task."""
    return sent if isinstance(sent, PendingReply) else PendingReply(asyncio.ensure_future(sent))
