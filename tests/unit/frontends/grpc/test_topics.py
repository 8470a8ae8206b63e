"""TopicService over real connections, by grpcio's stubs: nodes in this process."""

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import grpc
import pytest

from cacheservice.errors import CacheServiceError, InvalidArgument, NotReady, Overloaded, TooFewMembers
from cacheservice.node.pubsub import subscriptions
from cacheservice.node.pubsub import topics as node_topics
from cacheservice.server.app import NodeServer
from cacheservice.server.streams import pubsub as service
from cacheservice.v1 import topics_pb2 as pb
from cacheservice.v1.topics_pb2_grpc import TopicServiceStub
from tests.grpcio import from_rpc_error
from tests.unit.client.nodes import cluster
from tests.unit.server.internals import limit_topic_memory
from tests.unit.server.serving import address_of, settled

pytestmark = pytest.mark.usefixtures("transport")

DEADLINE_SECONDS = 20


class Subscription:
    """A stream, of which one response after the other is read."""

    def __init__(self, call: Any) -> None:
        self._call = call

    async def next(self) -> pb.SubscribeResponse:
        async with asyncio.timeout(DEADLINE_SECONDS):
            response = await self._call.read()
        assert response is not grpc.aio.EOF
        return response  # type: ignore[no-any-return]

    async def values(self, count: int) -> list[bytes]:
        """The next messages; fails if anything else comes."""
        responses = [await self.next() for _ in range(count)]
        assert all(response.HasField("value") for response in responses), responses
        return [response.value for response in responses]

    async def error(self) -> CacheServiceError:
        try:
            while True:
                await self.next()
        except grpc.aio.AioRpcError as error:
            return from_rpc_error(error)


class Caller:
    """Calls one node."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._stub: Any = TopicServiceStub(channel)

    async def publish(self, topic: str, value: bytes) -> int:
        response = await self._stub.Publish(pb.PublishRequest(topic=topic, value=value))
        return int(response.subscribers)

    async def subscribe(self, topic: str, *seen: pb.TopicPosition) -> Subscription:
        """Returns when the subscription has begun, and nothing was lost."""
        subscription = self.begin(topic, *seen)
        assert (await subscription.next()).HasField("heartbeat")
        return subscription

    def begin(self, topic: str, *seen: pb.TopicPosition) -> Subscription:
        return Subscription(self._stub.Subscribe(pb.SubscribeRequest(topic=topic, seen=seen)))


Callers = list[Caller]


async def callers(stack: AsyncExitStack, servers: list[NodeServer]) -> Callers:
    await settled(*servers)
    channels = [
        await stack.enter_async_context(grpc.aio.insecure_channel(address_of(server))) for server in servers
    ]
    return [Caller(channel) for channel in channels]


@pytest.fixture
async def nodes(stack: AsyncExitStack) -> Callers:
    """One for each of three nodes."""
    return await callers(stack, await cluster(stack, 3))


@pytest.mark.slow
async def test_a_message_published_at_any_node_reaches_subscribers_at_all_nodes(nodes: Callers) -> None:
    for topic in ("a", "b", "c", "d", "e"):  # Of different owners.
        subscriptions = [await node.subscribe(topic) for node in nodes for _ in range(2)]
        values = [f"{number}".encode() for number in range(9)]
        counts = [await nodes[number % 3].publish(topic, value) for number, value in enumerate(values)]
        assert counts[-1] == 6
        for subscription in subscriptions:
            assert await subscription.values(9) == values


@pytest.mark.slow
async def test_a_message_without_subscribers_reaches_nobody(nodes: Callers) -> None:
    assert await nodes[0].publish("a", b"1") == 0
    subscription = await nodes[1].subscribe("a")
    await nodes[2].publish("a", b"2")
    assert await subscription.values(1) == [b"2"]


@pytest.mark.slow
async def test_a_returning_subscriber_is_told_of_a_gap_only_if_there_was_one(nodes: Callers) -> None:
    first = await nodes[0].subscribe("a")
    await nodes[0].publish("a", b"1")
    seen = (await first.next()).position
    again = await nodes[1].subscribe("a", seen)
    await nodes[0].publish("a", b"2")
    await nodes[0].publish("a", b"3")
    assert await again.values(2) == [b"2", b"3"]
    response = await nodes[2].begin("a", seen).next()
    assert (response.gap.lost, response.position.sequence - seen.sequence) == (2, 2)


@pytest.mark.slow
async def test_subscriptions_outlast_their_renewal_period(
    nodes: Callers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Their nodes renew them at the owners."""
    monkeypatch.setattr(subscriptions, "RENEW_MS", 10)
    readers = [await node.subscribe(topic) for node in nodes for topic in ("a", "b", "c", "d")]
    for number in range(20):
        await asyncio.sleep(0.01)
        for topic in ("a", "b", "c", "d"):
            assert await nodes[number % 3].publish(topic, b"%d" % number) == 3
    for reader in readers:
        assert await reader.values(20) == [b"%d" % number for number in range(20)]


async def test_a_slow_reader_loses_the_oldest_and_is_told_how_many(stack: AsyncExitStack) -> None:
    [caller] = await callers(stack, servers := await cluster(stack, 1))
    limit_topic_memory(servers[0], 4_000_000)
    subscription = await caller.subscribe("a")
    count = 30
    for number in range(count):
        await caller.publish("a", number.to_bytes(1, "big") * 1_000_000)
    had: list[int] = []
    lost = 0
    while not had or had[-1] < count - 1:
        response = await subscription.next()
        if response.HasField("gap"):
            lost += response.gap.lost
        else:
            had.append(response.value[0])
    assert had == sorted(had)
    assert lost > 0
    assert len(had) + lost == count


@pytest.mark.slow
async def test_topics_and_values_are_accepted_up_to_their_bounds(nodes: Callers) -> None:
    large, most = 2 << 20, 8 << 20  # By default, a stub receives at most 4 MiB.
    subscription = await nodes[0].subscribe("t" * 3_072)
    assert await nodes[1].publish("t" * 3_072, b"v" * large) == 1
    assert await subscription.values(1) == [b"v" * large]
    for topic, value, field in (
        ("", b"", "topic"),
        ("t" * 3_073, b"", "topic"),
        ("t", b"v" * (most + 1), "value"),
    ):
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await nodes[0].publish(topic, value)
        error = from_rpc_error(caught.value)
        assert isinstance(error, InvalidArgument)
        assert error.metadata["field"] == field
    error = await nodes[0].begin("t", *[pb.TopicPosition()] * 101).error()
    assert isinstance(error, InvalidArgument)


async def test_subscribers_are_bounded(stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_topics, "MAX_SUBSCRIBER_BYTES", 2 * node_topics.SUBSCRIBER_BYTES)
    [caller] = await callers(stack, await cluster(stack, 1))
    _first = await caller.subscribe("t")
    assert isinstance(await caller.begin("t", *[pb.TopicPosition()] * 100).error(), Overloaded)
    _second = await caller.subscribe("t")
    assert isinstance(await caller.begin("t").error(), Overloaded)


async def test_silence_has_heartbeats(stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "HEARTBEAT_SECONDS", 0.01)
    [caller] = await callers(stack, await cluster(stack, 1))
    subscription = await caller.subscribe("a")
    await caller.publish("a", b"1")
    while not (response := await subscription.next()).HasField("value"):
        pass
    beat = await subscription.next()
    assert beat.HasField("heartbeat")
    assert beat.position == response.position


async def test_a_stopping_node_sends_its_subscribers_away(stack: AsyncExitStack) -> None:
    servers = await cluster(stack, 2)
    one, other = await callers(stack, servers)
    subscription = await one.subscribe("a")
    stopping = asyncio.create_task(servers[0].stop())
    assert isinstance(await subscription.error(), NotReady)
    await stopping
    last = await other.subscribe("a")
    assert await other.publish("a", b"1") == 1
    assert await last.values(1) == [b"1"]


async def test_too_few_members_accept_no_messages(stack: AsyncExitStack) -> None:
    [caller] = await callers(stack, await cluster(stack, 1, min_members=2))
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await caller.publish("a", b"1")
    assert isinstance(from_rpc_error(caught.value), TooFewMembers)
