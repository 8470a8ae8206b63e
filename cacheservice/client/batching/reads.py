"""Reads that return more than values: leases for loading them, and versions for near caches."""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable, Sequence
from itertools import repeat
from typing import Any, NamedTuple

from cacheservice.client.batching.batch import NO_VALUE, ReadBatch
from cacheservice.client.batching.callers import MultiKeyCaller, SharedRows
from cacheservice.v1 import cache_pb2 as pb


class Versioned(NamedTuple):
    """A value with what a near cache needs to know about it."""

    value: bytes
    version: int
    ttl_ms: int
    """Remaining time to live; 0 if the entry never expires."""
    ring_epoch: int
    """Epoch of the ring of the node that answered."""
    may_be_kept: bool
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
            else Versioned(value, version, ttl_ms, epoch, outcome == pb.GET_OUTCOME_HIT and not is_replicas)
            for outcome, value, version, ttl_ms, is_replicas in zip(
                columns.outcomes, columns.values, columns.versions, columns.ttl_ms, from_replica, strict=False
            )
        ]


GiveBack = Callable[[str, bytes], None]
"""Gives back the lease with this key and token, because no caller here wants it any more."""


class LeasedRead(NamedTuple):
    """Result of a read by a caller that would load a missing value."""

    value: bytes | None
    """The value; None also if it is known not to exist."""
    is_answer: bool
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
    def is_awaited(self) -> bool:
        """Whether another caller is loading the value, or it will be its turn."""
        return not (self.is_answer or self.token) and (self.failure is None or self.failure.may_wait)

    @classmethod
    def of(cls, response: pb.GetResponse) -> LeasedRead:
        failure = response.load_failure if response.HasField("load_failure") else None
        value = None if response.outcome in NO_VALUE else response.value
        is_answer = response.outcome != pb.GET_OUTCOME_MISS
        return cls(value, is_answer, response.lease_token, failure, lease_ms=response.lease_ms)


class Sharers(SharedRows):
    """Callers in this process that read the same key. One of them gets the lease."""

    __slots__ = ("_give_back",)

    def __init__(self, rows: Sequence[Sequence[Future[LeasedRead]]], give_back: GiveBack) -> None:
        super().__init__(rows)
        self._give_back = give_back

    def done(self, keys: Sequence[str], results: Sequence[LeasedRead]) -> None:
        for key, futures, found in zip(keys, self.rows, results, strict=True):
            left = found
            for future in futures:
                if not future.done():
                    future.set_result(left)
                    if left.token:
                        left = left._replace(token=b"")
            if left.token:
                self._give_back(key, left.token)

    def select(self, rows: Sequence[int]) -> Sharers:
        return Sharers([self.rows[row] for row in rows], self._give_back)


class LeasedMultiKeyCaller(MultiKeyCaller):
    """One caller that reads many keys, and gives the leases back if it is cancelled."""

    __slots__ = ("_give_back",)

    def __init__(self, future: Future[dict[str, Any]], rows: int, give_back: GiveBack) -> None:
        super().__init__(future, rows)
        self._give_back = give_back

    def done(self, keys: Sequence[str], results: Sequence[LeasedRead]) -> None:
        super().done(keys, results)
        if self.future.cancelled():
            self.leave()

    def leave(self) -> None:
        """Gives back the leases received so far."""
        for key, found in self._results.items():
            if found.token:
                self._give_back(key, found.token)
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
