"""Awaits reads that may grant leases, and releases the leases if the caller is cancelled."""

import asyncio
from typing import Any

from cacheservice.client.batching.batch import LeasedMultiKeyCaller, LeasedRead, ReleaseLease
from cacheservice.client.batching.callers import Future


async def await_leased_read(future: Future[LeasedRead], key: str, release_lease: ReleaseLease) -> LeasedRead:
    try:
        return await future
    except asyncio.CancelledError:
        if _has_result(future) and (token := future.result().token):
            release_lease(key, token)
        raise


async def await_leased_reads(caller: LeasedMultiKeyCaller) -> dict[str, LeasedRead]:
    try:
        return await caller.future
    except asyncio.CancelledError:
        caller.release_leases()
        raise


def _has_result(future: Future[Any]) -> bool:
    return future.done() and not future.cancelled() and future.exception() is None
