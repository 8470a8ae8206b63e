"""No reply from a colocated database shows an older state than the one before it."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from itertools import count
from typing import Any

import pytest

from tests.unit.frontends.resp.clients import RedisClient, redis_cluster
from tests.unit.node.nodes import limit_messages
from tests.unit.server.internals import node_of
from tests.unit.server.reports import ring_at

PADDING = "." * 30_000
MEMBERS = [f"{number:01000}" for number in range(300)]
"""Enough for a large collection."""
SHAPES = [
    "GET a, HGET h f, GET b",
    "HGET h f, GET a, HGET h f",
    "GET a, GETRANGE a 0 -1, GET b, GET a",
    "GET a, MGET b c, GET a",
    "MGET a b, GET c, HGET h f",
    "HGET h f, " + "GET a, " * 10 + "HGET h f",
    "GET a, " + "GETRANGE large 0 -1, " * 6 + "HGET h f, GET b",
    "GET larger, GET large, GET larger, GET a",
    "GET turns, GET a",
    "HMGET h " + "x " * 30 + "f, HGET h f",
]


@pytest.fixture(autouse=True)
def short_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.resp.slices.SLICE_ELEMENTS", 10)


@asynccontextmanager
async def writing(redis: RedisClient, commands: Callable[[int], Iterable[str]]) -> AsyncIterator[None]:
    """Runs a transaction for each of the steps 0, 1, 2 and so on."""

    async def write(steps: Iterable[int]) -> None:
        for step in steps:
            assert isinstance((await redis.pipeline("MULTI", *commands(step), "EXEC"))[-1], list)

    await write([0])
    async with asyncio.TaskGroup() as group:
        writer = group.create_task(write(count(1)))
        yield
        writer.cancel()


def steps_in(reply: Any) -> list[int]:
    if isinstance(reply, list):
        return [step for each in reply if each for step in steps_in(each)]
    return [] if isinstance(reply, str) and reply.startswith("WRONGTYPE") else [int(reply.rstrip(b"."))]


@pytest.mark.slow
async def test_pipelined_reads_do_not_go_back_in_time() -> None:
    def commands(step: int) -> list[str]:
        return [
            f"MSET a {step} b {step} c {step}",
            f"HSET h f {step}",
            *[f"SETRANGE {key} 0 {step}" for key in ("large", "larger")],
            "DEL turns",
            f"SET turns {step}" if step % 2 else "SADD turns x",
        ]

    async with redis_cluster(2, redis_placement="colocated", replication_factor=1) as cluster:
        [primary] = (await ring_at(cluster.servers["n1"])).owners("a", 1)
        writer = await cluster.connect(primary)
        await writer(f"MSET large {PADDING} larger {PADDING * 3}")
        await writer("HSET h " + " ".join(f"{member} v" for member in MEMBERS))
        for server in cluster.servers.values():
            limit_messages(node_of(server), 5 * len(PADDING))
        disordered = set()
        async with writing(writer, commands):
            for node_id in cluster.servers:
                reader = await cluster.connect(node_id)
                for shape in SHAPES * 3:
                    steps = steps_in(await reader.pipeline(*shape.split(", ")))
                    if steps != sorted(steps):
                        disordered.add(shape[:50])
        assert not disordered


async def test_a_protected_miss_does_not_become_newer_than_the_next_reply() -> None:
    async with redis_cluster(redis_placement="colocated", redis_load_wait_seconds=60) as cluster:
        reader, writer = await cluster.connect(), await cluster.connect()
        for number in range(5):
            a, b = f"a{number}", f"b{number}"
            await writer(f"SET {b} old")
            replies, _ = await asyncio.gather(
                reader.pipeline(f"GET {a}", f"GET {b}"), writer(f"MSET {a} new {b} new")
            )
            assert replies in ([None, b"old"], [b"new", b"new"])


async def test_a_write_waits_for_the_slices_of_the_command_before_it() -> None:
    async with redis_cluster(redis_placement="colocated") as cluster:
        redis = await cluster.connect()
        await redis(["SADD", "jobs", *MEMBERS])
        await redis.pipeline("SPOP jobs 15", "INCR done")
        versions = await cluster.versions()
        assert versions["jobs"] < versions["done"]
