"""The operations on one key, each of which checks its arguments.

An operation travels alone (`flat_result`), in columns (`batch`), or in a list (`fill` and `result`).
"""

from collections.abc import Awaitable, Callable
from time import monotonic
from typing import Any, Final

from cacheservice.client.batching.batch import (
    DELETED,
    Batch,
    Deadlines,
    DeleteBatch,
    LeasedRead,
    LeasedReadBatch,
    LeasedSharedRows,
    LookupBatch,
    NonIdempotentBatch,
    Operation,
    OperationBatch,
    PopBatch,
    ReadBatch,
    ReleaseLease,
    RevocationBatch,
    UpkeepBatch,
    WriteBatch,
    new_request_id,
    new_tuple,
    window_seconds,
    without_lease,
)
from cacheservice.client.batching.callers import Future, SingleKeyCallers
from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.values.arguments import (
    checked_int64,
    checked_milliseconds,
    checked_seconds,
    checked_text,
    checked_texts,
    checked_ttl,
    checked_uint32,
    checked_uint64,
)
from cacheservice.client.values.keys import checked_key
from cacheservice.client.values.results import RateLimitResult, SetResult
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import InvalidArgument
from cacheservice.limits import MAX_TTL_SECONDS, MIN_PERIOD_SECONDS
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1 import collections_pb2
from cacheservice.wire import flat
from cacheservice.wire.flat import MAX_FLAT_BYTES, FlatResponse

MAX_ON_STREAM: Final = 1024 * 1024
"""Maximum size of a value that is sent on a shared stream, in bytes.

A message that exceeds the node's limit ends the stream for all its callers, so larger values get a call of
their own.
"""
_MISS: Final[int] = pb.GET_OUTCOME_MISS
_ABSENT: Final[int] = pb.GET_OUTCOME_ABSENT
_STORED: Final[int] = pb.SET_OUTCOME_STORED
_TOUCHED: Final[int] = pb.TOUCH_OUTCOME_TOUCHED
_DONE: Final[int] = collections_pb2.COLLECTION_OUTCOME_DONE
_ALREADY_DONE: Final[int] = collections_pb2.COLLECTION_OUTCOME_ALREADY_DONE
_LOOKUP: Final = flat.RPC_BY_REQUEST[driver_pb2.GetRequest]
_SET: Final = flat.RPC_BY_REQUEST[driver_pb2.SetRequest]
_STORED_FIELD: Final = flat.write_set_response(_STORED, 0, 0, 0)
_HASH_GET: Final = flat.RPC_BY_REQUEST[driver_pb2.HashGetRequest]
_HASH_SET: Final = flat.RPC_BY_REQUEST[collections_pb2.HashSetRequest]


class Get(Operation):
    """Its result is the value, or None."""

    def __init__(self, key: object, nearest: bool) -> None:
        super().__init__("get", LookupBatch, flat.GET_NEAREST if nearest else flat.GET, checked_key(key))
        self.nearest = nearest

    def flat_result(self, response: FlatResponse) -> Any:
        return _value_in(response)

    def batch(self, future: Future[Any], deadlines: Deadlines, release_lease: ReleaseLease) -> Batch:
        del release_lease
        return ReadBatch([self.key], SingleKeyCallers([future]), deadlines, self.nearest)


class GetOrLease(Operation):
    """Its result is a LeasedRead."""

    def __init__(self, key: str, nearest: bool) -> None:
        super().__init__("get", LookupBatch, flat.GET_OR_LEASE, key)
        self.numbers, self.nearest = (1, int(nearest), 0), nearest

    def flat_result(self, response: FlatResponse) -> Any:
        if response.outcome != _MISS:
            return without_lease(_value_in(response), True)
        lease_ms, is_recent, _ = response.numbers
        token, ticket = response.value, response.version
        return new_tuple(
            LeasedRead, (None, False, token, None, None, lease_ms, is_recent > 0, False, ticket, 0, False)
        )

    def batch(self, future: Future[Any], deadlines: Deadlines, release_lease: ReleaseLease) -> Batch:
        return LeasedReadBatch(
            [self.key], LeasedSharedRows([[future]], release_lease), deadlines, self.nearest
        )


def _value_in(response: FlatResponse) -> bytes | None:
    return None if response.outcome in (_MISS, _ABSENT) else response.value


class Set(Operation):
    """A write without a condition, or `if_absent`. Its result is a SetResult."""

    def __init__(self, key: str, value: bytes, ttl_ms: int, stale_ms: int, if_absent: bool) -> None:
        if if_absent:
            super().__init__("set", NonIdempotentBatch, flat.SET_IF_ABSENT, key, value)
        else:
            super().__init__("set", OperationBatch, flat.SET, key, value)
        self.ttl_ms, self.stale_ms, self.numbers = ttl_ms, stale_ms, (stale_ms, 0, 0)

    def flat_result(self, response: FlatResponse) -> Any:
        replicas, _, _ = response.numbers
        return new_tuple(SetResult, (response.outcome == _STORED, response.version, replicas))

    def batch(self, future: Future[Any], deadlines: Deadlines, release_lease: ReleaseLease) -> Batch:
        if self.kind == flat.SET_IF_ABSENT:
            return super().batch(future, deadlines, release_lease)
        callers = SingleKeyCallers([future])
        return WriteBatch([self.key], [self.value], [self.ttl_ms], [self.stale_ms], callers, deadlines)

    def fill(self, message: driver_pb2.KeyOperation) -> None:
        """Describes a write `if_absent`; others travel as columns."""
        request = message.set
        request.key, request.value, request.if_absent = self.key, self.value, True
        request.ttl_seconds, request.stale_seconds = self.ttl_ms / 1_000, self.stale_ms / 1_000

    def result(self, message: driver_pb2.KeyResult) -> Any:
        return _set_result(message.set)


def _set_result(response: Any) -> Any:
    return new_tuple(SetResult, (response.outcome == _STORED, response.version, response.replicas))


def set_operation(
    key: str,
    value: bytes,
    ttl: Any,
    stale: Any,
    if_absent: Any,
    if_present: Any,
    if_version: Any,
    tags: Any,
    min_replicas: Any,
) -> Operation:
    """Returns the operation for the arguments of `Client.set`."""
    ttl_ms, stale_ms = checked_ttl("ttl", ttl), checked_milliseconds("stale", stale)
    if not (if_present or if_version is not None or tags or min_replicas) and len(value) <= MAX_ON_STREAM:
        return Set(key, value, ttl_ms, stale_ms, bool(if_absent))
    if bool(if_absent) + bool(if_present) + (if_version is not None) > 1:
        raise ValueError("only one of if_absent, if_present and if_version may be given")
    request = driver_pb2.SetRequest(
        key=key, value=value, ttl_seconds=ttl_ms / 1_000, stale_seconds=stale_ms / 1_000
    )
    request.min_replicas = checked_uint32("min_replicas", min_replicas)
    if tags != ():
        request.tags.extend(checked_texts("tags", tags, "tag"))
    if if_absent:
        request.if_absent = True
    if if_present:
        request.if_present = True
    if if_version is not None:
        request.if_version = checked_uint64("if_version", if_version)
    return SetRpc(request, len(value))


class Delete(Operation):
    """Its result is whether there was an entry."""

    def __init__(self, key: object) -> None:
        super().__init__("delete", OperationBatch, flat.DELETE, checked_key(key))

    def flat_result(self, response: FlatResponse) -> Any:
        return response.outcome == DELETED

    def batch(self, future: Future[Any], deadlines: Deadlines, release_lease: ReleaseLease) -> Batch:
        del release_lease
        return DeleteBatch([self.key], SingleKeyCallers([future]), deadlines)


def only_operation(batch: Batch) -> Operation | None:
    """Returns the operation that a new batch of one row stands for, if it can travel as a flat message."""
    if len(batch.keys) != 1 or batch.request_id:
        return None
    key = batch.keys[0]
    operation: Operation
    if isinstance(batch, ReadBatch):
        if type(batch) is LeasedReadBatch:
            return GetOrLease(key, batch.nearest)
        return Get(key, batch.nearest) if type(batch) is ReadBatch else None
    if isinstance(batch, WriteBatch):
        operation = Set(key, batch.values[0], batch.ttl_ms[0], batch.stale_ms[0], False)
    elif isinstance(batch, OperationBatch) and type(batch) is not RevocationBatch:
        operation = batch.operations[0]
    else:
        return Delete(key) if isinstance(batch, DeleteBatch) else None
    return operation if operation.size < MAX_FLAT_BYTES else None


class Touch(Operation):
    """Its result is whether the entry exists."""

    def __init__(self, key: object, ttl: Any) -> None:
        super().__init__("touch", OperationBatch, flat.TOUCH, checked_key(key))
        self.ttl_ms = checked_ttl("ttl", ttl)

    def flat_result(self, response: FlatResponse) -> Any:
        return response.outcome == _TOUCHED

    def fill(self, message: driver_pb2.KeyOperation) -> None:
        request = message.touch
        request.key, request.ttl_seconds = self.key, self.ttl_ms / 1_000

    def result(self, message: driver_pb2.KeyResult) -> Any:
        return message.touch.outcome == _TOUCHED


class Increment(Operation):
    """Its result is the counter's value, or None if `if_present` has found none."""

    def __init__(self, key: object, delta: Any, initial: Any, ttl: Any, if_present: Any) -> None:
        super().__init__("incr", NonIdempotentBatch, flat.INCREMENT, checked_key(key))
        self.numbers = (
            checked_int64("delta", delta),
            checked_int64("initial", initial),
            1 if if_present else 0,
        )
        self.ttl_ms = checked_ttl("ttl", ttl)
        if if_present and (initial or self.ttl_ms):
            raise ValueError("if_present creates no counter, so it takes neither initial nor ttl")

    def flat_result(self, response: FlatResponse) -> Any:
        total, _, _ = response.numbers
        return total if response.version else None

    def fill(self, message: driver_pb2.KeyOperation) -> None:
        request = message.increment
        delta, initial, if_present = self.numbers
        request.key, request.delta = self.key, delta
        if initial or self.ttl_ms:
            request.initial, request.ttl_seconds = initial, self.ttl_ms / 1_000
        if if_present:
            request.if_present = True

    def result(self, message: driver_pb2.KeyResult) -> Any:
        response = message.increment
        return None if response.not_found else response.value


class RateLimit(Operation):
    """Its result is a RateLimitResult. The node checks `limit`, `burst` and `cost` against each other."""

    def __init__(self, key: object, limit: Any, period: Any, burst: Any, cost: Any) -> None:
        super().__init__("rate_limit", NonIdempotentBatch, flat.RATE_LIMIT, checked_key(key))
        rate = checked_uint32("limit", limit)
        seconds = checked_seconds("period", period)
        if not MIN_PERIOD_SECONDS <= seconds <= MAX_TTL_SECONDS:
            bound = f"a number from {MIN_PERIOD_SECONDS} to {MAX_TTL_SECONDS:.0f}"
            raise InvalidArgument.of("period", bound, f"{seconds:.15g}")
        self.ttl_ms = round(seconds * 1_000)
        capacity = rate if burst is None else checked_uint32("burst", burst)
        self.numbers = rate, capacity, checked_uint32("cost", cost)

    def flat_result(self, response: FlatResponse) -> Any:
        remaining, retry_after_ms, reset_after_ms = response.numbers
        retry_after, reset_after = retry_after_ms / 1_000, reset_after_ms / 1_000
        return new_tuple(RateLimitResult, (response.outcome == 1, remaining, retry_after, reset_after))

    def fill(self, message: driver_pb2.KeyOperation) -> None:
        request = message.rate_limit
        request.key, request.period_seconds = self.key, self.ttl_ms / 1_000
        request.limit, request.burst, request.cost = self.numbers

    def result(self, message: driver_pb2.KeyResult) -> Any:
        response = message.rate_limit
        return RateLimitResult(
            response.allowed, response.remaining, response.retry_after_seconds, response.reset_after_seconds
        )


class RequestOperation(Operation):
    """An operation that has a `request` of a unary rpc, and so can be a call of its own."""

    def __init__(
        self, rpc: flat.Rpc, batch_type: type[OperationBatch], kind: int, key: str, value: bytes
    ) -> None:
        super().__init__(rpc.field, batch_type, kind, key, value)
        self.rpc = rpc

    @property
    def request(self) -> Any:
        raise NotImplementedError

    def result_of(self, response: Any) -> Any:
        return response

    def result(self, message: driver_pb2.KeyResult) -> Any:
        return self.result_of(self._field_in(message))

    def _field_in(self, message: Any) -> Any:
        is_collection = self.rpc.kind == flat.COLLECTION_RPC
        return getattr(message.collection if is_collection else message, self.rpc.field)


class HashOperation(RequestOperation):
    @property
    def request(self) -> Any:
        return flat.hash_request(self)

    def fill(self, message: driver_pb2.KeyOperation) -> None:
        flat.fill_hash_request(self._field_in(message), self)


class HashGet(HashOperation):
    """Its result is the value of one field, or None."""

    def __init__(self, key: str, name: object) -> None:
        super().__init__(_HASH_GET, LookupBatch, flat.HASH_GET, key, checked_text("name", name).encode())

    def flat_result(self, response: FlatResponse) -> Any:
        return _value_in(response)

    def result_of(self, response: Any) -> Any:
        fields = response.fields
        return fields[0].value if fields else None


class HashSet(HashOperation):
    """Its result is a tuple of whether it was done, the version, size, replicas, and fields added."""

    def __init__(
        self, key: str, fields: Any, encode: Callable[[str, Any], bytes], field_ttl_ms: int, if_absent: Any
    ) -> None:
        pairs = [(checked_text("name", name).encode(), encode(key, value)) for name, value in fields.items()]
        super().__init__(_HASH_SET, NonIdempotentBatch, flat.HASH_SET, key, flat.write_fields(pairs))
        self.numbers = field_ttl_ms, 1 if if_absent else 0, 0

    def expire(self, ttl: Any, renew: Any) -> None:
        """Takes the options of the hash's time to live."""
        field_ttl_ms, if_absent, _ = self.numbers
        self.ttl_ms, self.numbers = checked_ttl("ttl", ttl), (field_ttl_ms, if_absent, 1 if renew else 0)

    def flat_result(self, response: FlatResponse) -> Any:
        is_done = response.outcome in (_DONE, _ALREADY_DONE)
        replicas, size, added = response.numbers
        return is_done, response.version, size, replicas, added

    def result_of(self, response: Any) -> Any:
        state = response.state
        is_done = state.outcome in (_DONE, _ALREADY_DONE)
        return is_done, state.version, state.size, state.replicas, response.added


def _batch_type(rpc: flat.Rpc, request: Any) -> type[OperationBatch]:
    """Decides how a request is retried. A write that is not named here must not be executed twice."""
    name = rpc.field
    if not rpc.has_attempt:
        return OperationBatch if name == "release" else LookupBatch
    if name == "list_pop":
        return PopBatch
    if name == "set":  # A lease works only once, so it is no obstacle.
        is_repeatable = request.WhichOneof("condition") is None
    elif name == "delete":  # With a cause it is the client's own, and nobody asks for the outcome.
        is_repeatable = bool(request.cause) or not request.HasField("if_version")
    else:
        is_repeatable = name == "touch"
    return OperationBatch if is_repeatable else NonIdempotentBatch


class RpcOperation(RequestOperation):
    """The request of any unary rpc on a key. Its result is that rpc's response.

    `size` is that of the request's value, if it may be too large to be worth serialising here.
    `upkeep` is the batch for a request that continues or undoes an earlier call.
    """

    def __init__(
        self,
        key: str,
        request: Any,
        size: int = 0,
        nearest: bool = False,
        upkeep: type[UpkeepBatch] | type[RevocationBatch] | None = None,
    ) -> None:
        rpc = flat.RPC_BY_REQUEST[type(request)]
        # Serialising tells the size, but is otherwise wasted on a request that joins a batch.
        is_measured = size < MAX_FLAT_BYTES and rpc is not _LOOKUP
        serialized: bytes = request.SerializeToString() if is_measured else b""
        batch_type = _batch_type(rpc, request) if upkeep is None else upkeep
        super().__init__(rpc, batch_type, rpc.kind, key, serialized)
        self.numbers, self.size, self.nearest = (rpc.number, 0, 0), max(size, self.size), nearest
        self._request = request

    @property
    def request(self) -> Any:
        return self._request

    def serialize(self) -> bytes:
        self.value = self.value or self.request.SerializeToString()
        return super().serialize()

    def flat_result(self, response: FlatResponse) -> Any:
        return self.result_of(self.rpc.parse_response(response.value))

    def fill(self, message: driver_pb2.KeyOperation) -> None:
        self._field_in(message).CopyFrom(self.request)


class SetRpc(RpcOperation):
    """A write with any options, whose value has `size` bytes. Its result is a SetResult."""

    def __init__(self, request: driver_pb2.SetRequest, size: int) -> None:
        super().__init__(request.key, request, size)

    def result_of(self, response: Any) -> Any:
        return _set_result(response)


class StoreLoaded(RequestOperation):
    """A write under a lease; `rest` is from `flat.write_fill`. Its result is (stored, NotStoredReason)."""

    def __init__(self, key: str, data: bytes, rest: bytes) -> None:
        super().__init__(_SET, OperationBatch, flat.KEY_RPC, key, b"")
        self.numbers, self.size = (_SET.number, 0, 0), len(data)
        if self.size < MAX_FLAT_BYTES:
            self.size += len(key.encode()) + len(rest) + 7  # With the tags and lengths of key and value.
        self._data = data
        self._rest = rest

    @property
    def request(self) -> Any:
        request = driver_pb2.SetRequest()
        self._fill_request(request)
        return request

    def serialize(self) -> bytes:
        self.value = flat.write_set_request(self.key, self._data, self._rest)
        return super().serialize()

    def fill(self, message: driver_pb2.KeyOperation) -> None:
        self._fill_request(message.set)

    def _fill_request(self, request: Any) -> None:
        request.MergeFromString(self._rest)
        request.key, request.value = self.key, self._data

    def flat_result(self, response: FlatResponse) -> Any:
        if response.value.startswith(_STORED_FIELD):
            return True, 0
        return self.result_of(self.rpc.parse_response(response.value))

    def result_of(self, response: Any) -> Any:
        return response.outcome == _STORED, response.reason


class DeleteIfVersion(RpcOperation):
    """Its result is whether the entry was deleted."""

    def __init__(self, key: object, version: Any) -> None:
        name = checked_key(key)
        request = driver_pb2.DeleteRequest(key=name, if_version=checked_uint64("if_version", version))
        super().__init__(name, request)

    def result_of(self, response: Any) -> Any:
        return response.outcome == DELETED


_STUBS: Final = {
    "CacheService": "cache",
    "CollectionService": "collections",
    "DriverService": "driver",
    "CollectionDriverService": "collection_driver",
}
"""The attribute of NodeStubs for each service."""


class UnaryOperation:
    """An operation as a unary call. All attempts of a write have the same request id."""

    def __init__(self, operation: RequestOperation) -> None:
        self._request = operation.request
        self._rpc = operation.rpc
        self._first_sent_at = monotonic()
        self.request_id = 0
        """Chosen when a write is first sent."""
        self.is_retry = False
        self.node = ""
        """Address of the node that got the last attempt."""
        self.timeout = 0.0
        """Seconds for which the longest attempt could be executed."""

    def send(self, node: NodeStubs, timeout: float) -> Awaitable[Any]:
        self.node, self.timeout = node.address, max(self.timeout, timeout)
        attempt = getattr(getattr(self._request, "options", self._request), "attempt", None)
        if attempt is not None and attempt.request_id:
            self.is_retry = True
            # The node starts the timeout when the call arrives, so allow for the way there.
            attempt.retry_window_seconds = window_seconds(
                monotonic() - self._first_sent_at + timeout + min(timeout, 1.0)
            )
        elif attempt is not None:
            attempt.request_id = self.request_id = new_request_id()
        rpc = getattr(getattr(node, _STUBS[self._rpc.service]), self._rpc.method)
        response: Awaitable[Any] = rpc(self._request, timeout=timeout)
        return response
