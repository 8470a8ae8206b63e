"""A long transaction lets other commands run, and is atomic nevertheless."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from cacheservice.clock import SystemClock
from cacheservice.node import primary, transaction_queue
from cacheservice.node.transaction_queue import TransactionQueue
from cacheservice.resp.table import COMMANDS
from tests.unit.frontends.resp.clients import RedisClient, redis_cluster


class Interleaving:
    """Two clients. "K" in a command stands for the key."""

    def __init__(self, first: RedisClient, second: RedisClient, key: str) -> None:
        self._first, self._second, self._key = first, second, key
        self.meanwhile: list[str] = []
        self.seen: list[Any] = []
        self.skipped_ms = 0
        self.skips_ms = 0

    async def send(self, *commands: str) -> Any:
        return (await self._first.pipeline(*[each.replace("K", self._key) for each in commands]))[-1]

    async def between_slices(self) -> None:
        self.skipped_ms = self.skips_ms
        while self.meanwhile:
            self.seen.append(await self._second(self.meanwhile.pop(0).replace("K", self._key)))


@pytest.fixture(params=["n1", "n2"], ids=["local", "forwarded"])
async def clients(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Interleaving]:
    run_slices, wall_ms = TransactionQueue._run_slices, SystemClock.wall_ms

    async def interrupted(queue: TransactionQueue, run: Any, key: str, end_by: int) -> None:
        assert not run.advance(queue._clock, 0)
        await both.between_slices()
        await run_slices(queue, run, key, end_by)

    async with redis_cluster(2) as cluster:
        gateway = cluster.servers["n1"]._redis.port.gateway
        key = next(key for key in map(str, range(100)) if gateway.primary_of(key) == request.param)
        both = Interleaving(await cluster.connect(), await cluster.connect(), key)
        monkeypatch.setattr(primary, "SHORT_MS", 0)
        monkeypatch.setattr(transaction_queue, "MAX_SLICE_MS", 0)
        monkeypatch.setattr(TransactionQueue, "_run_slices", interrupted)
        monkeypatch.setattr(SystemClock, "wall_ms", lambda clock: wall_ms(clock) + both.skipped_ms)
        yield both


async def test_others_run_meanwhile_and_see_no_part(
    clients: Interleaving, monkeypatch: pytest.MonkeyPatch
) -> None:
    turns: list[None] = []

    def count_turns(*_: object) -> int:
        asyncio.get_running_loop().call_soon(turns.append, None)
        return len(turns)

    monkeypatch.setattr(COMMANDS[b"dump"], "run", count_turns)
    monkeypatch.setattr(transaction_queue, "SLICE_MS", 0)
    clients.meanwhile = ["LLEN K"]
    assert await clients.send("RPUSH K a", "MULTI", "RPUSH K b", *["DUMP K"] * 3, "EXEC") == [2, 0, 1, 2]
    assert clients.seen == [1]
    assert await clients.send("LRANGE K 0 -1") == [b"a", b"b"]


async def test_a_write_or_an_expiry_meanwhile_comes_first(clients: Interleaving) -> None:
    twice = ("MULTI", "INCR K", "INCR K", "EXEC")
    for write, expected in (("SET K 10", [11, 12]), ("INCR K", [14, 15]), ("DEL K", [1, 2])):
        clients.meanwhile = [write]
        assert await clients.send(*twice) == expected
    clients.meanwhile = ["DEL K"]
    assert await clients.send("WATCH K", *twice) is None
    await clients.send("HSET K a 1 f 1", "HEXPIRE K 20 FIELDS 1 f")
    clients.skips_ms = 30_000
    assert await clients.send("MULTI", "HPERSIST K FIELDS 1 f", "HLEN K", "EXEC") == [[-2], 1]
