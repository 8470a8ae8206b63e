"""Read-through for collections: one caller loads the whole collection, and all others wait for it."""

from collections.abc import Awaitable, Callable
from typing import Any

from cacheservice.client.batching.batch import LeasedRead, Operation
from cacheservice.client.batching.operations import RpcOperation
from cacheservice.client.collections.requests import EXISTS, request_in
from cacheservice.client.loading.backend import Fill, FillOutcome, ValueBackend
from cacheservice.client.loading.single_flight import SingleFlight
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import AnswerTooLarge, CacheServiceError, CollectionTooLarge, WrongKind
from cacheservice.limits import MAX_BATCH
from cacheservice.v1 import collections_pb2
from cacheservice.wire.ages import with_age

_EXISTING = LeasedRead(EXISTS, is_servable=True)


class CollectionBackend(ValueBackend):
    """Reads and stores collections for SingleFlight, one at a time.

    A read only finds out whether the key exists, and then has the value EXISTS: nodes raise WrongKind if it
    holds a collection. A loaded value is the serialized operation that writes the whole collection.
    """

    async def read(self, key: str) -> LeasedRead:
        return (await self.read_many([key], None))[key]

    async def read_many(self, keys: list[str], exempt: frozenset[str] | None) -> dict[str, LeasedRead]:
        [key] = keys
        try:
            return {key: _existence((await super().read_many(keys, exempt))[key])}
        except WrongKind:
            return {key: _EXISTING}

    def _polled(self, response: driver_pb2.GetResponse | CacheServiceError) -> LeasedRead | CacheServiceError:
        if isinstance(response, CacheServiceError):
            return _EXISTING if isinstance(response, WrongKind) else response
        if response.awaited_load == driver_pb2.AWAITED_LOAD_COLLECTION:
            return LeasedRead(response.value, is_servable=True)
        return _existence(LeasedRead.of(response))

    def _operation(self, fill: Fill) -> Operation:
        if fill.data is None:
            return super()._operation(fill)  # An empty collection is cached as absent.
        request = request_in(driver_pb2.KeyOperation.FromString(fill.data))
        options = request.options
        options.ttl_seconds = fill.options.ttl_ms / 1_000
        options.tags.extend(fill.options.tags)
        options.lease_token = with_age(fill.token, fill.age_ms)
        return RpcOperation(fill.key, request, len(fill.data))

    def _outcome(self, response: Any) -> FillOutcome:
        if isinstance(response, tuple):
            return super()._outcome(response)
        is_void = response.state.outcome == collections_pb2.COLLECTION_OUTCOME_LEASE_VOID
        return FillOutcome.OUTDATED if is_void else FillOutcome.STORED

    def is_too_large(self, fill: Fill, error: CacheServiceError) -> bool:
        request = fill.data and request_in(driver_pb2.KeyOperation.FromString(fill.data))
        counts = [len(getattr(request, name, ())) for name in ("members", "fields", "elements")]
        return max(counts) > MAX_BATCH or super().is_too_large(fill, error)


async def try_read_collection(
    loads: SingleFlight, perform: Callable[[Operation], Awaitable[Any]], read: Operation
) -> Any:
    """Returns the response to the read, or None in an outage."""
    found = await loads.try_read(read.key, _response_or_size_error, perform, read)
    if isinstance(found, CacheServiceError):
        raise found
    return found


async def _response_or_size_error(perform: Callable[[Operation], Awaitable[Any]], read: Operation) -> Any:
    try:
        return await perform(read)
    except (CollectionTooLarge, AnswerTooLarge) as error:
        return error  # Taken for an outage, it would send every read to the origin.


def _existence(found: LeasedRead) -> LeasedRead:
    return found if found.value is None else found._replace(value=EXISTS)
