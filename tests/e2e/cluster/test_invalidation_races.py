"""Invalidations on real nodes, while clients keep touching and editing the entries."""

import asyncio
from collections.abc import Iterator

import pytest

from cacheservice import Client
from cacheservice.testing import ProcessCluster
from tests.e2e.processes import patient_cluster

KEYS = [f"raced:{number}" for number in range(12)]
OLD = 10**9


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    with patient_cluster(tmp_path_factory.mktemp("nodes"), 3) as started:
        yield started


@pytest.mark.parametrize("by_tag", [True, False])
async def test_busy_keys_are_invalidated_on_all_copies(cluster: ProcessCluster, by_tag: bool) -> None:
    async def keep_editing(key: str, call: asyncio.Task[object]) -> None:
        while not call.done():
            await asyncio.gather(cache.touch(key, ttl=60), cache.incr(key))

    async with Client(cluster.addresses, timeout=30) as cache:
        for _ in range(10):
            await asyncio.gather(*(cache.set(key, b"%d" % OLD, tags=["raced"]) for key in KEYS))
            call = asyncio.create_task(
                cache.invalidate_tag("raced") if by_tag else cache.invalidate_prefix("raced:")
            )
            await asyncio.gather(call, *(keep_editing(key, call) for key in KEYS))
            assert sum(node.stats().entries for node in cluster.nodes) == 2 * len(await cache.get_many(KEYS))
            assert [key for key in KEYS if await cache.incr(key) >= OLD] == []
        await cache.invalidate_prefix("raced:")
