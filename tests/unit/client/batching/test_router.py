"""The client's batches: which node they go to, in which order, and for how long."""

import asyncio
import itertools
import re
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Any

import pytest

from cacheservice.client import Client
from cacheservice.client.batching import node_stream as stream
from cacheservice.client.batching.batcher import MAX_WAITING, MIN_BATCH_KEYS
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.errors import AnswerTooLarge, DeadlineExceeded, Overloaded, ResourceExhausted, Unavailable
from cacheservice.limits import MAX_COMBINED_BYTES
from cacheservice.server.app import NodeServer
from cacheservice.v1.admin_pb2 import StatsRequest
from cacheservice.v1.cluster_pb2 import MEMBER_STATE_ALIVE
from cacheservice.wire.status import to_status
from tests.steady_time import SteadyTime
from tests.unit.client.nodes import (
    Connect,
    Play,
    address_of,
    cluster,
    connect_fixture,  # noqa: F401
    connected,
    hits,
    play_fixture,  # noqa: F401
    routed_by,
    served,
    silence,
)
from tests.unit.client.scripted import Answer, Teller


async def test_large_reads_that_gather_leave_when_those_before_are_slow(play: Play, connect: Connect) -> None:
    def answer(request: pb.ExchangeRequest) -> Answer:
        return None if "slow 0" in request.get.keys else hits(request)

    node, address = await play(answer)
    client = await connect([address])
    slow_keys = [f"slow {number}" for number in range(50)]
    slow = [asyncio.create_task(client.get_many(slow_keys)) for _ in range(2)]
    await asyncio.sleep(0)
    assert await client.get_many(["a", "b"]) == {"a": b"a", "b": b"b"}
    assert [len(request.get.keys) for request in node.requests] == [50, 50, 2]
    assert not any(task.done() for task in slow)
    for task in slow:
        task.cancel()


async def test_values_that_did_not_fit_are_asked_for_again(play: Play, connect: Connect) -> None:
    def first_only(request: pb.ExchangeRequest) -> pb.ExchangeResponse:
        response = hits(request)
        for row in range(1, len(request.get.keys)):
            response.errors.add(index=row, status=to_status(AnswerTooLarge("too much")))
        return response

    node, address = await play(first_only)
    cache = await connect([address])
    assert await cache.get_many(["a", "b", "c"]) == {"a": b"a", "b": b"b", "c": b"c"}
    assert [list(request.get.keys) for request in node.requests] == [["a", "b", "c"], ["b", "c"], ["c"]]


async def test_callers_that_give_up_disturb_no_others(play: Play, connect: Connect) -> None:
    let_go = asyncio.Event()
    node, address = await play(lambda request: hits(request) if let_go.is_set() else None)
    cache = await connect([address], timeout=30)
    calls = [asyncio.create_task(cache.get(str(number))) for number in range(1_000)]
    calls.append(asyncio.create_task(cache.get_many(["a", "b"])))  # type: ignore[arg-type]
    async with asyncio.timeout(10):
        while not node.requests:
            await asyncio.sleep(0)
    for call in calls[::2]:
        call.cancel()
    await cache.close()
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert {type(result) for result in results[::2]} == {asyncio.CancelledError}
    assert {type(result) for result in results[1::2]} == {Unavailable}


async def test_a_closed_client_says_so(play: Play) -> None:
    _, address = await play(hits)
    cache = Client(address, timeout=20)
    assert await cache.get("a") == b"a"
    await cache.close()
    for call in (cache.get("a"), cache.get_many(["a"]), cache.set("a", b""), cache.delete("a")):
        with pytest.raises(Unavailable, match="closed"):
            await call
    await cache.close()


async def test_a_client_that_is_closed_before_it_has_begun_to_connect_gives_an_error(play: Play) -> None:
    """Nothing of the task that would connect has run by then."""
    _, address = await play(hits)
    cache = Client(address)
    async with asyncio.timeout(10):
        found, _ = await asyncio.gather(cache.get("a"), cache.close(), return_exceptions=True)
    assert isinstance(found, Unavailable)


async def test_a_closed_client_opens_nothing(play: Play) -> None:
    _, address = await play(hits)
    cache = Client(address)
    await cache.close()
    before = asyncio.all_tasks()
    for call in (cache.get("a"), cache.get_many(["a"]), cache.lookup("a"), cache.incr("a")):
        with pytest.raises(Unavailable, match="closed"):
            await call
    assert asyncio.all_tasks() == before


async def test_a_loop_that_is_held_up_does_not_hold_up_deadlines(
    play: Play, connect: Connect, steady_time: SteadyTime
) -> None:
    _, address = await play(silence)
    cache = await connect([address], timeout=0.3)
    call = asyncio.create_task(cache.get("a"))
    turns = 0
    while not call.done():
        turns += 1
        assert turns < 50
        steady_time.advance(0.12)
        await asyncio.sleep(0)
    with pytest.raises((DeadlineExceeded, Unavailable), match="in time"):
        await call


async def test_a_value_too_large_for_the_node_fails_its_own_caller_alone(
    stack: AsyncExitStack, connect: Connect
) -> None:
    limits = {"max_message_bytes": 3 * 1024 * 1024, "max_value_bytes": 2 * 1024 * 1024}
    [server] = await cluster(stack, 1, **limits)
    cache = await connect([address_of(server)])
    large = bytes(9 * 1024 * 1024)

    async def others() -> None:
        for number in range(200):
            assert await cache.set(f"k{number}", b"v")

    results = await asyncio.gather(
        others(),
        cache.set("large", large),
        cache.set_many({"a": b"1", "large": large}),
        return_exceptions=True,
    )
    assert [type(result) for result in results] == [type(None), ResourceExhausted, ResourceExhausted]
    for error in results[1:]:
        assert re.search(r"a message of 9,437,\d+ bytes; max_message_bytes allows [\d,]+", str(error))
    assert await cache.get("a") == b"1"


@pytest.mark.slow
async def test_the_timeout_holds_for_a_call_as_a_whole(play: Play, connect: Connect) -> None:
    node, address = await play(silence)
    cache = await connected(await connect([address], timeout=0.3))
    with pytest.raises(DeadlineExceeded):
        await cache.delete_many(str(number) for number in range(60_000))
    assert sum(len(request.delete.keys) for request in node.requests) < 40_000


@pytest.mark.parametrize("timeout", [0, -1, float("inf"), float("nan"), 1e9])
def test_timeouts_are_checked(timeout: float) -> None:
    with pytest.raises(ValueError, match="timeout must be"):
        Client("127.0.0.1:1", timeout=timeout)


async def test_more_than_a_node_can_be_waited_for_is_refused() -> None:
    async with Client("127.0.0.1:1", timeout=60) as cache:
        value = bytes(MAX_COMBINED_BYTES)  # Each write fills a batch.
        calls = [asyncio.create_task(cache.set(str(number), value)) for number in range(MAX_WAITING + 1)]
        results = await asyncio.gather(*calls, return_exceptions=True)
    assert {type(result) for result in results} == {Unavailable, Overloaded}


async def test_nothing_is_left_of_a_closed_client(stack: AsyncExitStack) -> None:
    [server] = await cluster(stack, 1)
    before = asyncio.all_tasks()
    for _ in range(3):
        async with Client(address_of(server), timeout=20) as cache:
            await asyncio.gather(*(cache.set(str(number), b"v") for number in range(100)))
    async with asyncio.timeout(10):
        while any("AioServer" not in repr(task) for task in asyncio.all_tasks() - before):
            await asyncio.sleep(0.01)


async def forwarded(cache: Client, servers: Sequence[NodeServer]) -> int:
    stats = [await cache.nodes.at(address_of(server)).admin.Stats(StatsRequest()) for server in servers]
    return sum(answer.forwarded for answer in stats)


@pytest.mark.slow
async def test_direct_routing_asks_the_owners(stack: AsyncExitStack, connect: Connect) -> None:
    servers = await cluster(stack, 3)
    cache = await connect([address_of(servers[0])])
    await routed_by(cache, 3)
    before = await forwarded(cache, servers)
    values = {f"k{number}": str(number).encode() for number in range(500)}
    await asyncio.gather(*(cache.set(key, value, ttl=60) for key, value in values.items()))
    assert await asyncio.gather(*map(cache.get, values)) == list(values.values())
    assert await cache.get_many(values) == values
    assert await cache.delete_many(values) == 500
    assert await forwarded(cache, servers) == before


async def test_more_reads_leave_for_one_of_several_nodes_when_they_are_worth_a_message(
    play: Play, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "SLOW_SECONDS", 600)
    teller = Teller()
    node, address = await play(served, teller)
    teller.tell(dict.fromkeys((address, (await play(served))[1]), MEMBER_STATE_ALIVE))
    cache = await connect([address], timeout=20)
    await routed_by(cache, 2)
    placement = cache.placement
    assert placement is not None
    keys = (key for key in map(str, itertools.count()) if placement.owners(key)[0] == address)
    node.script = silence
    node.requests.clear()
    calls: list[asyncio.Task[Any]] = []

    async def after_asking(count: int, sent: list[int]) -> None:
        """So many reads more, and of how many each message then was."""
        calls.extend(asyncio.create_task(cache.get(next(keys))) for _ in range(count))
        async with asyncio.timeout(20):
            while len(node.requests) < len(sent):
                await asyncio.sleep(0.001)
        for _ in range(100):
            await asyncio.sleep(0)
        assert [len(request.get.keys) for request in node.requests] == sent

    await after_asking(1, [1])
    await after_asking(MIN_BATCH_KEYS - 1, [1])
    await after_asking(1, [1, MIN_BATCH_KEYS])
    await after_asking(MIN_BATCH_KEYS, [1, MIN_BATCH_KEYS, MIN_BATCH_KEYS])
    await after_asking(2 * MIN_BATCH_KEYS, [1, MIN_BATCH_KEYS, MIN_BATCH_KEYS])
    for call in calls:
        call.cancel()


@pytest.mark.slow
async def test_proxy_routing_asks_the_target_alone(stack: AsyncExitStack, connect: Connect) -> None:
    servers = await cluster(stack, 3)
    cache = await connect([address_of(servers[1])], routing="proxy")
    values = {f"k{number}": str(number).encode() for number in range(500)}
    await cache.set_many(values)
    assert await asyncio.gather(*map(cache.get, values)) == list(values.values())
    assert await cache.get_many(values) == values
    assert list(cache.nodes.addresses) == [address_of(servers[1])]
    assert await forwarded(cache, servers) > 500


@pytest.mark.slow
async def test_large_values_come_by_way_of_any_node(stack: AsyncExitStack, connect: Connect) -> None:
    servers = await cluster(stack, 2)
    cache = await connect([address_of(servers[0])], timeout=30, routing="proxy")
    values = {f"k{number}": bytes(1024 * 1024) for number in range(40)}
    await cache.set_many(values)
    assert await cache.get_many([*values, "missing"]) == values


@pytest.mark.slow
@pytest.mark.parametrize("routing", ["direct", "proxy"])
async def test_thousands_of_callers_each_get_their_own(
    stack: AsyncExitStack, connect: Connect, routing: str
) -> None:
    servers = await cluster(stack, 2, replication_timeout_seconds=20)
    cache = await connect([address_of(servers[0])], timeout=100, routing=routing)

    async def caller(number: int) -> None:
        key, value = f"k{number}", str(number).encode()
        assert await cache.get(key) is None
        assert (await cache.set(key, value)).replicas == 2
        assert await cache.get(key) == value
        assert await cache.delete(key)
        assert await cache.get(key, b"gone") == b"gone"

    await asyncio.gather(*map(caller, range(3_000)))


@pytest.mark.parametrize("routing", ["direct", "proxy"])
async def test_operations_on_one_key_keep_their_order_unawaited(
    stack: AsyncExitStack, connect: Connect, routing: str
) -> None:
    servers = await cluster(stack, 1)
    cache = await connect([address_of(servers[0])], routing=routing)
    await cache.get("a")
    for _ in range(20):
        calls: list[Any] = [
            cache.set("a", b"1"), cache.get("a"), cache.set("a", b"2"), cache.get("a"),
            cache.delete("a"), cache.get("a"), cache.set("a", b"3"), cache.get("a"),
        ]  # fmt: skip
        results = await asyncio.gather(*calls)
        assert results[1::2] == [b"1", b"2", None, b"3"]
        assert results[4] is True
