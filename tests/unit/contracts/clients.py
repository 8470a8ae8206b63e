"""Clients of both kinds, whose objects for collections look alike to a test."""

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

from cacheservice.client import Client, JsonCodec, SyncClient

MAX_THREADS = 50
MAKING = ("sorted_set", "hash", "list", "unsorted_set")
"""Methods that return an object, and call no node."""


class InThreads:
    """An object of a SyncClient, whose methods can be awaited, because threads call them."""

    def __init__(self, there: Any, threads: ThreadPoolExecutor) -> None:
        self._there = there
        self._threads = threads

    async def __aiter__(self) -> AsyncIterator[Any]:
        elements, end, loop = iter(self._there), object(), asyncio.get_running_loop()
        while (element := await loop.run_in_executor(self._threads, next, elements, end)) is not end:
            yield element

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def make(*arguments: Any, **options: Any) -> InThreads:
            return InThreads(getattr(self._there, name)(*arguments, **options), self._threads)

        def begin(*arguments: Any, **options: Any) -> asyncio.Future[Any]:
            method = partial(getattr(self._there, name), *arguments, **options)
            return asyncio.get_running_loop().run_in_executor(self._threads, method)

        return make if name in MAKING else begin


class Clients:
    """Clients of one kind, "Client" or "SyncClient", of the same nodes."""

    def __init__(self, kind: str, stack: AsyncExitStack, *targets: str) -> None:
        self._kind = kind
        self._stack = stack
        self._targets = targets
        self._threads = stack.enter_context(ThreadPoolExecutor(MAX_THREADS))

    async def open(self, *targets: str, **options: Any) -> Callable[..., Any]:
        """Opens another client. Returns a function that calls its methods by their names."""
        options = {"timeout": 20, "codec": JsonCodec(), **options}
        if self._kind == "Client":
            cache = await self._stack.enter_async_context(Client(targets or self._targets, **options))
            return lambda name, *arguments, **more: getattr(cache, name)(*arguments, **more)
        blocking = SyncClient(targets or self._targets, **options)
        self._stack.push_async_callback(asyncio.to_thread, blocking.close)
        plain = InThreads(blocking, self._threads)
        return lambda name, *arguments, **more: getattr(plain, name)(*arguments, **more)

    def loader(self, load: Callable[[str], Any]) -> Any:
        """A loader as clients of this kind take it. It does not return before the loop has had a turn."""
        if self._kind == "Client":

            async def wait(key: str) -> Any:
                await asyncio.sleep(0.01)
                return load(key)

            return wait
        return load
