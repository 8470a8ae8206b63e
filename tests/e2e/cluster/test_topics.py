"""Topics of real processes: one is killed under load, and a shell publishes and subscribes."""

import asyncio
import json
import subprocess
from collections.abc import Callable

from cacheservice import Client, TopicMessage
from cacheservice.errors import CacheServiceError
from cacheservice.testing import ProcessCluster
from tests.e2e.grpcurl import PACKAGE, Grpcurl, encoded

TOPICS = [f"topic:{number}" for number in range(12)]
"""Enough for each node to own some."""
DEADLINE_SECONDS = 30


async def test_a_killed_node_costs_messages_but_never_silently(own_cluster: ProcessCluster) -> None:
    sent: dict[str, list[int]] = {topic: [] for topic in TOPICS}
    had: dict[str, list[int | None]] = {topic: [] for topic in TOPICS}
    """The numbers that came, and None for a gap."""

    async def read(cache: Client, topic: str, has_begun: asyncio.Event) -> None:
        async with cache.subscribe(topic) as messages:
            has_begun.set()
            async for message in messages:
                had[topic].append(int(message.value) if isinstance(message, TopicMessage) else None)

    async def publish(cache: Client, topic: str) -> None:
        """Until ten messages have reached the subscriber that were sent after the node was killed."""
        number = 0
        killed_at: int | None = None
        while killed_at is None or sum((item or 0) > killed_at for item in had[topic]) < 10:
            number += 1
            if killed_at is None and len(own_cluster.running) == 2:
                killed_at = number
            try:
                await cache.publish(topic, b"%d" % number)
                sent[topic].append(number)
            except CacheServiceError:
                """It may have been sent."""
            await asyncio.sleep(0.005)

    async with Client(own_cluster.addresses, timeout=5) as cache:
        begun = [asyncio.Event() for _ in TOPICS]
        readers = [
            asyncio.create_task(read(cache, topic, event)) for topic, event in zip(TOPICS, begun, strict=True)
        ]
        await asyncio.gather(*(event.wait() for event in begun))
        publishers = [asyncio.create_task(publish(cache, topic)) for topic in TOPICS]
        await asyncio.sleep(0.5)
        await asyncio.to_thread(own_cluster["n2"].kill)
        async with asyncio.timeout(DEADLINE_SECONDS):
            await asyncio.gather(*publishers)
        for reader in readers:
            assert not reader.done()
            reader.cancel()
    for topic in TOPICS:
        numbers = [number for number in had[topic] if number is not None]
        assert numbers == sorted(set(numbers))
        previous = 0
        for item in had[topic]:
            if item is not None and previous is not None:
                between = [number for number in sent[topic] if previous < number < item]
                assert between == [], f"{topic}: {between} were lost without a gap"
            previous = item  # type: ignore[assignment]
    assert any(None in items for items in had.values())


def test_a_shell_can_publish_and_subscribe(
    shared_cluster: ProcessCluster, tool: Callable[[str], str]
) -> None:
    program, (one, other, _) = tool("grpcurl"), shared_cluster.addresses
    subscribe = [program, "-plaintext", "-d", '{"topic": "shell"}', one, f"{PACKAGE}.TopicService/Subscribe"]
    with subprocess.Popen(subscribe, stdout=subprocess.PIPE, text=True) as reading:
        assert reading.stdout is not None

        def response() -> dict[str, object]:
            text = ""
            for line in reading.stdout or ():
                text += line
                if line == "}\n":
                    break
            found: dict[str, object] = json.loads(text)
            return found

        assert response()["heartbeat"] == {}
        request = {"topic": "shell", "value": encoded(b"hello")}
        assert Grpcurl(program, other).call("TopicService/Publish", request)["subscribers"] == "1"
        assert response()["value"] == encoded(b"hello")
        reading.kill()
