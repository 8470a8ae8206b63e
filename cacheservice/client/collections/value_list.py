"""Lists: the newest of something, and simple queues."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Final, Unpack

from cacheservice.client.collections.collection import Collection, LoadOptions, WriteOptions, checked_count
from cacheservice.client.collections.results import CollectionWrite, Popped, state_of
from cacheservice.client.values.arguments import checked_int32, checked_not_one, checked_uint32
from cacheservice.client.values.codecs import Value
from cacheservice.errors import OutcomeUnknown, shown
from cacheservice.limits import MAX_BATCH
from cacheservice.v1 import collections_pb2 as pb

_MISSING: Final = object()


class ValueList(Collection[Value]):
    """Elements in their order, as the client's codec has them.

        recent = cache.list("recent:1")
        await recent.push(b"page-7", at_front=True, keep_newest=100)
        print(await recent.range(count=10))

    Writes take the options of WriteOptions. Elements that the codec cannot decode are left out.
    """

    __slots__ = ()

    async def push(
        self,
        *elements: Value,
        at_front: bool = False,
        keep_newest: int = 0,
        **options: Unpack[WriteOptions],
    ) -> CollectionWrite:
        """Adds elements one by one at the end, or `at_front`.

        With `keep_newest`, only so many stay, and those at the other end go.
        """
        request = self._pushing(elements)
        request.at_front = bool(at_front)
        request.keep_newest = checked_uint32("keep_newest", keep_newest)
        return CollectionWrite(*state_of(await self._write(request, options, is_idempotent=False)))

    async def pop(
        self, count: int = 1, *, at_front: bool = False, **options: Unpack[WriteOptions]
    ) -> Popped[Value]:
        """Removes up to `count` elements from the end, or `at_front`, and returns them.

        Raises OutcomeUnknown if they were removed, but the answer that had them was lost with its node.
        """
        request = pb.ListPopRequest(key=self.key, count=checked_count(count), at_front=bool(at_front))
        response = await self._write(request, options, is_idempotent=False)
        if response.state.outcome == pb.COLLECTION_OUTCOME_ALREADY_DONE:
            raise OutcomeUnknown(f"elements of {shown(self.key)} were removed, but the answer was lost")
        return Popped(*state_of(response), self._elements(response.elements))

    async def range(self, first: int = 0, count: int = MAX_BATCH) -> list[Value]:
        """Returns up to `count` elements from the position `first` on; -1 is that of the last one."""
        return self._elements((await self._read(self._positions(first, count))).elements)

    async def get_or_load(
        self,
        loader: Callable[[str], Awaitable[Sequence[Value] | None]],
        first: int = 0,
        count: int = MAX_BATCH,
        **options: Unpack[LoadOptions],
    ) -> list[Value]:
        """Like `range`. But if there is no such list, calls `loader` with the key, for all its elements.

        One caller loads the list, while all others, in any process, wait for it. There may be 10,000.
        """
        found = await self._read_or_load(self._positions(first, count), loader, self._pushing, options)
        elements = found.elements
        if isinstance(found, pb.ListPushRequest):
            start = first if first >= 0 else max(0, len(elements) + first)
            elements = elements[start : start + count]
        return self._elements(elements)

    async def size(self) -> int:
        return int((await self._read(self._positions(0, 1))).size)

    def _pushing(self, elements: Iterable[Value], name: str = "elements") -> pb.ListPushRequest:
        if type(elements) is not tuple:
            checked_not_one(name, elements, "values")
        encode = self._client._values.encode
        return pb.ListPushRequest(key=self.key, elements=[encode(self.key, element) for element in elements])

    def _positions(self, first: int, count: int) -> pb.ListRangeRequest:
        return pb.ListRangeRequest(
            key=self.key, first=checked_int32("first", first), count=checked_count(count)
        )

    def _elements(self, encoded: Iterable[bytes]) -> list[Value]:
        read = self._client._values.read
        elements: list[Any] = [read(self.key, data, _MISSING) for data in encoded]
        return [element for element in elements if element is not _MISSING]
