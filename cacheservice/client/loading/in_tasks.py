"""Adapts read-through to asyncio: handles cancellation, background loads, and the closing of the client."""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from copy import copy
from typing import Any

from cacheservice.client.loading.error_kinds import IsOutage
from cacheservice.client.loading.executor_calls import track_executor_calls
from cacheservice.client.loading.load import Load, consume_exception, is_cancelled
from cacheservice.client.loading.read_through import Loader, ReadThrough
from cacheservice.client.loading.single_flight import SingleFlight
from cacheservice.client.loading.waiting import LoadCall
from cacheservice.client.loading.write_behind import UnsavedValues, WriteBehind
from cacheservice.client.telemetry import ClientTelemetry
from cacheservice.client.values.functions import WrongFunction, call_async
from cacheservice.errors import DeadlineExceeded, Unavailable
from cacheservice.util.futures import shield_quietly

_log = logging.getLogger(__name__)

MAX_REFRESHES = 1_000
"""Maximum number of refreshes in the background. Beyond it, callers wait for the refreshed value."""


class AsyncReadThrough(ReadThrough):
    """Runs a loader in its caller's task, unless `CachingOptions.background` is set."""

    def __init__(
        self,
        loads: SingleFlight,
        telemetry: ClientTelemetry,
        unsaved: UnsavedValues[WriteBehind],
        is_outage: IsOutage | None,
        delete_ahead: Callable[[str], asyncio.Task[None]],
    ) -> None:
        super().__init__(loads, telemetry, unsaved, is_outage)
        self._delete_ahead = delete_ahead
        self._refreshing: set[asyncio.Task[Any]] = set()
        self._loading: set[asyncio.Task[Any]] = set()
        self._loaders: dict[asyncio.Timeout, Sequence[Load]] = {}
        """The running loaders, by the scope through which `close` cancels each in its caller's task."""
        self._ending_writes: set[asyncio.Future[None]] = set()

    def _call(self, function: Callable[..., Any], *arguments: Any) -> Awaitable[Any]:
        return call_async(function, *arguments)

    async def _load_due(self, call: LoadCall, loader: Loader) -> None:
        try:
            if not loader.options.background:
                await super()._load_due(call, loader)
                return
            loads, call.due = call.due, []
            refreshes = [load for load in loads if load.current is not None]
            if refreshes and len(self._refreshing) < MAX_REFRESHES:
                self._spawn(self._refreshing, call, refreshes, loader)
                loads = [load for load in loads if load.current is None]
            if loads:
                loaded = await _await_load(self._spawn(self._loading, call, loads, loader), loads)
                call.found |= loaded
        except asyncio.CancelledError:
            if is_cancelled() or not self.loads.is_closed:
                raise  # Perhaps the loader has waited for something else that was cancelled.
            raise Unavailable("the client was closed") from None

    def _spawn(
        self, tasks: set[asyncio.Task[Any]], call: LoadCall, loads: list[Load], loader: Loader
    ) -> asyncio.Task[dict[str, Any]]:
        """Runs loads in a task that may outlive their call."""

        async def load() -> dict[str, Any]:
            await super(AsyncReadThrough, self)._load_due(part, loader)
            return part.found

        part = copy(call)
        part.due, part.found = loads, {}
        task = asyncio.create_task(load())
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        task.add_done_callback(consume_exception)
        task.add_done_callback(lambda _: self.loads.abandon(loads))
        return task

    async def _load(self, loads: Sequence[Load], loader: Loader) -> dict[str, Any]:
        try:
            return await super()._load(loads, loader)
        except asyncio.CancelledError:
            if is_cancelled() or not loads[0].flight.verify:
                raise
            self.loads.abandon(loads)  # A verification must not make a hit fail.
            return {}

    async def _ask_origin(self, loads: Sequence[Load], loader: Loader) -> dict[str, Any]:
        """Calls the loader in a scope that `close` can cancel.

        A cancelled loader may still return or raise. That outcome may be incomplete, so it is neither cached
        nor reported as a failure.
        """
        track_executor_calls(self.loads.backend.host.known_topology())
        cancellations = _count_cancellations()
        try:
            async with asyncio.timeout(None) as scope:
                self._loaders[scope] = loads
                try:
                    found = await super()._ask_origin(loads, loader)
                finally:
                    del self._loaders[scope]
        except Exception as error:
            if scope.expired() or _count_cancellations() > cancellations:
                raise asyncio.CancelledError from error
            raise
        if scope.expired() or _count_cancellations() > cancellations:
            raise asyncio.CancelledError
        return found

    async def _end_write(self, key: str, last_step: Awaitable[None]) -> None:
        """Runs the last step of a write-through, for which `close` waits.

        If the step is cancelled, the key is deleted in the background, before any later write of it.
        """
        ended = asyncio.Future[None]()
        self._delay_close(ended)
        try:
            await last_step
        except asyncio.CancelledError:
            self._delay_close(self._delete_ahead(key))
            raise
        finally:
            if not ended.get_loop().is_closed():
                ended.set_result(None)

    def _delay_close(self, until: asyncio.Future[None]) -> None:
        self._ending_writes.add(until)
        until.add_done_callback(self._ending_writes.discard)

    async def close(self) -> None:
        """Lets writes finish, and cancels the loads in flight."""
        for queue in self._unsaved.queues():
            try:
                await queue.close()
            except (DeadlineExceeded, WrongFunction, RuntimeError) as error:  # RuntimeError: wrong loop.
                _log.error("closing a client with values that are not saved: %s", error)
        while self._ending_writes:
            await asyncio.wait(self._ending_writes)
        self.loads.is_closed = True
        tasks = [*self._refreshing, *self._loading]
        for scope, loads in self._loaders.items():
            self.loads.abandon(loads)
            if not scope.expired():
                scope.reschedule(-math.inf)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)


async def _await_load(task: asyncio.Task[dict[str, Any]], loads: Sequence[Load]) -> dict[str, Any]:
    """Waits for a background load. One without a lease caches nothing, so it ends with its last caller."""
    flights = [load.flight for load in loads]
    wanted = len(flights)

    def on_unwanted() -> None:
        nonlocal wanted
        wanted -= 1
        if wanted <= 0 and not any(flight.callers for flight in flights):
            task.cancel()

    try:
        return await shield_quietly(task)
    except asyncio.CancelledError:
        if not any(flight.token or flight.is_done for flight in flights):
            for flight in flights:
                flight.on_unwanted = on_unwanted
                flight.leave()
        raise


def _count_cancellations() -> int:
    """Returns the number of pending cancellations of the current task."""
    task = asyncio.current_task()
    return task.cancelling() if task else 0
