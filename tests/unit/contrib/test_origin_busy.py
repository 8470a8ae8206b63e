"""What the adapters do while their origin has no free permit."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import httpx
import pytest
from django.conf import settings
from django.http import HttpRequest, HttpResponse
from fastapi import FastAPI, Response

from cacheservice.client.loading.load import enclosing_loads
from cacheservice.contrib.django import CacheServiceCache, OriginBusyMiddleware
from cacheservice.contrib.fastapi import ResponseCache, origin_busy_handler
from cacheservice.contrib.shared import failed_writes
from cacheservice.errors import OriginBusy
from tests.unit.contrib.conftest import open_circuit
from tests.unit.contrib.django_cache import cache_at
from tests.waiting import until


@pytest.fixture(scope="module")
def cache(node: str) -> Iterator[CacheServiceCache]:
    """A cache whose only permit is taken, and whose callers do not wait."""
    cache, began, may_end = cache_at(node, namespace="single", wait=0), Event(), Event()

    def load() -> None:
        began.set()
        may_end.wait()

    with ThreadPoolExecutor() as threads:
        threads.submit(cache.get_or_set, "slow", load)
        began.wait()
        yield cache
        may_end.set()


def test_django_answers_with_503(cache: CacheServiceCache) -> None:
    if not settings.configured:
        settings.configure()
    with pytest.raises(OriginBusy, match="max_concurrent_loads") as refused:
        cache.get_or_set("a", pytest.fail)
    middleware = OriginBusyMiddleware(lambda _: HttpResponse())
    response = middleware.process_exception(HttpRequest(), refused.value)
    assert response is not None
    assert (response.status_code, response["Retry-After"]) == (503, "1")
    assert middleware.process_exception(HttpRequest(), KeyError()) is None


def test_a_constant_default_needs_no_permit(cache: CacheServiceCache) -> None:
    assert (cache.get_or_set("visits", 0), cache.get("visits")) == (0, 0)


def test_the_key_of_a_failed_write_needs_a_permit_too(
    cache: CacheServiceCache, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failed_writes, "RETRY_SECONDS", 3_600)
    with open_circuit(cache):
        cache.delete("b")
    with pytest.raises(OriginBusy):
        cache.get_or_set("b", pytest.fail)


@pytest.mark.parametrize("path", ["/route", "/function"])
async def test_fastapi_answers_with_503(node: str, cache: CacheServiceCache, path: str) -> None:
    app, responses = FastAPI(), ResponseCache(node, namespace="single", wait=0, timeout=10)
    app.add_middleware(responses.middleware)
    app.add_exception_handler(OriginBusy, origin_busy_handler)

    @app.get("/route")
    @responses.cached(ttl=60)
    async def route() -> str:
        return "loaded"

    @app.get("/function")
    async def function() -> None:
        await cache.aget_or_set("c", list)

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as browser:
        response = await browser.get(path)
    assert (response.status_code, response.headers["retry-after"]) == (503, "1")


async def test_a_route_whose_response_cannot_be_cached_needs_a_permit_too(node: str) -> None:
    app, responses = FastAPI(), ResponseCache(node, namespace="passing", wait=0, timeout=10)
    app.add_middleware(responses.middleware)
    began, may_end = asyncio.Event(), asyncio.Event()

    @app.get("/")
    @responses.cached(ttl=60)
    async def route() -> Response:
        if not began.is_set():
            began.set()
            await may_end.wait()
        return Response(status_code=404)

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as browser:
        began.set()
        await browser.get("/")
        await until(lambda: responses._shared._host.loads.backend.host.known_topology().origins)
        began.clear()
        slow = asyncio.create_task(browser.get("/"))
        await began.wait()
        refused = await browser.get("/")
        may_end.set()
        assert ((await slow).status_code, refused.status_code) == (404, 503)


@pytest.mark.parametrize("key", ["c", "c" * 4_000], ids=["short", "longest"])
@pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")
def test_the_key_of_a_failed_write_is_loaded_within_its_prefix(
    node: str, monkeypatch: pytest.MonkeyPatch, key: str
) -> None:
    monkeypatch.setattr(failed_writes, "RETRY_SECONDS", 3_600)
    cache = cache_at(node)
    usual = cache.get_or_set(key, lambda: enclosing_loads()[0].key)
    with open_circuit(cache):
        cache.delete(key)

    def load() -> str:
        outage.undo()
        return enclosing_loads()[0].key

    with monkeypatch.context() as outage:
        outage.setattr(failed_writes.FailedWrites, "settle", lambda *_: False)
        throwaway = cache.get_or_set(key, load)
    assert throwaway != usual
    assert cache.get(key) is None
    assert str(throwaway).startswith(str(usual)[:1_000])
