"""Redis and gRPC clients share collections. tests/e2e/resp compares the commands' replies with Valkey's."""

from cacheservice import Client
from cacheservice.keys import to_text
from tests.unit.frontends.resp.clients import RedisClient, RedisCluster


async def test_each_protocol_sees_the_writes_of_the_other(cluster: RedisCluster, redis: RedisClient) -> None:
    async with Client(cluster.addresses) as cache:
        await cache.hash("h").set({"é": b"1"}, ttl=1_000)
        await cache.list("l").push(b"a")
        await cache.unsorted_set("s").add("a")
        await cache.sorted_set("z").add({"a": 1.5})
        writes = await redis.pipeline(
            "HINCRBY h é 1", "LPUSH l b", ["SADD", "s", "a", b"\xff", ""], "ZINCRBY z 1 a"
        )
        assert writes == [2, 2, 2, b"2.5"]
        assert await redis(f"HPEXPIREAT h {2**63 - 1} FIELDS 1 é") == [1]
        assert 0 < await redis("TTL h") <= 1_000
        assert await redis("PERSIST h") == 1
        assert await cache.hash("h").all() == {"é": b"2"}
        assert await cache.list("l").range() == [b"b", b"a"]
        assert await cache.unsorted_set("s").members() == {"a", to_text(b"\xff"), to_text(b"")}
        assert await cache.sorted_set("z").scores("a") == {"a": 2.5}
