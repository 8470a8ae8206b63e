"""Who may publish and subscribe on nodes with an access file."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from cacheservice import Client, TopicMessage
from cacheservice.errors import Overloaded, PermissionDenied
from cacheservice.node.pubsub import topics
from cacheservice.util.certificates import Tls
from tests.unit.server.auth.access import (
    RULES,
    Start,
    authority,  # noqa: F401
    identity,  # noqa: F401
    rules,  # noqa: F401
    start,  # noqa: F401
    write,
)
from tests.unit.server.serving import address_of


@pytest.mark.slow
async def test_topics_have_the_rights_of_keys(
    start: Start,  # noqa: F811
    identity: Callable[[str], Tls],  # noqa: F811
    rules: Path,  # noqa: F811
) -> None:
    """Of an open subscription, too, after they have changed."""
    address = address_of(await start())
    async with (
        Client(address, tls=identity("shop.test"), timeout=20) as shop,
        Client(address, tls=identity("token of web"), timeout=20) as web,
        Client(address, tls=identity("anna.test"), timeout=20) as anna,
    ):
        with pytest.raises(PermissionDenied):
            await shop.publish("product:prices", b"")
        with pytest.raises(PermissionDenied):
            await web.subscribe("cart:1").__aenter__()
        async with shop.subscribe("cart:1") as carts, web.subscribe("product:prices") as prices:
            assert await shop.publish("cart:1", b"1") == 1
            assert await anext(carts) == TopicMessage(b"1")
            await anna.publish("product:prices", b"2")
            assert await anext(prices) == TopicMessage(b"2")
            await asyncio.to_thread(write, rules, RULES.replace('read = ["product:"]', 'read = ["cart:"]'))

            async def publish() -> None:
                while True:
                    await anna.publish("product:prices", b"3")
                    await asyncio.sleep(0.01)

            publishing = asyncio.create_task(publish())
            with pytest.raises(PermissionDenied):
                assert [message async for message in prices] == []
            publishing.cancel()


async def test_one_application_leaves_places_for_other_subscribers(
    start: Start,  # noqa: F811
    identity: Callable[[str], Tls],  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(topics, "MAX_SUBSCRIBER_BYTES", topics.SUBSCRIBER_BYTES * 5 // 2)
    address = address_of(await start())
    async with (
        Client(address, tls=identity("shop.test"), timeout=20) as shop,
        Client(address, tls=identity("token of web"), timeout=20) as web,
        shop.subscribe("product:1"),
        web.subscribe("product:1"),
    ):
        with pytest.raises(
            Overloaded, match="shop has used up its share of this node's memory for subscribers"
        ):
            await shop.subscribe("product:1").__aenter__()
