"""Waits for reads that may return a lease, and gives the lease back if the caller is cancelled."""

from __future__ import annotations

import asyncio
from typing import Any

from cacheservice.client.batching.batch import GiveBack, LeasedMultiKeyCaller, LeasedRead


async def one_found(future: asyncio.Future[LeasedRead], key: str, give_back: GiveBack) -> LeasedRead:
    try:
        return await future
    except asyncio.CancelledError:
        if _has_result(future) and (token := future.result().token):
            give_back(key, token)
        raise


async def all_found(caller: LeasedMultiKeyCaller) -> dict[str, LeasedRead]:
    try:
        return await caller.future
    except asyncio.CancelledError:
        caller.leave()
        raise


def _has_result(future: asyncio.Future[Any]) -> bool:
    return future.done() and not future.cancelled() and future.exception() is None
