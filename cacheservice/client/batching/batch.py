"""Batches of operations of one kind, as columns."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from enum import IntEnum, auto
from itertools import repeat
from typing import Any, ClassVar, Final, cast

from google.rpc.status_pb2 import Status

from cacheservice.client.batching.callers import ResultReceiver, Several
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

_NO_ANSWER = (Unavailable, NoOwnerReachable, NotReady, WrongOwner)
"""Errors that leave the result open: another node may have an answer."""
NO_VALUE = (pb.GET_OUTCOME_MISS, pb.GET_OUTCOME_ABSENT)
"""Outcomes of reads that return no value."""
_new_tuple: Final[Any] = tuple.__new__
"""Makes a named tuple in half the time of its class, whose constructor is interpreted."""

Times = tuple[float, float]
"""When the callers time out, and when to try another node if the first one has not answered by then."""


class Slot(IntEnum):
    """Classes of batches that have separate limits for how many a node gets at a time."""

    READS = auto()
    CHANGES = auto()
    LARGE = auto()


class Batch(ABC):
    """Operations of one kind that are sent together. Times are in seconds of the event loop's clock."""

    __slots__ = (
        "counts",
        "deadline",
        "error",
        "is_large",
        "keys",
        "node",
        "rounds",
        "sent_at",
        "tried",
        "waiting",
        "yields_at",
    )

    may_repeat: ClassVar[bool] = True
    """Whether another node may execute it if the first one may have done so already."""

    def __init__(self, keys: list[str], waiting: ResultReceiver, times: Times) -> None:
        self.keys = keys
        self.waiting = waiting
        self.deadline, self.yields_at = times
        self.tried: frozenset[str] = frozenset()
        """Addresses of nodes that did not answer."""
        self.rounds = 0
        """How often all nodes were tried without an answer."""
        self.error: CacheServiceError | None = None
        """Error of the last node that did not answer."""
        self.is_large = waiting.is_multi_key
        """Whether the batch belongs to multi-key operations.

        Those wait in a queue of their own, apart from batches that combine the single-key operations of many
        callers.
        """
        self.sent_at = 0.0
        self.node = ""
        """Address of the node that it was sent to."""
        self.counts = False
        """Whether the batch is in flight and counts towards the limits. Slow ones do not."""

    @property
    def times(self) -> Times:
        return self.deadline, self.yields_at

    @property
    def changed(self) -> Sequence[str]:
        """Keys that the batch writes or deletes."""
        return ()

    @property
    def slot(self) -> Slot:
        """The class that it counts as while it is in flight."""
        if self.is_large:
            return Slot.LARGE
        return Slot.CHANGES if self.changed else Slot.READS

    def leaves(self, now: float, node: str) -> None:
        """Must be called when it is sent."""
        self.sent_at = now
        self.node = node
        self.counts = True
        if not self.may_repeat:
            self.yields_at = self.deadline

    def traces(self) -> list[str]:
        """Returns the spans of the calls whose operations are in the batch, as W3C `traceparent`."""
        futures = [each for each in self.waiting.awaited() if isinstance(each, TracedFuture)]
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
    def _columns(self, rows: Sequence[int], waiting: ResultReceiver) -> Batch: ...

    def select(self, rows: Sequence[int]) -> Batch:
        """Returns a batch of these rows only, which remembers the nodes that were tried."""
        if len(rows) == len(self.keys):
            return self
        batch = self._columns(rows, self.waiting.select(rows))
        batch.tried = self.tried
        batch.rounds = self.rounds
        batch.error = self.error
        return batch

    def settle(self, response: pb.ExchangeResponse) -> tuple[list[int], list[int]]:
        """Delivers the results; returns the rows to send to another node, and those to send here again."""
        if not response.errors:
            self.waiting.done(self.keys, self.results(response))
            return [], []
        errors = {error.index: self._error(error.status) for error in response.errors}
        results = self.results(response)
        rows = [row for row in range(len(self.keys)) if row not in errors]
        self.waiting.select(rows).done([self.keys[row] for row in rows], [results[row] for row in rows])
        elsewhere: list[int] = []
        again: list[int] = []
        for row, error in errors.items():
            if is_no_answer(error):
                self.error = error
                elsewhere.append(row)
            elif isinstance(error, AnswerTooLarge) and rows:
                again.append(row)
            else:
                self.waiting.failed(row, self.keys[row], error)
        return elsewhere, again

    def _error(self, status: Status) -> CacheServiceError:
        """Returns the error of a row."""
        return from_status(status)

    def fail(self, error: CacheServiceError) -> None:
        for row, key in enumerate(self.keys):
            self.waiting.failed(row, key, error)


class ReadBatch(Batch):
    """Reads. Results: the value, or None if there is none."""

    __slots__ = ("nearest",)

    def __init__(self, keys: list[str], waiting: ResultReceiver, times: Times, nearest: bool = False) -> None:
        super().__init__(keys, waiting, times)
        self.nearest = nearest

    def joins(self, other: Batch) -> bool:
        """Whether the batches can be joined: they ask for the same, and neither was sent before."""
        is_like = isinstance(other, ReadBatch) and type(other) is type(self) and other.nearest is self.nearest
        return is_like and not (self.tried or other.tried)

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
        """Joins batches into one. The first one's `joins` must return True for each of the others."""
        if len(batches) == 1:
            return batches[0]
        waiting = Several([(batch.waiting, len(batch.keys)) for batch in batches])
        keys = [key for batch in batches for key in batch.keys]
        return type(batches[0])(keys, waiting, min(batch.times for batch in batches), batches[0].nearest)

    def _columns(self, rows: Sequence[int], waiting: ResultReceiver) -> Batch:
        return type(self)([self.keys[row] for row in rows], waiting, self.times, self.nearest)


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
        waiting: ResultReceiver,
        times: Times,
    ) -> None:
        super().__init__(keys, waiting, times)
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

    def _columns(self, rows: Sequence[int], waiting: ResultReceiver) -> Batch:
        return WriteBatch(
            [self.keys[row] for row in rows],
            [self.values[row] for row in rows],
            [self.ttl_ms[row] for row in rows],
            [self.stale_ms[row] for row in rows],
            waiting,
            self.times,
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

    def _columns(self, rows: Sequence[int], waiting: ResultReceiver) -> Batch:
        return DeleteBatch([self.keys[row] for row in rows], waiting, self.times)


def is_no_answer(error: CacheServiceError) -> bool:
    """Whether the error leaves the result open, so that another node may answer."""
    return type(error) in _NO_ANSWER


def _shortened(column: list[int]) -> list[int]:
    """Shortens a column of equal elements to a single one, or to none if they are 0."""
    if column.count(column[0]) < len(column):
        return column
    return column[:1] if column[0] else []
