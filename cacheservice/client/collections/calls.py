"""What the objects for collections need of their client."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final, Protocol

from cacheservice.client.loading.load import CachingOptions
from cacheservice.client.values.codecs import Value
from cacheservice.client.values.values import Values
from cacheservice.v1 import cache_pb2
from cacheservice.v1 import collections_pb2 as pb

THERE: Final = b""
"""Stands for a collection that others have written in the meantime."""

_KINDS: Final = {
    f"{kind.name.title().replace('_', '')}Request": kind.name
    for kind in pb.CollectionOperation.DESCRIPTOR.fields
}
"""Names of operations by those of their requests."""


@dataclass(slots=True)
class Pop:
    """A pop of a list, which can be undone until its elements have reached the caller."""

    request: pb.ListPopRequest
    response: asyncio.Task[Any] | None = None
    """None until the request is sent."""
    sequence: int = 0
    """Position among the pops that the client has sent."""
    is_undone: bool = False
    excluded: frozenset[int] = frozenset()
    """Positions of the elements that are not pushed back if the pop is undone."""


class CollectionCalls(Protocol[Value]):
    """A client, or what does the same for threads: there none of these coroutines ever waits."""

    _values: Values[Value]
    _kept_prefixes: tuple[str, ...]
    """What the keys start with of which the near cache keeps copies."""

    async def _operate(self, key: str, request: Any, *, is_write: bool) -> Any:
        """Sends a request of CollectionService. Returns the response."""

    async def _pop(self, pop: Pop) -> Any:
        """Like `_operate`, for a pop."""

    async def _undo_pop(self, pop: Pop, *, wait: bool = False) -> None:
        """Pushes the elements back; in the background, unless `wait` is true."""

    async def _find_collection(self, key: str, request: Any) -> Any:
        """Like `_operate`, for a read before a load. Returns None while no node answers."""

    async def _load_collection(
        self,
        key: str,
        loader: Callable[[str], Any],
        encode: Callable[[Any], bytes | None],
        terms: CachingOptions,
        wait: float | None,
    ) -> bytes | None:
        """Lets one of all callers load the collection.

        Returns it as `encode` does, None if it is empty; or THERE, if it has to be read.
        """

    async def get_many(self, keys: Iterable[str]) -> dict[str, Value]: ...


def name_of(request: Any) -> str:
    """Returns the name of the operation, such as sorted_set_add."""
    return _KINDS[request.DESCRIPTOR.name]


def operation_of(request: Any) -> cache_pb2.KeyOperation:
    """Returns the operation that does the same as a request of CollectionService."""
    operation = cache_pb2.KeyOperation()
    getattr(operation.collection, name_of(request)).CopyFrom(request)
    return operation


def request_in(operation: cache_pb2.KeyOperation) -> Any:
    """Reverses `operation_of`."""
    return getattr(operation.collection, str(operation.collection.WhichOneof("operation")))
