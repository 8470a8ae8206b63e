"""Retries, failover and abandoned writes of callers that are alone, whose first attempt is a flat message."""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, nullcontext
from itertools import count
from typing import Any

import pytest

from cacheservice.client import Client, SyncClient
from cacheservice.client.batching.operations import MAX_ON_STREAM, Get
from cacheservice.client.sync.multiplexer import call_of
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.errors import NotReady, OutcomeUnknown, Unavailable
from cacheservice.telemetry.otel import Trace
from cacheservice.testing.relay import Relay
from cacheservice.util.address import split_address
from tests.unit.client.batching.answers import cut, does, failing
from tests.unit.client.batching.delays import (
    Call,
    DelayedCall,
    cancel_in_flight,
    deliver,
    message_with,
    relayed_pair,
    replay,
)
from tests.unit.client.internals import add_unreachable_node, attempt_lifetimes, multiplexer_of, router_of
from tests.unit.client.lone import prepare_lone_call
from tests.unit.client.nodes import (
    Connect,
    Play,
    address_of,
    connect_fixture,  # noqa: F401
    connected,
    hits,
    play_fixture,  # noqa: F401
    refusing,
    silence,
)
from tests.unit.client.scripted import Script
from tests.unit.contracts.clients import InThreads
from tests.unit.server.internals import backdate_start
from tests.unit.server.serving import started
from tests.waiting import until

pytestmark = pytest.mark.usefixtures("patient_connections")

Alone = Callable[..., Awaitable[Any]]


async def alone_in_a_task(cache: Client) -> Client:
    await (await connected(cache)).get("ready")
    return cache


async def alone_in_a_thread(stack: AsyncExitStack, *targets: str, timeout: float = 60) -> SyncClient:
    cache: SyncClient = SyncClient(targets, timeout=timeout, routing="proxy")
    stack.push_async_callback(asyncio.to_thread, cache.close)
    await asyncio.to_thread(prepare_lone_call, cache)
    return cache


@pytest.fixture(params=["Client", "SyncClient"])
def alone(request: pytest.FixtureRequest, stack: AsyncExitStack, connect: Connect) -> Alone:
    """Opens a client whose next call is a flat message to the first target. Its methods can be awaited."""

    async def open_client(*targets: str, seconds: float = 60) -> Any:
        if request.param == "Client":
            return await alone_in_a_task(await connect(targets, seconds, routing="proxy"))
        threads = stack.enter_context(ThreadPoolExecutor(2))
        return InThreads(await alone_in_a_thread(stack, *targets, timeout=seconds), threads)

    return open_client


async def relayed(stack: AsyncExitStack) -> tuple[Relay, str]:
    """Starts a node, and returns a relay to it with the relay's address."""
    server = await started(stack)
    backdate_start(server)
    relay = await Relay.start(server.port, stack)
    return relay, f"127.0.0.1:{relay.port}"


def flat_request(marker: bytes, frames: bytes) -> pb.FlatRequest:
    request = pb.ExchangeRequest.FromString(message_with(marker, frames))
    assert request.HasField("flat")
    return request.flat


@pytest.mark.parametrize("lost", ["request", "response"])
async def test_an_increment_is_applied_once(stack: AsyncExitStack, alone: Alone, lost: str) -> None:
    relay, address = await relayed(stack)
    cache, initial = await alone(address), 0x0123_4567_89AB_CDEF
    # Only flat messages have these numbers in eight bytes.
    relay.cuts, relay.cuts_at = 1, (initial + (lost == "response")).to_bytes(8, "little")
    assert await cache.incr("n", initial=initial) == initial + 1
    assert relay.cut_data
    assert await cache.incr("n") == initial + 2


@pytest.mark.parametrize(
    "script",
    [
        cut,
        refusing(NotReady("not yet")),
        failing(OutcomeUnknown("lost")),
        pytest.param(silence, marks=pytest.mark.slow),
    ],
    ids=["cut", "not ready", "unknown", "silence"],
)
async def test_another_node_gets_the_same_request_id(play: Play, alone: Alone, script: Script) -> None:
    bad, bad_address = await play(hits)
    good, good_address = await play(lambda request: hits(request) if request.get.keys else does(request))
    cache = await alone(bad_address, good_address, seconds=6 if script is silence else 60)
    bad.script, bad.flat_requests = script, 0
    assert await cache.incr("n") == 1
    [retry] = good.requests
    assert bad.flat_requests == 1
    assert retry.attempt.request_id == bad.requests[-1].attempt.request_id > 0


async def test_a_read_fails_over(play: Play, alone: Alone) -> None:
    bad, bad_address = await play(hits)
    cache = await alone(bad_address, (await play(hits))[1])
    bad.script, bad.flat_requests = cut, 0
    assert (await cache.get("a"), bad.flat_requests) == (b"a", 1)


@pytest.mark.parametrize("cuts", [1, 2], ids=["retried", "revoked"])
async def test_a_lost_attempt_does_not_undo_a_later_write(
    stack: AsyncExitStack, alone: Alone, cuts: int
) -> None:
    relay, address = await relayed(stack)
    cache = await alone(address)
    relay.cuts, relay.cuts_at = cuts, b"abandoned"
    with pytest.raises(Unavailable) if cuts == 2 else nullcontext():
        await cache.set("k", b"abandoned")
    await cache.set("k", b"later")
    first = pb.ExchangeRequest(flat=flat_request(b"abandoned", relay.cut_data[0]))
    await replay(stack, f"127.0.0.1:{relay.to}", first.SerializeToString())
    assert await cache.get("k") == b"later"


async def test_a_second_caller_joins_a_lone_one(stack: AsyncExitStack, alone: Alone) -> None:
    relay, address = await relayed(stack)
    cache = await alone(address)
    relay.holds_at = b"counter"
    first = asyncio.ensure_future(cache.incr("counter"))
    await until(lambda: relay.is_holding)
    second = asyncio.ensure_future(cache.incr("counter", 10))
    assert flat_request(b"counter", relay.held_data).first == 1
    relay.release()
    assert (await first, await second) == (1, 11)
    assert relay.connections == 1


async def test_a_cancelled_write_does_not_follow_one_through_another_node(
    stack: AsyncExitStack, connect: Connect
) -> None:
    (slow, _), addresses = await relayed_pair(stack)
    cache = await alone_in_a_task(await connect(addresses, 600, routing="proxy"))
    await cancel_in_flight(slow, cache.set("k", b"abandoned"))
    assert flat_request(b"abandoned", slow.held_data).request_id
    router_of(cache).stream("k").avoid(600)
    await cache.get("ready")
    await cache.set("k", b"later")
    await deliver(slow)
    assert await cache.get("k") == b"later"


@pytest.mark.parametrize(
    "abandoned",
    [lambda cache: cache.set("k", bytes(MAX_ON_STREAM + 1)), lambda cache: cache.invalidate_prefix("k")],
    ids=["unary set", "invalidation"],
)
@pytest.mark.parametrize("is_flush_due", [False, True])
async def test_a_write_waits_for_a_unary_call_that_was_just_cancelled(
    stack: AsyncExitStack,
    connect: Connect,
    monkeypatch: pytest.MonkeyPatch,
    abandoned: Call,
    is_flush_due: bool,
) -> None:
    address = address_of(await started(stack, max_value_bytes=2 * MAX_ON_STREAM))
    cache = await alone_in_a_task(await connect([address], 600))
    delayed = DelayedCall(monkeypatch)
    cancelled = asyncio.create_task(abandoned(cache))
    await until(lambda: delayed.held)

    async def deliver_later() -> None:
        for _ in range(20):
            await cache.get("ready")
        await delayed.deliver()

    others = [asyncio.create_task(cache.set("other", b"1"))] if is_flush_due else []
    await asyncio.sleep(0)
    cancelled.cancel()
    delivery = asyncio.create_task(deliver_later())
    await cache.set("k", b"later")
    await asyncio.gather(delivery, *others)
    assert await cache.get("k") == b"later"


@pytest.mark.parametrize("abandoned", ["pop", "write_through"])
async def test_a_write_waits_for_the_cleanup_of_a_call_that_was_just_cancelled(
    stack: AsyncExitStack, connect: Connect, abandoned: str
) -> None:
    cache = await connect([address_of(await started(stack))], 600)
    has_begun = asyncio.Event()

    async def begin(*_: object) -> None:
        has_begun.set()

    async def call() -> None:
        if abandoned == "pop":
            await cache.list("k").push(b"abandoned")
            await begin()
            await cache.list("k").pop()
        else:
            await cache.write_through("k", b"abandoned", begin)

    for turns in count():
        has_begun.clear()
        await cache.delete("k")
        task = asyncio.create_task(call())
        await has_begun.wait()
        for _ in range(turns):
            await asyncio.sleep(0)
        if not task.cancel():
            break
        await (cache.delete("k") if abandoned == "pop" else cache.set("k", b"later"))
        cleanups: Any = router_of(cache).cleanups
        await asyncio.wait([task, *cleanups])
        assert await cache.get("k") == (None if abandoned == "pop" else b"later")


async def test_an_attempt_counts_for_as_long_as_it_was_sent_for(stack: AsyncExitStack) -> None:
    """With a second node, later attempts get only half of the timeout."""
    relay, address = await relayed(stack)
    cache = await alone_in_a_thread(stack, address, timeout=18)
    multiplexer = await asyncio.to_thread(multiplexer_of, cache)
    add_unreachable_node(cache)
    relay.holds_at = b"held"
    writing = asyncio.create_task(asyncio.to_thread(cache.set, "k", b"held"))
    await until(lambda: relay.is_holding and attempt_lifetimes(multiplexer))
    [seconds] = attempt_lifetimes(multiplexer)
    relay.release()
    await writing
    assert seconds == pytest.approx(flat_request(b"held", relay.held_data).timeout_ms / 1_000)


async def test_a_traced_call_carries_its_context(play: Play, stack: AsyncExitStack) -> None:
    node, address = await play(hits)
    cache, call = await alone_in_a_thread(stack, address), call_of(Get("a", False))
    call.trace = Trace(f"00-{'1' * 32}-{'2' * 16}-01")
    await asyncio.to_thread(lambda: multiplexer_of(cache).run(call))
    assert node.requests[-1].traceparents == [call.trace.parent]
    assert not node.requests[-1].tracestates


@pytest.mark.parametrize(
    ("method", "argument", "kind"),
    [
        ("get_many", ["the only key"], pb.FLAT_KIND_GET),
        ("set_many", {"the only key": b"v"}, pb.FLAT_KIND_SET),
        ("delete_many", ["the only key"], pb.FLAT_KIND_DELETE),
    ],
)
async def test_a_batch_of_one_key_is_flat_and_is_retried(
    stack: AsyncExitStack, alone: Alone, method: str, argument: object, kind: int
) -> None:
    relay = await Relay.start(split_address(address_of(await started(stack)))[1], stack)
    cache = await alone(f"127.0.0.1:{relay.port}")
    relay.cuts, relay.cuts_at = 1, b"the only key"
    await getattr(cache, method)(argument)
    assert pb.ExchangeRequest.FromString(message_with(b"the only key", relay.cut_data[0])).flat.kind == kind
