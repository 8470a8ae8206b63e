"""Topics on simulated nodes; publishers and subscribers that write down what they see."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Sequence
from random import Random
from typing import Any, NamedTuple, TypeVar

from cacheservice.errors import CacheServiceError, OutcomeUnknown
from cacheservice.node.node import Node
from cacheservice.node.pubsub.backlog import NO_POSITION, Delivery, MessagePosition
from cacheservice.node.pubsub.topics import Topics
from cacheservice.node.pubsub.transport import Interest, MoveStep
from tests.simulation.world import SimNode, World

T = TypeVar("T")


class TopicNode(SimNode):
    """A simulated node with topics, and its own transport for them."""

    topics: Topics | None = None

    def __init__(self, world: World, *options: Any) -> None:
        super().__init__(world, *options)
        self.topics = Topics(self.node.peers, SimTransport(self), self.clock, Random(world.rng.random()))
        self.spawn(self.topics.run())

    async def _drain_features(self) -> None:
        assert self.topics is not None
        await self.topics.drained(30_000)

    def _changed(self) -> None:
        super()._changed()
        if self.topics is not None:
            self.topics.ring_changed()


class TopicWorld(World):
    node_kind = TopicNode


class SimTransport:
    def __init__(self, node: TopicNode) -> None:
        self._node = node

    async def publish(self, node_id: str, topic: str, value: bytes, *, timeout_ms: int) -> int:
        return await self._ask(node_id, timeout_ms, lambda topics: topics.primary.publish(topic, value))

    async def flush(self, node_id: str, topic: str, *, timeout_ms: int) -> None:
        async def there(node: Node) -> None:
            await self._topics_of(node).primary.flush(topic, timeout_ms // 2)

        ask: Callable[..., Awaitable[None]] = self._node._call
        await ask(node_id, timeout_ms, there)

    async def subscribe(
        self, node_id: str, session: int, interests: Sequence[Interest], *, is_new: bool, timeout_ms: int
    ) -> list[str] | None:
        name = self._node.node_id
        return await self._ask(
            node_id,
            timeout_ms,
            lambda topics: topics.primary.subscribe(name, session, interests, is_new=is_new),
        )

    async def deliver(
        self, node_id: str, session: int, deliveries: Sequence[Delivery], *, timeout_ms: int
    ) -> bool:
        return await self._ask(
            node_id, timeout_ms, lambda topics: topics.subscriptions.deliver(session, deliveries)
        )

    async def hand_back(
        self, node_id: str, positions: Sequence[tuple[str, MessagePosition]], *, timeout_ms: int
    ) -> None:
        await self._ask(node_id, timeout_ms, lambda topics: topics.primary.hand_back(positions))

    async def hand_over(
        self, node_id: str, positions: Sequence[tuple[str, MessagePosition]], *, timeout_ms: int
    ) -> None:
        await self._ask(node_id, timeout_ms, lambda topics: topics.primary.take_over(positions))

    async def announce(self, node_id: str, ring_epoch: int, step: MoveStep, *, timeout_ms: int) -> None:
        name = self._node.node_id
        await self._ask(node_id, timeout_ms, lambda topics: topics.moves.announced(name, ring_epoch, step))

    def _topics_of(self, node: Node) -> Topics:
        host = next(host for host in self._node.world.nodes.values() if host.node is node)
        assert isinstance(host, TopicNode)
        assert host.topics is not None
        return host.topics

    async def _ask(self, node_id: str, timeout_ms: int, work: Callable[[Topics], T]) -> T:
        async def there(node: Node) -> T:
            return work(self._topics_of(node))

        ask: Callable[..., Awaitable[T]] = self._node._call
        return await ask(node_id, timeout_ms, there)


class Published(NamedTuple):
    """A message that a publisher was told of as sent, or whose outcome it does not know."""

    topic: str
    began: float
    is_sure: bool


class Publisher:
    """Publishes one message after the other, at any node."""

    def __init__(self, world: World, name: str, topics: Sequence[str], random: Random) -> None:
        self.name = name
        self.published: dict[bytes, Published] = {}
        self.refused = 0
        self._world = world
        self._topics = topics
        self._random = random

    async def run(self) -> None:
        while True:
            await asyncio.sleep(self._random.expovariate(1 / 0.2))
            node = open_node(self._world, self._random)
            if node is not None:
                await self._publish(node)

    async def _publish(self, node: TopicNode) -> None:
        assert node.topics is not None
        topic = self._random.choice(self._topics)
        value = f"{self.name}-{len(self.published) + self.refused}".encode()
        began = now()
        try:
            await node.spawn(node.topics.publish(topic, value, 2_000))
            self.published[value] = Published(topic, began, True)
        except OutcomeUnknown, asyncio.CancelledError:
            if (task := asyncio.current_task()) is not None and task.cancelling():
                raise
            self.published[value] = Published(topic, began, False)
        except CacheServiceError:
            self.refused += 1


class Reader:
    """Subscribes to a topic at any node, and at another one when that is gone."""

    def __init__(self, world: World, topic: str, random: Random, *, roams: bool) -> None:
        """One that `roams` also changes its node without need, and may then miss a message."""
        self.topic = topic
        self._roams = roams
        self.began: float | None = None
        """When it was told for the first time that it is subscribed."""
        self.messages: list[bytes] = []
        self.gaps: list[float] = []
        """When there was one."""
        self._last = NO_POSITION
        self._seen: dict[int, MessagePosition] = {}
        self._world = world
        self._random = random

    async def run(self) -> None:
        while True:
            node = open_node(self._world, self._random)
            if node is None:
                await asyncio.sleep(0.1)
            else:
                await self._read_at(node)

    async def _read_at(self, node: TopicNode) -> None:
        assert node.topics is not None
        has_news = asyncio.Event()
        with node.topics.subscribed(self.topic, list(self._seen.values()), has_news.set) as subscriber:
            while self._world.nodes.get(node.node_id) is node and node.is_open:
                has_news.clear()
                for delivery in subscriber.queue.take(1 << 20):
                    self._take(delivery)
                try:
                    async with asyncio.timeout(0.5):
                        await has_news.wait()
                except TimeoutError:
                    if self._roams and self._random.random() < 0.01:
                        return

    def _take(self, delivery: Delivery) -> None:
        if self.began is None:
            self.began = now()
        epoch = delivery.position.epoch
        self._seen.pop(epoch, None)
        self._seen[epoch] = delivery.position
        if delivery.lost is not None:
            self.gaps.append(now())
        elif delivery.value is not None:
            follows = MessagePosition(self._last.epoch, self._last.sequence + 1)
            assert delivery.position == follows, f"{delivery} after {self._last}"
            self.messages.append(delivery.value)
        self._last = delivery.position


class Listener:
    """A Redis client that stays at one node."""

    def __init__(self) -> None:
        self.has_begun = False
        self.messages: list[bytes] = []
        self.ended_at: float | None = None

    def on_begin(self) -> None:
        self.has_begun = True

    def on_message(self, topic: str, value: bytes) -> None:
        self.messages.append(value)

    def on_end(self, reason: str) -> None:
        self.ended_at = now()


def open_node(world: World, random: Random) -> TopicNode | None:
    found = [node for node in world.nodes.values() if isinstance(node, TopicNode) and node.is_open]
    return random.choice(found) if found else None


def now() -> float:
    return asyncio.get_running_loop().time()


def check(reader: Reader, publishers: Sequence[Publisher]) -> int:
    """No message twice, none out of order, and none lost without a gap. Returns how many were lost."""
    assert [value for value, count in Counter(reader.messages).items() if count > 1] == []
    published = {value: sent for publisher in publishers for value, sent in publisher.published.items()}
    of_publishers: dict[bytes, list[int]] = defaultdict(list)
    for value in reader.messages:
        name, _, number = value.partition(b"-")
        if value in published and published[value].is_sure:
            of_publishers[name].append(int(number))
    for numbers in of_publishers.values():
        assert numbers == sorted(numbers)
    assert reader.began is not None
    last_gap = max(reader.gaps, default=0.0)
    missing = {
        value
        for value, sent in published.items()
        if sent.topic == reader.topic and sent.is_sure and sent.began >= reader.began
    }.difference(reader.messages)
    for value in missing:
        assert published[value].began <= last_gap, f"{value!r} was lost without a gap"
    return len(missing)
