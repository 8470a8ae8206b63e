"""The calls to nodes that single-flight loading needs: reading with a lease, and storing under it."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple, TypeVar

from cacheservice.client.batching.batch import LeasedRead, OperationBatch
from cacheservice.client.batching.operations import RpcOperation
from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.loading.circuit_breaker import CacheBreaker
from cacheservice.client.loading.load import CachingOptions
from cacheservice.errors import CacheServiceError
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire.status import from_status

T = TypeVar("T")
ReadLeased = Callable[[str], Awaitable[LeasedRead]]
"""Reads a key, and takes its lease if its value has to be loaded."""
ReadManyLeased = Callable[[list[str]], Awaitable[dict[str, LeasedRead]]]
"""Reads distinct keys, and takes the leases of the values that have to be loaded."""
CallPrimary = Callable[[Callable[[NodeStubs, float], Awaitable[Any]], str, float], Awaitable[Any]]
"""Makes an idempotent call, preferably to a key's primary.

Takes the rpc, the key and extra timeout in seconds.
"""
Execute = Callable[[RpcOperation, float], Awaitable[Any]]
"""Executes an operation. Takes the operation and extra timeout in seconds."""


async def guarded(circuit: CacheBreaker, read: Callable[[T], Awaitable[Any]], argument: T) -> Any:
    """Returns the result of `read(argument)`, which may be partial; None if the cache is unreachable."""
    began = time.monotonic()
    try:
        found = await read(argument)
    except BaseException as error:
        return circuit.partial_result(began, error)
    circuit.succeeded()
    return found


class Fill(NamedTuple):
    """A loader's result, to be stored under the lease `token`."""

    key: str
    token: bytes
    data: bytes | None
    """The encoded result; None if the origin has no such value."""
    options: CachingOptions
    load_seconds: float


class FillOutcome(Enum):
    STORED = auto()
    NOT_STORED = auto()
    """The lease was still valid, but the loader found no value, and absences are not cached."""
    UNCONFIRMED = auto()
    """Not stored, because the node cannot tell whether the key has changed during the load."""
    OUTDATED = auto()
    """Not stored, because the key was written, deleted or invalidated during the load."""


class ValueBackend:
    """Reads and stores plain values for SingleFlight.

    `extra_seconds` is in seconds, on top of the client's timeout.
    """

    def __init__(
        self, read: ReadLeased, read_many: ReadManyLeased, call_primary: CallPrimary, execute: Execute
    ) -> None:
        self.read = read
        self.read_many = read_many
        self._call_primary = call_primary
        self._execute = execute

    async def wait(self, key: str, seconds: float) -> LeasedRead:
        """Reads the key, and lets the node wait up to `seconds` for another caller's load (long polling)."""
        options = pb.LeaseOptions(wait_ms=max(1, round(seconds * 1_000)), short_first=True)
        request = pb.GetRequest(key=key, lease=options)
        response = await self._call_primary(
            lambda node, timeout: node.cache.Get(request, timeout=timeout), key, seconds
        )
        return LeasedRead.of(response)

    async def store(
        self, fills: Sequence[Fill], extra_seconds: float
    ) -> Sequence[FillOutcome | CacheServiceError]:
        """Stores loaded values, and returns the outcome of each. Safe to retry: a lease works only once."""
        if len(fills) == 1:
            return [await self._store_one(fills[0], extra_seconds)]
        request = pb.BatchSetRequest(requests=map(_set_request, fills))
        batch = await self._call_primary(
            lambda node, timeout: node.cache.BatchSet(request, timeout=timeout), fills[0].key, extra_seconds
        )
        return [
            from_status(result.error) if result.HasField("error") else _outcome(result.response)
            for result in batch.results
        ]

    async def release(self, request: pb.ReleaseLeaseRequest, extra_seconds: float) -> pb.ReleaseLeaseResponse:
        response: pb.ReleaseLeaseResponse = await self._execute(
            RpcOperation(OperationBatch, request.key, request), extra_seconds
        )
        return response

    async def renew(self, leases: Sequence[tuple[str, bytes]]) -> None:
        """Renews leases, given as pairs of key and token, in one call."""
        request = pb.RenewLeasesRequest(
            leases=[pb.HeldLease(key=key, lease_token=token) for key, token in leases]
        )
        await self._call_primary(
            lambda node, timeout: node.cache.RenewLeases(request, timeout=timeout), leases[0][0], 0
        )

    async def _store_one(self, fill: Fill, extra_seconds: float) -> FillOutcome:
        operation = RpcOperation(OperationBatch, fill.key, _set_request(fill), len(fill.data or b""))
        return _outcome(await self._execute(operation, extra_seconds))


def _outcome(response: pb.SetResponse) -> FillOutcome:
    if response.reason == pb.NOT_STORED_REASON_LEASE_VOID:
        return FillOutcome.OUTDATED
    if response.reason == pb.NOT_STORED_REASON_NO_TTL:
        return FillOutcome.NOT_STORED
    return FillOutcome.STORED if response.outcome == pb.SET_OUTCOME_STORED else FillOutcome.UNCONFIRMED


def _set_request(fill: Fill) -> pb.SetRequest:
    options = fill.options
    request = pb.SetRequest(key=fill.key, lease_token=fill.token, tags=options.tags)
    if fill.data is None:
        request.absent = True
        request.ttl_seconds = options.absent_ttl_ms / 1_000
    else:
        request.value = fill.data
        request.ttl_seconds = options.ttl_ms / 1_000
        request.stale_seconds = options.stale_ms / 1_000
        request.stale_if_error_seconds = options.stale_if_error_ms / 1_000
        request.load_seconds = fill.load_seconds
    return request
