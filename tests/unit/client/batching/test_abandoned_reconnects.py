"""Abandoned writes outlast a client's connections: those of one `asyncio.run`, and those before a fork."""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack

import pytest

from cacheservice.client import Client, SyncClient
from cacheservice.errors import Unavailable
from cacheservice.testing.relay import Relay
from cacheservice.util.address import split_address
from tests.unit.client.batching.delays import cancel_in_flight, message_with, replay
from tests.unit.client.internals import paused_for_fork
from tests.unit.client.nodes import Connect, address_of, connect_fixture  # noqa: F401
from tests.unit.server.serving import started


async def fail(cache: Client, relay: Relay) -> None:
    relay.cuts, relay.cuts_at = 2, b"abandoned"
    with pytest.raises(Unavailable):
        await cache.set("k", b"abandoned")


async def cancel(cache: Client, relay: Relay) -> None:
    await cancel_in_flight(relay, cache.set("k", b"abandoned"))


def between_loops(relay: Relay, is_cancelled: bool) -> None:
    async def go_on() -> None:
        async with cache:
            await cache.delete("lock")

    cache = Client(f"127.0.0.1:{relay.port}", timeout=600, routing="proxy")
    asyncio.run((cancel if is_cancelled else fail)(cache, relay))
    asyncio.run(go_on())


def fork_and_go_on(cache: SyncClient) -> None:
    with paused_for_fork():
        pass
    cache.delete("lock")


def in_the_background(relay: Relay, is_cancelled: bool) -> None:
    with SyncClient(f"127.0.0.1:{relay.port}", timeout=600, routing="proxy") as cache:
        asyncio.run(cache.acall(lambda client: (cancel if is_cancelled else fail)(client, relay)))
        fork_and_go_on(cache)


def in_the_calling_thread(relay: Relay, _: bool) -> None:
    relay.cuts, relay.cuts_at = 2, b"abandoned"
    with SyncClient(f"127.0.0.1:{relay.port}", timeout=600, routing="proxy") as cache:
        with pytest.raises(Unavailable):
            cache.set("k", b"abandoned")
        fork_and_go_on(cache)


@pytest.mark.parametrize(
    ("play", "is_cancelled"),
    [
        (between_loops, False),
        (between_loops, True),
        (in_the_background, False),
        (in_the_background, True),
        (in_the_calling_thread, False),
    ],
)
async def test_an_abandoned_write_does_not_follow_one_on_a_new_connection(
    stack: AsyncExitStack, connect: Connect, play: Callable[[Relay, bool], None], is_cancelled: bool
) -> None:
    address = address_of(await started(stack))
    relay = await Relay.start(split_address(address)[1], stack)
    await asyncio.to_thread(play, relay, is_cancelled)
    await replay(stack, address, message_with(b"abandoned", relay.held_data or relay.cut_data[0]))
    assert await (await connect([address])).get("k") is None
