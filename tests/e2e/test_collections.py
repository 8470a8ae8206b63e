"""Collections on processes that are killed."""

from __future__ import annotations

import asyncio

from benchmarks.cluster.failover_collections import OurCollections
from cacheservice.client import Client
from tests.e2e.processes import ClusterProcesses

LISTS = 12
CALLERS_OF_EACH = 4


async def test_a_node_that_is_killed_neither_loses_nor_doubles_pushes(own_cluster: ClusterProcesses) -> None:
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


async def test_the_failover_benchmark_notices_what_is_missing_or_doubled(
    shared_cluster: ClusterProcesses,
) -> None:
    async with Client(shared_cluster.addresses, timeout=20) as client:
        cache = OurCollections(client)
        pushes, additions, increments = keys = ("written:0", "written:1", "written:2")
        for key in keys:
            assert [await cache.write(key, number) for number in (1, 2, 3)] == [True] * 3
            assert await cache.read(key) == 3
        assert not cache.missing | cache.doubled

        await client.list(pushes).pop(at_front=True)
        await client.list(pushes).push(b"3")
        await client.sorted_set(additions).remove("2")
        await client.hash(increments).incr("0", 4**3 - 4**1)

        assert [await cache.read(key) for key in keys] == [0, 1, 0]
        assert cache.missing == {(pushes, 1), (additions, 2), (increments, 1)}
        assert cache.doubled == {(pushes, 3), (increments, 3)}
        await client.delete_many(keys)
