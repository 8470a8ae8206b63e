"""The asyncio client works in a test that has stopped the event loop's clock, as freezegun does."""

import asyncio
import time

import pytest

from cacheservice import Client
from cacheservice.rpc.deadlines import ServerClock
from cacheservice.testing import ProcessCluster

FROZEN = 1_577_836_800.0
DAY = 86_400


def test_a_client_connects_loads_locks_and_invalidates(monkeypatch: pytest.MonkeyPatch) -> None:
    async def load(_: str) -> bytes:
        return b"loaded"

    async def use(addresses: list[str]) -> None:
        async with Client(addresses, timeout=30) as cache:
            await cache.set("a", b"1", tags=["tag"])
            assert await cache.get("a") == b"1"
            assert await cache.get_or_load("b", load) == b"loaded"
            async with cache.lock("lock"):
                await cache.invalidate_tag("tag")
            assert await cache.get("a") is None

    with ProcessCluster(1) as cluster, monkeypatch.context() as frozen:
        frozen.setattr(time, "monotonic", lambda: FROZEN)
        asyncio.run(use(cluster.addresses), loop_factory=asyncio.SelectorEventLoop)


@pytest.mark.parametrize("jump", [DAY, -DAY])
def test_a_jump_of_the_loop_does_not_move_deadlines(jump: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async def convert() -> int:
        clock = ServerClock()
        clock.observe(1_000)
        frozen.setattr(time, "monotonic", lambda: FROZEN + jump)
        return clock.deadline_ms(FROZEN + jump + 3_600)

    with monkeypatch.context() as frozen:
        frozen.setattr(time, "monotonic", lambda: FROZEN)
        deadline_ms = asyncio.run(convert(), loop_factory=asyncio.SelectorEventLoop)
    assert round(deadline_ms / 3_600_000) == 1
