"""Blocking pops. The expected replies are those of Redis 8.8 and Valkey 9.1."""

import sys
from collections.abc import AsyncIterator

import pytest

from cacheservice.frontends.resp.clients import LARGE_BYTES
from cacheservice.testing import LocalCluster
from tests.unit.frontends.faults import disconnect_clients_as_they_pop
from tests.unit.frontends.resp.clients import RedisClient, RedisCluster, redis_cluster, until_blocked
from tests.unit.server.internals import gateway_of
from tests.unit.server.reports import key_on


@pytest.fixture
async def three() -> AsyncIterator[RedisCluster]:
    async with redis_cluster(3) as running:
        yield running


async def blocked(cluster: RedisCluster, command: str, node_id: str = "n1", count: int = 1) -> RedisClient:
    client = await cluster.connect(node_id)
    client.send(command)
    await until_blocked(cluster, count)
    return client


async def keys_on(cluster: LocalCluster, *node_ids: str) -> list[str]:
    return [await key_on(cluster.servers["n1"], each) for each in node_ids]


async def test_the_nil_after_a_timeout_and_inside_multi(redis: RedisClient) -> None:
    for command, in_multi in {
        "BLMOVE {k}a {k}b LEFT LEFT 1e-9": b"$-1\r\n",
        "BRPOPLPUSH {k}a {k}b 1e-9": b"$-1\r\n",
        "BLPOP k 1e-9": b"*-1\r\n",
        "BZPOPMIN k 0.083": b"*-1\r\n",
        "BLMPOP 1e-9 1 k LEFT": b"*-1\r\n",
    }.items():
        redis.send(command, "MULTI", command.replace("1e-9", "0"), "EXEC")
        expected = b"*-1\r\n+OK\r\n+QUEUED\r\n*1\r\n" + in_multi
        assert await redis.reader.readexactly(len(expected)) == expected


async def test_a_script_does_not_wait() -> None:
    pytest.importorskip("lupa")
    async with redis_cluster(redis_scripts=True) as cluster:
        assert (
            await (await cluster.connect())(["EVAL", "return redis.call('BLPOP', 'k', 0)", "1", "k"]) is None
        )


async def test_a_woken_command_runs_again_from_its_first_key(three: RedisCluster) -> None:
    redis = await three.connect("n2")
    waiter = await blocked(three, "BLPOP {k}a {k}b 0")
    await redis.pipeline("MULTI", "RPUSH {k}b 2", "RPUSH {k}a 1", "EXEC")
    assert await waiter.receive() == [b"{k}a", b"1"]
    a, b = await keys_on(three, "n2", "n3")
    waiter = await blocked(three, f"BLPOP {a} {b} 0")
    await redis(f"SET {a} text")
    await redis(f"RPUSH {b} 1")
    assert (await waiter.receive()).startswith("WRONGTYPE")
    assert await waiter(f"BLPOP {b} {a} 0") == [b.encode(), b"1"]


async def test_a_waiter_wakes_only_when_its_key_gets_a_list(
    cluster: RedisCluster, redis: RedisClient
) -> None:
    waiter = await blocked(cluster, "BLPOP {k} 0")
    for command in ("SET {k} v", "DEL {k}", "ZADD {k} 1 m", "FLUSHALL"):
        await redis(command)
    await redis.pipeline("MULTI", "RPUSH {k} lost", "DEL {k}", "EXEC")
    assert b"blocked_clients:1\r\n" in await redis("INFO clients")
    await redis.pipeline("RPUSH {k}new renamed", "RENAME {k}new {k}")
    assert await waiter.receive() == [b"{k}", b"renamed"]
    waiter = await blocked(cluster, "BLPOP k 0")
    assert await redis("LPUSH k 1 2 3") == 3
    assert await waiter.receive() == [b"k", b"3"]


@pytest.mark.slow
async def test_first_come_first_served_through_any_node_on_keys_of_any_primary(three: RedisCluster) -> None:
    keys = await keys_on(three, "n1", "n2", "n3")
    for key in keys:
        waiters = [
            await blocked(three, f"BRPOP {' '.join(keys)} 405", node_id, count)
            for count, node_id in enumerate(["n3", "n1", "n2", "n3"], 1)
        ]
        await (await three.connect("n2"))(f"LPUSH {key} 0 1 2 3")
        assert [await each.receive() for each in waiters] == [[key.encode(), b"%d" % n] for n in range(4)]


async def test_each_kind_of_pop_is_woken(cluster: RedisCluster, redis: RedisClient) -> None:
    commands = [
        "BZPOPMAX z 0",
        "BZMPOP 0 2 y z MIN COUNT 2",
        "BLPOP z {l}b 0",
        "BLMOVE {l}a {l}b LEFT LEFT 0",
    ]
    waiters = [await blocked(cluster, each, count=count) for count, each in enumerate(commands, 1)]
    await redis("ZADD z 1 a 2 b 3 c")
    assert await waiters[0].receive() == [b"z", b"c", b"3"]
    assert await waiters[1].receive() == [b"z", [[b"a", b"1"], [b"b", b"2"]]]
    await redis("RPUSH {l}a job")
    assert [await each.receive() for each in waiters[2:]] == [[b"{l}b", b"job"], b"job"]
    assert (await redis("BLMOVE a b LEFT LEFT 0")).startswith("CROSSSLOT")


async def test_replies_before_and_pushes_during_a_wait_arrive(
    cluster: RedisCluster, redis: RedisClient
) -> None:
    waiter = await cluster.connect()
    await waiter.pipeline("HELLO 3", "SUBSCRIBE news")
    waiter.send("SET a 1", "BLPOP k 0", "GET a")
    assert await waiter.receive() == b"OK"
    await until_blocked(cluster, 1)
    await redis("PUBLISH news hello")
    assert list(await waiter.receive()) == [b"message", b"news", b"hello"]
    await redis("RPUSH k 1")
    assert [await waiter.receive(), await waiter.receive()] == [[b"k", b"1"], b"1"]


async def test_nothing_is_taken_for_a_client_that_has_left(cluster: RedisCluster, redis: RedisClient) -> None:
    (await blocked(cluster, "BLPOP k 0")).writer.close()
    await until_blocked(cluster, 0)
    assert await redis.pipeline("RPUSH k 1", "BLPOP k 0") == [1, [b"k", b"1"]]


@pytest.mark.skipif(sys.platform != "linux", reason="needs POLLRDHUP")
async def test_nothing_is_popped_for_a_client_that_left_with_unread_commands(
    cluster: RedisCluster, redis: RedisClient
) -> None:
    waiter = await blocked(cluster, "BLPOP k 0")
    waiter.writer.write(b"PING\r\n" * (LARGE_BYTES // 6 + 1_000))
    await redis.pipeline("PING")
    await redis.pipeline("PING")
    waiter.writer.close()
    await waiter.writer.wait_closed()
    await redis("RPUSH k 1")
    await until_blocked(cluster, 0)
    assert await redis("LPOP k") == b"1"


@pytest.mark.parametrize("version", [2, 3])
@pytest.mark.parametrize(
    ("fill", "pop", "read"),
    [
        ("RPUSH k a b c", "BRPOP k 0", "LRANGE k 0 -1"),
        ("RPUSH k a b c", "BLMPOP 0 1 k LEFT COUNT 2", "LRANGE k 0 -1"),
        ("ZADD k 0.1 a -inf b", "BZPOPMIN k 0", "ZRANGE k 0 -1 WITHSCORES"),
        ("ZADD k 0.1 a -inf b", "BZMPOP 0 1 k MAX COUNT 2", "ZRANGE k 0 -1 WITHSCORES"),
    ],
)
async def test_an_element_popped_for_a_departed_client_is_put_back(
    cluster: RedisCluster, monkeypatch: pytest.MonkeyPatch, version: int, fill: str, pop: str, read: str
) -> None:
    redis, waiter = await cluster.connect(), await cluster.connect()
    ran = disconnect_clients_as_they_pop(monkeypatch)
    [_, before] = await redis.pipeline(fill, read)
    await waiter(f"HELLO {version}")
    waiter.send(pop, "DEL k")
    assert await waiter.until_closed() == []
    assert (len(ran), await redis(read)) == (2, before)


async def test_client_unblock_ends_a_wait(cluster: RedisCluster, redis: RedisClient) -> None:
    waiter = await cluster.connect()
    number = await waiter("CLIENT ID")
    assert await redis(f"CLIENT UNBLOCK {number}") == 0
    for reason, reply in {"": None, "ERROR": "UNBLOCKED client unblocked via CLIENT UNBLOCK"}.items():
        waiter.send("BLPOP k 0")
        await until_blocked(cluster, 1)
        assert await redis(f"CLIENT UNBLOCK {number} {reason}") == 1
        assert await waiter.receive() == reply


async def test_waiters_are_bounded(cluster: RedisCluster, redis: RedisClient) -> None:
    await blocked(cluster, "BLPOP k 0")
    budget = gateway_of(cluster.servers["n1"]).budgets.by_resource["pop waiters"]
    budget.limit = budget.total
    assert "pop waiters" in await redis("BLPOP k 0")


@pytest.mark.slow
async def test_a_node_that_stops_closes_its_waiters_and_spares_the_others(three: RedisCluster) -> None:
    [key] = await keys_on(three, "n2")
    own, other = await blocked(three, f"BLPOP {key} 0", "n2"), await blocked(three, f"BLPOP {key} 0", "n3", 2)
    await three.remove("n2")
    assert await own.until_closed() == []
    await (await three.connect())(f"RPUSH {key} 1")
    assert await other.receive() == [key.encode(), b"1"]
