"""Lists, for recent items and simple queues. A pop whose result reaches no caller is undone."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import repeat
from math import inf
from time import monotonic
from typing import Any, Final, Unpack

from cacheservice.client.batching.batch import Operation, UpkeepBatch
from cacheservice.client.batching.callers import Future
from cacheservice.client.batching.operations import RpcOperation
from cacheservice.client.cluster.channel import MAX_MESSAGE_BYTES
from cacheservice.client.collections.collection import (
    PAGE_SIZE,
    Collection,
    CollectionWrite,
    LoadOptions,
    Popped,
    Unencodable,
    WriteOptions,
    apply_write_options,
    checked_count,
    state_of,
)
from cacheservice.client.collections.lost_pops import fetch_response, push_once
from cacheservice.client.host import Pop
from cacheservice.client.values.arguments import (
    Duration,
    check_iterable,
    checked_int32,
    checked_seconds,
    checked_uint32,
)
from cacheservice.client.values.codecs import Value
from cacheservice.client.values.values import Reading
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import (
    REQUEST_ID_KEY,
    CacheServiceError,
    InvalidArgument,
    OutcomeUnknown,
    UndecodableValue,
    format_key,
)
from cacheservice.v1 import collections_pb2 as pb
from cacheservice.wire import pop_ids

_BEYOND_THE_END: Final = 2**31 - 1
"""A position for requests that need only the list's size, and no element, which may be large."""


class ValueList(Collection[Value]):
    """An ordered list of values, which the client's codec encodes.

        recent = cache.list("recent:1")
        await recent.push(b"page-7", at_front=True, keep_newest=100)
        print(await recent.range(count=10))

    Writes take the options of WriteOptions.
    """

    __slots__ = ()

    async def __aiter__(self) -> AsyncIterator[Value]:
        """Yields the elements from the front to the end. It reads a page at a time, by position.

        Changes at the front meanwhile shift the positions, so that elements are repeated or skipped.
        """
        first = 0
        while True:
            request = driver_pb2.ListRangeRequest(key=self.key, first=first, count=PAGE_SIZE)
            page = await self._read(request)
            for element in self._elements(request, page):
                yield element
            if not page.has_more:
                return
            first += len(page.elements)

    async def push(
        self,
        *elements: Value,
        at_front: bool = False,
        keep_newest: int = 0,
        **options: Unpack[WriteOptions],
    ) -> CollectionWrite:
        """Adds elements one by one at the end, or `at_front`.

        With `keep_newest`, the list is then trimmed to that length from the other end.
        """
        request = self._push_request(elements)
        request.at_front = bool(at_front)
        request.keep_newest = checked_uint32("keep_newest", keep_newest)
        return CollectionWrite(*state_of(await self._write(request, options)))

    async def pop(
        self,
        count: int = 1,
        *,
        at_front: bool = False,
        timeout: Duration = 0,
        **options: Unpack[WriteOptions],
    ) -> Popped[Value]:
        """Removes up to `count` elements from the end, or `at_front`, and returns them.

        It takes at most 1 MiB, or one larger element. The result's `size` tells whether any are left.
        If the list is empty, waits up to `timeout` seconds for an element; with None, without limit. Waiters
        are served in the order in which they came. Conditions are checked when there is an element.

        If the call is cancelled or interrupted, the elements are pushed back to where they were, before
        any later write of this client.

        Raises UndecodableValue if the codec cannot decode some. The error's `undecodable` has their bytes,
        and they no longer block the list; the other elements are pushed back. Raises OutcomeUnknown if
        no node could tell the result within `timeout` or the client's timeout; the elements are pushed back
        if one does later. It also raises that if an earlier call had the same `idempotency_key`.
        """
        request = driver_pb2.ListPopRequest(
            key=self.key, count=checked_count(count), at_front=bool(at_front), max_bytes=MAX_MESSAGE_BYTES
        )
        if options:
            apply_write_options(request.options, **options)
        seconds = inf if timeout is None else checked_seconds("timeout", timeout)
        if not seconds >= 0:
            raise InvalidArgument.of("timeout", "0 or more seconds, or None", f"{seconds:g}")
        if seconds == 0:
            return await self._pop(request, 0)
        began = monotonic()
        until = began + seconds
        is_due = bool(request.options.idempotency_key)  # A duplicate need not wait for its error.
        while is_due or await self._client.wait_for_turn(self.key, began, until):
            popped = await self._pop(request, until)
            if popped or not popped.done or (monotonic() >= until and not is_due):
                return popped
            is_due = False
        return Popped(True, 0, 0, 0, [])

    async def _pop(self, request: driver_pb2.ListPopRequest, until: float) -> Popped[Value]:
        pop = Pop(request, RpcOperation(self.key, request))
        try:
            response = await self._response_to(pop, until)
            if response.state.outcome == pb.COLLECTION_OUTCOME_ALREADY_DONE:
                raise OutcomeUnknown(
                    f"elements of {format_key(self.key)} were removed, but the response was lost"
                )
            elements = response.elements[:]
            await self._acknowledge(pop.operation, sum(map(len, elements)))
            return Popped(*state_of(response), await self._decode_popped(pop, elements))
        except CacheServiceError, GeneratorExit:
            raise  # The pop itself has failed, or the event loop is gone.
        except BaseException:
            await self._client.undo_pop(pop)
            raise

    async def _response_to(self, pop: Pop, until: float) -> Any:
        began = monotonic()
        try:
            return await self._client.pop(pop)
        except OutcomeUnknown as error:
            pop.response, request_id = None, int(error.metadata.get(REQUEST_ID_KEY, 0))
            response = await self._client.recover_pop(pop, request_id, began, until) if request_id else None
            if response is None:
                raise
            return response

    async def _acknowledge(self, pop: Operation, size: int) -> None:
        """Lets the nodes drop their copies of a result of `size` bytes. They do that anyway in the end."""
        pop.is_delivered = True
        if size >= pop_ids.LARGE_RESULT_BYTES:
            request = driver_pb2.RevokeRequest(
                key=self.key, request_id=pop_ids.acknowledgement(pop.request_id)
            )
            with suppress(CacheServiceError):
                await self._client.perform(RpcOperation(self.key, request, upkeep=UpkeepBatch))

    async def range(self, first: int = 0, count: int | None = None) -> list[Value]:
        """Returns the elements from the position `first` on: all, or up to `count` (1 to 10,000).

        -1 is the position of the last element. Raises UndecodableValue if the codec cannot decode one,
        and CollectionTooLarge above 100,000 elements or the nodes' max_message_bytes; iterate instead.
        """
        request = self._positions(first, count)
        return self._elements(request, await self._read(request))

    async def get_or_load(
        self,
        loader: Callable[[str], Awaitable[Sequence[Value] | None]],
        first: int = 0,
        count: int | None = None,
        **options: Unpack[LoadOptions],
    ) -> list[Value]:
        """Reads the list like `range`. On a miss, calls `loader(key)` for all its elements, and caches them.

        One caller loads the list, while all others, in any process, wait for it. The limit is 10,000
        elements.
        """
        request = self._positions(first, count)
        found = await self._read_or_load(request, loader, self._push_request, options)
        if isinstance(found, Unencodable):
            return list(found.contents)[first:][:count]
        return self._elements(request, found)

    async def size(self) -> int:
        """Returns the number of elements."""
        return int((await self._read(self._positions(_BEYOND_THE_END, 1))).size)

    def _push_request(self, elements: Iterable[Value], name: str = "elements") -> pb.ListPushRequest:
        check_iterable(name, elements, "values")
        encoded = self._client.values.encode_all(repeat(self.key), elements)
        return pb.ListPushRequest(key=self.key, elements=encoded)

    def _positions(self, first: int, count: int | None) -> driver_pb2.ListRangeRequest:
        return driver_pb2.ListRangeRequest(
            key=self.key,
            first=checked_int32("first", first),
            count=0 if count is None else checked_count(count),
            unlimited=True,
        )

    def _elements(self, request: driver_pb2.ListRangeRequest, found: Any) -> list[Value]:
        """Decodes the requested range from a read response, or from the write request of a loaded list."""
        elements = found.elements[:]
        if isinstance(found, pb.ListPushRequest):
            elements = elements[request.first :][: request.count or None]
        return self._client.values.decode_all(self.key, elements, Reading.ELEMENT)

    async def _decode_popped(self, pop: Pop, encoded: list[bytes]) -> list[Value]:
        if self._client.values.are_plain(encoded):
            return self._client.values.decode_all(self.key, encoded, Reading.ELEMENT)
        elements: list[Value] = []
        errors: dict[int, UndecodableValue] = {}
        for position, data in enumerate(encoded):
            try:
                elements.append(self._client.values.decode(self.key, data, Reading.ELEMENT))
            except UndecodableValue as error:
                errors[position] = error
        if not errors:
            return elements
        first = next(iter(errors.values()))
        failure = UndecodableValue(
            f"{first.message}; {len(errors)} such element(s) left the list, and are in `undecodable` of"
            " this error",
            key=self.key,
        )
        failure.undecodable = tuple(encoded[position] for position in errors)
        # `pop` keeps the undecodable elements, in case the caller is interrupted before it gets the error.
        others = replace(pop, excluded=frozenset(errors))
        pop.excluded = frozenset(range(len(encoded))) - others.excluded
        await self._client.undo_pop(others, wait=True)
        raise failure from first.__cause__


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
