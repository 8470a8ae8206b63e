"""An entry that an adapter cannot read is missing for its calls."""

import secrets
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from fastapi import FastAPI

from cacheservice import SyncClient
from cacheservice.client.values.values import COMPRESSED, STORED
from cacheservice.contrib.fastapi import ResponseCache
from tests.unit.contrib.django_cache import cache_at

pytestmark = pytest.mark.slow

DAMAGED = b"\x80\xff"


@pytest.fixture
def client(node: str) -> Iterator[SyncClient]:
    with SyncClient(node, timeout=10) as opened:
        yield opened


@pytest.mark.parametrize("data", [DAMAGED, COMPRESSED + DAMAGED])
async def test_django_misses_it_in_each_call(node: str, client: SyncClient, data: bytes) -> None:
    cache, client = cache_at(node, prefix := secrets.token_hex(4)), client._view(STORED)
    client.set(stored := f"django:{prefix}:1:a", data, 600)
    assert "a" not in cache
    assert not any([await cache.ahas_key("a"), await cache.aget_many(["a"]), cache.ttl("a")])
    assert not any([cache.touch("a", 6_000), await cache.atouch("a"), cache.persist("a")])
    assert cache.add("a", 1, timeout=0)
    for change in cache.incr, cache.decr, cache.incr_version:
        with pytest.raises(ValueError, match="not found"):
            change("a")
    assert (client.get(stored), (client.lookup(stored).ttl or 0) <= 600) == (data, True)
    assert await cache.aadd("a", None)
    assert "a" in cache
    assert not cache.add("a", 1)
    with pytest.raises(TypeError):
        cache.incr("a")


def test_one_of_concurrent_adds_replaces_it(node: str, client: SyncClient) -> None:
    cache = cache_at(node, prefix := secrets.token_hex(4))
    with ThreadPoolExecutor(8) as threads:
        for key in map(str, range(20)):
            client.set(f"django:{prefix}:1:{key}", DAMAGED)
            added = list(threads.map(cache.add, [key] * 8, range(8)))
            assert [number for number in range(8) if added[number]] == [cache.get(key)]


def test_a_lock_is_no_such_entry(node: str, client: SyncClient) -> None:
    cache = cache_at(node, prefix := secrets.token_hex(4))
    for lock in cache.lock("job", timeout=600), client.lock(f"django:{prefix}:1:job", 600):
        with lock:
            assert "job" in cache
            assert not cache.add("job", 1)
            assert cache.get_or_set("job", lambda: 1) == 1
            assert cache.ttl("job")


async def test_fastapi_stores_a_response_in_its_place(node: str, client: SyncClient) -> None:
    responses = ResponseCache(node, namespace=(namespace := secrets.token_hex(4)), timeout=10)
    app, calls = FastAPI(), []
    app.add_middleware(responses.middleware)

    @app.get("/")
    @responses.cached(ttl=600)
    async def count() -> int:
        calls.append(1)
        return len(calls)

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as http:
        await http.get("/")
        [entry] = client.scan(f"{namespace}:")
        client.set(entry.key, DAMAGED)
        assert [(await http.get("/")).json() for _ in range(2)] == [2, 2]
