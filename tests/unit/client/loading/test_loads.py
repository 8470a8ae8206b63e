"""What becomes of loads, and of those who wait for them, when the application does what applications do."""

from __future__ import annotations

import asyncio
import gc
import logging
import socket
import threading
import time
from contextlib import AsyncExitStack
from typing import Any

import pytest

from cacheservice import Client, JsonCodec, SyncClient
from cacheservice.client.loading import circuit_breaker, waiting
from cacheservice.errors import CacheServiceError, DeadlineExceeded, LoadFailed, RecursiveLoad, Unavailable
from cacheservice.server.config import NamespaceSettings
from tests.steady_time import SteadyTime
from tests.unit.client.conftest import Connect, Start
from tests.unit.client.internals import claim_without_loading, is_circuit_open, load_backend_of
from tests.unit.client.origin import Origin, all_wait, misses

LEASE_SECONDS = 0.2


@pytest.fixture
async def address(start: Start) -> str:
    return await start(namespaces={"short": NamespaceSettings(lease_seconds=LEASE_SECONDS)})


@pytest.mark.slow
async def test_a_loader_keeps_its_lease_beyond_the_first_second(address: str, connect: Connect) -> None:
    origin, others = Origin(a=b"1", b=b"2"), Origin()
    cache, other = await connect(address), await connect(address)
    origin.may_go_on.clear()
    loading = asyncio.create_task(cache.get_or_load_many(["a", "b"], origin.load_many, ttl=60))
    await origin.has_been_called(1)
    with pytest.raises(DeadlineExceeded, match="pass a longer `wait`"):
        await other.get_or_load_many(["a", "b"], others.load_many, wait=2)
    origin.may_go_on.set()
    assert others.calls == []
    assert await loading == await other.get_many(["a", "b"])


async def test_a_loader_that_blocks_its_loop_is_heard_all_the_same(
    address: str, connect: Connect, steady_time: SteadyTime
) -> None:
    cache = await connect(address)

    async def blocks(_: str) -> bytes:
        steady_time.advance(3 * LEASE_SECONDS)
        return b"1"

    assert await cache.get_or_load("short:a", blocks, ttl=60) == b"1"
    assert await cache.get("short:a") == b"1"


async def test_a_loaded_value_is_returned_as_others_will_read_it(address: str, connect: Connect) -> None:
    cache: Client[Any] = await connect(address, codec=JsonCodec())
    loaded = {1: (2, 3)}

    async def load(_: str) -> Any:
        return loaded

    first: Any = await cache.get_or_load("a", load)
    assert first == await cache.get_or_load("a", load) == {"1": [2, 3]}
    first["1"].append(4)
    assert loaded == {1: (2, 3)}


class Session:
    """Of a request, with which its loader reads."""

    def __init__(self) -> None:
        self.is_open = True
        self.may_go_on = asyncio.Event()
        self.reads = 0

    async def read(self, _: str) -> bytes:
        self.reads += 1
        await self.may_go_on.wait()
        if not self.is_open:
            raise RuntimeError("this session is closed")
        return b"row"


async def test_another_request_loads_when_the_loading_one_is_gone(address: str, connect: Connect) -> None:
    cache, elsewhere = await connect(address), await connect(address)
    gone, *others = [Session() for _ in range(5)]
    first = asyncio.create_task(cache.get_or_load("a", gone.read))
    while not gone.reads:
        await asyncio.sleep(0)
    clients = [cache, cache, elsewhere, elsewhere]
    waiting = [
        asyncio.create_task(client.get_or_load("a", session.read))
        for client, session in zip(clients, others, strict=True)
    ]
    await all_wait(*waiting)
    first.cancel()
    gone.is_open = False
    for session in (gone, *others):
        session.may_go_on.set()
    assert await asyncio.gather(*waiting) == [b"row"] * 4
    assert sum(session.reads for session in others) == 1


async def test_a_loader_that_asks_for_its_own_key_is_reported_at_once(address: str, connect: Connect) -> None:
    cache = await connect(address)

    async def own(key: str) -> bytes | None:
        return await cache.get_or_load(key, own)

    async def through_another(key: str) -> bytes | None:
        return await cache.get_or_load("b" if key == "a" else "a", through_another)

    async def one_of_many(keys: list[str]) -> dict[str, bytes]:
        return await cache.get_or_load_many(keys[-1:], one_of_many)

    with pytest.raises(RecursiveLoad, match="the loader of 'own' asks for 'own' itself"):
        await cache.get_or_load("own", own)
    with pytest.raises(RecursiveLoad, match="'a'"):
        await cache.get_or_load("a", through_another)
    with pytest.raises(RecursiveLoad, match="'d'"):
        await cache.get_or_load_many(["c", "d"], one_of_many)

    def work() -> None:
        with SyncClient(address, timeout=20) as threads:

            def here(key: str) -> bytes | None:
                return threads.get_or_load(key, here)

            with pytest.raises(RecursiveLoad, match="'here'"):
                threads.get_or_load("here", here)

    await asyncio.to_thread(work)


async def test_loaders_that_wait_for_each_other_are_reported(address: str, connect: Connect) -> None:
    cache = await connect(address)
    begun: set[str] = set()
    both = asyncio.Barrier(2)

    async def load(key: str) -> bytes | None:
        if key not in begun:
            begun.add(key)
            await both.wait()
        return await cache.get_or_load({"a": "b", "b": "a"}[key], load)

    results = await asyncio.gather(*(cache.get_or_load(key, load) for key in "ab"), return_exceptions=True)
    assert {type(result) for result in results} == {RecursiveLoad}


async def test_loaders_of_two_processes_that_wait_for_each_other_end(
    address: str, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waiting, "NESTED_WAIT_SECONDS", 0.1)
    monkeypatch.setattr(waiting, "POLL_SECONDS", 0.1)
    clients = {"a": await connect(address), "b": await connect(address)}
    both = asyncio.Barrier(2)

    async def begin(key: str) -> bytes | None:
        async def load(key: str) -> bytes | None:
            return await clients[first].get_or_load({"a": "b", "b": "a"}[key], load)

        async def load_first(key: str) -> bytes | None:
            await both.wait()
            return await load(key)

        first = key
        return await clients[key].get_or_load(key, load_first)

    results = await asyncio.gather(begin("a"), begin("b"), return_exceptions=True)
    assert {type(result) for result in results} <= {RecursiveLoad, LoadFailed}


async def test_a_loader_may_ask_for_other_keys(address: str, connect: Connect) -> None:
    cache = await connect(address)

    @cache.cached("fib:{n}", ttl=60)
    async def fib(n: int) -> bytes:
        if n < 2:
            return b"1"
        return b"%d" % sum(map(int, await asyncio.gather(fib(n - 1), fib(n - 2))))

    assert await fib(20) == b"10946"


async def test_an_uncached_result_is_given_to_the_waiters(address: str, connect: Connect) -> None:
    cache: Client[Any] = await connect(address, codec=JsonCodec())
    other: Client[Any] = await connect(address, codec=JsonCodec())
    calls: list[int] = []

    @cache.cached("page:{number}", ttl=60, cache_if=lambda page: page["status"] == 200)
    async def page(number: int) -> dict[str, int]:
        calls.append(number)
        await asyncio.sleep(0.01)
        return {"status": number}

    assert await asyncio.gather(*(page(500) for _ in range(20))) == [{"status": 500}] * 20
    assert calls == [500]
    assert await cache.get("page:500") is None
    assert await other.get_or_load("page:500", lambda _: page(200), wait=5) == {"status": 200}
    await page(200)
    assert calls == [500, 200]

    async def numbers(_: list[str]) -> dict[str, int]:
        return {"x": 1, "y": 2}

    some = await cache.get_or_load_many(["x", "y"], numbers, cache_if=lambda number: number == 1)
    assert some == {"x": 1, "y": 2}
    assert await cache.get_many(["x", "y"]) == {"x": 1}


async def test_a_value_that_cannot_be_read_is_loaded(
    address: str, connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    plain = await connect(address)
    cache: Client[Any] = await connect(address, codec=JsonCodec())
    keys = [f"k{number}" for number in range(100)]
    await cache.set_many(dict.fromkeys(keys, "old"))
    calls: list[list[str]] = []

    async def load(keys: list[str]) -> dict[str, str]:
        calls.append(keys)
        return dict.fromkeys(keys, "new")

    async def load_one(key: str) -> str:
        return (await load([key]))[key]

    await plain.set_many({"k7": b"\xff", "k8": b"\xff"})
    assert await cache.get_or_load_many(keys, load) == dict.fromkeys(keys, "old") | {"k7": "new", "k8": "new"}
    assert calls == [["k7", "k8"]]
    await plain.set("k7", b"\xff")
    assert set(await asyncio.gather(*(cache.get_or_load("k7", load_one) for _ in range(50)))) == {"new"}
    assert calls[1:] == [["k7"]]
    assert await plain.get("k7") == b'"new"'
    assert len([record for record in caplog.records if record.levelno == logging.WARNING]) == 1


async def test_while_no_node_responds_callers_do_not_wait_for_it_one_by_one(
    stack: AsyncExitStack, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(circuit_breaker, "OPEN_SECONDS", 3_600)
    silent = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    host, port = silent.getsockname()
    cache = await stack.enter_async_context(Client(f"{host}:{port}", timeout=0.05))
    origin = Origin(a=b"1")
    asked: list[str] = []
    backend = load_backend_of(cache)
    read = backend.read

    def counted(key: str) -> Any:
        asked.append(key)
        return read(key)

    backend.read = counted
    for _ in range(50):
        assert await cache.get_or_load("a", origin.load) == b"1"
    assert len(asked) == circuit_breaker.FAILURES
    assert len(origin.calls) == 50
    warnings = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    assert [warning.partition(":")[0] for warning in warnings] == [
        "loading from the origin without the cache"
    ]


async def test_cancelled_calls_open_the_circuit_and_no_caller_waits_for_a_probe(
    stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(circuit_breaker, "OPEN_SECONDS", 0)
    silent = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    cache = await stack.enter_async_context(Client(f"127.0.0.1:{silent.getsockname()[1]}", timeout=3_600))
    origin = Origin(a=b"1")
    for interval, calls, is_open in ((3_600, 10, False), (0, circuit_breaker.FAILURES - 1, True)):
        monkeypatch.setattr(circuit_breaker, "IMPATIENT_SECONDS", interval)
        for _ in range(calls):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(cache.get_or_load("a", origin.load), 0.001)
        assert is_circuit_open(cache) == is_open
    assert [await cache.get_or_load("a", origin.load) for _ in range(3)] == [b"1"] * 3


async def test_the_cache_is_used_again_once_it_responds(
    address: str, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(circuit_breaker, "OPEN_SECONDS", 0.05)
    cache = await connect(address)
    origin = Origin(a=b"1")
    backend = load_backend_of(cache)
    read = backend.read

    async def fails(_: str) -> Any:
        raise Unavailable("no node")

    backend.read = fails
    for _ in range(5):
        await cache.get_or_load("a", origin.load)
    assert len(origin.calls) == 5
    backend.read = read
    async with asyncio.timeout(10):
        while await cache.get("a") is None:
            await cache.get_or_load("a", origin.load)


async def test_a_retry_after_an_error_loads_again(address: str, connect: Connect) -> None:
    cache = await connect(address)
    origin = Origin(a=b"1", b=b"2")
    origin.error = OSError("once")
    with pytest.raises(OSError, match="once"):
        await cache.get_or_load("a", origin.load)
    with pytest.raises(OSError, match="once"):
        await cache.get_or_load_many(["b"], origin.load_many)
    origin.error = None
    assert await cache.get_or_load("a", origin.load) == b"1"
    assert await cache.get_or_load_many(["a", "b"], origin.load_many) == {"a": b"1", "b": b"2"}
    assert len(origin.calls) == 4


async def test_a_load_whose_thread_was_ended_is_given_up(address: str) -> None:
    """As by a signal handler that raises, at a moment when nobody can catch it."""

    def work() -> None:
        with SyncClient(address, timeout=20) as threads:
            begun = claim_without_loading(threads, "a")
            assert [load.key for load in begun.due] == ["a"]
            found: list[bytes | None] = []
            waiting = threading.Thread(target=lambda: found.append(threads.get_or_load("a", lambda _: b"1")))
            waiting.start()
            del begun
            gc.collect()
            waiting.join(8)
            assert found == [b"1"]

    await asyncio.to_thread(work)


async def test_an_error_of_the_cache_in_a_loader_is_a_loaders_error(address: str, connect: Connect) -> None:
    cache, down = await connect(address), await connect("127.0.0.1:1", timeout=0.1)

    async def load(key: str) -> bytes | None:
        return await down.get(key)

    with pytest.raises(CacheServiceError, match=r"127\.0\.0\.1:1"):
        await cache.get_or_load("a", load)
    assert await misses(address) > 0


async def test_a_loader_that_is_cancelled_from_within_is_no_closed_client(cache: Client) -> None:
    async def load(_: str) -> bytes:
        inner = asyncio.create_task(asyncio.sleep(60))
        asyncio.get_running_loop().call_soon(inner.cancel)
        await inner
        return b""

    with pytest.raises(asyncio.CancelledError):
        await cache.get_or_load("a", load)
    assert await cache.get_or_load("a", Origin(a=b"1").load) == b"1"


async def test_a_loader_that_a_test_fails_leaves_the_key_to_others(cache: Client) -> None:
    """pytest's exceptions are no Exception, and what keeps them keeps the load alive."""

    async def load(_: str) -> bytes:
        pytest.fail("not expected here")

    with pytest.raises(pytest.fail.Exception) as kept:
        await cache.get_or_load("a", load)
    assert await cache.get_or_load("a", Origin(a=b"1").load) == b"1"
    assert kept


async def test_a_caller_that_waits_for_another_process_is_notified_that_the_client_closes(
    address: str, connect: Connect
) -> None:
    origin = Origin(a=b"1")
    cache, other = await connect(address), await connect(address)
    origin.may_go_on.clear()
    first = asyncio.create_task(other.get_or_load("a", origin.load))
    await origin.has_been_called(1)
    waiting = asyncio.create_task(cache.get_or_load("a", origin.load))
    await all_wait(first, waiting)
    await cache.close()
    with pytest.raises(Unavailable, match="the client was closed"):
        await waiting
    origin.may_go_on.set()
    assert await first == b"1"


async def test_an_error_without_a_text_ends_the_load_like_others(cache: Client) -> None:
    class Odd(Exception):
        def __str__(self) -> str:
            raise ValueError("no text")

    async def load(_: str) -> bytes:
        raise Odd

    with pytest.raises(Odd):
        await cache.get_or_load("a", load)
    assert await cache.get_or_load("a", Origin(a=b"1").load) == b"1"


@pytest.mark.parametrize("now", [0.0, 1_600_000_000.0])
async def test_a_clock_that_tests_have_stopped_keeps_no_value_out(
    cache: Client, monkeypatch: pytest.MonkeyPatch, now: float
) -> None:
    monkeypatch.setattr(time, "perf_counter", lambda: now)
    assert await cache.get_or_load("a", Origin(a=b"1").load) == b"1"
    assert await cache.get("a") == b"1"
