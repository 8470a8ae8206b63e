"""A load balancer cuts a connection in the midst of a call: batches and unary calls fare alike."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

import pytest

from cacheservice.client import Client
from cacheservice.client.batching.operations import MAX_ON_STREAM
from cacheservice.errors import DeadlineExceeded, OutcomeUnknown, Unavailable
from cacheservice.testing.relay import Relay
from cacheservice.util.address import split_address
from tests.steady_time import SteadyTime
from tests.unit.client.conftest import Connect
from tests.unit.client.internals import expire_lost_invalidations

NAME = "what-is-cut"
Call = Callable[[Client], Awaitable[object]]


async def scan(cache: Client) -> None:
    assert [entry async for entry in cache.scan(NAME)] == []


async def subscribe(cache: Client) -> None:
    async with cache.subscribe(NAME):
        pass


REPEATABLE: dict[str, Call] = {
    "get": lambda cache: cache.get(NAME),
    "large set": lambda cache: cache.set(NAME, bytes(MAX_ON_STREAM + 1)),
    "invalidate_tag": lambda cache: cache.invalidate_tag(NAME),
    "scan": scan,
    "subscribe": subscribe,
}


@pytest.fixture
async def balancer(address: str, stack: AsyncExitStack) -> Relay:
    relay = await Relay.start(split_address(address)[1], stack)
    relay.cuts_at = NAME.encode()
    return relay


@pytest.mark.parametrize("method", REPEATABLE)
async def test_idempotent_operations_are_retried_once(balancer: Relay, connect: Connect, method: str) -> None:
    cache = await connect(f"127.0.0.1:{balancer.port}", routing="proxy")
    balancer.cuts = 3
    with pytest.raises(Unavailable):
        await REPEATABLE[method](cache)
    assert balancer.cuts == 1
    expire_lost_invalidations(cache)
    await REPEATABLE[method](cache)
    assert balancer.cuts == 0


@pytest.mark.parametrize("method", REPEATABLE)
async def test_an_address_where_nobody_listens_does_not_use_up_the_repetition(
    balancer: Relay, connect: Connect, method: str
) -> None:
    cache = await connect([f"127.0.0.1:{balancer.port}", "127.0.0.1:1"], routing="proxy")
    for _ in range(2):  # Unary calls begin with each address in turn.
        balancer.cuts = 1
        await REPEATABLE[method](cache)
        assert balancer.cuts == 0
        expire_lost_invalidations(cache)


async def test_an_increment_is_retried_through_any_number_of_cuts(
    balancer: Relay, connect: Connect, steady_time: SteadyTime
) -> None:
    steady_time.advance(1)  # A node refuses retries whose first attempt may precede its own start.
    cache = await connect(f"127.0.0.1:{balancer.port}", routing="proxy")
    balancer.cuts = 3
    assert await cache.incr(NAME) == 1


async def test_a_maybe_published_message_is_not_retried(balancer: Relay, connect: Connect) -> None:
    cache = await connect(f"127.0.0.1:{balancer.port}", routing="proxy")
    balancer.cuts = 1
    with pytest.raises(OutcomeUnknown):
        await cache.publish(NAME, b"news")


async def test_a_subscription_that_gets_no_response_leaves_its_connection(
    balancer: Relay, connect: Connect, steady_time: SteadyTime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.rpc.http2.protocol.KEEPALIVE_SECONDS", 3_600)
    cache = await connect(f"127.0.0.1:{balancer.port}", routing="proxy", timeout=20)
    await subscribe(cache)
    balancer.forget()
    unanswered = asyncio.create_task(subscribe(cache))
    await asyncio.sleep(0)
    steady_time.advance(21)
    with pytest.raises(DeadlineExceeded):
        await unanswered
    await subscribe(cache)
