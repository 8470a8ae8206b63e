"""Awaits deferred results. Separate from deferred.py, because files with coroutines are not compiled."""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

from cacheservice.node.deferred import Deferred, MaybeDeferred, T, U


async def resolve(pending: MaybeDeferred[T]) -> T:
    """Returns the result, after waiting for it if it is deferred."""
    if isinstance(pending, Deferred):
        await pending.future
        return pending.result()
    return pending


async def chain(pending: Deferred[T], step: Callable[[T], MaybeDeferred[U]]) -> U:
    """Waits for a result, passes it to `step`, and waits for the result of `step`."""
    return await resolve(step(await resolve(pending)))


class Tasks:
    """Holds tasks until they end. The event loop itself has only weak references to them."""

    def __init__(self) -> None:
        self._running: dict[asyncio.Future[Any], None] = {}

    def __len__(self) -> int:
        return len(self._running)

    def __iter__(self) -> Iterator[asyncio.Future[Any]]:
        return iter(self._running)

    def keep(self, task: asyncio.Future[Any]) -> None:
        self._running[task] = None
        task.add_done_callback(self._running.pop)

    def cancel(self) -> None:
        for task in self._running:
            task.cancel()
