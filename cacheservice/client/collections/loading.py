"""Read-through for collections: one caller loads the whole collection, and all others wait for it."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence

from cacheservice.client.batching.batch import LeasedRead, OperationBatch
from cacheservice.client.batching.operations import RpcOperation
from cacheservice.client.collections.collection import EXISTS, request_in
from cacheservice.client.loading.backend import (
    CallPrimary,
    Execute,
    Fill,
    FillOutcome,
    ReadLeased,
    ValueBackend,
)
from cacheservice.errors import WrongKind
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1 import collections_pb2


class CollectionBackend(ValueBackend):
    """Reads and stores collections for SingleFlight.

    A read only finds out whether the key exists, and then has the value EXISTS. The data of a Fill is the
    serialized operation that writes the whole collection.
    """

    def __init__(self, read: ReadLeased, call_primary: CallPrimary, execute: Execute) -> None:
        super().__init__(lambda key: _existence(read(key)), self._read_each, call_primary, execute)

    async def wait(self, key: str, seconds: float) -> LeasedRead:
        return await _existence(super().wait(key, seconds))

    async def store(self, fills: Sequence[Fill], extra_seconds: float) -> list[FillOutcome]:
        return [await self._store_one(fill, extra_seconds) for fill in fills]

    async def _read_each(self, keys: list[str]) -> dict[str, LeasedRead]:
        return {key: await self.read(key) for key in keys}

    async def _store_one(self, fill: Fill, extra_seconds: float) -> FillOutcome:
        if fill.data is None:
            return await super()._store_one(fill, extra_seconds)  # An empty collection is cached as absent.
        request = request_in(pb.KeyOperation.FromString(fill.data))
        terms = request.terms
        terms.ttl_seconds = fill.options.ttl_ms / 1_000
        terms.tags.extend(fill.options.tags)
        terms.lease_token = fill.token
        operation = RpcOperation(OperationBatch, fill.key, request, len(fill.data))
        response = await self._execute(operation, extra_seconds)
        is_void = response.state.outcome == collections_pb2.COLLECTION_OUTCOME_LEASE_VOID
        return FillOutcome.OUTDATED if is_void else FillOutcome.STORED


async def _existence(read: Awaitable[LeasedRead]) -> LeasedRead:
    """Reduces a plain read to whether the key exists. Nodes raise WrongKind if it holds a collection."""
    try:
        found = await read
    except WrongKind:
        return LeasedRead(EXISTS, is_servable=True)
    return found if found.value is None else found._replace(value=EXISTS)
