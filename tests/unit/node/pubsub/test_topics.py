"""One node's topics, in virtual time. Whole clusters are in tests/simulation/test_topics.py."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from cacheservice.errors import DeadlineExceeded
from cacheservice.node.pubsub import primary as owner
from cacheservice.node.pubsub.backlog import MessagePosition
from cacheservice.node.pubsub.topics import Publisher, Topics
from tests.simulation.topics import TopicNode, TopicWorld
from tests.simulation.virtual_time import run


def on_one_node(work: Callable[[Topics], Awaitable[None]]) -> None:
    async def story() -> None:
        world = TopicWorld(1, 1)
        await world.until_whole(30)
        node = world.nodes["n1"]
        assert isinstance(node, TopicNode)
        assert node.topics is not None
        await work(node.topics)
        world.stop()

    run(story())


def test_topics_without_subscribers_are_forgotten_in_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(owner, "MAX_TOPICS", 10)

    async def work(topics: Topics) -> None:
        with topics.subscribed("a", (), lambda: None) as subscriber:
            await asyncio.sleep(1)
            for number in range(100):
                assert await topics.publish(f"t{number}", b"", 1_000) == 0
            assert len(topics.primary._topics) <= 10
            assert await topics.publish("a", b"1", 1_000) == 1
            await asyncio.sleep(1)
            assert [delivery.value for delivery in subscriber.queue.take(1 << 20)] == [None, b"1"]

    on_one_node(work)


def test_a_publisher_waits_only_when_its_topic_changes() -> None:
    async def story() -> None:
        world = TopicWorld(1, 2)
        await world.until_whole(30)
        here, there = [node.topics for node in world.nodes.values() if isinstance(node, TopicNode)]
        assert here is not None
        assert there is not None
        first, second = [name for name in "abcdefghijklmnop" if here._owner(name, set()) == "n1"][:2]
        publisher = Publisher()
        with there.subscribed(first, (), lambda: None) as subscriber:
            await asyncio.sleep(1)
            subscriber.queue.clear()
            for value in (b"1", b"2"):
                await here.publish(first, value, 5_000, publisher)
            assert not subscriber.queue.take(1 << 20)
            await here.publish(second, b"3", 5_000, publisher)
            assert [each.value for each in subscriber.queue.take(1 << 20)] == [b"1", b"2"]
        world.stop()

    run(story())


def test_a_subscriber_from_a_node_that_was_ahead_gets_no_duplicates() -> None:
    async def work(topics: Topics) -> None:
        with topics.subscribed("a", (), lambda: None) as first:
            await asyncio.sleep(1)
            [begin] = first.queue.take(1 << 20)
            epoch = begin.position.epoch
            seen = [MessagePosition(7, 3), MessagePosition(epoch, 2)]
            with topics.subscribed("a", seen, lambda: None) as second:
                for number in range(1, 4):
                    await topics.publish("a", b"%d" % number, 1_000)
                await asyncio.sleep(1)
                assert [delivery.value for delivery in first.queue.take(1 << 20)] == [b"1", b"2", b"3"]
                told = second.queue.take(1 << 20)
                assert [(each.position.sequence, each.value, each.lost) for each in told] == [
                    (2, None, None),
                    (3, b"3", None),
                ]

    on_one_node(work)


def test_background_work_that_failed_begins_anew() -> None:
    """Subscribers stay, and nothing is lost silently."""

    async def work(topics: Topics) -> None:
        with topics.subscribed("a", (), lambda: None) as subscriber:
            await asyncio.sleep(1)
            await topics.publish("a", b"1", 1_000)
            await asyncio.sleep(1)
            assert topics._tasks is not None

            async def fail() -> None:
                raise ValueError("a bug")

            topics._tasks.create_task(fail())
            await asyncio.sleep(1)
            assert await topics.publish("a", b"2", 1_000) <= 1
            running = asyncio.create_task(topics.run())
            await asyncio.sleep(1)
            assert await topics.publish("a", b"3", 1_000) == 1
            await asyncio.sleep(1)
            told = subscriber.queue.take(1 << 20)
            assert [each.value or each.lost for each in told] == [None, b"1", 1, b"3"]
            running.cancel()

    on_one_node(work)


def test_a_message_that_stalls_past_its_deadline_is_not_published() -> None:
    async def work(topics: Topics) -> None:
        stalled = topics.publish("a", b"", 1_000)
        await asyncio.sleep(1.1)
        with pytest.raises(DeadlineExceeded):
            await stalled
        assert topics.primary.published == 0

    on_one_node(work)
