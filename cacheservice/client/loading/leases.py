"""Stores loaded values under their leases, and renews and releases leases, with background retries."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from typing import Any

from cacheservice.client.batching.batch import LeasedRead
from cacheservice.client.loading.backend import Fill, FillOutcome, ValueBackend
from cacheservice.client.loading.load import CachingOptions, Load
from cacheservice.errors import (
    CacheServiceError,
    DeadlineExceeded,
    Overloaded,
    ResourceExhausted,
    Unavailable,
    format_key,
)
from cacheservice.limits import MAX_BATCH
from cacheservice.telemetry.otel import untraced_context
from cacheservice.util.futures import UPKEEP
from cacheservice.v1 import cache_pb2 as pb

_log = logging.getLogger(__name__)

MAX_ERROR_BYTES = 1_024
MAX_CONCURRENT_RELEASES = 32
"""Maximum number of leases that are released at a time."""
RETRY_DELAYS_SECONDS = (0.1, 0.5, 2.0)
"""Pauses before each new attempt to store a loaded value or to release a lease.

Otherwise others would wait for the value until the lease expires.
"""
RETRY_EXTRA_SECONDS = 5.0
"""Extra timeout for background retries, which no caller waits for.

A busy node refuses calls that it could not begin in time.
"""
CLOSE_SECONDS = 0.5
"""How long `close` waits for unwanted leases to be released. The rest are left to expire."""
MAX_UNWANTED = 100_000
"""Maximum number of leases that wait to be released. Beyond it the oldest ones are left to expire."""


class LeaseKeeper:
    """Fills, renews and releases the leases of one client.

    No method raises the nodes' errors, because the caller of a loader has its value in any case.
    """

    def __init__(self, backend: ValueBackend) -> None:
        self._backend = backend
        self._unwanted: deque[tuple[str, bytes]] = deque(maxlen=MAX_UNWANTED)
        self._releasers: set[asyncio.Task[Any]] = set()
        """The tasks that release unwanted leases."""
        self._tasks: set[asyncio.Task[object]] = set()
        self._is_closed = False

    async def fill(self, loaded: Sequence[tuple[Load, bytes | None]], options: CachingOptions) -> None:
        """Stores the loaded values under their leases; None records that there is no such value.

        Sets each load's `is_cached` and `as_of` from the node's response.
        """
        for start in range(0, len(loaded), MAX_BATCH):
            await self._fill(loaded[start : start + MAX_BATCH], options)

    async def release(self, key: str, token: bytes, error: BaseException | None = None) -> LeasedRead | None:
        """Ends the lease because the load failed (with `error`) or is not wanted any more.

        Returns the stale entry to use instead, if there is one.
        """
        if not token:
            return None
        message = "" if error is None else describe_error(error)
        response = await self.send_release(pb.ReleaseLeaseRequest(key=key, lease_token=token, error=message))
        return LeasedRead.of(response.fallback) if response.HasField("fallback") else None

    async def send_release(self, request: pb.ReleaseLeaseRequest) -> pb.ReleaseLeaseResponse:
        """Returns an empty response if the node gives none."""
        send = partial(self._backend.release, request)
        try:
            return await send(0)
        except CacheServiceError as failure:
            _log.debug("could not release the lease of %s: %s", format_key(request.key), failure)
            if isinstance(failure, Overloaded):
                self._spawn(self._retry(send))
            return pb.ReleaseLeaseResponse()

    def renew(self, held: Sequence[tuple[str, bytes]]) -> None:
        """Renews pairs of key and token in the background, so that a hung node delays no later renewal."""
        self._spawn(self._renew(held), UPKEEP)

    async def _renew(self, held: Sequence[tuple[str, bytes]]) -> None:
        for start in range(0, len(held), MAX_BATCH):
            part = held[start : start + MAX_BATCH]
            try:
                await self._backend.renew(part)
            except CacheServiceError as failure:
                _log.debug("could not renew %d leases: %s", len(part), failure)

    def release_lease(self, key: str, token: bytes) -> None:
        """Releases a lease in the background, because nobody in this process wants it any more."""
        if self._is_closed or not token:
            return
        self._unwanted.append((key, token))
        self._releasers = {task for task in self._releasers if not task.done()}
        if len(self._releasers) < MAX_CONCURRENT_RELEASES:
            self._releasers.add(asyncio.create_task(self._release_unwanted(), context=untraced_context()))

    async def close(self) -> None:
        if self._releasers:
            await asyncio.wait(self._releasers, timeout=CLOSE_SECONDS)
        self._is_closed = True
        tasks = [*self._tasks, *self._releasers]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def _spawn(self, work: Coroutine[Any, Any, object], name: str | None = None) -> None:
        if self._is_closed:
            work.close()
            return
        task = asyncio.create_task(work, name=name, context=untraced_context())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _release_unwanted(self) -> None:
        while self._unwanted:
            await self.release(*self._unwanted.popleft())

    async def _retry(self, send: Callable[[float], Awaitable[object]]) -> CacheServiceError | None:
        """Retries `send` after each of RETRY_DELAYS_SECONDS. Returns the last error if all attempts fail.

        `send` takes by how many seconds its timeout is longer than usual.
        """
        error: CacheServiceError | None = None
        for pause in RETRY_DELAYS_SECONDS:
            await asyncio.sleep(pause)
            try:
                await send(RETRY_EXTRA_SECONDS)
            except CacheServiceError as failure:
                error = failure
            else:
                return None
        return error

    async def _fill(self, loaded: Sequence[tuple[Load, bytes | None]], options: CachingOptions) -> None:
        fills = [Fill(load.key, load.token, data, options, load.seconds()) for load, data in loaded]
        sent = time.monotonic()
        try:
            outcomes = await self._store(fills, 0)
        except (Unavailable, DeadlineExceeded, Overloaded) as error:
            _log.debug("loaded %d values that are not cached yet: %s", len(fills), error)
            self._spawn(self._store_later(fills))
        except CacheServiceError as error:
            await asyncio.gather(*(self._abandon(fill, error) for fill in fills))
        else:
            for (load, _), outcome in zip(loaded, outcomes, strict=True):
                load.is_cached = outcome is FillOutcome.STORED
                if outcome is FillOutcome.OUTDATED:
                    load.as_of = -math.inf
                elif outcome in (FillOutcome.STORED, FillOutcome.NOT_STORED):
                    load.as_of = sent

    async def _store_later(self, fills: Sequence[Fill]) -> None:
        if error := await self._retry(partial(self._store, fills)):
            await asyncio.gather(*(self._abandon(fill, error) for fill in fills))

    async def _store(
        self, fills: Sequence[Fill], extra_seconds: float
    ) -> Sequence[FillOutcome | CacheServiceError]:
        outcomes = await self._backend.store(fills, extra_seconds)
        for fill, outcome in zip(fills, outcomes, strict=True):
            if isinstance(outcome, CacheServiceError):
                await self._abandon(fill, outcome)
        return outcomes

    async def _abandon(self, fill: Fill, error: CacheServiceError) -> None:
        _log.warning("loaded %s, but could not cache it: %s", format_key(fill.key), error)
        too_large = error.metadata.get("field") == "value" or type(error) is ResourceExhausted
        await self.send_release(
            pb.ReleaseLeaseRequest(key=fill.key, lease_token=fill.token, too_large=too_large)
        )


def describe_error(error: BaseException) -> str:
    """Formats a loader's exception for callers in other processes, in at most MAX_ERROR_BYTES."""
    try:
        text = f"{type(error).__name__}: {error}"
    except Exception:
        text = type(error).__name__
    return text.encode(errors="replace")[:MAX_ERROR_BYTES].decode(errors="ignore")
