"""Entries of a write-behind queue are verified once the cache answers again, whatever happens to callers."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from cacheservice.client.loading.write_behind import CacheAccess, WriteBehind
from cacheservice.client.values.results import SetResult
from cacheservice.errors import Unavailable
from tests.unit.client.internals import is_verifier_blocked_or_done
from tests.waiting import until


async def test_verification_goes_on_after_a_flush_was_cancelled_while_it_verified() -> None:
    is_checking = asyncio.Event()
    deleted: list[str] = []

    async def store(_key: str, _value: Any) -> SetResult:
        return SetResult(True, 1, 1)

    async def changed(versions: dict[str, int]) -> list[str]:
        if asyncio.current_task() is flush:
            is_checking.set()
            await asyncio.Event().wait()
        if not is_checking.is_set():
            raise Unavailable("the cache is down")
        return list(versions)

    async def delete(keys: list[str]) -> None:
        deleted.extend(keys)

    async def writer(_rows: Mapping[str, Any]) -> None:
        pass

    async with WriteBehind(CacheAccess(store, changed, delete), writer, 10, 10, None) as queue:
        await queue.set("row", b"new")
        flush = asyncio.create_task(queue.flush())
        await is_checking.wait()
        # The background task has ended its pause, and found that `flush` has taken the key.
        await until(lambda: is_verifier_blocked_or_done(queue))
        flush.cancel()
        await asyncio.wait([flush])
        await until(lambda: deleted == ["row"])
