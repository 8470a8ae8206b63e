"""Pops of lists whose elements are pushed back if they do not reach the caller."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any

from cacheservice.client.collections.calls import Pop
from cacheservice.client.collections.collection import set_terms
from cacheservice.client.loading.load import heard
from cacheservice.errors import CacheServiceError, format_key
from cacheservice.v1 import collections_pb2 as pb

_log = logging.getLogger(__name__)


class Pops:
    """The pops of one client on one event loop."""

    def __init__(self, write: Callable[[Any], Coroutine[Any, Any, Any]]) -> None:
        """`write` sends a request of CollectionService and returns the response."""
        self._write = write
        self.undoing: dict[str, asyncio.Task[None]] = {}
        """By key, the last push-back in flight. It ends after all earlier ones of the key."""
        self._undone: dict[str, list[tuple[Pop, asyncio.Task[Any]]]] = {}
        """By key, the pops that await their push-back, with their requests in flight."""
        self._sent = 0

    async def run(self, pop: Pop) -> Any:
        """Returns the response. If this is cancelled, the request goes on, so `undo` gets the elements."""
        if pop.is_undone:
            return None  # Its thread was interrupted before the request could be sent.
        self._sent += 1
        pop.sequence = self._sent
        pop.response = asyncio.create_task(self._write(pop.request))
        pop.response.add_done_callback(heard)
        await asyncio.wait([pop.response])
        return pop.response.result()

    def undo(self, pop: Pop) -> None:
        """Pushes the elements back, in the background."""
        pop.is_undone = True
        if pop.response is None:
            return
        key = pop.request.key
        self._undone.setdefault(key, []).append((pop, pop.response))
        task = asyncio.create_task(self._push_back_all(key, self.undoing.get(key)))
        self.undoing[key] = task
        task.add_done_callback(lambda _: self.undoing.get(key) is task and self.undoing.pop(key))

    async def settle(self, key: str, seconds: float | None = None) -> None:
        """Waits for the key's push-backs in flight, so that the next call sees their elements."""
        if key in self.undoing:
            await asyncio.wait([self.undoing[key]], timeout=seconds)

    async def close(self) -> None:
        """Waits for all push-backs. The client's timeout bounds each of their calls."""
        for key in list(self.undoing):
            await self.settle(key)

    async def _push_back_all(self, key: str, earlier: asyncio.Task[None] | None) -> None:
        """Reverses the key's undone pops, the latest first, which restores the order of their elements."""
        if earlier is not None:
            await asyncio.wait([earlier])
        while pending := [popping for _, popping in self._undone.get(key, ()) if not popping.done()]:
            await asyncio.wait(pending)
        for pop, popping in sorted(self._undone.pop(key, ()), key=lambda each: -each[0].sequence):
            await self._push_back(key, pop, popping)

    async def _push_back(self, key: str, pop: Pop, popping: asyncio.Task[Any]) -> None:
        try:
            if not popping.cancelled() and (push := _reversal(pop, popping.result())).elements:
                await self._write(push)
        except CacheServiceError as error:
            _log.error("elements of %s may be lost: a pop could not be undone: %s", format_key(key), error)


def _reversal(pop: Pop, popped: pb.ListPopResponse) -> pb.ListPushRequest:
    """Returns the push that restores the elements, and the time to live and tags of an emptied list."""
    elements = [data for position, data in enumerate(popped.elements) if position not in pop.excluded]
    push = pb.ListPushRequest(key=pop.request.key, elements=elements[::-1], at_front=pop.request.at_front)
    set_terms(push.terms, False, ttl=popped.ttl_seconds, tags=popped.tags)
    return push
