"""Notes the calls that an async loader runs in threads, so that its load keeps its permit until they end.

Cancelling a task does not stop its query in `asyncio.to_thread` or `sync_to_async`, and asyncio drops the
only future that knows when that ends. Both go through the loop's `run_in_executor`, which is therefore
wrapped. Keeping the permit of every cancelled load instead would idle a database whose queries do stop.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import suppress
from contextvars import ContextVar
from functools import partial, update_wrapper
from inspect import iscoroutinefunction
from threading import get_ident
from typing import Any, Self

from cacheservice.client.loading.load import Flight, enclosing_loads
from cacheservice.v1.cluster_pb2 import Topology


def track_executor_calls(topology: Topology) -> None:
    """Makes the running loop maintain `Flight.executor_calls`, if the nodes have a limit."""
    if any(origin.max_concurrent_loads for origin in topology.origins):
        _wrap_loop()


class ExecutorCalls:
    """Notes the calls that a `with` block runs in threads, as a `Flight` does for its loader."""

    on_calls_ended: Callable[[Any], object] | None = None
    """Is called in the thread of the last of them."""

    def __init__(self) -> None:
        self.executor_calls: list[int] = []

    def __enter__(self) -> Self:
        _wrap_loop()
        self._outer = _BLOCKS.set((*_BLOCKS.get(), self))
        return self

    def __exit__(self, *_: object) -> None:
        _BLOCKS.reset(self._outer)


_BLOCKS: ContextVar[tuple[ExecutorCalls, ...]] = ContextVar("cacheservice_executor_calls", default=())


def _wrap_loop() -> None:
    loop: Any = asyncio.get_running_loop()
    if getattr(loop.run_in_executor, "func", None) is not _run_in_executor:
        with suppress(AttributeError):  # A loop that is written in C may take no attributes.
            loop.run_in_executor = partial(_run_in_executor, loop.run_in_executor)


def _run_in_executor(
    original: Callable[..., Any], executor: Executor | None, func: Callable[..., Any], *args: Any
) -> Any:
    flights: list[Flight | ExecutorCalls] = [*enclosing_loads(), *_BLOCKS.get()]
    if flights and callable(func) and not iscoroutinefunction(func):  # The loop may want to reject others.
        func = _TrackedCall(func, flights)
    return original(executor, func, *args)


class _TrackedCall:
    """Counts only while it runs: a cancellation removes it from its executor's queue."""

    def __init__(self, function: Callable[..., Any], flights: list[Flight | ExecutorCalls]) -> None:
        self._function = function
        self._flights = flights
        update_wrapper(self, function, updated=())

    def __getattr__(self, name: str) -> Any:
        return getattr(self._function, name)

    def __repr__(self) -> str:
        return repr(self._function)

    def __call__(self, /, *arguments: Any, **keywords: Any) -> Any:
        flight: Any
        for flight in self._flights:
            flight.executor_calls.append(get_ident())
        try:
            return self._function(*arguments, **keywords)
        finally:
            for flight in self._flights:
                flight.executor_calls.remove(get_ident())
                if not flight.executor_calls and flight.on_calls_ended is not None:
                    flight.on_calls_ended(flight)

    def __reduce__(self) -> tuple[Any, ...]:
        """A pool of processes gets only the function."""
        return partial, (self._function,)
