"""Invalidations on real nodes, while clients keep touching and editing the entries."""

from __future__ import annotations

import asyncio

import pytest

from cacheservice import Client
from cacheservice.testing import ProcessCluster
from tests.e2e.processes import stored_versions

KEYS = [f"raced:{number}" for number in range(12)]
OLD = 10**9


@pytest.mark.parametrize("by_tag", [True, False])
async def test_busy_keys_are_invalidated_on_all_copies(shared_cluster: ProcessCluster, by_tag: bool) -> None:
    async def keep_editing(key: str, call: asyncio.Task[object]) -> None:
        while not call.done():
            await asyncio.gather(cache.touch(key, ttl=60), cache.incr(key))

    async with Client(shared_cluster.addresses, timeout=30) as cache:
        for _ in range(10):
            await asyncio.gather(*(cache.set(key, b"%d" % OLD, tags=["raced"]) for key in KEYS))
            call = asyncio.create_task(
                cache.invalidate_tag("raced") if by_tag else cache.invalidate_prefix("raced:")
            )
            await asyncio.gather(call, *(keep_editing(key, call) for key in KEYS))
            copies = [stored_versions(node, KEYS) for node in shared_cluster.nodes]
            assert [key for key in KEYS if await cache.incr(key) >= OLD] == []
            assert {sum(key in held for held in copies) for key in KEYS} <= {0, 2}
        await cache.invalidate_prefix("raced:")
