"""Pipelined commands on one key share a transaction, and yet behave as if each ran alone."""

from random import Random

import pytest

from cacheservice.node.operations import TransactionResult
from cacheservice.resp import transaction
from cacheservice.server.gateway import Caller, resolve
from cacheservice.store import Packed, is_provisional, unpack
from tests.unit.frontends.resp.clients import Command, RedisClient, RedisCluster, redis_cluster
from tests.unit.node.collections.tiny import tiny_sizes
from tests.unit.server.internals import end_initial_settle_window, gateway_of, node_of

COMMANDS = [
    *(
        "SADD {k} {n}",
        "SREM {k} {n}",
        "SMEMBERS {k}",
        "ZINCRBY {k} 1 {n}",
        "ZRANGE {k} 0 -1",
        "HSET {k} {n} v",
    ),
    *("RPUSH {k} {n}", "LPOP {k}", "INCR {k}", "SET {k} {n}", "GET {k}", "MGET {k}", "MGET {k} {k}2"),
    *("DEL {k}", "EXPIRE {k} 9000", "PERSIST {k}", "TYPE {k}"),
]


@pytest.fixture(autouse=True)
def _no_hurry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transaction, "PIPELINE_SECONDS", 3_600.0)


def commits(cluster: RedisCluster, key: str) -> set[int]:
    """Returns the number of the key's completion records on each of its holders."""
    histories = [node_of(server).shard.completions.histories.get(key) for server in cluster.servers.values()]
    return {sum(record.request_id != 0 for record in history.records()) for history in histories if history}


@pytest.mark.slow
async def test_interleaved_writes_of_a_key_are_committed_once() -> None:
    async with redis_cluster(3) as cluster:
        for node in cluster.servers:
            redis, tag = await cluster.connect(node), f"tag:{node}"
            rounds = [
                (f"SADD {tag} {n}", f"EXPIRE {tag} 900", f"SET {n} v", f"SCARD {tag}") for n in range(50)
            ]
            replies = await redis.pipeline(*[command for each in rounds for command in each])
            assert replies == [reply for n in range(50) for reply in (1, 1, b"OK", n + 1)]
            assert commits(cluster, tag) == {1}


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [-1.0, 3_600.0])
async def test_the_replies_are_those_of_single_commands(
    seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transaction, "PIPELINE_SECONDS", seconds)
    random = Random(1)
    commands: list[Command] = []
    for _ in range(60):
        command, key = random.choice(COMMANDS), random.choice("abc")
        commands += [
            command.format(k=key, n=random.randrange(99)) for _ in range(random.choice([1, 1, 2, 12]))
        ]
    with tiny_sizes():
        async with redis_cluster(2) as cluster:
            alone, together = await cluster.connect(), await cluster.connect()
            await together("SELECT 1")
            assert await together.pipeline(*commands) == [await alone(command) for command in commands]


async def test_a_retry_gets_the_replies_of_its_first_attempt(
    cluster: RedisCluster, redis: RedisClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    gateway = gateway_of(cluster.servers["n1"])
    pipeline = transaction.build([[b"incr", b"a"]] * 3, 2, 0, is_pipeline=True)
    for seconds in (-1.0, 3_600.0):
        monkeypatch.setattr(transaction, "PIPELINE_SECONDS", seconds)
        [result] = await resolve(gateway.execute(Caller(""), [pipeline], None))
        assert isinstance(result, TransactionResult)
        assert result.response == [b":1\r\n"]
    assert await redis("GET a") == b"1"


async def test_a_write_without_room_fails_alone() -> None:
    async with redis_cluster(max_memory="16MiB", namespaces={"small": {"share": 0.01}}) as cluster:
        redis = await cluster.connect()
        replies = await redis.pipeline(
            "APPEND small:a x",
            "STRLEN small:a",
            "APPEND small:a y",
            "SETRANGE small:a 1000000 x",
            "APPEND small:a z",
        )
        assert isinstance(replies.pop(3), str)
        assert replies == [1, 1, 2, 3]
        assert await redis("GET small:a") == b"xyz"


async def test_long_replies_to_reads_are_not_kept_for_retries() -> None:
    async with redis_cluster(max_message_bytes="128KiB", max_value_bytes="60KiB") as cluster:
        redis, value = await cluster.connect(), bytes(50_000)
        replies = await redis.pipeline(["SET", "a", value], *["GET a", "APPEND a x"] * 4)
        assert replies == [b"OK", *[each for n in range(4) for each in (value + b"x" * n, 50_001 + n)]]
        records = node_of(cluster.servers["n1"]).shard.completions.histories["a"].records()
        assert max(len(record.result) for record in records) < 100


async def test_the_namespaces_policy_applies_to_each_command() -> None:
    async with redis_cluster(namespaces={"s": {"settle_seconds": 60}, "t": {"stale_seconds": 60}}) as cluster:
        redis, shard = await cluster.connect(), node_of(cluster.servers["n1"]).shard
        end_initial_settle_window(cluster.servers["n1"])
        await redis.pipeline("DEL s:a", "SET s:a v", "INCR s:b", "SET s:b v", "SET t:a v EX 900", "GET t:a")
        assert [is_provisional(shard.store.peek(key, 0) or b"") for key in ("s:a", "s:b")] == [True, False]
        assert unpack(Packed(shard.store.peek("t:a", 0) or b"")).stale_ms == 60_000


@pytest.mark.slow
async def test_a_command_in_slices_ends_before_the_next_begins(redis: RedisClient) -> None:
    members = [f"{number:020}" for number in range(5_000)]
    await redis(["SADD", "a", *members[:2_500]])
    replies = await redis.pipeline(
        "SADD a x",
        ["SADD", "a", *members[2_500:]],
        "SCARD a",
        "SPOP a 2500",
        "SCARD a",
        "SMEMBERS a",
        "DEL a",
    )
    assert [len(each) if isinstance(each, list) else each for each in replies] == [
        1,
        2_500,
        5_001,
        2_500,
        2_501,
        2_501,
        1,
    ]
