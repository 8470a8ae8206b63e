"""Which errors may get an old value. clients/conformance has the rules that all languages share."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from fastapi import HTTPException

from cacheservice import Client, NearCache, SyncClient
from cacheservice.server.config import NamespaceSettings
from tests.unit.client.conftest import Connect, Start
from tests.unit.client.origin import Origin

NOBODY = "127.0.0.1:1"


@pytest.mark.parametrize("wrong", [True, asyncio.sleep])
def test_the_predicate_must_be_a_plain_function(wrong: Any) -> None:
    with pytest.raises(TypeError, match="is_outage"):
        SyncClient(NOBODY, is_outage=wrong)


@pytest.fixture
async def address(start: Start) -> str:
    kept = NamespaceSettings(stale_if_error_seconds=3_600, lease_seconds=3_600)
    return await start(namespaces={"kept": kept})


async def expired(cache: Client, *keys: str, **options: Any) -> Origin:
    origin = Origin(**dict.fromkeys(keys, b"old"))
    await cache.get_or_load_many(keys, origin.load_many, ttl=0.001, **options)
    for key in keys:
        while (await cache.lookup(key)).outcome.name == "HIT":
            await asyncio.sleep(0)
    return origin


async def test_a_failing_predicate_hides_no_error_and_keeps_no_lease(
    address: str, connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    cache = await connect(address, is_outage=lambda error: error.missing)
    origin = await expired(cache, "kept:a")
    origin.error = TimeoutError()
    for _ in range(2):
        with pytest.raises(TimeoutError):
            await cache.get_or_load("kept:a", origin.load, stale_if_error=60)
    assert "AttributeError" in caplog.text


async def test_an_answer_ends_the_old_values_of_a_whole_query(address: str, connect: Connect) -> None:
    cache, keys = await connect(address, near_cache=NearCache()), ["kept:a", "kept:b"]
    origin = await expired(cache, *keys, stale=3_600)
    assert len(await cache.get_many(keys)) == 2
    origin.error = HTTPException(403)
    with pytest.raises(HTTPException):
        await cache.get_or_load_many(keys, origin.load_many)
    assert await cache.get_many(keys) == {}


async def test_a_blocking_client_follows_the_rule_and_its_predicate(address: str, connect: Connect) -> None:
    await expired(await connect(address), "kept:a", stale=3_600)

    def work() -> None:
        with SyncClient(
            address, timeout=60, is_outage=lambda e: isinstance(e, StopIteration) or None
        ) as cache:
            with pytest.raises(KeyError):
                cache.get_or_load("kept:a", lambda key: dict[str, bytes]()[key])
            assert cache.get_or_load("kept:a", lambda _: next(iter(()))) == b"old"

    await asyncio.to_thread(work)
