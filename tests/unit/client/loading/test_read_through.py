"""Reading through the cache, against real servers in this process."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from typing import Any

import pytest

from cacheservice.client import Client, SyncClient
from cacheservice.errors import DeadlineExceeded, InvalidArgument, Unavailable
from cacheservice.server.app import NodeServer
from cacheservice.server.config import Settings
from tests.unit.client.conftest import DIRECT, PROXY, Way, in_ways
from tests.unit.client.origin import (
    Connect,
    Origin,
    address_fixture,  # noqa: F401
    all_wait,
    cache_fixture,  # noqa: F401
    connect_fixture,  # noqa: F401
    misses,
)
from tests.waiting import until

pytest_generate_tests = in_ways(DIRECT[0], PROXY[1])


async def test_a_missing_value_is_loaded_once_and_cached(cache: Client) -> None:
    origin = Origin(a=b"1")
    assert await cache.get_or_load("a", origin.load, ttl=60) == b"1"
    assert await cache.get_or_load("a", origin.load, ttl=60) == b"1"
    assert origin.calls == [["a"]]
    found = await cache.lookup("a")
    assert found.value == b"1"
    assert 30 < (found.ttl or 0) <= 60


async def test_callers_in_one_process_share_a_load(cache: Client) -> None:
    origin = Origin(a=b"1")
    found = await asyncio.gather(*(cache.get_or_load("a", origin.load) for _ in range(200)))
    assert set(found) == {b"1"}
    assert len(origin.calls) == 1


@pytest.mark.slow
async def test_callers_in_several_processes_share_a_load(connect: Connect) -> None:
    origin = Origin(a=b"1")
    clients = [await connect() for _ in range(5)]
    reads = (client.get_or_load("a", origin.load) for client in clients for _ in range(40))
    assert set(await asyncio.gather(*reads)) == {b"1"}
    assert len(origin.calls) == 1


async def test_many_keys_are_one_load(cache: Client) -> None:
    origin = Origin(b=b"2", c=b"3")
    await cache.set("a", b"1")
    found = await cache.get_or_load_many(["a", "b", "c", "d"], origin.load_many, ttl=60, absent_ttl=60)
    assert found == {"a": b"1", "b": b"2", "c": b"3"}
    assert origin.calls == [["b", "c", "d"]]
    assert await cache.get_or_load_many([*"abcd"], origin.load_many) == found
    assert len(origin.calls) == 1


async def test_callers_of_overlapping_keys_load_each_once(connect: Connect) -> None:
    origin = Origin(**{key: key.encode() for key in "abcdef"})
    first, second = await connect(), await connect()
    results = await asyncio.gather(
        *(
            client.get_or_load_many([*keys], origin.load_many)
            for client in (first, second)
            for keys in ("abc", "bcd", "cde", "def")
        )
    )
    assert [set(result) for result in results] == [set("abc"), set("bcd"), set("cde"), set("def")] * 2
    assert sorted(key for call in origin.calls for key in call) == list("abcdef")


async def test_an_absence_is_cached(cache: Client) -> None:
    origin = Origin()
    for _ in range(3):
        assert await cache.get_or_load("a", origin.load, absent_ttl=60) is None
    assert len(origin.calls) == 1
    assert await cache.get("a") is None


async def test_a_value_invalidated_during_its_load_is_not_cached(connect: Connect) -> None:
    origin = Origin(a=b"old")
    cache, other = await connect(), await connect()
    origin.may_go_on.clear()
    first = asyncio.create_task(cache.get_or_load("a", origin.load, tags=["t"]))
    await origin.has_been_called(1)
    origin.values["a"] = b"new"
    await other.invalidate_tag("t")
    waiting = asyncio.create_task(cache.get_or_load("a", origin.load))
    await all_wait(first, waiting)
    origin.may_go_on.set()
    assert await first == b"old"
    assert await waiting == b"new"
    assert await other.get("a") == b"new"


@pytest.fixture
def long_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets nodes remember a key's first failed load for 3 s, not for a quarter of a second."""
    monkeypatch.setattr("cacheservice.node.loading.leases.FIRST_PAUSE_MS", 3_000)


async def test_one_error_reaches_one_caller_and_costs_one_more_load(connect: Connect) -> None:
    failing, origin = Origin(), Origin(a=b"1")
    cache, other = await connect(), await connect()
    failing.error = OSError("the database is down")
    failing.may_go_on.clear()
    first = asyncio.create_task(cache.get_or_load("a", failing.load))
    await failing.has_been_called(1)
    waiting = [asyncio.create_task(each.get_or_load("a", origin.load)) for each in [cache, other] * 3]
    await all_wait(*waiting)
    failing.may_go_on.set()
    assert await asyncio.gather(first, *waiting, return_exceptions=True) == [failing.error] + [b"1"] * 6
    assert len(origin.calls) == 1


@pytest.mark.usefixtures("long_pause")
async def test_a_failed_load_returns_the_stale_value(cache: Client, caplog: pytest.LogCaptureFixture) -> None:
    origin = Origin(a=b"1")
    assert await cache.get_or_load("a", origin.load, ttl=0.001, stale_if_error=60) == b"1"
    async with asyncio.timeout(10):
        while (await cache.lookup("a")).found:
            await asyncio.sleep(0)
    origin.error = ConnectionError("down")
    with caplog.at_level(logging.WARNING):
        assert await cache.get_or_load("a", origin.load) == b"1"
    assert "serving stale values, because loading 'a' failed: ConnectionError('down')" in caplog.text
    assert await cache.get_or_load("a", origin.load) == b"1"
    assert len(origin.calls) == 2


async def becomes_stale(cache: Client, key: str) -> None:
    async with asyncio.timeout(10):
        while not (await cache.lookup(key)).stale:
            await asyncio.sleep(0)


async def test_a_stale_value_is_given_at_once_and_refreshed_in_the_background(cache: Client) -> None:
    origin = Origin(a=b"old")
    await cache.get_or_load("a", origin.load, ttl=0.001, stale=60)
    await becomes_stale(cache, "a")
    origin.values["a"] = b"new"
    origin.may_go_on.clear()
    for _ in range(5):
        assert await cache.get_or_load("a", origin.load, ttl=60, background=True) == b"old"
    await origin.has_been_called(2)
    origin.may_go_on.set()
    async with asyncio.timeout(10):
        while await cache.get_or_load("a", origin.load) == b"old":
            await asyncio.sleep(0)
    assert len(origin.calls) == 2


async def test_a_refresh_that_fails_is_logged(cache: Client, caplog: pytest.LogCaptureFixture) -> None:
    origin = Origin(a=b"old")
    await cache.get_or_load("a", origin.load, ttl=0.001, stale=60)
    await becomes_stale(cache, "a")
    origin.error = ConnectionError("down")
    assert await cache.get_or_load("a", origin.load) == b"old"
    await origin.has_been_called(2)
    async with asyncio.timeout(10):
        while "because loading 'a' failed" not in caplog.text:
            await asyncio.sleep(0)
    assert await cache.get_or_load("a", origin.load) == b"old"


async def test_a_slow_value_is_loaded_before_it_expires(cache: Client) -> None:
    async def slowly(_: str) -> bytes:
        await asyncio.sleep(0.02)
        return b"v"

    origin = Origin(**{"eager:a": b"new"})
    await cache.get_or_load("eager:a", slowly, ttl=2)
    async with asyncio.timeout(10):
        while not origin.calls:
            found = await cache.get_or_load("eager:a", origin.load, ttl=60)
            # Who asks while the value is being loaded may get the new one.
            assert found == b"v" or origin.calls


@pytest.mark.parametrize("background", [False, True])
async def test_a_caller_that_goes_away_takes_nobody_with_it(cache: Client, background: bool) -> None:
    origin = Origin(a=b"1")
    origin.may_go_on.clear()
    first = asyncio.create_task(cache.get_or_load("a", origin.load, background=background))
    await origin.has_been_called(1)
    second = asyncio.create_task(cache.get_or_load("a", origin.load))
    await all_wait(first, second)
    first.cancel()
    with pytest.raises(asyncio.CancelledError):
        await first
    origin.may_go_on.set()
    assert await second == b"1"
    assert len(origin.calls) == (1 if background else 2)


@pytest.mark.parametrize("ending", ["cancelled", "value", "error", "group"])
@pytest.mark.parametrize("also_waits", [False, True])
async def test_a_cancelled_call_outlasts_its_loader_and_discards_the_result(
    connect: Connect, ending: str, also_waits: bool
) -> None:
    cache, other, origin = await connect(), await connect(), Origin(a=b"1", b=b"2")
    session: list[str] = []

    async def load(_: list[str]) -> dict[str, bytes]:
        assert asyncio.current_task() is call  # SQLAlchemy's scoped sessions and AnyIO's scopes rely on it.
        session.append("used")
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            await all_wait()  # As for a rollback.
            session.append("returned")
            if ending == "group":
                raise ExceptionGroup("queries", [OSError("closed")]) from None
            if ending != "value":
                raise (OSError("closed") if ending == "error" else asyncio.CancelledError) from None
        return {"a": b"late"}

    origin.may_go_on.clear()
    elsewhere = asyncio.create_task(other.get_or_load("b", origin.load))
    await origin.has_been_called(1)
    call = asyncio.create_task(cache.get_or_load_many(["a", "b"][: 1 + also_waits], load))
    await until(lambda: bool(session))
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    assert session == ["used", "returned"]
    origin.may_go_on.set()
    assert [await other.get_or_load("a", origin.load), await elsewhere] == [b"1", b"2"]


@pytest.mark.parametrize("ending", ["group", "other error", "value"])
async def test_a_task_group_that_fails_in_a_loader_does_not_cancel_the_call(
    connect: Connect, ending: str
) -> None:
    cache = await connect()

    async def query() -> None:
        raise OSError("the database is down")

    async def load() -> bytes:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(query())
        except ExceptionGroup:
            if ending == "group":
                raise
            if ending == "other error":
                raise LookupError from None
        return b"default"

    call = asyncio.create_task(cache.get_or_load("a", lambda *_: load()))
    if ending == "value":
        assert await call == b"default"
    else:
        with pytest.raises(ExceptionGroup if ending == "group" else LookupError):
            await call


async def test_a_client_that_is_closed_gives_its_leases_back(
    connect: Connect, address: str, way: Way
) -> None:
    origin = Origin(a=b"1")
    origin.may_go_on.clear()
    cache = await connect()
    async with Client(address, timeout=20, **way.options) as doomed:
        loading = asyncio.create_task(doomed.get_or_load("a", origin.load))
        await origin.has_been_called(1)
    with pytest.raises(Unavailable, match="the client was closed"):
        await loading
    origin.may_go_on.set()
    assert await cache.get_or_load("a", origin.load, wait=5) == b"1"
    assert len(origin.calls) == 2


async def test_a_wait_times_out(connect: Connect) -> None:
    origin = Origin(a=b"1")
    origin.may_go_on.clear()
    cache, other = await connect(), await connect()
    first = asyncio.create_task(cache.get_or_load("a", origin.load))
    await origin.has_been_called(1)
    with pytest.raises(DeadlineExceeded, match=r"'a' was still being loaded by another caller after 0\.05 s"):
        await other.get_or_load("a", origin.load, wait=0.05)
    origin.may_go_on.set()
    assert await first == b"1"


@pytest.mark.slow
async def test_a_node_at_which_too_many_wait_is_not_asked_again_and_again(stack: AsyncExitStack) -> None:
    server = NodeServer(Settings(listen="127.0.0.1:0", drain_seconds=0, max_in_flight=2))
    address = await server.start()
    await server.join()
    stack.push_async_callback(server.stop)
    origin = Origin(a=b"1", b=b"2")
    origin.may_go_on.clear()
    cache, other = [await stack.enter_async_context(Client(address, timeout=20)) for _ in range(2)]
    loading = [asyncio.create_task(cache.get_or_load(key, origin.load)) for key in "ab"]
    await origin.has_been_called(2)
    waiting = asyncio.create_task(other.get_or_load("a", origin.load))
    await all_wait(*loading, waiting)
    before = await misses(address)
    with pytest.raises(DeadlineExceeded, match="'b' was still being loaded by another caller"):
        await other.get_or_load("b", origin.load, wait=0.5)
    assert await misses(address) - before < 30
    origin.may_go_on.set()
    assert await asyncio.gather(*loading, waiting) == [b"1", b"2", b"1"]


@pytest.mark.slow
async def test_a_lease_that_comes_when_nobody_waits_any_longer_is_released(
    connect: Connect, address: str, way: Way
) -> None:
    """It would keep everybody waiting until it expires, in ten seconds."""
    origin = Origin(a=b"1")
    origin.may_go_on.clear()
    gone, other = await connect(), await connect()
    async with Client(address, timeout=20, **way.options) as doomed:
        loading = asyncio.create_task(doomed.get_or_load("a", origin.load))
        await origin.has_been_called(1)
        waiting = asyncio.create_task(gone.get_or_load("a", origin.load))
        await all_wait(loading, waiting)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
    with pytest.raises(Unavailable, match="the client was closed"):
        await loading
    origin.may_go_on.set()
    assert await other.get_or_load("a", origin.load, wait=5) == b"1"


@pytest.mark.slow
async def test_a_caller_that_goes_away_while_it_reads_leaves_no_lease_behind(connect: Connect) -> None:
    """Wherever its request, or the answer, is at that moment."""
    cache, other = await connect(), await connect()
    keys = [f"key:{steps}" for steps in range(150)]
    await cache.get_many(keys)
    origin, lost = Origin(**dict.fromkeys(keys, b"1")), Origin()
    lost.may_go_on.clear()
    for steps, key in enumerate(keys):
        gone = asyncio.create_task(cache.get_or_load(key, lost.load))
        for _ in range(steps):
            await asyncio.sleep(0)
        gone.cancel()
        with pytest.raises(asyncio.CancelledError):
            await gone
    lost.may_go_on.set()
    await other.get_or_load_many(keys, origin.load_many, wait=5)


async def test_without_a_cache_each_process_loads_once_at_a_time() -> None:
    origin = Origin(a=b"1", b=b"2")
    async with Client("127.0.0.1:1", timeout=0.2) as cache:
        found = await asyncio.gather(*(cache.get_or_load("a", origin.load) for _ in range(50)))
        assert set(found) == {b"1"}
        assert origin.most_at_once == 1
        assert await cache.get_or_load_many([*"ab"], origin.load_many) == {"a": b"1", "b": b"2"}


@pytest.mark.parametrize("option", ["ttl", "stale", "stale_if_error", "absent_ttl"])
async def test_options_are_checked_before_anything_is_loaded(cache: Client, option: str) -> None:
    origin = Origin(a=b"1")
    wrong: Any = {option: -1}
    with pytest.raises(InvalidArgument) as caught:
        await cache.get_or_load("a", origin.load, **wrong)
    assert caught.value.metadata["field"] == option
    with pytest.raises(InvalidArgument, match="key"):
        await cache.get_or_load("", origin.load)
    assert origin.calls == []


async def test_a_loader_that_gives_no_bytes_is_reported_and_leaves_nothing_stuck(cache: Client) -> None:
    async def wrong(_: str) -> Any:
        return 7

    with pytest.raises(TypeError, match="bytes"):
        await cache.get_or_load("a", wrong)
    await asyncio.sleep(0.3)
    assert await cache.get_or_load("a", Origin(a=b"1").load) == b"1"


@pytest.mark.slow
async def test_a_value_too_large_to_cache_is_returned_and_blocks_no_other_caller(
    connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    cache, other = await connect(), await connect()
    origin = Origin(a=bytes(9 << 20), b=b"2")
    for client in (cache, other):
        assert await client.get_or_load("a", origin.load, wait=5) == origin.values["a"]
        assert (await client.get_or_load_many([*"ab"], origin.load_many, wait=5)).keys() == {"a", "b"}
    assert "loaded 'a', but could not cache it: value must be at most" in caplog.text
    assert await cache.get("b") == b"2"


async def test_threads_share_loads_that_run_in_one_of_them(address: str, way: Way) -> None:
    calls: list[str] = []
    threads: set[int] = set()

    def load(key: str) -> bytes:
        calls.append(key)
        threads.add(threading.get_ident())
        return key.encode()

    def work() -> None:
        with SyncClient(address, timeout=20, **way.options) as cache, ThreadPoolExecutor(16) as pool:
            found = list(pool.map(lambda _: cache.get_or_load("a", load, ttl=60), range(64)))
            assert set(found) == {b"a"}
            assert calls == ["a"]
            assert threads.isdisjoint({threading.get_ident()})
            many = cache.get_or_load_many([*"abc"], lambda keys: {key: load(key) for key in keys})
            assert many == {"a": b"a", "b": b"b", "c": b"c"}

            @cache.cached("double:{number}", ttl=60)
            def double(number: int) -> bytes:
                calls.append("double")
                return str(2 * number).encode()

            assert [double(2), double(2), double(3)] == [b"4", b"4", b"6"]
            assert calls.count("double") == 2
            assert double.invalidate(2)
            stored: dict[str, bytes] = {}
            cache.write_through("w", b"1", stored.__setitem__)
            assert (stored, cache.get("w")) == ({"w": b"1"}, b"1")

            def fails(_: str) -> bytes:
                raise ConnectionError("down")

            with pytest.raises(OSError, match="down"):
                cache.get_or_load("z", fails)
            cache.get_or_load("s", load, ttl=0.001, stale=60)
            while not cache.lookup("s").stale:
                time.sleep(0)
            assert cache.get_or_load("s", fails) == b"s"

    await asyncio.to_thread(work)
