"""What must not be done twice: increments and conditional writes whose batch a node does not answer."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest

from cacheservice.client import Client, SyncClient
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import NoOwnerReachable, NotReady, OutcomeUnknown, Unauthenticated, Unavailable
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire.status import to_status
from tests.unit.client.batching.answers import RESULTS, cut, does, failing
from tests.unit.client.nodes import (
    Connect,
    Play,
    address_of,
    cluster,
    connect_fixture,  # noqa: F401
    connected,
    play_fixture,  # noqa: F401
    refusing,
    routed_by,
    silence,
    timeout_for,
)
from tests.unit.client.scripted import Answer, Script, ScriptedNode
from tests.waiting import until

Operation = Callable[[Client], Awaitable[object]]

ONCE: dict[str, Operation] = {
    "incr": lambda cache: cache.incr("k"),
    "if_absent": lambda cache: cache.set("k", b"v", if_absent=True),
    "if_version": lambda cache: cache.set("k", b"v", if_version=1),
}
REPEATABLE: dict[str, Operation] = {
    "lookup": lambda cache: cache.lookup("k"),
    "touch": lambda cache: cache.touch("k", 60),
    "tags": lambda cache: cache.set("k", b"v", tags=["t"]),
}


@pytest.fixture
def two(play: Play, connect: Connect) -> Callable[[Script], Awaitable[tuple[Client, ScriptedNode, str]]]:
    """A client of a node with this script, and of another one that does everything; which is given, too, with
    the address of the first one."""

    async def start(script: Script) -> tuple[Client, ScriptedNode, str]:
        _, bad_address = await play(script)
        good, address = await play(does)
        cache = await connect([bad_address, address], timeout=timeout_for(script))
        return await connected(cache), good, bad_address

    return start


@pytest.mark.parametrize("name", ONCE)
@pytest.mark.parametrize(
    "script",
    [silence, cut, failing(OutcomeUnknown("lost"))],
    ids=["silence", "cut", "unknown"],
)
async def test_a_possibly_executed_write_fails_over_as_a_retry(two: Any, name: str, script: Script) -> None:
    cache, other, _ = await two(script)
    assert await ONCE[name](cache)
    [retry] = other.requests
    assert retry.attempt.request_id
    assert retry.attempt.retry_window_seconds


@pytest.mark.parametrize("is_blocking", [False, True])
async def test_nothing_is_sent_on_a_stream_without_the_clock(
    play: Play, connect: Connect, monkeypatch: pytest.MonkeyPatch, is_blocking: bool
) -> None:
    """A write without a deadline could take effect after later ones."""
    monkeypatch.setattr("tests.unit.client.scripted.CLOCK_HEADER", "another-header")
    node, address = await play(does)

    def blocking() -> int:
        with SyncClient(address, routing="proxy", timeout=20) as cache:
            return cache.incr("n")

    cache = await connect([address], routing="proxy")
    with pytest.raises(Unavailable, match="lacks the header cacheservice-clock-ms"):
        await (asyncio.to_thread(blocking) if is_blocking else cache.incr("n"))
    assert not node.requests


@pytest.mark.parametrize("name", [*ONCE, *REPEATABLE])
@pytest.mark.parametrize(
    "script",
    [refusing(NotReady("not yet")), failing(NoOwnerReachable("lost")), failing(NotReady("not yet"))],
    ids=["refused", "no owner", "not ready"],
)
async def test_a_certainly_unexecuted_write_fails_over(two: Any, name: str, script: Script) -> None:
    cache, other, _ = await two(script)
    assert await {**ONCE, **REPEATABLE}[name](cache)
    assert len(other.requests) == 1


@pytest.mark.parametrize("name", REPEATABLE)
@pytest.mark.parametrize("script", [silence, cut], ids=["silence", "cut"])
async def test_repeatable_operations_fail_over_in_time(two: Any, name: str, script: Script) -> None:
    cache, other, _ = await two(script)
    assert await REPEATABLE[name](cache)
    assert len(other.requests) == 1


async def test_a_new_stream_for_new_credentials_waits_for_what_is_in_flight(
    play: Play, connect: Connect
) -> None:
    """The first request is answered only after the second one was refused."""
    first: list[int] = []

    def answer(request: driver_pb2.ExchangeRequest) -> Answer:
        if request.HasField("operations"):
            first.append(request.batch_id)
            return None
        if node.streams == 1 and len(first) == 1:
            refused = to_status(Unauthenticated("an old token"))
            done = driver_pb2.ExchangeResponse(batch_id=first[0])
            done.operations.results.append(RESULTS["increment"])
            first.clear()
            return [driver_pb2.ExchangeResponse(batch_id=request.batch_id, refused=refused), done]
        found = driver_pb2.ExchangeResponse()
        found.get.outcomes.append(pb.GET_OUTCOME_HIT)
        found.get.values.append(b"v")
        return found

    node, address = await play(answer)
    cache = await connect([address])
    count = asyncio.create_task(cache.incr("n"))
    await until(lambda: first)
    assert await cache.get("k") == b"v"
    assert await count == 1


@pytest.mark.slow
async def test_a_node_that_stops_counts_nothing_twice(stack: AsyncExitStack, connect: Connect) -> None:
    servers = await cluster(stack, 3, drain_seconds=20)
    cache = await connect([address_of(server) for server in servers], timeout=20)
    await routed_by(cache, 3)
    stopped = asyncio.Event()

    async def caller(number: int) -> None:
        count = 0
        while not stopped.is_set() or count % 10:
            count += 1
            assert await cache.incr(f"n{number}") == count

    callers = [asyncio.create_task(caller(number)) for number in range(50)]
    await asyncio.sleep(0)
    await servers[2].stop()
    stopped.set()
    await asyncio.gather(*callers)
