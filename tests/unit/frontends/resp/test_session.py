"""The commands about the connection and the server."""

import pytest
from redis.asyncio import Redis

from tests.unit.frontends.resp.clients import RedisClient, RedisCluster, redis_cluster


@pytest.mark.parametrize("protocol", [2, 3])
async def test_redis_py_understands_the_replies(cluster: RedisCluster, protocol: int) -> None:
    async with Redis.from_url(
        cluster.redis_urls[0],
        protocol=protocol,
        db=1,
        client_name="shop",
        socket_timeout=60,
        socket_connect_timeout=60,
    ) as redis:
        await redis.set("a", 1)
        info = await redis.info()
        assert (info["role"], info["loading"], info["aof_enabled"]) == ("master", 0, 0)
        assert await redis.info("cluster") == {"cluster_enabled": 0}
        assert await redis.config_get("data*") == {"databases": "16"}
        own = await redis.client_info()
        assert (own["id"], own["name"], own["db"]) == (await redis.client_id(), "shop", 1)
        mset = (await redis.command())["mset"]
        assert (mset["first_key_pos"], mset["last_key_pos"], mset["step_count"]) == (1, -1, 2)


async def test_state_changes_in_the_middle_of_a_pipeline(redis: RedisClient) -> None:
    redis.send("SET a 0", "SELECT 1", "GET a", "HELLO 3", "GET a", "RESET", "GET a", "GET b", "QUIT")
    replies = await redis.reader.read()
    assert replies.startswith(b"+OK\r\n+OK\r\n$-1\r\n%7\r\n")
    assert replies.endswith(b"_\r\n+RESET\r\n$1\r\n0\r\n$-1\r\n+OK\r\n")


async def test_refusals_have_the_texts_that_clients_match(redis: RedisClient) -> None:
    assert await redis.pipeline("HELLO 4", "CLIENT MAINT_NOTIFICATIONS ON", "CLIENT ID 1", "SELECT 16") == [
        "NOPROTO unsupported protocol version",
        "ERR unknown subcommand 'MAINT_NOTIFICATIONS'. Try CLIENT HELP.",
        "ERR wrong number of arguments for 'client|id' command",
        "ERR DB index is out of range",
    ]


@pytest.mark.slow
async def test_info_counts_each_key_of_the_cluster_once_in_its_database() -> None:
    async with redis_cluster(3) as cluster, Redis.from_url(cluster.redis_urls[2], socket_timeout=60) as other:
        redis = await cluster.connect()
        assert await other.info("keyspace") == {}
        pages = [f"SET page:{number} x EX 600000" for number in range(30)]
        await redis.pipeline("SET @db7:a 1", "SELECT 1", *pages, "SADD kept a", "SET gone 1", "DEL gone")
        assert await other.info("keyspace") == {
            "db0": {"keys": 1, "expires": 0, "avg_ttl": 0},
            "db1": {"keys": 31, "expires": 30, "avg_ttl": pytest.approx(600_000_000, rel=0.01)},
        }
        assert "db1" in await other.info()


async def test_the_list_of_clients_shows_what_they_do(cluster: RedisCluster, redis: RedisClient) -> None:
    subscriber, writer = await cluster.connect(), await cluster.connect()
    await subscriber.pipeline("SUBSCRIBE a", "SUBSCRIBE b", "PSUBSCRIBE c*")
    writer_id, *_ = await writer.pipeline("CLIENT ID", "WATCH a", "MULTI", "INCR a")

    async def only(options: str) -> dict[str, str]:
        [line] = (await redis(f"CLIENT LIST {options}")).decode().splitlines()
        return dict(field.split("=") for field in line.split())

    assert (await only("TYPE pubsub")).items() >= {
        "flags": "P",
        "sub": "2",
        "psub": "1",
        "multi": "-1",
    }.items()
    expected = {"flags": "x", "multi": "1", "watch": "1", "cmd": "incr", "user": "default"}
    assert (await only(f"ID {writer_id}")).items() >= expected.items()
