"""Topics by way of both clients, at real nodes in this process."""

import asyncio
import threading
from contextlib import AsyncExitStack
from typing import Any

import pytest

from cacheservice import Client, JsonCodec, SyncClient, TopicGap, TopicMessage
from cacheservice.client import Subscription
from cacheservice.errors import InvalidArgument, Unavailable
from cacheservice.server.app import NodeServer
from tests.unit.client.internals import cut_subscription
from tests.unit.client.nodes import Connect, address_of, cluster
from tests.unit.server.reports import key_on
from tests.unit.server.telemetry.fetching import samples_of

DEADLINE_SECONDS = 20


async def following(subscription: Subscription[Any], count: int) -> list[Any]:
    """The next items: values, and gaps as they are."""
    items: list[Any] = []
    async with asyncio.timeout(DEADLINE_SECONDS):
        while len(items) < count:
            item = await anext(subscription)
            items.append(item.value if isinstance(item, TopicMessage) else item)
    return items


@pytest.mark.slow
async def test_messages_of_any_value_reach_all_subscribers(stack: AsyncExitStack, connect: Connect) -> None:
    addresses = [address_of(server) for server in await cluster(stack, 3)]
    caches: list[Client[Any]] = [await connect(address, codec=JsonCodec()) for address in addresses]
    assert await caches[0].publish("a", "nobody is there") == 0
    async with caches[0].subscribe("a") as one, caches[1].subscribe("a") as other:
        for number, cache in enumerate(caches):
            assert await cache.publish("a", {"number": number}) == 2
        for subscription in (one, other):
            assert await following(subscription, 3) == [{"number": number} for number in range(3)]


@pytest.mark.slow
async def test_a_subscription_survives_its_node_and_reports_only_real_gaps(
    stack: AsyncExitStack, connect: Connect
) -> None:
    async def subscribers(server: NodeServer) -> float:
        return (await samples_of(server.http_port)).of("cacheservice_topic_subscribers")

    servers = await cluster(stack, 3, http_listen="127.0.0.1:0")
    publisher = await connect([address_of(servers[2])], routing="proxy")
    cache = await connect([address_of(server) for server in servers[:2]], routing="proxy")
    # A topic that the last node numbers: it stays.
    topic = await key_on(servers[2], "n2")
    async with cache.subscribe(topic) as messages:
        await publisher.publish(topic, b"1")
        assert await following(messages, 1) == [b"1"]
        [at] = [server for server in servers if await subscribers(server)]
        waiting = asyncio.create_task(following(messages, 1))
        await at.stop()
        other = next(server for server in servers[:2] if server is not at)
        async with asyncio.timeout(DEADLINE_SECONDS):
            while not await subscribers(other):
                await asyncio.sleep(0.01)
            while not await publisher.publish(topic, b"2"):
                await asyncio.sleep(0.01)
        [item] = await waiting
        assert item == b"2" or isinstance(item, TopicGap)


async def test_messages_missed_by_an_idle_subscriber_are_reported_as_a_gap(
    stack: AsyncExitStack, connect: Connect
) -> None:
    [server] = await cluster(stack, 1)
    cache = await connect([address_of(server)])
    async with cache.subscribe("a") as messages:
        await cache.publish("a", b"1")
        assert await following(messages, 1) == [b"1"]
        cut_subscription(messages)
        await cache.publish("a", b"2")
        await cache.publish("a", b"3")
        assert await following(messages, 1) == [TopicGap(2)]
        await cache.publish("a", b"4")
        assert await following(messages, 1) == [b"4"]


async def test_a_message_that_cannot_be_decoded_is_a_gap(stack: AsyncExitStack, connect: Connect) -> None:
    [server] = await cluster(stack, 1)
    plain = await connect([address_of(server)])
    cache: Client[Any] = await connect([address_of(server)], codec=JsonCodec())
    async with cache.subscribe("a") as messages:
        await plain.publish("a", b"{")
        await cache.publish("a", 1)
        assert await following(messages, 2) == [TopicGap(1), 1]


async def test_invalid_topics_and_closed_clients_are_refused(stack: AsyncExitStack, connect: Connect) -> None:
    [server] = await cluster(stack, 1)
    cache = await connect([address_of(server)])
    with pytest.raises(InvalidArgument, match="topic must be"):
        await cache.publish("", b"")
    with pytest.raises(InvalidArgument, match="topic must be"):
        async with cache.subscribe(""):
            pass
    async with cache.subscribe("a") as messages:
        waiting = asyncio.create_task(following(messages, 1))
        await asyncio.sleep(0)
        await cache.close()
        with pytest.raises(Unavailable, match="the client is closed"):
            await waiting


async def test_close_ends_an_iteration(stack: AsyncExitStack, connect: Connect) -> None:
    [server] = await cluster(stack, 1)
    cache = await connect([address_of(server)])
    async with cache.subscribe("a") as messages:

        async def read() -> list[Any]:
            return [message async for message in messages]

        reading = asyncio.create_task(read())
        await asyncio.sleep(0)
        messages.close()
        assert await reading == []


async def test_threads_subscribe_too(stack: AsyncExitStack) -> None:
    [server] = await cluster(stack, 1)

    def work() -> None:
        with SyncClient(address_of(server), timeout=20) as cache, cache.subscribe("a") as messages:
            assert cache.publish("a", b"1") == 1
            assert next(messages) == TopicMessage(b"1")
            cache.close()  # As before a fork.
            cache.publish("a", b"2")
            assert next(messages) == TopicGap(1)
            cache.publish("a", b"3")
            assert next(messages) == TopicMessage(b"3")

    await asyncio.to_thread(work)


async def test_another_thread_can_end_an_iteration(stack: AsyncExitStack) -> None:
    [server] = await cluster(stack, 1)
    with SyncClient(address_of(server), timeout=20) as cache:
        messages = await asyncio.to_thread(cache.subscribe("a").__enter__)
        reading = asyncio.create_task(asyncio.to_thread(list, messages))
        await asyncio.to_thread(cache.publish, "a", b"1")
        await asyncio.to_thread(messages.close)
        assert set(await reading) <= {TopicMessage(b"1")}
        await asyncio.to_thread(cache.close)


@pytest.mark.parametrize("end", ["closed", "dropped"])
async def test_a_thread_answers_pings_as_long_as_a_subscription_is_open(
    stack: AsyncExitStack, end: str
) -> None:
    [server] = await cluster(stack, 1)

    async def current_thread(_: Client[bytes]) -> threading.Thread:
        return threading.current_thread()

    def work() -> None:
        with SyncClient(address_of(server), timeout=20) as cache:
            messages = cache.subscribe("a", timeout=20).__enter__()
            thread = cache.call(current_thread)
            assert thread.is_alive()
            cache.publish("a", b"1")
            assert next(messages) == TopicMessage(b"1")
            if end == "closed":
                messages.close()
            else:
                del messages
            thread.join(DEADLINE_SECONDS)
            assert not thread.is_alive()

    await asyncio.to_thread(work)
