"""Batches of operations of one kind, as columns."""

from __future__ import annotations

from abc import ABC, abstractmethod
from asyncio import Future
from collections.abc import Awaitable, Callable, Sequence
from enum import IntEnum, auto
from itertools import repeat
from typing import Any, ClassVar, Final, NamedTuple, cast

from google.rpc.status_pb2 import Status

from cacheservice.client.batching.callers import JoinedCallers, MultiKeyCaller, ResultReceiver, SharedRows
from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.cluster.nodes import NO_RESPONSE, outcome_unknown
from cacheservice.client.values.results import SetResult
from cacheservice.errors import (
    AnswerTooLarge,
    CacheServiceError,
    NoOwnerReachable,
    NotReady,
    Unavailable,
    WrongOwner,
)
from cacheservice.limits import MAX_TRACES
from cacheservice.otel import TracedFuture
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire import from_status

_RETRYABLE = (Unavailable, NoOwnerReachable, NotReady, WrongOwner)
"""Errors that leave the result open: another node may have an answer."""
NO_VALUE = (pb.GET_OUTCOME_MISS, pb.GET_OUTCOME_ABSENT)
"""Outcomes of reads that return no value."""
_new_tuple: Final[Any] = tuple.__new__
"""Makes a named tuple in half the time of its class, whose constructor is interpreted."""

Deadlines = tuple[float, float]
"""When the callers time out, and when to try another node if the first one has not answered by then."""


class Slot(IntEnum):
    """Classes of batches that have separate limits for how many a node gets at a time."""

    READS = auto()
    CHANGES = auto()
    MULTI_KEY = auto()


class Batch(ABC):
    """Operations of one kind that are sent together. Times are in seconds of the event loop's clock."""

    __slots__ = (
        "deadline",
        "error",
        "failover_at",
        "holds_slot",
        "is_multi_key",
        "keys",
        "node",
        "receiver",
        "rounds",
        "sent_at",
        "tried",
    )

    idempotent: ClassVar[bool] = True
    """Whether another node may execute it if the first one may have done so already."""

    def __init__(self, keys: list[str], receiver: ResultReceiver, deadlines: Deadlines) -> None:
        self.keys = keys
        self.receiver = receiver
        self.deadline, self.failover_at = deadlines
        self.tried: frozenset[str] = frozenset()
        """Addresses of nodes that did not answer."""
        self.rounds = 0
        """How often all nodes were tried without an answer."""
        self.error: CacheServiceError | None = None
        """Error of the last node that did not answer."""
        self.is_multi_key = receiver.is_multi_key
        """Whether the batch belongs to multi-key operations.

        Those wait in a queue of their own, apart from batches that combine the single-key operations of many
        callers.
        """
        self.sent_at = 0.0
        self.node = ""
        """Address of the node that it was sent to."""
        self.holds_slot = False
        """Whether the batch is in flight and counts towards the limits. Slow ones do not."""

    @property
    def deadlines(self) -> Deadlines:
        return self.deadline, self.failover_at

    @property
    def changed(self) -> Sequence[str]:
        """Keys that the batch writes or deletes."""
        return ()

    @property
    def slot(self) -> Slot:
        """The class that it counts as while it is in flight."""
        if self.is_multi_key:
            return Slot.MULTI_KEY
        return Slot.CHANGES if self.changed else Slot.READS

    def mark_sent(self, now: float, node: str) -> None:
        """Must be called when it is sent."""
        self.sent_at = now
        self.node = node
        self.holds_slot = True
        if not self.idempotent:
            self.failover_at = self.deadline

    def traces(self) -> list[str]:
        """Returns the spans of the calls whose operations are in the batch, as W3C `traceparent`."""
        futures = [each for each in self.receiver.awaited() if isinstance(each, TracedFuture)]
        return list(dict.fromkeys(future.traceparent for future in futures if future.traceparent))[
            :MAX_TRACES
        ]

    def fill(self, request: pb.ExchangeRequest, batch_id: int, timeout_ms: int) -> None:
        """Writes the batch to `request`, which must be empty."""
        request.batch_id = batch_id
        request.timeout_ms = timeout_ms
        self._fill(request)

    @abstractmethod
    def _fill(self, request: pb.ExchangeRequest) -> None: ...

    @abstractmethod
    def results(self, response: pb.ExchangeResponse) -> list[Any]:
        """The result of each row; meaningless for rows that have an error in the response."""

    @abstractmethod
    def _subset(self, rows: Sequence[int], receiver: ResultReceiver) -> Batch: ...

    def select(self, rows: Sequence[int]) -> Batch:
        """Returns a batch of these rows only, which remembers the nodes that were tried."""
        if len(rows) == len(self.keys):
            return self
        batch = self._subset(rows, self.receiver.select(rows))
        batch.tried = self.tried
        batch.rounds = self.rounds
        batch.error = self.error
        return batch

    def settle(self, response: pb.ExchangeResponse) -> tuple[list[int], list[int]]:
        """Delivers the results; returns the rows to send to another node, and those to send here again."""
        if not response.errors:
            self.receiver.done(self.keys, self.results(response))
            return [], []
        errors = {error.index: self._error(error.status) for error in response.errors}
        results = self.results(response)
        rows = [row for row in range(len(self.keys)) if row not in errors]
        self.receiver.select(rows).done([self.keys[row] for row in rows], [results[row] for row in rows])
        fail_over_rows: list[int] = []
        retry_rows: list[int] = []
        for row, error in errors.items():
            if is_retryable(error):
                self.error = error
                fail_over_rows.append(row)
            elif isinstance(error, AnswerTooLarge) and rows:
                retry_rows.append(row)
            else:
                self.receiver.failed(row, self.keys[row], error)
        return fail_over_rows, retry_rows

    def _error(self, status: Status) -> CacheServiceError:
        """Returns the error of a row."""
        return from_status(status)

    def fail(self, error: CacheServiceError) -> None:
        for row, key in enumerate(self.keys):
            self.receiver.failed(row, key, error)


class ReadBatch(Batch):
    """Reads. Results: the value, or None if there is none."""

    __slots__ = ("nearest",)

    def __init__(
        self, keys: list[str], receiver: ResultReceiver, deadlines: Deadlines, nearest: bool = False
    ) -> None:
        super().__init__(keys, receiver, deadlines)
        self.nearest = nearest

    def can_join(self, other: Batch) -> bool:
        """Whether the batches can be joined: they ask for the same, and neither was sent before."""
        is_compatible = (
            isinstance(other, ReadBatch) and type(other) is type(self) and other.nearest is self.nearest
        )
        return is_compatible and not (self.tried or other.tried)

    def _fill(self, request: pb.ExchangeRequest) -> None:
        columns = request.get
        columns.values_only = True
        if self.nearest:
            columns.read_preference = pb.READ_PREFERENCE_NEAREST
        columns.keys.extend(self.keys)

    def results(self, response: pb.ExchangeResponse) -> list[Any]:
        return values_in(response.get)

    @staticmethod
    def joined(batches: Sequence[ReadBatch]) -> ReadBatch:
        """Joins batches into one. The first one's `can_join` must return True for each of the others."""
        if len(batches) == 1:
            return batches[0]
        receiver = JoinedCallers([(batch.receiver, len(batch.keys)) for batch in batches])
        keys = [key for batch in batches for key in batch.keys]
        return type(batches[0])(keys, receiver, min(batch.deadlines for batch in batches), batches[0].nearest)

    def _subset(self, rows: Sequence[int], receiver: ResultReceiver) -> Batch:
        return type(self)([self.keys[row] for row in rows], receiver, self.deadlines, self.nearest)


def values_in(columns: pb.GetResultColumns) -> list[bytes | None]:
    """Returns the value of each key that was read, or None if there is none."""
    values: list[bytes | None] = cast("list[bytes | None]", columns.values[:])
    if all(values):
        return values
    return [
        None if outcome in NO_VALUE else value
        for outcome, value in zip(columns.outcomes, values, strict=True)
    ]


class HotReadBatch(ReadBatch):
    """Reads that any owner of a key may answer, for hot keys and hedged requests.

    They are a kind of their own, because a replica may have to ask the primary, and other reads should
    not wait for that.
    """

    __slots__ = ()


class WriteBatch(Batch):
    """Writes. Results: a SetResult."""

    __slots__ = ("stale_ms", "ttl_ms", "values")

    def __init__(
        self,
        keys: list[str],
        values: list[bytes],
        ttl_ms: list[int],
        stale_ms: list[int],
        receiver: ResultReceiver,
        deadlines: Deadlines,
    ) -> None:
        super().__init__(keys, receiver, deadlines)
        self.values = values
        self.ttl_ms = ttl_ms
        self.stale_ms = stale_ms

    def _fill(self, request: pb.ExchangeRequest) -> None:
        columns = request.set
        columns.keys.extend(self.keys)
        columns.values.extend(self.values)
        columns.ttl_ms.extend(_shortened(self.ttl_ms))
        columns.stale_ms.extend(_shortened(self.stale_ms))

    @property
    def changed(self) -> Sequence[str]:
        return self.keys

    def results(self, response: pb.ExchangeResponse) -> list[SetResult]:
        columns = response.set
        rows = zip(repeat(True), columns.versions[:], columns.replicas[:], strict=False)
        return list(map(_new_tuple, repeat(SetResult), rows))

    def _subset(self, rows: Sequence[int], receiver: ResultReceiver) -> Batch:
        return WriteBatch(
            [self.keys[row] for row in rows],
            [self.values[row] for row in rows],
            [self.ttl_ms[row] for row in rows],
            [self.stale_ms[row] for row in rows],
            receiver,
            self.deadlines,
        )


class DeleteBatch(Batch):
    """Deletions. Results: whether there was an entry."""

    __slots__ = ()

    def _fill(self, request: pb.ExchangeRequest) -> None:
        request.delete.keys.extend(self.keys)

    @property
    def changed(self) -> Sequence[str]:
        return self.keys

    def results(self, response: pb.ExchangeResponse) -> list[bool]:
        return [outcome == pb.DELETE_OUTCOME_DELETED for outcome in response.delete.outcomes]

    def _subset(self, rows: Sequence[int], receiver: ResultReceiver) -> Batch:
        return DeleteBatch([self.keys[row] for row in rows], receiver, self.deadlines)


def is_retryable(error: CacheServiceError) -> bool:
    """Whether the error leaves the result open, so that another node may answer."""
    return type(error) in _RETRYABLE


def _shortened(column: list[int]) -> list[int]:
    """Shortens a column of equal elements to a single one, or to none if they are 0."""
    if column.count(column[0]) < len(column):
        return column
    return column[:1] if column[0] else []


class Versioned(NamedTuple):
    """A value with what a near cache needs to know about it."""

    value: bytes
    version: int
    ttl_ms: int
    """Remaining time to live; 0 if the entry never expires."""
    ring_epoch: int
    """Epoch of the ring of the node that answered."""
    is_cacheable: bool
    """Whether a near cache may keep it: it is fresh, and comes from the key's primary."""


class VersionedReadBatch(ReadBatch):
    """Reads for near caches. Results: a Versioned, or None if there is no value."""

    __slots__ = ()

    def _fill(self, request: pb.ExchangeRequest) -> None:
        super()._fill(request)
        request.get.values_only = False

    def results(self, response: pb.ExchangeResponse) -> list[Any]:
        return self.results_of(response)

    @staticmethod
    def results_of(response: pb.ExchangeResponse) -> list[Versioned | None]:
        columns = response.get
        epoch = response.ring_epoch
        from_replica: Sequence[bool] | repeat[bool] = columns.from_replica or repeat(False)
        return [
            None
            if outcome in NO_VALUE
            else Versioned(
                value, version, ttl_ms, epoch, outcome == pb.GET_OUTCOME_HIT and not is_from_replica
            )
            for outcome, value, version, ttl_ms, is_from_replica in zip(
                columns.outcomes, columns.values, columns.versions, columns.ttl_ms, from_replica, strict=False
            )
        ]


ReleaseLease = Callable[[str, bytes], None]
"""Gives back the lease with this key and token, because no caller here wants it any more."""


class LeasedRead(NamedTuple):
    """Result of a read by a caller that would load a missing value."""

    value: bytes | None
    """The value; None also if it is known not to exist."""
    is_servable: bool
    """Whether `value` may be served, as it is."""
    token: bytes = b""
    """Token of the lease to load the value; empty if the caller did not get it."""
    failure: pb.LoadFailure | None = None
    """Why nobody is to load the value now: it has failed recently, or it is not its turn yet."""
    copy: Versioned | None = None
    """The copy for the near cache, if one was requested."""
    lease_ms: int = 0
    """How long the lease lasts unless it is renewed."""

    @property
    def is_pending(self) -> bool:
        """Whether another caller is loading the value, or it will be its turn."""
        return not (self.is_servable or self.token) and (self.failure is None or self.failure.may_wait)

    @classmethod
    def of(cls, response: pb.GetResponse) -> LeasedRead:
        failure = response.load_failure if response.HasField("load_failure") else None
        value = None if response.outcome in NO_VALUE else response.value
        is_servable = response.outcome != pb.GET_OUTCOME_MISS
        return cls(value, is_servable, response.lease_token, failure, lease_ms=response.lease_ms)


class LeasedSharedRows(SharedRows):
    """Callers in this process that read the same key. One of them gets the lease."""

    __slots__ = ("_release_lease",)

    def __init__(self, rows: Sequence[Sequence[Future[LeasedRead]]], release_lease: ReleaseLease) -> None:
        super().__init__(rows)
        self._release_lease = release_lease

    def done(self, keys: Sequence[str], results: Sequence[LeasedRead]) -> None:
        for key, futures, found in zip(keys, self.rows, results, strict=True):
            left = found
            for future in futures:
                if not future.done():
                    future.set_result(left)
                    if left.token:
                        left = left._replace(token=b"")
            if left.token:
                self._release_lease(key, left.token)

    def select(self, rows: Sequence[int]) -> LeasedSharedRows:
        return LeasedSharedRows([self.rows[row] for row in rows], self._release_lease)


class LeasedMultiKeyCaller(MultiKeyCaller):
    """One caller that reads many keys, and gives the leases back if it is cancelled."""

    __slots__ = ("_release_lease",)

    def __init__(self, future: Future[dict[str, Any]], rows: int, release_lease: ReleaseLease) -> None:
        super().__init__(future, rows)
        self._release_lease = release_lease

    def done(self, keys: Sequence[str], results: Sequence[LeasedRead]) -> None:
        super().done(keys, results)
        if self.future.cancelled():
            self.release_leases()

    def release_leases(self) -> None:
        """Gives back the leases received so far."""
        for key, found in self._results.items():
            if found.token:
                self._release_lease(key, found.token)
        self._results = {}


class LeasedReadBatch(ReadBatch):
    """Reads by callers that would load missing values. Results: a LeasedRead."""

    __slots__ = ()

    def _fill(self, request: pb.ExchangeRequest) -> None:
        super()._fill(request)
        request.get.lease.SetInParent()

    def results(self, response: pb.ExchangeResponse) -> list[Any]:
        columns = response.get
        found = [
            LeasedRead(None if outcome in NO_VALUE else value, outcome != pb.GET_OUTCOME_MISS)
            for outcome, value in zip(columns.outcomes, columns.values, strict=True)
        ]
        for lease in columns.leases:
            found[lease.index] = found[lease.index]._replace(token=lease.token, lease_ms=lease.lease_ms)
        for at in columns.load_failures:
            found[at.index] = found[at.index]._replace(failure=at.failure)
        return found


class LeasedCopyBatch(LeasedReadBatch):
    """A LeasedReadBatch whose results include copies for the near cache."""

    __slots__ = ()

    def _fill(self, request: pb.ExchangeRequest) -> None:
        super()._fill(request)
        request.get.values_only = False

    def results(self, response: pb.ExchangeResponse) -> list[Any]:
        copies = VersionedReadBatch.results_of(response)
        return [
            found._replace(copy=copy) for found, copy in zip(super().results(response), copies, strict=True)
        ]


_RPCS: Final = {
    "get": "Get",
    "set": "Set",
    "delete": "Delete",
    "touch": "Touch",
    "increment": "Increment",
    "release": "ReleaseLease",
}
"""Unary rpcs by the field of KeyOperation. Those of collections are named like the fields."""


class OperationBatch(Batch):
    """Operations that change entries, and may be repeated. Results: the responses of the unary calls."""

    __slots__ = ("operations",)

    def __init__(
        self,
        keys: list[str],
        operations: list[pb.KeyOperation],
        receiver: ResultReceiver,
        deadlines: Deadlines,
    ) -> None:
        super().__init__(keys, receiver, deadlines)
        self.operations = operations

    def _fill(self, request: pb.ExchangeRequest) -> None:
        request.operations.operations.extend(self.operations)

    @property
    def changed(self) -> Sequence[str]:
        return self.keys

    def results(self, response: pb.ExchangeResponse) -> list[Any]:
        return [_response(result) for result in response.operations.results]

    def _subset(self, rows: Sequence[int], receiver: ResultReceiver) -> Batch:
        keys, operations = [self.keys[row] for row in rows], [self.operations[row] for row in rows]
        return type(self)(keys, operations, receiver, self.deadlines)


class LookupBatch(OperationBatch):
    """Operations that change nothing."""

    __slots__ = ()

    @property
    def changed(self) -> Sequence[str]:
        return ()


class NonIdempotentBatch(OperationBatch):
    """Operations that must not be repeated if a node may have executed them."""

    __slots__ = ()

    idempotent: ClassVar[bool] = False

    def _error(self, status: Status) -> CacheServiceError:
        error = super()._error(status)
        return outcome_unknown(self.node, error) if type(error) in NO_RESPONSE else error


def _response(result: pb.KeyResult) -> Any:
    """Returns the response in the result; None if an error is listed instead."""
    kind = result.WhichOneof("result")
    if kind is None:
        return None
    response: Any = getattr(result, kind)
    return getattr(response, response.WhichOneof("result")) if kind == "collection" else response


def unary(operation: pb.KeyOperation) -> Callable[[NodeStubs, float], Awaitable[Any]]:
    """Returns the unary call that does the same."""
    kind = str(operation.WhichOneof("operation"))
    if kind == "collection":
        kind = str(operation.collection.WhichOneof("operation"))
        request, rpc = getattr(operation.collection, kind), kind.title().replace("_", "")
        return lambda node, timeout: getattr(node.collections, rpc)(request, timeout=timeout)
    request, rpc = getattr(operation, kind), _RPCS[kind]
    return lambda node, timeout: getattr(node.cache, rpc)(request, timeout=timeout)
