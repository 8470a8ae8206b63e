"""The failover benchmark's check of collections."""

from benchmarks.cluster.failover_collections import OurCollections
from cacheservice import Client
from cacheservice.testing import LocalCluster


async def test_missing_and_duplicated_writes_are_noticed() -> None:
    async with LocalCluster(2) as cluster, Client(cluster.addresses, timeout=20) as client:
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
