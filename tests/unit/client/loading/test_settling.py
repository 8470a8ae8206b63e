"""Loaders on a node that has just started, so that all keys of `user` are in a settle window."""

from __future__ import annotations

import asyncio

import pytest

from cacheservice import SyncClient, recently_changed
from tests.unit.client.conftest import Connect, Start


@pytest.fixture
async def address(start: Start) -> str:
    return await start(namespaces={"user": {"settle_seconds": 600}})


async def test_a_batch_loader_asks_for_each_key(address: str, connect: Connect) -> None:
    async def load(keys: list[str]) -> dict[str, bytes]:
        assert recently_changed()
        return {key: b"%d" % recently_changed(key) for key in keys}

    client = await connect(address)
    assert await client.get_or_load_many(["user:1", "post:1"], load) == {"user:1": b"1", "post:1": b"0"}
    assert not recently_changed()


async def test_a_cached_function_in_a_thread_is_told(address: str) -> None:
    def work() -> list[bool]:
        with SyncClient(address) as client:

            @client.cached(key="user:1", ttl=3_600)
            def is_told() -> bool:
                return recently_changed()

            return [is_told(), recently_changed()]

    assert await asyncio.to_thread(work) == [True, False]


async def test_a_collection_stays_provisional(address: str, connect: Connect) -> None:
    client = await connect(address)
    for field in "ab":
        await client.hash("user:1").set({field: b"v"}, ttl=3_600, renew=True)
    assert [0 < (entry.ttl or 0) <= 600 async for entry in client.scan("user:")] == [True]
