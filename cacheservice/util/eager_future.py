"""A future whose result can reach those who wait for it without a turn of the event loop.

A write waits for its replica, and the node that has forwarded it waits for the write. With asyncio's futures,
each such step costs a future, a handle for each callback, and a turn.
"""

import asyncio
from collections.abc import Awaitable, Callable, Generator
from contextvars import Context, copy_context
from functools import partial
from typing import Any, Final, Generic, TypeVar, cast

T = TypeVar("T")

_copy_context: Final[Callable[[], Context]] = copy_context


class EagerFuture(Generic[T]):
    """A future whose callbacks `deliver` calls at once. It can also be awaited.

    Every other use creates a real `future`, which then decides the outcome and schedules the callbacks.
    """

    def __init__(self, future: asyncio.Future[T] | None = None) -> None:
        self._future = future
        self._callbacks: list[tuple[Callable[[EagerFuture[T]], object], Context]] = []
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
            for callback, context in self._callbacks:
                future.add_done_callback(partial(self._call_back, callback), context=context)
            self._callbacks = []
        return future

    def when_done(self, callback: Callable[[EagerFuture[T]], object]) -> None:
        """Adds a callback. It runs in the present context, and never before this method has returned."""
        if self._future is None and not self._is_delivered:
            self._callbacks.append((callback, _copy_context()))
        else:
            self.future.add_done_callback(partial(self._call_back, callback))

    def _call_back(self, callback: Callable[[EagerFuture[T]], object], _: object) -> None:
        callback(self)

    def deliver(self, result: T) -> None:
        """Sets the result of a future that is not done, and calls its callbacks in order.

        They may do anything that a callback of the event loop may, such as begin requests. So the caller
        must not be in the middle of a change. One that is uses `future.set_result`.
        """
        if self._future is not None:
            self._future.set_result(result)
            return
        self._is_delivered, self._result = True, result
        callbacks, self._callbacks = self._callbacks, []
        for callback, context in callbacks:
            try:
                context.run(callback, self)
            except (Exception, asyncio.CancelledError) as error:  # As in the loop, it harms no other work.
                message = f"Exception in callback {callback!r}"
                asyncio.get_running_loop().call_exception_handler({"message": message, "exception": error})

    def done(self) -> bool:
        return self._is_delivered if self._future is None else self._future.done()

    def cancelled(self) -> bool:
        return self._future is not None and self._future.cancelled()

    def is_task(self) -> bool:
        return self._future is not None and isinstance(self._future, asyncio.Task)

    def result(self) -> T:
        """Returns the result of a future that is done, or raises its error."""
        return cast("T", self._result) if self._is_delivered else self.future.result()


def as_eager(work: Awaitable[T]) -> EagerFuture[T]:
    """Returns the work as an EagerFuture. Runs a coroutine as a task."""
    return work if isinstance(work, EagerFuture) else EagerFuture(asyncio.ensure_future(work))
