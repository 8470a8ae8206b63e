"""Commands and pipelines that would keep a node from serving others."""

import asyncio

import pytest

from cacheservice.frontends.resp.registry import MAX_LOCAL_ARGUMENTS, find_local
from cacheservice.node.collections.encoding import ENCODING_VERSION, HEADER, SET
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.shard.colocation import Colocation
from cacheservice.node.transactions.time_share import TOLERATED_MS
from cacheservice.resp import database
from cacheservice.resp.protocol import Error
from cacheservice.resp.splitting import MAX_PARTS, Split
from cacheservice.resp.table import COMMANDS, MAX_ARGUMENTS
from cacheservice.resp.transaction import build
from tests.unit.frontends.resp.clients import RedisClient, RedisCluster, redis_cluster
from tests.unit.server.internals import gateway_of, node_of, pretend_slow_transaction, redis_listener_of
from tests.unit.server.reports import key_on


async def test_a_transaction_beyond_its_time_writes_nothing(
    redis: RedisClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(database, "CPU_SECONDS", 1e-9)
    assert "CPU time" in (await redis.pipeline("MULTI", *["INCR a"] * 500, "EXEC"))[-1]
    assert "CPU time" in await redis("MSETNX" + " a 1" * 500)
    assert await redis("INCR a") == 1


async def test_a_transaction_whose_last_command_exceeds_the_time_writes_nothing(
    redis: RedisClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(COMMANDS[b"dump"], "run", lambda *_: monkeypatch.setattr(database, "CPU_SECONDS", -1))
    assert "CPU time" in (await redis.pipeline("MULTI", "INCR a", "DUMP a", "EXEC"))[-1]
    assert await redis("GET a") is None


async def test_postponed_commands_run_once_and_in_order() -> None:
    async with redis_cluster(2) as cluster:
        redis, keys = await cluster.connect(), range(10)
        node = node_of(cluster.servers["n1"])
        now = node.now_ms()
        for server in cluster.servers.values():
            pretend_slow_transaction(server, now - 400, now)
        replies = await redis.pipeline(*[f"{name} {key}" for name in ("INCR", "GETDEL") for key in keys])
        assert replies == [1] * len(keys) + [b"1"] * len(keys)
        assert node.now_ms() >= now + 100 - TOLERATED_MS


async def test_the_keyless_commands_of_a_transaction_are_steps(
    cluster: RedisCluster, redis: RedisClient
) -> None:
    stats = gateway_of(cluster.servers["n1"]).scheduler.stats
    await redis.pipeline("MULTI", "SET a 1", "TIME", "EXEC")
    assert "command" not in stats
    await redis.pipeline("MULTI", "TIME", "TIME", "TIME", "EXEC")
    assert stats["command"].steps == 2


async def test_a_command_on_many_hash_tags_needs_memory(cluster: RedisCluster, redis: RedisClient) -> None:
    budget, command = (
        redis_listener_of(cluster.servers["n1"]).clients.budget,
        ["EXISTS", *map(str, range(500))],
    )
    budget.used += budget.limit
    assert "too many calls" in await redis([*command])
    budget.free(budget.limit)
    assert await redis([*command]) == 0


async def test_restore_counts_the_members_before_it_reads_them(redis: RedisClient) -> None:
    payload = b"cacheservice1\0" + HEADER.pack(SET, ENCODING_VERSION, 0, 300_000) + bytes(300_004)
    assert "250000" in (await redis(["RESTORE", "a", "0", payload])).replace(",", "")


async def test_restore_refuses_an_expiry_beyond_int64(redis: RedisClient) -> None:
    _, dump = await redis.pipeline("HSETEX a EX 900 FIELDS 1 f v", "DUMP a")
    at = len(b"cacheservice1\0") + HEADER.size
    assert "damaged" in await redis(["RESTORE", "b", "0", dump[:at] + b"\xfe" * 8 + dump[at + 8 :]])


async def test_clients_take_turns_with_large_values_of_another_node() -> None:
    async with redis_cluster(2, max_message_bytes="256KiB", max_value_bytes="100KiB") as cluster:
        clients, value = [await cluster.connect() for _ in range(6)], bytes(100_000)
        key = await key_on(cluster.servers["n1"], "n2")
        await clients[0](["SET", key, value])
        assert "request fewer keys" in await clients[0](["MGET", *[key] * 9])
        replies = await asyncio.gather(*[each.pipeline(*[f"GET {key}"] * 3) for each in clients])
        assert replies == [[value] * 3] * len(clients)


def test_the_number_of_arguments_is_limited() -> None:
    with pytest.raises(Error, match="'del' must have at most 120000"):
        build([[b"del"] * (MAX_ARGUMENTS + 1)], 2, 0)
    with pytest.raises(Error, match="transaction must have at most 250000"):
        build([[b"del"] * MAX_ARGUMENTS] * 3, 2, 0)
    with pytest.raises(Error, match="at most 100000 keys"):
        Split([[b"del"] * (MAX_PARTS + 2)], 0, Colocation(Namespaces()))
    with pytest.raises(Error, match="at most 20000"):
        find_local([b"unsubscribe"] * (MAX_LOCAL_ARGUMENTS + 1))
