"""The rules of docs/design/loading.md for threads, batches and collections.

clients/conformance has them for single keys, in all languages.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import threading
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from cacheservice import Client, JsonCodec, NearCache, SyncClient
from cacheservice.client.loading import single_flight, waiting
from cacheservice.errors import LoadFailed
from tests.unit.client.conftest import Connect, Start
from tests.unit.client.internals import background_threads, has_background_connected, load_waiters
from tests.unit.client.origin import Origin, waiting_calls
from tests.waiting import until

Query = Callable[[], Awaitable[Any]]


@pytest.fixture
async def address(start: Start) -> str:
    return await start(slow_failure_seconds=3_600)


async def of_batch(cache: Client[Any], query: Query) -> Any:
    async def load(keys: list[str]) -> dict[str, Any]:
        return dict.fromkeys(keys, await query())

    return (await cache.get_or_load_many(["a", "b", "c"], load, tags=["t"]))["c"]


async def of_list(cache: Client[Any], query: Query) -> Any:
    async def load(_: str) -> list[Any]:
        return [await query()]

    return (await cache.list("a").get_or_load(load, tags=["t"]))[0]


@pytest.mark.parametrize("read", [of_batch, of_list])
@pytest.mark.parametrize("ending", ["invalidated", "fails", "unencodable"])
async def test_the_second_load_decides_for_all(
    read: Any, ending: str, address: str, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    clients: list[Any] = [await connect(address, codec=JsonCodec()) for _ in range(5)]
    waiting, numbers, side_by_side = waiting_calls(monkeypatch), itertools.count(1), asyncio.Barrier(3)

    async def query() -> Any:
        number = next(numbers)
        await (until(lambda: len(waiting) == 4) if number < 3 else side_by_side.wait())
        if ending == "fails":
            raise KeyError(number)
        if ending == "unencodable":
            return KeyError(number)
        await clients[0].invalidate_tag("t")
        return number

    found = await asyncio.gather(*(read(cache, query) for cache in clients), return_exceptions=True)
    assert "".join(sorted(map(str, found))) == ("12222" if ending == "invalidated" else "12345")


@pytest.mark.parametrize(
    ("slow", "loads", "errors"), [(math.inf, 5, {OSError: 5}), (0, 2, {OSError: 2, LoadFailed: 3})]
)
async def test_the_rules_for_failures_hold_in_an_outage(
    slow: float, loads: int, errors: dict[type, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(single_flight, "SLOW_FAILURE_SECONDS", slow)
    origin = Origin()
    origin.error = OSError()

    async def load(key: str) -> bytes | None:
        await until(lambda: len(origin.calls) > 1 or load_waiters(cache, key) == 4 - len(origin.calls))
        return await origin.load(key)

    async with Client("127.0.0.1:1", timeout=60) as cache:
        found = await asyncio.gather(
            *(cache.get_or_load("a", load) for _ in range(5)), return_exceptions=True
        )
    assert (len(origin.calls), Counter(map(type, found))) == (loads, errors)


async def test_a_hung_loader_is_overtaken_in_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "OVERDUE_SECONDS", 0.02)
    monkeypatch.setattr(waiting, "POLL_SECONDS", 0.01)
    hung = Origin()
    hung.may_go_on.clear()
    async with Client("127.0.0.1:1", timeout=60) as cache, asyncio.TaskGroup() as tasks:
        tasks.create_task(cache.get_or_load("a", hung.load))
        await hung.has_been_called(1)
        assert await cache.get_or_load("a", Origin(a=b"1").load) == b"1"
        hung.may_go_on.set()


@pytest.mark.parametrize("near_cache", [None, NearCache(1 << 20)], ids=["plain", "near cache"])
async def test_a_loader_reads_nothing_that_a_gradual_flush_will_remove(address: str, near_cache: Any) -> None:
    def read_all(cache: SyncClient) -> list[bool]:
        return [
            cache.get("p:get") == b"old",
            cache.lookup("p:lookup").value == b"old",
            bool(cache.get_many(["p:many"])),
            cache.get_or_load("p:load", lambda _: b"new") == b"old",
            bool(cache.get_or_load_many(["p:loads"], lambda _: {})),
            cache.hash("p:hash").get("f") == b"old",
            cache.list("p:list").get_or_load(lambda _: [b"new"]) == [b"old"],
        ]

    def work() -> None:
        with SyncClient(address, timeout=60, near_cache=near_cache) as cache:
            cache.set_many({f"p:{name}": b"old" for name in ("get", "lookup", "many", "load", "loads")})
            cache.hash("p:hash").set({"f": b"old"})
            cache.list("p:list").push(b"old")
            cache.invalidate_prefix("p:", over=3_600)
            assert all(read_all(cache))
            assert cache.get_or_load("page", lambda _: bytes(read_all(cache))) == bytes(7)

    await asyncio.to_thread(work)


async def test_a_blocking_miss_stays_in_its_thread(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.client.loading.load.FIRST_RENEWAL_SECONDS", 60)
    monkeypatch.setattr("cacheservice.client.loading.load.RENEWALS_PER_LEASE", 0.1)
    monkeypatch.setattr("cacheservice.client.loading.upkeep.IDLE_SECONDS", 3_600)
    threads = set()

    def noted(value: Any) -> Any:
        threads.add(threading.get_ident())
        return value

    class Codec:
        encode = decode = staticmethod(noted)

    def work() -> None:
        cache: Any
        with SyncClient(address, timeout=60, codec=Codec()) as cache:
            renewers = set()
            for key in "abc":
                assert cache.get_or_load(key, lambda _: noted(b"1"), cache_if=noted) == b"1"
                with cache.lock(f"lock:{key}"):
                    renewers.update(background_threads(cache))
            assert (threads, len(renewers)) == ({threading.get_ident()}, 1)
            assert not has_background_connected(cache)
            with pytest.raises(StopIteration):
                cache.get_or_load("d", lambda _: next(iter(())))

    await asyncio.to_thread(work)


async def test_an_iterator_is_never_returned_used_up(cache: Client) -> None:
    @cache.cached("numbers")
    async def numbers() -> list[int]:
        return map(int, "123")  # type: ignore[return-value]

    @cache.cached("page")
    async def page() -> dict[str, Any]:
        return {"rows": map(int, "123")}

    assert list(await numbers()) == [1, 2, 3]
    with pytest.raises(TypeError, match="return a list"):
        await page()


@pytest.mark.slow
async def test_a_timeout_of_gevent_is_a_failure(start: Start) -> None:
    gevent, address = pytest.importorskip("gevent"), await start(slow_failure_seconds=0)

    def query(_: str) -> bytes:
        raise gevent.Timeout

    def work() -> None:
        with SyncClient(address, timeout=60) as cache:
            for expected in (gevent.Timeout, gevent.Timeout, LoadFailed):
                with pytest.raises(expected):
                    cache.get_or_load("a", query)

    await asyncio.to_thread(work)
