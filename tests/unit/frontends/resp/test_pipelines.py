"""Commands take effect and are answered in order, through any node."""

import asyncio
from random import Random

import pytest

from cacheservice import Client
from tests.unit.frontends.resp.clients import RedisClient, RedisCluster, redis_cluster


@pytest.mark.slow
async def test_pipelines_of_several_clients_agree_with_a_dict() -> None:
    async def check(cluster: RedisCluster, seed: int) -> None:
        random, values = Random(seed), dict[str, bytes]()
        steps: list[tuple[str, object]] = []
        for number in range(60):
            a, b = (f"{seed}:{random.randrange(6)}" for _ in range(2))
            match random.randrange(7):
                case 0:
                    values[a] = b"%d" % number
                    steps.append((f"SET {a} {number} EX 1000", b"OK"))
                case 1:
                    values[a], values[b] = b"1", b"2"
                    steps.append((f"MSET {a} 1 {b} 2", b"OK"))
                case 2:
                    values[a] = b"%d" % (int(values.get(a, 0)) + 1)
                    steps.append((f"INCR {a}", int(values[a])))
                case 3:
                    steps.append((f"GETDEL {a}", values.pop(a, None)))
                case 4:
                    steps.append((f"MGET {a} {b}", [values.get(a), values.get(b)]))
                case 5:
                    steps.append((f"ECHO {a}", a.encode()))
                case _:
                    steps.append((f"GET {a}", values.get(a)))
        redis = await cluster.connect(f"n{1 + seed % 2}")
        assert await redis.pipeline(*(step[0] for step in steps)) == [step[1] for step in steps]

    async with redis_cluster(3, namespaces={"0": {"consistency": "strict"}}) as cluster:
        await asyncio.gather(*(check(cluster, seed) for seed in range(3)))


async def test_both_ports_have_the_same_entries(cluster: RedisCluster, redis: RedisClient) -> None:
    async with Client(cluster.addresses) as cache:
        await cache.set("a", b"")
        assert await redis.pipeline("GET a", "SET b 2") == [b"", b"OK"]
        assert await cache.get("b") == b"2"


async def test_an_error_affects_only_its_command(redis: RedisClient) -> None:
    assert await redis.pipeline(
        "SET a 1", "SET a 2 EX 0", "SETEX a 01 2", "GET", "XINFO STREAM", "GET a"
    ) == [
        b"OK",
        "ERR invalid expire time in 'set' command",
        "ERR value is not an integer or out of range",
        "ERR wrong number of arguments for 'get' command",
        "ERR unknown command 'XINFO', with args beginning with: 'STREAM' ",
        b"1",
    ]


async def test_reads_that_exceed_one_message_are_repeated_before_later_writes() -> None:
    async with redis_cluster(2, max_message_bytes="256KiB", max_value_bytes="64KiB") as cluster:
        for node_id in cluster.servers:
            redis, value = await cluster.connect(node_id), bytes(60_000)
            reads = ["GET a"] * 8 + ["GETRANGE a 0 -1"] * 8
            assert await redis.pipeline(["SET", "a", value], *reads, "DEL a") == [b"OK", *[value] * 16, 1]
        assert "at most" in await redis(["SET", "a", bytes(70_000)])


async def test_a_client_that_has_closed_its_side_gets_all_replies(redis: RedisClient) -> None:
    redis.writer.write(b"INCR a\r\n" * 50)
    redis.writer.write_eof()
    assert await redis.until_closed() == list(range(1, 51))


async def test_nothing_runs_after_quit(cluster: RedisCluster, redis: RedisClient) -> None:
    redis.send("SET a 1", "QUIT", "SET a 2")
    assert await redis.until_closed() == [b"OK", b"OK"]
    assert await (await cluster.connect())("GET a") == b"1"
