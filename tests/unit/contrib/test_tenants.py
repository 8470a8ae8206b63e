"""Tenants in the adapters for frameworks."""

from __future__ import annotations

import asyncio
import secrets
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import httpx
import pytest
from dogpile.cache.exception import ValidationError
from fastapi import Depends, FastAPI, Header

from cacheservice import Client, SyncClient
from cacheservice.contrib.dogpile import CacheServiceBackend
from cacheservice.contrib.fastapi import ResponseCache
from cacheservice.contrib.grpc import AsyncCacheInterceptor, CacheInterceptor
from cacheservice.errors import InvalidArgument
from clients.conformance.responses import catalog_pb2 as pb
from clients.conformance.responses.python_server import catalog
from tests.unit.client.tenancy import TENANTS, acting_for, tenant
from tests.unit.contrib.django_cache import cache_at

pytestmark = pytest.mark.slow


@pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")
async def test_django_keeps_tenants_apart_but_not_their_sessions(node: str) -> None:
    cache, session = cache_at(node, secrets.token_hex(4), tenants=TENANTS), "django.contrib.sessions.cache1"
    long = "x" * 4_000
    for name in "abc":
        with acting_for(name):
            cache.set_many({"user:1": name, "plan:1": name, session: name, long: name})
            assert await cache.aget_or_set("user:2", tenant.get) == name
            assert (sorted(cache.keys("user:*")), cache.get(long)) == (["user:1", "user:2"], name)
    with acting_for("a"):
        cache.clear()
        assert cache.get_many(["user:1", "plan:1", session]) == {"plan:1": "c", session: "c"}
    with acting_for("b"):
        assert cache.delete_pattern("user:*") == 2
    with acting_for("c"):
        assert cache.get_many(["user:1", "user:2"]) == {"user:1": "c", "user:2": "c"}
    assert cache.get_many(["user:1", session]) == {session: "c"}
    assert [cache.get_or_set("user:1", lambda: 1), await cache.aget_or_set("user:1", lambda: 2)] == [1, 2]
    with cache.lock("job", timeout=60), acting_for("a"):
        assert not cache.lock("job").acquire(blocking=False)
    for refused in (lambda: cache.set("user:1", 1), lambda: cache.delete("user:1"), cache.clear):
        with pytest.raises(InvalidArgument, match="tenant"):
            refused()


async def test_fastapi_takes_the_tenant_from_a_dependency(node: str) -> None:
    responses, calls = ResponseCache(node, namespace=secrets.token_hex(4), tenants=TENANTS, timeout=10), []

    async def authenticate(x_tenant: str = Header("")) -> None:
        tenant.set(x_tenant)

    app = FastAPI(dependencies=[Depends(authenticate)])
    app.add_middleware(responses.middleware)

    @app.get("/orders")
    @responses.cached(ttl=60, tags=["orders"], shared=True)
    async def orders() -> str:
        calls.append(tenant.get())
        return calls[-1]

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as http:

        async def ask_all() -> None:
            for name in ("a", "b", ""):
                assert (await http.get("/orders", headers={"x-tenant": name})).json() == name

        await ask_all()
        with acting_for("a"):
            await responses.invalidate_tag("orders")
        await ask_all()
        with acting_for("b"):
            await responses.invalidate("/orders")
        await ask_all()
    assert calls == ["a", "b", "", "a", "", "b", ""]


def test_sqlalchemy_removes_for_the_tenant_that_asked(node: str) -> None:
    pytest.importorskip("sqlalchemy")
    from sqlalchemy import create_engine
    from sqlalchemy.orm import Session

    from cacheservice.contrib.sqlalchemy import SessionCache

    key = f"row:{secrets.token_hex(4)}"
    with SyncClient(node, timeout=10) as plain, Session(create_engine("sqlite://")) as session:
        view = plain.with_tenants(TENANTS)
        for name in "ab":
            with acting_for(name):
                view.set(key, name.encode())
        with session.begin(), acting_for("a"):
            SessionCache(view).invalidate(session, key)
        assert [each.key for each in plain.scan("row:")] == [key.replace(":", ":@t=b:")]


def test_dogpile_does_not_ignore_tenants() -> None:
    with pytest.raises(ValidationError, match="cannot have 'tenants'"):
        CacheServiceBackend({"tenants": TENANTS})


@pytest.mark.parametrize("is_async", [False, True])
async def test_an_interceptor_takes_the_tenant_from_a_header(node: str, is_async: bool) -> None:
    item, handled = secrets.token_hex(4), []

    def handle(_request: pb.Ask, context: Any) -> pb.Answer:
        handled.append(dict(context.invocation_metadata()).get("x-tenant", ""))
        return pb.Answer(text=handled[-1])

    async def handle_async(request: pb.Ask, context: Any) -> pb.Answer:
        return handle(request, context)

    client: Any = (Client if is_async else SyncClient)(node, timeout=10)
    interceptor: Any = (AsyncCacheInterceptor if is_async else CacheInterceptor)(
        client, pb, tenant_header="X-Tenant"
    )
    server: Any = (
        grpc.aio.server(None, catalog(handle_async), [interceptor])
        if is_async
        else grpc.server(ThreadPoolExecutor(2), catalog(handle), [interceptor])
    )
    port = server.add_insecure_port("127.0.0.1:0")
    await (server.start() or asyncio.sleep(0))
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:

        async def call(method: str, *tenants: str) -> Any:
            rpc: Any = channel.unary_unary(f"/conformance.Catalog/{method}", None, pb.Answer.FromString)
            headers = [("authorization", "all"), *(("x-tenant", each) for each in tenants)]
            return (await rpc(pb.Ask(id=item).SerializeToString(), metadata=headers)).text

        for _ in range(2):
            assert [await call(method, name) for method in ("Get", "Search") for name in "ab"] == [*"abab"]
            await call("Update", "a")
        assert handled == [*"abab", "a", *"aa", "a"]
        handled.clear()
        assert [await call("Get"), await call("Get", "b", "c")] == handled == ["", "c"]
        with pytest.raises(grpc.aio.AioRpcError, match="FAILED_PRECONDITION"):
            await call("Update")
        assert len(handled) == 2
    if is_async:
        await server.stop(0)
        await interceptor.close()
        await client.close()
    else:
        server.stop(0).wait()
        interceptor.close()
        client.close()
