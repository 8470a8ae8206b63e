"""Each integration serves copies, by the namespace's setting or by one option."""

import asyncio
import secrets
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import grpc
import pytest

from cacheservice import Client, NearCache, SyncClient
from cacheservice.contrib.grpc import AsyncCacheInterceptor, CacheInterceptor
from cacheservice.testing import wait_until
from clients.conformance.responses import catalog_pb2 as pb
from clients.conformance.responses.python_server import catalog
from clients.conformance.responses.vectors import public

pytest.importorskip("django")
pytest.importorskip("fastapi")

import httpx
from django.core.exceptions import ImproperlyConfigured
from fastapi import FastAPI

from cacheservice.contrib.django import CacheServiceCache
from cacheservice.contrib.fastapi import ResponseCache
from tests.unit.contrib.django_cache import cache_at

WAYS = pytest.mark.parametrize(
    ("namespace", "options"),
    [("exact", {}), ("asked", {"near_cache": NearCache()})],
    ids=["setting", "option"],
)


def until_local(client, read):
    """Returns the result of a read that a copy has served, and that was not the one to fetch it."""
    served = []

    def is_local():
        before, result = client.near_cache_stats.hits, read()
        if client.near_cache_stats.hits > before:
            served.append(result)
        return len(served) > 1

    wait_until(is_local, "a copy serves the read")
    return served[-1]


@WAYS
def test_each_caller_of_a_cached_function_gets_a_value_of_its_own(node, namespace, options):
    loads = count()
    with SyncClient(node, timeout=10, **options) as cache:

        @cache.cached(namespace + ":{_name}", ttl=600)
        def row(_name: str) -> list[int]:
            return [next(loads)]

        name = secrets.token_hex(8)
        until_local(cache, lambda: row(name)).append(7)
        assert row(name) == [0]
        row.invalidate(name)
        assert row(name) == [1]


@WAYS
def test_django(node, namespace, options):
    cache = cache_at(node, secrets.token_hex(8), namespace=namespace, **options)
    cache.set("a", [1])
    until_local(cache._shared.client, lambda: cache.get("a")).append(2)
    assert until_local(cache._shared.client, lambda: cache.get_or_set("a", list)) == [1]
    cache.clear()
    assert cache.get("a") is None


@pytest.mark.parametrize("key_function", [None, lambda key, prefix, version: f"{version}/{prefix}/{key}"])
def test_the_prefixes_of_django_are_those_of_the_sites_keys(node, key_function):
    settings = {
        "KEY_PREFIX": secrets.token_hex(8),
        "KEY_FUNCTION": key_function,
        "VERSION": 3,
        "OPTIONS": {"timeout": 10, "near_cache": NearCache(prefixes=("menu:",))},
    }
    cache = CacheServiceCache(node, settings)
    client = cache._shared.client
    cache.set_many({"menu:top": 1, "cart:1": 2})
    assert until_local(client, lambda: cache.get("menu:top")) == 1
    assert [cache.get("cart:1") for _ in range(5)] == [2] * 5
    assert client.near_cache_stats.copies == 1
    assert CacheServiceCache(node, settings)._shared.client is client


def test_prefixes_are_refused_with_a_key_function_that_hides_them(node):
    options = {"near_cache": NearCache(prefixes=("menu:",))}
    with pytest.raises(ImproperlyConfigured, match="KEY_FUNCTION"):
        CacheServiceCache(
            node, {"KEY_FUNCTION": lambda key, *_: key.encode().hex() + "!", "OPTIONS": options}
        )


@WAYS
def test_fastapi(node, namespace, options):
    responses, app, loads = (
        ResponseCache(node, namespace=namespace, timeout=10, **options),
        FastAPI(),
        count(),
    )
    app.add_middleware(responses.middleware)
    path = f"/{secrets.token_hex(8)}"

    @app.get(path)
    @responses.cached(ttl=600)
    async def page():
        return next(loads)

    async def get():
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as browser:
            return (await browser.get(path)).json()

    assert until_local(responses._shared.client, lambda: asyncio.run(get())) == 0
    assert asyncio.run(responses.invalidate(path))
    assert asyncio.run(get()) == 1


def served(namespace, is_async=False):
    loads, request = count(), pb.Ask(id=secrets.token_hex(8)).SerializeToString()
    policies = {"conformance.Catalog.Plain": public(namespace + ":{*}")}

    def call(port):
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
            return channel.unary_unary("/conformance.Catalog/Plain", None, pb.Answer.FromString)(request).text

    def handler(*_):
        return pb.Answer(text=str(next(loads)))

    async def async_handler(*_):
        return handler()

    return catalog(async_handler if is_async else handler), policies, call


@WAYS
def test_the_interceptor(node, namespace, options):
    handlers, policies, call = served(namespace)
    with SyncClient(node, timeout=10, **options) as cache, ThreadPoolExecutor(2) as pool:
        server = grpc.server(pool, handlers, [CacheInterceptor(cache, pb, policies=policies)])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        assert until_local(cache, lambda: call(port)) == "0"
        server.stop(0).wait()


@WAYS
@pytest.mark.parametrize("is_async", [False, True], ids=["threads", "tasks"])
async def test_the_interceptor_of_an_async_server(node, namespace, options, is_async):
    handlers, policies, call = served(namespace, is_async)
    async with Client(node, timeout=10, **options) as cache:
        interceptor = AsyncCacheInterceptor(cache, pb, policies=policies)
        server = grpc.aio.server(None, handlers, [interceptor])
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        client = cache if is_async else interceptor._threads._client
        assert await asyncio.to_thread(until_local, client, lambda: call(port)) == "0"
        await server.stop(0)
        await interceptor.close()
