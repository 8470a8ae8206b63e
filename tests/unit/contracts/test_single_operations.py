"""What every client does with operations on one key, however it reaches the node that owns it."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

import pytest

from cacheservice.client import Client, Outcome, SyncClient
from cacheservice.client.batching.operations import MAX_ON_STREAM
from cacheservice.errors import CounterOverflow, InvalidArgument, NotACounter
from tests.steady_time import SteadyTime
from tests.unit.server.serving import address_of, two_settled

CALLERS = 50

Call = Callable[..., Awaitable[Any]]
"""Calls the method of a client that has this name."""


@pytest.fixture(autouse=True)
def _no_stalls(ignore_stalls: None, steady_time: SteadyTime) -> None:
    """If the process stalls, no timeout ends, and no node asks others before it answers."""


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(CALLERS) as pool:
        yield pool


@pytest.fixture(params=["Client", "SyncClient"])
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(params=["direct", "proxy"])
async def call(request: pytest.FixtureRequest, kind: str, threads: ThreadPoolExecutor) -> AsyncIterator[Call]:
    """The keys belong to two nodes, the first of which the client knows at first, or for ever."""
    async with AsyncExitStack() as stack:
        first = address_of((await two_settled(stack))[0])
        if kind == "Client":
            cache = await stack.enter_async_context(Client(first, routing=request.param, timeout=20))
            yield lambda name, *arguments, **options: getattr(cache, name)(*arguments, **options)
            return
        blocking = SyncClient(first, routing=request.param, timeout=20)
        stack.push_async_callback(asyncio.to_thread, blocking.close)

        def begin(name: str, *arguments: Any, **options: Any) -> asyncio.Future[Any]:
            method = partial(getattr(blocking, name), *arguments, **options)
            return asyncio.get_running_loop().run_in_executor(threads, method)

        yield begin


@pytest.mark.slow
async def test_an_increment_if_present_creates_no_counter(call: Call) -> None:
    for key in map(str, range(10)):
        assert await call("incr", key, if_present=True) is None
        assert (await call("lookup", key)).outcome is Outcome.MISS
        await call("set", key, b"-1", 600)
        assert await call("incr", key, if_present=True) == 0
        assert (await call("lookup", key)).ttl > 500
    with pytest.raises(ValueError, match="neither initial nor ttl"):
        await call("incr", "0", if_present=True, ttl=1)


@pytest.mark.slow
async def test_a_delete_of_one_version_leaves_the_next(call: Call) -> None:
    for key in map(str, range(10)):
        first, second = await call("set", key, b"1"), await call("set", key, b"2")
        assert not await call("delete", key, if_version=first.version)
        assert await call("get", key) == b"2"
        assert await call("delete", key, if_version=second.version)
        assert not await call("delete", key, if_version=second.version)
    with pytest.raises(InvalidArgument, match="if_version"):
        await call("delete", "0", if_version=0)


@pytest.mark.slow
async def test_each_operation_has_its_result(call: Call) -> None:
    for number in range(20):
        key = f"k{number}"
        assert (await call("lookup", key)).outcome is Outcome.MISS
        assert not await call("touch", key, 60)
        assert not await call("set", key, b"0", if_present=True)
        stored = await call("set", key, b"1", if_absent=True)
        assert stored
        assert not await call("set", key, b"2", if_absent=True)
        found = await call("lookup", key)
        assert (found.value, found.version, found.ttl) == (b"1", stored.version, None)
        assert await call("touch", key, 60)
        assert 30 < (await call("lookup", key)).ttl <= 60
        assert (await call("set", key, b"3", tags=["t"], min_replicas=2)).replicas == 2
        assert await call("incr", key, 4) == 7
        assert await call("get", key) == b"7"
    assert (await call("invalidate_tag", "t")).removed == 20


@pytest.mark.slow
async def test_concurrent_ones_are_done_once_each(call: Call) -> None:
    counts = await asyncio.gather(*(call("incr", f"n{number % 3}") for number in range(3 * CALLERS)))
    assert sorted(counts) == sorted(3 * list(range(1, CALLERS + 1)))
    locks = await asyncio.gather(*(call("set", "lock", b"", if_absent=True) for _ in range(CALLERS)))
    assert sum(map(bool, locks)) == 1


async def test_a_value_of_any_size_may_have_a_condition(call: Call) -> None:
    value = bytes(MAX_ON_STREAM + 1)
    assert await call("set", "large", value, if_absent=True)
    assert not await call("set", "large", value, if_absent=True)
    assert (await call("lookup", "large")).value == value


async def test_errors_are_those_of_the_operation(call: Call) -> None:
    """Others that leave with it have theirs, or none."""
    await call("set", "text", b"text")
    await call("set", "full", str(2**63 - 1).encode())
    results = await asyncio.gather(
        call("incr", "text"),
        call("incr", "n"),
        call("incr", "full"),
        call("set", "a", b"", if_absent=True, min_replicas=3),
        call("set", "b", b"", ttl=1e9, tags=["t"]),
        call("set", "c", b"", tags=["t" * 129]),
        return_exceptions=True,
    )
    kinds = [NotACounter, int, CounterOverflow, InvalidArgument, InvalidArgument, InvalidArgument]
    assert list(map(type, results)) == kinds
    refused = [error for error in results if isinstance(error, InvalidArgument)]
    assert [error.metadata["field"] for error in refused] == ["min_replicas", "ttl", "tags"]
    assert str(results[3]) == "min_replicas must be at most the replication factor, 2, got 3"


async def test_an_increment_if_present_gives_a_permanent_counter_no_time_to_live(call: Call) -> None:
    await call("incr", "permanent")
    assert await call("incr", "permanent", if_present=True) == 2
    found = await call("lookup", "permanent")
    assert (found.value, found.ttl) == (b"2", None)


async def test_a_rate_limit_allows_its_burst_among_concurrent_callers(call: Call) -> None:
    for key in "abcd":
        results = await asyncio.gather(*(call("rate_limit", key, 1, 3_600, burst=3) for _ in range(5)))
        assert sorted(result.remaining for result in results if result) == [0, 1, 2]
        assert all(0 < result.retry_after <= 3_600 < result.reset_after for result in results if not result)
