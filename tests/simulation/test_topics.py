"""Topics of whole clusters: no message comes twice, and none is lost without a gap."""

import asyncio
from contextlib import ExitStack, suppress
from itertools import count
from random import Random
from typing import Any

import pytest

from cacheservice.errors import OutcomeUnknown
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.pubsub import topics as pubsub
from cacheservice.node.pubsub.moves import MOVE_MS
from tests.simulation.chaos import QUIET_SECONDS, Chaos
from tests.simulation.marks import SEEDS
from tests.simulation.topics import (
    Listener,
    Publisher,
    Reader,
    SimTransport,
    TopicNode,
    TopicWorld,
    check,
    now,
    open_node,
)
from tests.simulation.virtual_time import run

TOPICS = ("a", "b", "c", "d")


async def part_and_heal(world: TopicWorld, random: Random) -> None:
    """Partitions and loss, one after the other, and each is over before nodes come or go."""
    while True:
        await asyncio.sleep(random.uniform(1, 15))
        if random.random() < 0.5:
            addresses = [node.address for node in world.nodes.values()]
            random.shuffle(addresses)
            cut = random.randrange(1, len(addresses))
            world.note(f"parted: {addresses[:cut]} from {addresses[cut:]}")
            world.network.part(addresses[:cut], addresses[cut:])
            await asyncio.sleep(random.choice((0.5, 3, 15, 60)))
            world.network.cut.clear()
            world.note("healed")
        else:
            world.network.loss = random.choice((0.01, 0.05, 0.2))
            await asyncio.sleep(random.uniform(1, 20))
            world.network.loss = 0
        await world.until_whole(QUIET_SECONDS)


async def story(seed: int, kind: str, seconds: float) -> tuple[int, int, int]:
    """How many messages readers had, how many they lost, and how many gaps they were told of."""
    random = Random(seed)
    world = TopicWorld(seed, 4, max_skew_ms=500)
    try:
        await world.until_whole(30)
        publishers = [Publisher(world, f"p{number}", TOPICS, Random(random.random())) for number in range(4)]
        readers = [
            Reader(world, topic, Random(random.random()), roams=kind != "none")
            for topic in TOPICS
            for _ in range(3)
        ]
        publishing = [asyncio.create_task(publisher.run()) for publisher in publishers]
        reading = [asyncio.create_task(reader.run()) for reader in readers]
        chaos = Chaos(world, Random(random.random()))
        troubles = {
            "none": lambda: asyncio.sleep(seconds),
            "network": lambda: part_and_heal(world, Random(random.random())),
            "topology": chaos.of_topology,
        }
        trouble = asyncio.create_task(troubles[kind]())
        done, _ = await asyncio.wait(
            (trouble, *publishing, *reading), timeout=seconds, return_when=asyncio.FIRST_EXCEPTION
        )
        for task in done:
            task.result()
        trouble.cancel()
        await asyncio.wait((trouble,))
        await chaos.end()
        for task in publishing:
            task.cancel()
        await asyncio.wait(publishing)
        await asyncio.wait(reading, timeout=15, return_when=asyncio.FIRST_EXCEPTION)
        lost = sum(check(reader, publishers) for reader in readers)
        had = sum(len(reader.messages) for reader in readers)
        for task in reading:
            task.cancel()
        for result in await asyncio.gather(*reading, return_exceptions=True):
            assert isinstance(result, asyncio.CancelledError), result
        return had, lost, sum(len(reader.gaps) for reader in readers)
    except BaseException:
        print(f"seed {seed}, {kind}; its last events:")
        print("\n".join(world.trace))
        raise
    finally:
        world.stop()


def topics_of(node: object) -> pubsub.Topics:
    assert isinstance(node, TopicNode)
    assert node.topics is not None
    return node.topics


async def routine(
    seed: int, *events: str, rest: float = 0.5
) -> tuple[list[bytes], dict[str, Listener], float]:
    """Publishes to 20 topics in turn, at any node, during events such as "-n2 +n4" that spare n1.

    Returns the messages, n1's listeners by topic or "*", and the longest time that a message took.
    """
    random, world = Random(seed), TopicWorld(seed, 3)
    names = [f"room:{number}" for number in range(20)]
    listeners = {name: Listener() for name in (*names, "*")}
    sent: list[bytes] = []
    waits: list[float] = []

    async def publish() -> None:
        publisher = pubsub.Publisher()
        for number in count():
            began, value = now(), b"%d" % number
            await topics_of(open_node(world, random)).publish(names[number % 20], value, 5_000, publisher)
            sent.append(value)
            waits.append(now() - began)
            await asyncio.sleep(0.01)

    async def happen(event: str) -> None:
        await asyncio.sleep(random.uniform(0, 0.3))
        if event[0] == "+":
            world.start(event[1:])
        else:
            await world.drain(world.nodes[event[1:]])

    with ExitStack() as stack:
        stack.callback(world.stop)
        await world.until_whole(30)
        await asyncio.sleep(MOVE_MS / 1_000)
        home = topics_of(world.nodes["n1"])
        for name in names:
            stack.enter_context(home.listening(name, None, listeners[name]))
        stack.enter_context(home.listening("room:", b"room:*", listeners["*"]))
        await asyncio.sleep(1)
        publishing = asyncio.create_task(publish())
        for together in events:
            await asyncio.gather(*map(happen, together.split()))
            await world.until_whole(60)
            await asyncio.sleep(rest)
        assert not publishing.done(), publishing.result()
        publishing.cancel()
        await asyncio.sleep(1 + 2 * rest)
    return sent, listeners, max(waits)


def check_routine(seed: int) -> None:
    sent, listeners, longest = run(routine(seed, "-n2", "+n2", "+n4 +n5", "-n3 -n4", "-n2 +n6"))
    assert [name for name, each in listeners.items() if each.ended_at is not None] == []
    assert listeners.pop("*").messages[: len(sent)] == sent
    for number, listener in enumerate(listeners.values()):
        assert listener.messages[: len(sent[number::20])] == sent[number::20]
    assert longest < 1.5


@pytest.mark.slow
def test_subscribers_do_not_notice_that_other_nodes_join_and_drain() -> None:
    check_routine(0)


@pytest.mark.simulation
@pytest.mark.parametrize("seed", range(1, 1 + SEEDS // 20))
def test_topics_keep_their_promises_through_many_routine_changes(seed: int) -> None:
    check_routine(seed)


@pytest.mark.slow
@pytest.mark.parametrize("event", ["-n2", "+n4"])
def test_a_move_that_is_given_up_loses_nothing_silently(event: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def lose(*_message: object, timeout_ms: int) -> None:
        """The sender does not notice."""

    async def delay(self: SimTransport, node_id: str, *message: Any, **options: Any) -> list[str] | None:
        await asyncio.sleep(5 if node_id == "n4" else 0)
        return await subscribe(self, node_id, *message, **options)

    subscribe = SimTransport.subscribe
    monkeypatch.setattr(SimTransport, "announce", lose)
    monkeypatch.setattr(SimTransport, "subscribe", delay)
    sent, listeners, _ = run(routine(0, event, rest=7))
    assert listeners["*"].ended_at is not None
    for number, listener in enumerate(list(listeners.values())[:20]):
        expected = sent[number::20]
        assert listener.ended_at is not None or listener.messages[: len(expected)] == expected


def test_a_message_on_a_broken_link_fails_only_once_it_has_expired(monkeypatch: pytest.MonkeyPatch) -> None:
    expiries: list[float] = []

    async def break_link(_: SimTransport, node_id: str, *_message: object, timeout_ms: int) -> int:
        expiries.append(asyncio.get_running_loop().time() + timeout_ms / 1_000)
        raise PeerUnreachable(node_id, "connection reset", maybe_executed=True)

    async def publish() -> None:
        world = TopicWorld(1, 2)
        try:
            await world.until_whole(30)
            for node in world.nodes.values():
                assert isinstance(node, TopicNode)
                assert node.topics is not None
                with suppress(OutcomeUnknown):
                    await node.topics.publish("a", b"", 2_000)
            assert asyncio.get_running_loop().time() >= max(expiries)
        finally:
            world.stop()

    monkeypatch.setattr(SimTransport, "publish", break_link)
    run(publish())


@pytest.mark.slow
def test_without_trouble_every_message_arrives() -> None:
    had, lost, gaps = run(story(1, "none", 60))
    assert (had > 3_000, lost, gaps) == (True, 0, 0)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["topology", "network"])
def test_most_messages_arrive_despite_faults(kind: str) -> None:
    had, lost, gaps = run(story(0, kind, 120))
    assert had > (2 if kind == "network" else 20) * lost
    assert gaps


@pytest.mark.simulation
@pytest.mark.parametrize("kind", ["topology", "network"])
@pytest.mark.parametrize("seed", range(1, 1 + SEEDS // 20))
def test_topics_keep_their_promises_for_many_seeds(seed: int, kind: str) -> None:
    run(story(seed, kind, 120))
