"""Cursors, long replies and long writes. tests/e2e/resp compares the replies of the latter with Valkey's."""

from collections.abc import Iterator
from typing import Any

import pytest

from cacheservice.node.collections.cursors import CURSOR_BYTES, MAX_OPEN_BYTES, Cursors
from cacheservice.node.memory.budgets import Budgets
from cacheservice.resp import database, slices
from tests.unit.frontends.resp.clients import RedisClient, redis_cluster
from tests.unit.node.collections.tiny import tiny_sizes
from tests.unit.server.internals import redis_buffer_bytes

NAMES = [b"%03d" % number for number in range(100)]
WORDS = b" ".join(NAMES).decode()
PAIRS = b" ".join(name + b" " + name for name in NAMES).decode()
SCANS = [(f"SADD k {WORDS}", "SSCAN", "SREM"), (f"HSET k {PAIRS}", "HSCAN", "HDEL")]
SCANS += [(f"ZADD k {PAIRS}", "ZSCAN", "ZREM")]


@pytest.fixture(autouse=True)
def _small_sizes(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(slices, "SLICE_ELEMENTS", 7)
    monkeypatch.setattr(database, "CPU_SECONDS", 1_000.0)
    with tiny_sizes():
        yield


async def in_multi(redis: RedisClient, *commands: Any) -> Any:
    return (await redis.pipeline("MULTI", *commands, "EXEC"))[-1]


@pytest.mark.parametrize(("fill", "scan", "remove"), SCANS, ids=["set", "hash", "sorted set"])
@pytest.mark.parametrize("removes", [False, True])
async def test_a_scan_returns_every_member_once(
    redis: RedisClient, fill: str, scan: str, remove: str, removes: bool
) -> None:
    await redis(fill)
    pages: list[list[bytes]] = []
    cursor = b"0"
    while not pages or cursor != b"0":
        reply = await redis([scan, "k", cursor, "COUNT", "20"])
        assert await in_multi(redis, [scan, "k", cursor, "COUNT", "20"]) == [reply]
        cursor, items = reply
        pages.append(items if scan == "SSCAN" else items[::2])
        if removes:
            await redis([remove, "k", *pages[-1]])
    assert pages == [NAMES[at : at + 20] for at in range(0, 100, 20)]


async def test_an_unknown_cursor_starts_over(redis: RedisClient) -> None:
    await redis.pipeline(f"SADD a {WORDS}", f"SADD b {WORDS}")
    cursor, first = await redis("SSCAN a 0")
    assert (await redis(["SSCAN", "b", cursor]))[1] == (await redis("SSCAN a 12345"))[1] == first


def test_a_fast_scan_does_not_evict_the_cursor_of_a_slow_one() -> None:
    cursors, padding = Cursors(Budgets()), bytes(1_000)
    slow = cursors.open("slow", b"name")
    for number in range(MAX_OPEN_BYTES // (CURSOR_BYTES + len(padding)) + 1):
        cursors.use("fast", cursors.open("fast", b"%d" % number + padding))
    assert cursors.use("slow", slow) == b"name"


async def test_a_script_scans_reads_and_writes_a_large_set() -> None:
    pytest.importorskip("lupa")
    script = """
        local cursor, count = 0, 0
        repeat
            local page = redis.call('sscan', KEYS[1], cursor)
            cursor, count = tonumber(page[1]), count + #page[2]
        until cursor == 0
        return {count, redis.call('srem', KEYS[1], unpack(redis.call('smembers', KEYS[1])))}"""
    async with redis_cluster(redis_scripts=True) as cluster:
        redis = await cluster.connect()
        await redis(f"SADD k {WORDS}")
        assert await redis(["EVAL", script, "1", "k"]) == [100, 100]


async def test_long_replies_keep_their_place_and_free_their_memory() -> None:
    async with redis_cluster(2) as cluster:
        for node, server in cluster.servers.items():
            redis = await cluster.connect(node)
            await redis.pipeline(f"SADD k {WORDS}", ["SET", "v", b"\0R"])
            assert await redis.pipeline("GET v", "SMEMBERS k", "GET none") == [b"\0R", NAMES, None]
            assert await in_multi(redis, "SMEMBERS k", ["ECHO", b"\0P"], "DEL k") == [NAMES, b"\0P", 1]
            assert await redis("EXISTS k") == redis_buffer_bytes(server) == 0


async def test_a_reply_beyond_a_message_is_refused_and_pops_nothing() -> None:
    async with redis_cluster(max_message_bytes="128KiB", max_value_bytes="1KiB") as cluster:
        redis, members = await cluster.connect(), [name.ljust(1_000) for name in NAMES]
        for prefix in (b"a", b"b", b"c", b"d"):
            named = [prefix + member for member in members[:50]]
            await redis.pipeline(["SADD", "s", *named], ["RPUSH", "l", *named])
            await redis(["ZADD", "z", *[word for member in named for word in (b"1", member)]])
        for command in ["SMEMBERS s", "SPOP s 200", "LPOP l 200", "ZRANGE z 0 -1", "ZPOPMIN z 200"]:
            assert "SSCAN" in await redis(command)
        assert await redis.pipeline("SCARD s", "LLEN l", "ZCARD z") == [200] * 3


@pytest.mark.parametrize("is_atomic", [False, True])
@pytest.mark.parametrize(
    ("removal", "kept"),
    [
        ("ZREMRANGEBYRANK k 10 39", NAMES[:10] + NAMES[40:]),
        ("ZREMRANGEBYRANK k -40 -11", NAMES[:60] + NAMES[90:]),
        ("ZREMRANGEBYRANK k -70 59", NAMES[:30] + NAMES[60:]),
        ("ZREMRANGEBYRANK k 0 -71", NAMES[30:]),
        ("ZREMRANGEBYSCORE k (9 39", NAMES[:10] + NAMES[40:]),
    ],
)
async def test_the_slices_of_a_removal_add_up(
    redis: RedisClient, removal: str, kept: list[bytes], is_atomic: bool
) -> None:
    await redis(f"ZADD k {PAIRS}")
    assert (await in_multi(redis, removal) if is_atomic else [await redis(removal)]) == [30]
    assert await redis("ZRANGE k 0 -1") == kept


async def test_a_command_waits_for_all_slices_of_the_one_before(redis: RedisClient) -> None:
    await redis(f"RPUSH k {'a b ' * 50}")
    commands = ["LREM k -20 a", "LREM k 0 a", "RPUSH k a", "LPOS k a"]
    assert await redis.pipeline(*commands) == [20, 30, 51, 50]


async def test_the_slices_of_a_pop_make_one_reply(redis: RedisClient) -> None:
    await redis(f"SADD k {WORDS}")
    popped = await redis("SPOP k 30")
    assert (len(popped), sorted(popped + await redis("SPOP k 999"))) == (30, NAMES)


async def test_an_invalid_element_fails_the_command_before_its_first_slice(redis: RedisClient) -> None:
    await redis(f"ZADD k {PAIRS}")
    assert "not a valid float" in await redis("ZADD k " + "5 new " * 50 + "wrong new")
    assert "at most 3072 bytes" in await redis(["ZADD", "k", *["5", "new"] * 50, "5", b"\xff" * 769])
    assert await redis("ZCARD k") == 100


async def test_members_that_outgrow_a_message_when_stored_are_added_in_slices() -> None:
    async with redis_cluster(max_message_bytes="128KiB", max_value_bytes="1KiB") as cluster:
        redis = await cluster.connect()
        assert await redis(["SADD", "k", *[name + b"\xff" * 500 for name in NAMES]]) == 100


@pytest.mark.slow
async def test_multi_refuses_a_long_write_that_works_alone(
    redis: RedisClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slices, "SLICE_ELEMENTS", 1_000)
    await redis(f"SADD k {WORDS}")
    removal = f"SREM k {'none ' * 10_000}000"
    assert "send it alone" in str(await in_multi(redis, removal))
    assert "send it alone" in str(await in_multi(redis, removal, "SET other 1"))
    assert await redis(removal) == 1


@pytest.mark.parametrize("flag", ["", "GT"])
async def test_zadd_counts_a_repeated_member_once_and_keeps_its_last_score(
    redis: RedisClient, flag: str
) -> None:
    await redis(f"ZADD k {PAIRS} 1 old")
    assert await redis(f"ZADD k {flag} 2 new 3 old 4 new 5 old") == 1
    assert await redis("ZMSCORE k new old") == [b"4", b"5"]
