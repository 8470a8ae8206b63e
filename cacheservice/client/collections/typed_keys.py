"""The methods of a client that take a key for a sorted set, a hash, a list or a set."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from cacheservice.client.batching.operations import LookupBatch, OperationBatch
from cacheservice.client.collections.calls import Pop, operation_of
from cacheservice.client.collections.hash import Hash
from cacheservice.client.collections.loading import CollectionsAsValues
from cacheservice.client.collections.members import Member
from cacheservice.client.collections.pops import Pops
from cacheservice.client.collections.sorted_set import SortedSet
from cacheservice.client.collections.unsorted_set import UnsortedSet
from cacheservice.client.collections.value_list import ValueList
from cacheservice.client.loading.load import CachingOptions
from cacheservice.client.loading.read_through import ReadThrough
from cacheservice.client.loading.single_flight import SingleFlight
from cacheservice.client.many import ManyKeys
from cacheservice.client.near_cache.collections import read_collection
from cacheservice.client.values.arguments import called
from cacheservice.client.values.codecs import Value
from cacheservice.client.values.values import Values
from cacheservice.v1.cache_pb2 import KeyOperation


class TypedKeys(ManyKeys[Value]):
    """These methods call no node: they return objects that do. docs/collections.md has examples.

    Members are str, or of another type `member`, such as int or UUID, whose constructor reads its str().
    """

    def _begin(self) -> None:
        values = CollectionsAsValues(
            lambda key: self._router().read_leased(key), self._call_owner, self._fill_collection
        )
        self.collection_loads = SingleFlight(values.read, values.read_many, values.call, values.write)
        self.collection_read_through = ReadThrough(
            self.collection_loads, Values(None, None), self._remove_unreadable
        )
        self._pops = Pops(lambda request: self._operate(request.key, request, is_write=True))
        super()._begin()

    def _collection_loading(self) -> ReadThrough:
        """`collection_read_through` for the running event loop."""
        self._loading()  # Binds the client to it.
        return self.collection_read_through

    async def _close_loads(self) -> None:
        await self._pops.close()
        await self.collection_read_through.close()
        await super()._close_loads()

    def sorted_set(self, key: str, member: type[Member] = str) -> SortedSet[Member, Value]:  # type: ignore[assignment]
        """The sorted set under this key: members in the order of their scores."""
        return SortedSet(self, key, member)

    def hash(self, key: str) -> Hash[Value]:
        """The hash under this key: fields with names and values."""
        return Hash(self, key)

    def list(self, key: str) -> ValueList[Value]:
        """The list under this key."""
        return ValueList(self, key)

    def unsorted_set(self, key: str, member: type[Member] = str) -> UnsortedSet[Member, Value]:  # type: ignore[assignment]
        """The set under this key; `set` writes a plain value."""
        return UnsortedSet(self, key, member)

    async def _operate(self, key: str, request: Any, *, is_write: bool) -> Any:
        """Sends a request of CollectionService in a batch with others. Returns the response."""
        if not is_write and key in self._pops.undoing:
            self._router()  # Binds the client to the running event loop.
            await self._pops.settle(key, self._timeout)
        if self._near is not None and not is_write and self._near.keeps(key):
            self._router()  # Binds the client to the running event loop, which has its own copies.
            return await read_collection(self._near.copies, key, request, self._read_collection)
        operation = operation_of(request)
        if not is_write:
            return await self._execute(LookupBatch, key, operation, request.ByteSize())
        with self._writing((key,)):
            return await self._execute(OperationBatch, key, operation, request.ByteSize())

    async def _pop(self, pop: Pop) -> Any:
        self._router()  # Binds the client to the running event loop.
        await self._pops.settle(pop.request.key, self._timeout)
        return await self._pops.run(pop)

    async def _undo_pop(self, pop: Pop, *, wait: bool = False) -> None:
        self._loading()  # Binds the client to the running event loop.
        self._pops.undo(pop)
        if wait:
            await self._pops.settle(pop.request.key)

    async def _read_collection(self, key: str, request: Any) -> Any:
        return await self._execute(LookupBatch, key, operation_of(request), request.ByteSize())

    async def _fill_collection(
        self, kind: type[OperationBatch], key: str, operation: KeyOperation, size: int, longer: float
    ) -> Any:
        """Writes what was loaded. The near cache may have answers from before the collection was evicted."""
        with self._writing((key,)):
            return await self._execute(kind, key, operation, size, longer)

    async def _find_collection(self, key: str, request: Any) -> Any:
        """Like `_operate`, for a read before a load. Returns None while no node answers."""
        self._loading()  # Binds the client to the running event loop.
        read = partial(self._operate, key, is_write=False)
        return await self.collection_loads.ask(read, request, (key,))

    async def _load_collection(
        self,
        key: str,
        loader: Callable[[str], Any],
        encode: Callable[[Any], bytes | None],
        terms: CachingOptions,
        wait: float | None,
    ) -> bytes | None:
        """Lets one of all callers load the collection; see CollectionCalls."""

        async def load() -> bytes | None:
            return encode(await called(loader, key))

        loaded: bytes | None = await self._collection_loading().get_one(key, load, terms, wait)
        return loaded
