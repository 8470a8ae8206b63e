"""Sends nodes what becomes of a client's leases: loaded values, renewals, and releases."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from typing import Any

from cacheservice.client.batching.operations import OperationBatch
from cacheservice.client.batching.reads import LeasedRead
from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.loading.load import CachingOptions, Load
from cacheservice.errors import CacheServiceError, DeadlineExceeded, Overloaded, Unavailable, format_key
from cacheservice.limits import MAX_BATCH
from cacheservice.otel import apart
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire import from_status

_log = logging.getLogger(__name__)

MAX_ERROR_BYTES = 1_024
MAX_RETURNS = 32
"""Maximum number of leases that are released at a time."""
AGAIN_SECONDS = (0.1, 0.5, 2.0)
"""Pauses before each new attempt to store a loaded value or to release a lease.

Otherwise others would wait for the value until the lease expires.
"""
LATER_SECONDS = 5.0
"""How much longer than usual such an attempt may take, because nobody waits for the answer.

A busy node refuses calls that it could not begin in time.
"""
MAX_UNWANTED = 100_000
"""Maximum number of leases that wait to be released. Beyond it the oldest ones are left to expire."""

CallOwner = Callable[[Callable[[NodeStubs, float], Awaitable[Any]], str, bool, float], Awaitable[Any]]
"""Calls a node, preferably the owner of a key.

The last two arguments are whether the call may be repeated, and by how many seconds its timeout is longer
than usual.
"""
Execute = Callable[[type[OperationBatch], str, pb.KeyOperation, int, float], Awaitable[Any]]
"""Executes an operation on the key, whose value has so many bytes; returns the response to it.

The last argument is by how many seconds its timeout is longer than usual.
"""


class LeaseKeeper:
    """The leases of one client.

    No method raises the nodes' errors, because the caller of a loader has its value in any case.
    """

    def __init__(self, call_owner: CallOwner, execute: Execute) -> None:
        self._call_owner = call_owner
        self._execute = execute
        self._unwanted: deque[tuple[str, bytes]] = deque(maxlen=MAX_UNWANTED)
        self._returning = 0
        """Number of tasks that release unwanted leases."""
        self._tasks: set[asyncio.Task[object]] = set()
        self._is_closed = False

    async def fill(self, loaded: Sequence[tuple[Load, bytes | None]], terms: CachingOptions) -> set[str]:
        """Stores the loaded values under their leases; None records that there is no such value.

        Returns the keys whose values the nodes rejected as outdated.
        """
        outdated: set[str] = set()
        for start in range(0, len(loaded), MAX_BATCH):
            outdated |= await self._fill(loaded[start : start + MAX_BATCH], terms)
        return outdated

    async def release(self, key: str, token: bytes, error: BaseException | None = None) -> LeasedRead | None:
        """Ends the lease because the load failed (with `error`) or is not wanted any more.

        Returns the stale entry to use instead, if there is one.
        """
        if not token:
            return None
        request = pb.ReleaseLeaseRequest(
            key=key, lease_token=token, error="" if error is None else described(error)
        )
        send = partial(self._execute, OperationBatch, key, pb.KeyOperation(release=request), 0)
        try:
            response = await send(0)
        except CacheServiceError as failure:
            _log.debug("could not release the lease of %s: %s", format_key(key), failure)
            if isinstance(failure, Overloaded):
                self._keep(self._again(send))
            return None
        return LeasedRead.of(response.fallback) if response.HasField("fallback") else None

    async def renew(self, held: Sequence[tuple[str, bytes]]) -> None:
        """Renews the leases, given as pairs of key and token."""
        for start in range(0, len(held), MAX_BATCH):
            part = held[start : start + MAX_BATCH]
            request = pb.RenewLeasesRequest(
                leases=[pb.HeldLease(key=key, lease_token=token) for key, token in part]
            )
            await self._renew(request)

    def give_back(self, key: str, token: bytes) -> None:
        """Releases a lease in the background, because nobody in this process wants it any more."""
        if self._is_closed or not token:
            return
        self._unwanted.append((key, token))
        if self._returning < MAX_RETURNS:
            self._returning += 1
            self._keep(self._return_all())

    async def close(self) -> None:
        self._is_closed = True
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def _keep(self, work: Coroutine[Any, Any, object]) -> None:
        if self._is_closed:
            work.close()
            return
        task = asyncio.create_task(work, context=apart())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _return_all(self) -> None:
        try:
            while self._unwanted:
                await self.release(*self._unwanted.popleft())
        finally:
            self._returning -= 1

    async def _again(self, send: Callable[[float], Awaitable[object]]) -> CacheServiceError | None:
        """Makes new attempts, in the background; returns the last error if all fail.

        `send` takes by how many seconds its timeout is longer than usual.
        """
        error: CacheServiceError | None = None
        for pause in AGAIN_SECONDS:
            await asyncio.sleep(pause)
            try:
                await send(LATER_SECONDS)
            except CacheServiceError as failure:
                error = failure
            else:
                return None
        return error

    async def _renew(self, request: pb.RenewLeasesRequest) -> None:
        first = request.leases[0].key
        try:
            await self._call_owner(
                lambda node, timeout: node.cache.RenewLeases(request, timeout=timeout), first, True, 0
            )
        except CacheServiceError as failure:
            _log.debug("could not renew %d leases: %s", len(request.leases), failure)

    async def _fill(self, loaded: Sequence[tuple[Load, bytes | None]], terms: CachingOptions) -> set[str]:
        requests = [_fill_request(load, value, terms) for load, value in loaded]
        try:
            responses = await self._send(requests)
        except (Unavailable, DeadlineExceeded, Overloaded) as error:
            _log.debug("loaded %d values that are not cached yet: %s", len(requests), error)
            self._keep(self._send_later(requests))
        except CacheServiceError as error:
            await asyncio.gather(*(self._not_filled(request, error) for request in requests))
        else:
            outdated = set()
            for (load, _), response in zip(loaded, responses, strict=True):
                load.is_cached = response.outcome == pb.SET_OUTCOME_STORED
                if response.reason == pb.NOT_STORED_REASON_LEASE_VOID:
                    outdated.add(load.key)
            return outdated
        return set()

    async def _send_later(self, requests: Sequence[pb.SetRequest]) -> None:
        if error := await self._again(partial(self._send, requests)):
            await asyncio.gather(*(self._not_filled(request, error) for request in requests))

    async def _send(self, requests: Sequence[pb.SetRequest], longer: float = 0) -> list[pb.SetResponse]:
        """Stores the values and returns a response for each.

        If a value was stored but the answer was lost, the second attempt is rejected, which does no harm.
        """
        first = requests[0]
        if len(requests) == 1:
            operation = pb.KeyOperation(set=first)
            answers = [await self._execute(OperationBatch, first.key, operation, len(first.value), longer)]
        else:
            request = pb.BatchSetRequest(requests=requests)
            batch = await self._call_owner(
                lambda node, timeout: node.cache.BatchSet(request, timeout=timeout), first.key, True, longer
            )
            answers = [result.response for result in batch.results]
            for each, result in zip(requests, batch.results, strict=True):
                if result.HasField("error"):
                    await self._not_filled(each, from_status(result.error))
        return answers

    async def _not_filled(self, request: pb.SetRequest, error: CacheServiceError) -> None:
        _log.warning("loaded %s, but could not cache it: %s", format_key(request.key), error)
        await self.release(request.key, request.lease_token)


def _fill_request(load: Load, value: bytes | None, terms: CachingOptions) -> pb.SetRequest:
    if value is None:
        return pb.SetRequest(
            key=load.key,
            lease_token=load.token,
            absent=True,
            ttl_seconds=terms.absent_ttl_ms / 1_000,
            tags=terms.tags,
        )
    return pb.SetRequest(
        key=load.key,
        value=value,
        ttl_seconds=terms.ttl_ms / 1_000,
        stale_seconds=terms.stale_ms / 1_000,
        stale_if_error_seconds=terms.stale_if_error_ms / 1_000,
        load_seconds=load.seconds(),
        tags=terms.tags,
        lease_token=load.token,
    )


def described(error: BaseException) -> str:
    """Returns how an error is told to other processes."""
    try:
        text = f"{type(error).__name__}: {error}"
    except Exception:
        text = type(error).__name__
    return text.encode(errors="replace")[:MAX_ERROR_BYTES].decode(errors="ignore")
