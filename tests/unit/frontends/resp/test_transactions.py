"""MULTI, WATCH, and commands whose keys have different owners."""

from typing import Any

import pytest

from cacheservice import Client
from cacheservice.errors import InvalidArgument
from cacheservice.resp.database import key_of, name_of
from tests.unit.frontends.resp.clients import RedisClient, RedisCluster, redis_cluster
from tests.unit.server.internals import not_joined


async def multi(redis: RedisClient, *commands: str) -> Any:
    return (await redis.pipeline("MULTI", *commands, "EXEC"))[-1]


@pytest.mark.slow
async def test_a_transaction_may_span_owners() -> None:
    async with redis_cluster(3) as cluster:
        redis, keys = await cluster.connect(), [f"key{number}" for number in range(12)]
        mset = "MSET " + " ".join(f"{key} {key}" for key in keys)
        assert await multi(redis, mset, *(f"EXPIRE {key} 900" for key in keys)) == [b"OK", *[1] * 12]
        assert await multi(redis, "MGET key1 none key2", "EXISTS key1 key1 key3") == [
            [b"key1", None, b"key2"],
            3,
        ]
        assert await redis(["DEL", "none", *keys, *keys]) == 12
        await multi(redis, "HSET key0 field value", "EXPIRE key0 900")
        for number in range(11):
            assert await redis(f"RENAME key{number} key{number + 1}") == b"OK"
        assert await redis(["EXISTS", *keys]) == 1
        assert await redis.pipeline("COPY key11 a", "COPY key11 a", "COPY key11 a REPLACE") == [1, 0, 1]
        assert await redis.pipeline("HGET a field", "PERSIST a", "COPY none a") == [b"value", 1, 0]
        assert await redis("RENAME none a") == "ERR no such key"
        assert "wrong number" in await redis("MSET a 1 b")


async def test_a_need_for_atomicity_across_hash_tags_is_refused(redis: RedisClient) -> None:
    refusal = await multi(redis, "DECR {x}a", "INCR b")
    assert refusal.startswith("CROSSSLOT")
    assert "'{x}a' has the hash tag 'x', and 'b' has 'b'" in refusal
    for commands in ["GET a", "SET b 1"], ["SET a 1 NX", "SET b 1"], ["SELECT 1", "MSETNX a 1 b 1"]:
        assert (await multi(redis, *commands)).startswith("CROSSSLOT")
    await redis("WATCH a")
    assert (await multi(redis, "SET b 1")).startswith("CROSSSLOT")
    assert (await multi(redis, "INCR b", "SELECT 1", "INCR b")).startswith("EXECABORT")
    assert await redis("EXISTS a b {x}a") == 0


async def test_a_refused_command_aborts_the_queued_transaction(redis: RedisClient) -> None:
    assert await redis.pipeline("EXEC", "DISCARD") == ["ERR EXEC without MULTI", "ERR DISCARD without MULTI"]
    assert await multi(redis) == []
    for refused in "NOSUCH", "GET", "MULTI", "WATCH a":
        assert (await multi(redis, "SET a 1", refused, "SET a 2")).startswith("EXECABORT")
    for end in "DISCARD", "RESET":
        await redis.pipeline("MULTI", "SET a 1", end)
    first, error, *rest = await multi(redis, "INCR a", "LPOP a", "PING", "INCR a")
    assert (first, str(error)[:9], rest) == (1, "WRONGTYPE", [b"PONG", 2])
    assert await multi(redis, "GET a", "SELECT 1", "GET a") == [b"2", b"OK", None]


async def test_the_queue_and_the_replies_are_bounded() -> None:
    async with redis_cluster(max_value_bytes=50_000, max_message_bytes=120_000) as cluster:
        redis, writes = await cluster.connect(), [f"SET {key} {'x' * 50_000}" for key in "abc"]
        *_, refusal, aborted = await redis.pipeline("MULTI", *writes, "EXEC")
        assert "max_message_bytes" in refusal
        assert aborted.startswith("EXECABORT")
        await redis.pipeline(*writes)
        assert "max_message_bytes" in await multi(redis, "GET a", "GET b", "GET c")
        assert "max_value_bytes" in await redis("SETRANGE a 50000 x")


async def test_a_change_of_a_watched_key_aborts_the_transaction(
    cluster: RedisCluster, redis: RedisClient
) -> None:
    other = await cluster.connect()
    for between, aborts in [
        (["SET a 1", "DEL a"], True),
        (["SET a 1"], True),
        (["SET a 2 NX", "GET a"], False),
        (["EXPIRE a 900"], True),
    ]:
        for command in "INCR {a}b", "PING":
            await redis("WATCH a")
            await other.pipeline(*between)
            assert (await multi(redis, command) is None) == aborts
    await redis.pipeline("WATCH a", "SET a 3", "UNWATCH")
    assert await multi(redis, "INCR {a}b") == [2]
    assert "3072 bytes" in await redis("WATCH " + "k" * 4_000)
    assert (await multi(redis, "INCR a")).startswith("EXECABORT")


async def test_edge_cases_of_strings_and_expiry(redis: RedisClient) -> None:
    assert await redis.pipeline("SET a 1", "EXPIREAT a 0", "EXISTS a") == [b"OK", 1, 0]
    assert await multi(redis, "SET a 007 PX 900600", "TTL a", "GETRANGE a 5 9") == [b"OK", 901, b""]
    assert "not an integer" in await redis("INCR a")
    assert "invalid expire time" in await redis("SET a 1 EX -5")
    assert await redis("MEMORY USAGE a") > 3
    assert await redis.pipeline("DEL a a", "INCRBYFLOAT a 1000.1") == [1, b"1000.1"]


async def test_restore_checks_its_payload_and_rename_keeps_tags(redis: RedisClient) -> None:
    for damaged in b"other", b"cacheservice1\0text", b"cacheservice0\xff\0\0":
        assert (await redis(["RESTORE", "a", "0", damaged])).startswith("ERR")
    tagged = b"cacheservice0one\0two\0\0va\0\0lue"
    assert await redis.pipeline(["RESTORE", "{b}a", "0", tagged], "RENAME {b}a b") == [b"OK", b"OK"]
    for command in "RENAME b c", "COPY b c":  # The copy could escape an invalidation of its tags.
        assert (await redis(command)).startswith("CROSSSLOT")
    assert await redis.pipeline("DUMP b", "GET b") == [tagged, b"va\0\0lue"]


@pytest.mark.slow
async def test_strict_keys_are_renamed_only_atomically() -> None:
    async with redis_cluster(3, namespaces={"lock": {"consistency": "strict"}}) as cluster:
        redis = await cluster.connect()
        assert await redis("MSET a 1 lock:a 2") == b"OK"
        for command in "RENAME lock:a a", "RENAME a lock:a", "COPY lock:a b":
            assert (await redis(command)).startswith("CROSSSLOT")
        assert await redis("MGET a lock:a") == [b"1", b"2"]


@pytest.mark.slow
async def test_strict_hash_fields_never_depend_on_the_wall_clock() -> None:
    async with redis_cluster(3, namespaces={"lock": {"consistency": "strict"}}) as cluster:
        redis = await cluster.connect()
        assert await redis.pipeline("HSET lock:a f 1", "HSETEX a EX 60 FIELDS 1 f 1") == [1, 1]
        assert "outside strict" in await redis("HEXPIRE lock:a 60 FIELDS 1 f")
        assert "outside strict" in await redis(["RESTORE", "lock:b", "0", await redis("DUMP a")])
        async with Client(cluster.addresses) as cache:
            with pytest.raises(InvalidArgument, match="outside strict"):
                await cache.hash("lock:a").set({"f": b"2"}, field_ttl=60)
        assert await redis.pipeline("HTTL lock:a FIELDS 1 f", "EXISTS lock:b") == [[-1], 0]


async def test_no_part_runs_if_the_node_joins_meanwhile(cluster: RedisCluster, redis: RedisClient) -> None:
    for before, after in (["MULTI", "INCR a"], ["INCR a"]), (["WATCH a"], ["MULTI", "INCR a"]):
        with not_joined(cluster.servers["n1"]):
            assert (await redis.pipeline(*before))[-1].startswith("LOADING")
        assert (await redis.pipeline(*after, "EXEC", "GET a"))[-1] is None


async def test_unwatch_ends_a_watch_refused_before_the_join(
    cluster: RedisCluster, redis: RedisClient
) -> None:
    with not_joined(cluster.servers["n1"]):
        await redis.pipeline("WATCH a", "UNWATCH")
    assert await multi(redis, "INCR a") == [1]


def test_each_key_belongs_to_one_database() -> None:
    for number in 0, 1, 11:
        for name in b"", b"a", b"@db1:a", b"\xff":
            found = {other: name_of(other, key_of(number, name)) for other in (0, 1, 11)}
            assert found == {0: None, 1: None, 11: None, number: name}


async def test_a_message_is_published_only_after_a_commit(cluster: RedisCluster, redis: RedisClient) -> None:
    subscriber = await cluster.connect()
    await subscriber("SUBSCRIBE results")
    await redis.pipeline("WATCH a", "SET a 1")
    assert await multi(redis, "PUBLISH results aborted", "SETEX a 900 2") is None
    assert await multi(redis, "PUBLISH results done", "SETEX a 900 3") == [1, b"OK"]
    assert await subscriber.receive() == [b"message", b"results", b"done"]
