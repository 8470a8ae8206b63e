"""Scenarios of topics. test_faults.py has those with failures."""

import asyncio

import pytest

from cacheservice import Client, TopicMessage
from cacheservice.testing import LocalCluster
from clients.conformance.adapter import COMPRESS_ABOVE, WAIT_SECONDS, Adapter, CallError, polling

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]


async def subscribed(client: Adapter, topic: str, **options: str) -> int:
    call = client("subscribe", topic=topic, **options)
    await call
    return call.id


async def test_languages_get_each_others_messages_in_order(clients: list[Adapter], key: str) -> None:
    subscriptions = await asyncio.gather(*(subscribed(each, key) for each in clients))
    messages = [(each, [each.language, text]) for each in clients for text in ("", "é" * COMPRESS_ABOVE)]
    for client, message in messages:
        assert await client("publish", topic=key, value=message) == len(clients)
    for client, subscription in zip(clients, subscriptions, strict=True):
        for _, message in messages:
            assert await client("receive", subscription=subscription) == {"value": message}


async def test_an_undecodable_message_is_a_gap(client: Adapter, raw: Client, key: str) -> None:
    subscription = await subscribed(client, key)
    for message in (b"\xff", b"1"):
        await raw.publish(key, message)
    assert await client("receive", subscription=subscription) == {"lost": 1}
    assert await client("receive", subscription=subscription) == {"value": 1}


async def test_a_cancelled_wait_consumes_nothing_and_closing_ends_one(client: Adapter, key: str) -> None:
    subscription = await subscribed(client, key)
    waiting = client("receive", subscription=subscription)
    await client("get", key=key)
    await client("cancel", call=waiting.id)
    with pytest.raises(CallError, match="CANCELLED"):
        await waiting
    await client("publish", topic=key, value=1)
    assert await client("receive", subscription=subscription) == {"value": 1}

    waiting = client("receive", subscription=subscription)
    await client("unsubscribe", subscription=subscription)
    assert await waiting is None
    async for _ in polling():
        if await client("publish", topic=key, value=2) == 0:
            break


async def test_an_empty_topic_is_refused(client: Adapter) -> None:
    with pytest.raises(CallError, match="INVALID_ARGUMENT"):
        await client("publish", topic="", value=1)
    with pytest.raises(CallError, match="INVALID_ARGUMENT"):
        await client("subscribe", topic="")


async def test_all_tenants_share_a_topic(
    adapter: Adapter, cluster: LocalCluster, raw: Client, key: str
) -> None:
    async with (
        adapter.opened(cluster.addresses[0], tenants={"shared": []}) as client,
        raw.subscribe(key) as plain,
    ):
        subscription = await subscribed(client, key, tenant="a")
        for number, tenant in enumerate(("a", "b", "")):
            await client("publish", topic=key, value=number, tenant=tenant)
            assert await client("receive", subscription=subscription) == {"value": number}
            assert await plain.receive(WAIT_SECONDS) == TopicMessage(b"%d" % number)
