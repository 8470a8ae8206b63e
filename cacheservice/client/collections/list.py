"""Lists, for recent items and simple queues. A pop whose result reaches no caller is undone."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import repeat
from math import inf
from time import monotonic
from typing import Any, Final, Unpack

from cacheservice.client.batching.batch import Operation, UpkeepBatch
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
    checked_count,
    state_of,
)
from cacheservice.client.collections.requests import apply_write_options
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
