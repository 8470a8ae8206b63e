"""Undoes the pops of lists whose elements reach no caller."""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from math import inf
from time import monotonic
from typing import Any

from cacheservice.client.batching.callers import Future
from cacheservice.client.collections.lost_pops import fetch_response, push_once
from cacheservice.client.collections.requests import apply_write_options
from cacheservice.client.host import Pop
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import (
    CacheServiceError,
    format_key,
)
from cacheservice.v1 import collections_pb2 as pb

_log = logging.getLogger(__name__)


class Pops:
    """Tracks the list pops of one client, and pushes elements back if they do not reach their caller."""

    def __init__(self, write: Callable[[Any], Coroutine[Any, Any, Any]]) -> None:
        """`write` sends a request of CollectionService and returns the response."""
        self._write = write
        self.undoing: dict[str, asyncio.Task[None]] = {}
        """By key, the last push-back in flight. It ends after all earlier ones of the key."""
        self._undone: dict[str, list[tuple[Pop, asyncio.Future[Any]]]] = {}
        """By key, the pops that await their push-back, with their requests in flight."""
        self._sent = 0

    def track(self, pop: Pop, response: asyncio.Future[Any]) -> asyncio.Future[None]:
        """Returns a future that ends with `response`. Cancelling it spares the pop, so that `undo` works."""
        self._sent += 1
        pop.sequence, pop.response = self._sent, response
        ended = response.get_loop().create_future()
        response.add_done_callback(lambda _: None if ended.done() else ended.set_result(None))
        return ended

    def undo(self, pop: Pop) -> asyncio.Task[None] | None:
        """Returns the task that pushes the pop's elements back onto their list; None if it has not begun."""
        pop.is_undone = True
        if pop.response is None:
            return None
        key = pop.request.key
        self._undone.setdefault(key, []).append((pop, pop.response))
        task = asyncio.create_task(self._push_back_all(key, self.undoing.get(key)))
        self.undoing[key] = task
        task.add_done_callback(lambda _: self.undoing.get(key) is task and self.undoing.pop(key))
        return task

    async def recover(
        self,
        pop: Pop,
        request_id: int,
        began: float,
        until: float,
        spawn: Callable[[Coroutine[Any, Any, Any]], asyncio.Task[Any]],
    ) -> Any:
        """See `CollectionHost.recover_pop`. Unlike `undo`, it holds no other call back while it fetches."""
        fetching = spawn(fetch_response(self._write, pop.request, request_id, began))
        try:
            await asyncio.wait([fetching], timeout=None if until == inf else max(0, until - monotonic()))
            if fetching.done() and not (fetching.cancelled() or fetching.exception() or pop.is_undone):
                self._sent += 1
                pop.sequence, pop.response = self._sent, fetching
                return fetching.result()
            return None
        finally:
            if pop.response is None:
                fetching.add_done_callback(
                    lambda _: fetching.cancelled() or spawn(self.push_back(pop, fetching, is_late=True))
                )

    async def wait_for_returns(self, key: str, seconds: float | None = None) -> None:
        """Waits for the key's push-backs in flight, so that the next call sees their elements."""
        if key in self.undoing:
            await asyncio.wait([self.undoing[key]], timeout=seconds)

    async def close(self) -> None:
        """Waits for all push-backs. The client's timeout bounds each of their calls."""
        for key in list(self.undoing):
            await self.wait_for_returns(key)

    async def _push_back_all(self, key: str, earlier: asyncio.Task[None] | None) -> None:
        """Reverses the key's undone pops, the latest first, which restores the order of their elements."""
        if earlier is not None:
            await asyncio.wait([earlier])
        while pending := [popping for _, popping in self._undone.get(key, ()) if not popping.done()]:
            await asyncio.wait(pending)
        for pop, popping in sorted(self._undone.pop(key, ()), key=lambda each: -each[0].sequence):
            await self.push_back(pop, popping)

    async def push_back(self, pop: Pop, popping: Future[Any], *, is_late: bool = False) -> None:
        """Reverses a pop whose response has arrived. No call waits for a late one, so it is retried."""
        key = pop.request.key
        try:
            if not popping.cancelled() and (push := _reversal(pop, popping.result())).elements:
                await (push_once(self._write, push) if is_late else self._write(push))
        except CacheServiceError as error:
            _log.error("elements of %s may be lost: a pop could not be undone: %s", format_key(key), error)


def _reversal(pop: Pop, popped: driver_pb2.ListPopResponse) -> pb.ListPushRequest:
    """Returns the push that restores the elements, and the time to live and tags of an emptied list."""
    elements = [data for position, data in enumerate(popped.elements) if position not in pop.excluded]
    push = pb.ListPushRequest(key=pop.request.key, elements=elements[::-1], at_front=pop.request.at_front)
    apply_write_options(push.options, ttl=popped.ttl_seconds or None, tags=popped.tags)
    return push
