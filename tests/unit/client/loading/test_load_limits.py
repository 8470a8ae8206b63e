"""Callers of a node that lets fewer of them load than want to."""

from __future__ import annotations

import asyncio
import time

import pytest

from cacheservice.client import SyncClient
from cacheservice.client.loading import waiting as waits
from cacheservice.errors import LoadFailed, OriginBusy
from cacheservice.server.config import NamespaceSettings
from tests.unit.client.conftest import Connect, Start
from tests.unit.client.origin import Origin

LIMITS = {
    "some": NamespaceSettings(max_loads_per_second=20),
    "one": NamespaceSettings(max_loads_per_second=0.01),
}


@pytest.fixture
async def address(start: Start) -> str:
    return await start(namespaces=LIMITS)


@pytest.mark.slow
async def test_every_caller_gets_a_turn(address: str, connect: Connect) -> None:
    keys = [f"some:{number}" for number in range(30)]
    origin = Origin(**dict.fromkeys(keys, b"v"))
    clients = [await connect(address) for _ in range(2)]
    loop = asyncio.get_running_loop()
    begun: list[float] = []

    async def load(key: str) -> bytes | None:
        begun.append(loop.time())
        return await origin.load(key)

    found = await asyncio.gather(*(client.get_or_load(key, load) for key in keys for client in clients))
    assert found == [b"v"] * 60
    assert sorted(origin.calls) == [[key] for key in sorted(keys)]
    # The calls may come to the loader with a little less time between them than between their leases.
    assert begun[-1] - begun[0] > 1
    many = [f"some:{number}" for number in range(100, 105)]
    assert await clients[0].get_or_load_many(many, Origin(**dict.fromkeys(many, b"v")).load_many) == (
        dict.fromkeys(many, b"v")
    )


@pytest.mark.slow
async def test_callers_of_the_same_keys_do_not_wait_for_each_other(address: str, connect: Connect) -> None:
    keys = [f"some:{number}" for number in range(30)]
    expected = dict.fromkeys(keys, b"v")
    at_once: list[int] = []

    def load(some: list[str]) -> dict[str, bytes]:
        at_once.append(len(some))
        time.sleep(0.01)
        return dict.fromkeys(some, b"v")

    async def load_soon(some: list[str]) -> dict[str, bytes]:
        return load(some)

    def load_in_thread(some: list[str]) -> dict[str, bytes]:
        with SyncClient(address, timeout=20) as cache:
            return cache.get_or_load_many(some, load)

    clients = [await connect(address) for _ in range(2)]
    async with asyncio.timeout(30):
        found = await asyncio.gather(
            *(client.get_or_load_many(keys, load_soon) for client in clients),
            *(asyncio.to_thread(load_in_thread, some) for some in (keys, keys[::-1])),
        )
    assert found == [expected] * 4
    assert sum(at_once) == len(keys)


@pytest.fixture(autouse=True)
def _are_impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waits, "POLL_SECONDS", 0.2)
    monkeypatch.setattr(waits, "QUEUED_SECONDS", 60)
    monkeypatch.setattr(waits, "NESTED_WAIT_SECONDS", 60)


@pytest.mark.slow
@pytest.mark.parametrize("wait", [0.3, None])
async def test_a_caller_that_gets_no_turn_does_not_load(
    address: str, connect: Connect, monkeypatch: pytest.MonkeyPatch, wait: float | None
) -> None:
    monkeypatch.setattr(waits, "QUEUED_SECONDS", 0.5)
    origin = Origin(**{"one:first": b"v", "one:second": b"v"})
    cache, other = await connect(address), await connect(address)
    assert await cache.get_or_load("one:first", origin.load) == b"v"
    waiting = [client.get_or_load("one:second", origin.load, wait=wait) for client in (cache, cache, other)]
    for error in await asyncio.gather(*waiting, return_exceptions=True):
        assert isinstance(error, OriginBusy)
        assert "too many other values are being loaded (max_loads_per_second)" in error.message
    assert origin.calls == [["one:first"]]


@pytest.mark.slow
async def test_a_loader_that_gets_no_turn_does_not_load_either(
    address: str, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waits, "QUEUED_SECONDS", 0.5)
    monkeypatch.setattr(waits, "NESTED_WAIT_SECONDS", 0.5)
    origin = Origin(**{"one:first": b"v", "one:second": b"v"})
    cache = await connect(address)
    assert await cache.get_or_load("one:first", origin.load) == b"v"

    async def outer(_: str) -> bytes | None:
        return await cache.get_or_load("one:second", origin.load)

    with pytest.raises(LoadFailed):
        await cache.get_or_load("outer", outer)
    assert origin.calls == [["one:first"]]


async def test_a_write_through_does_not_wait(address: str, connect: Connect) -> None:
    cache = await connect(address)
    assert await cache.get_or_load("one:first", Origin(**{"one:first": b"v"}).load) == b"v"
    written: list[str] = []

    async def write(key: str, _: bytes) -> None:
        written.append(key)

    await cache.write_through("one:second", b"v", write)
    assert written == ["one:second"]
    assert await cache.get("one:second") is None
