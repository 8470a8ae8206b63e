from itertools import cycle

import pytest

from tests.unit.frontends.resp.clients import RedisClient, RedisCluster, redis_cluster
from tests.unit.server.internals import node_of

NAMES = {b"k%d" % number for number in range(500)}


async def fill(redis: RedisClient, names: set[bytes]) -> None:
    assert await redis(["MSET", *[part for name in names for part in (name, b"v")]]) == b"OK"


@pytest.mark.slow
@pytest.mark.parametrize("event", ["deletions", "join", "leave"])
async def test_a_scan_through_any_nodes_returns_every_key(event: str) -> None:
    async with redis_cluster(3) as cluster:
        clients = cycle([await cluster.connect("n2"), await cluster.connect("n3")])
        await fill(next(clients), NAMES)
        assert await next(clients)("DBSIZE") == len(NAMES)
        cursor, found = await next(clients)("SCAN 0")
        if event == "join":
            await cluster.add("n0")
        elif event == "leave":
            await cluster.remove("n1")
        while cursor != b"0":
            assert int(cursor) < 2**53
            cursor, page = await next(clients)(["SCAN", cursor])
            found += page
            if event == "deletions":
                await (await cluster.connect())(["DEL", "none", *page])
        assert set(found) == NAMES


async def test_listings_filter_by_database_pattern_and_type(redis: RedisClient) -> None:
    names = {b"", b"\xac\xed", "é".encode(), b"@db1:a", b"ab"}
    await fill(redis, names)
    await redis.pipeline("SADD as 1", "SELECT 1", "SET ax 1")
    assert await redis.pipeline("KEYS *", "DBSIZE", "RANDOMKEY", "SELECT 0") == [[b"ax"], 1, b"ax", b"OK"]
    assert set(await redis("KEYS *")) == names | {b"as"}
    assert await redis(["KEYS", b"\xc3*"]) == ["é".encode()]
    assert await redis("SCAN 0 MATCH a? COUNT 5000 TYPE string") == [b"0", [b"ab"]]
    assert await redis.pipeline("SCAN x", "SCAN 0 COUNT 0") == ["ERR invalid cursor", "ERR syntax error"]


@pytest.mark.parametrize(
    ("database", "command", "left"),
    [(0, "FLUSHDB", [0, 6, 6]), (1, "FLUSHDB", [6, 0, 6]), (1, "FLUSHALL", [0] * 3)],
)
async def test_a_flush_spares_other_databases(
    redis: RedisClient, database: int, command: str, left: list[int]
) -> None:
    for number in (0, 1, 10):
        await redis(f"SELECT {number}")
        await fill(redis, {b"", b"a", b"@", b"@d", b"@do", b"@db1:a"})
    assert await redis.pipeline(f"SELECT {database}", command) == [b"OK", b"OK"]
    assert [(await redis.pipeline(f"SELECT {number}", "DBSIZE"))[1] for number in (0, 1, 10)] == left


@pytest.mark.parametrize(
    ("database", "command", "left"),
    [(0, "FLUSHDB", [1, 1, 1]), (2, "FLUSHDB", [2, 1, 0]), (0, "FLUSHALL", [0] * 3)],
)
async def test_flushdb_in_database_0_spares_what_never_evicts(
    database: int, command: str, left: list[int]
) -> None:
    namespaces = {name: {"policy": "noeviction", "share": 0.1} for name in ("jobs", "@db2")}
    async with redis_cluster(1, namespaces=namespaces) as cluster:
        redis = await cluster.connect()
        await redis.pipeline("SET jobs:1 v", "SET page v", "SELECT 1", "SET page v", "SELECT 2", "SET job v")
        assert await redis.pipeline(f"SELECT {database}", command) == [b"OK", b"OK"]
        assert [(await redis.pipeline(f"SELECT {number}", "DBSIZE"))[1] for number in range(3)] == left


async def test_flushdb_fails_if_it_would_spare_all_of_database_0() -> None:
    async with redis_cluster(
        1, policy="noeviction", namespaces={"@db1": {"policy": "lru", "share": 0.1}}
    ) as cluster:
        _, refusal, left = await (await cluster.connect()).pipeline("SET job v", "FLUSHDB", "GET job")
        assert "all namespaces of database 0 are journaled, strict or noeviction" in refusal
        assert left == b"v"


async def test_a_flush_of_database_0_covers_what_no_scan_finds(
    cluster: RedisCluster, redis: RedisClient
) -> None:
    shards = [node_of(server).shard for server in cluster.servers.values()]
    before = max(shard.next_version() for shard in shards)
    assert await redis("FLUSHDB") == b"OK"
    for shard in shards:
        assert shard.range_tombstones.above("in flight") > before
        assert shard.range_tombstones.above("@db1:a") == 0


async def test_a_scan_waits_until_its_node_has_rejoined(
    cluster: RedisCluster, redis: RedisClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fill(redis, {b"a"})
    node = node_of(cluster.servers["n1"])

    async def refuse(*_: int) -> None:
        raise node.ownership.not_serving()

    async def rejoin(_deadline: int) -> bool:
        exclusion.undo()
        return True

    with monkeypatch.context() as exclusion:
        exclusion.setattr(node.listing, "configuration", refuse)
        exclusion.setattr(node.listing, "wait", rejoin)
        assert await redis("SCAN 0") == [b"0", [b"a"]]


async def test_a_scan_asks_a_node_again_that_had_no_read_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    async with redis_cluster(2) as cluster:
        redis, other = await cluster.connect("n1"), node_of(cluster.servers["n2"])
        await fill(redis, NAMES)

        async def refuse_once(*_: object, **__: object) -> None:
            stall.undo()
            raise other.ownership.not_serving()

        with monkeypatch.context() as stall:
            stall.setattr(other.listing, "fill", refuse_once)
            assert set(await redis("KEYS *")) == NAMES
