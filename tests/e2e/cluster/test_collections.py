"""Collections on processes that are killed."""

import asyncio

import pytest

from cacheservice.client import Client
from cacheservice.testing import ProcessCluster

LISTS = 12
CALLERS_OF_EACH = 4


@pytest.mark.soak
async def test_a_node_that_is_killed_neither_loses_nor_doubles_pushes(own_cluster: ProcessCluster) -> None:
    is_killed = asyncio.Event()

    async with Client(own_cluster.addresses, timeout=20) as cache:

        async def push(name: str, caller: int) -> set[bytes]:
            jobs = cache.list(name)
            pushed: set[bytes] = set()
            left = 100
            while left:
                job = b"%d-%d" % (caller, len(pushed))
                assert await jobs.push(job)
                pushed.add(job)
                left -= is_killed.is_set()
            return pushed

        names = [f"jobs:{number}" for number in range(LISTS)]
        calls = {
            name: asyncio.gather(*(push(name, caller) for caller in range(CALLERS_OF_EACH))) for name in names
        }
        while await cache.list(names[0]).size() < 200:
            await asyncio.sleep(0.01)
        await asyncio.to_thread(own_cluster.nodes[2].kill)
        is_killed.set()
        for name, callers in calls.items():
            expected = set().union(*await callers)
            found = await cache.list(name).range()
            assert (len(found), set(found)) == (len(expected), expected)
