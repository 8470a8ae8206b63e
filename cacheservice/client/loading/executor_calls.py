"""Notes the calls that an async loader runs in threads, so that its load keeps its place until they end.

Cancelling a task does not stop its query in `asyncio.to_thread` or `sync_to_async`, and asyncio drops the
only future that knows when that ends. Both go through the loop's `run_in_executor`, which is therefore
wrapped. Keeping the place of every cancelled load instead would idle a database whose queries do stop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import suppress
from functools import partial
from typing import Any

from cacheservice.client.loading.load import Flight, enclosing_loads


def track_executor_calls() -> None:
    """Makes the running loop maintain `Flight.executor_calls`. Calls outside loaders pass unchanged."""
    loop: Any = asyncio.get_running_loop()
    if getattr(loop.run_in_executor, "func", None) is not _run_in_executor:
        with suppress(AttributeError):  # A loop that is written in C may take no attributes.
            loop.run_in_executor = partial(_run_in_executor, loop.run_in_executor)


def _run_in_executor(
    original: Callable[..., Any], executor: Executor | None, func: Callable[..., Any], *args: Any
) -> Any:
    flights = enclosing_loads()
    return original(executor, _TrackedCall(func, flights) if flights else func, *args)


class _TrackedCall:
    """Counts only while it runs: a cancellation removes it from its executor's queue."""

    def __init__(self, function: Callable[..., Any], flights: list[Flight]) -> None:
        self._function = function
        self._flights = flights

    def __call__(self, *arguments: Any) -> Any:
        for flight in self._flights:
            flight.executor_calls.append(self)
        try:
            return self._function(*arguments)
        finally:
            for flight in self._flights:
                flight.executor_calls.remove(self)
                if not flight.executor_calls and flight.on_calls_ended is not None:
                    flight.on_calls_ended(flight)

    def __reduce__(self) -> tuple[Any, ...]:
        """A pool of processes gets only the function."""
        return partial, (self._function,)
