"""Tenants in the adapters for frameworks."""

import asyncio
import secrets
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import httpx
import pytest
from django.core.exceptions import ImproperlyConfigured
from dogpile.cache.exception import ValidationError
from fastapi import BackgroundTasks, Depends, FastAPI, Header
from fastapi.responses import StreamingResponse

from cacheservice import Client, SyncClient, Tenants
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
    cache, session = (
        cache_at(node, secrets.token_hex(4), tenants=TENANTS, tenant_sessions="shared"),
        "django.contrib.sessions.cache1",
    )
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


@pytest.mark.parametrize(
    "options", [{"tenants": TENANTS, "tenant_sessions": True}, {"tenant_sessions": "own"}]
)
def test_django_refuses_a_choice_of_sessions_that_cannot_work(options: dict[str, Any]) -> None:
    with pytest.raises(ImproperlyConfigured, match="tenant_sessions"):
        cache_at("127.0.0.1:1", **options)


def switch_tenant() -> str:
    """Returns the current tenant, and makes "b" the current one."""
    name: str = tenant.get()
    tenant.set("b")
    return name


async def test_django_keeps_the_tenant_for_which_a_call_began(node: str) -> None:
    cache = cache_at(node, secrets.token_hex(4), tenants=TENANTS)
    with acting_for("a"):
        cache.get_or_set("blocking", switch_tenant)
    with acting_for("a"):
        await cache.aget_or_set("async", switch_tenant)
    with acting_for("a"):
        keys = cache.iter_keys("*")
    with acting_for("b"):
        assert (cache.keys("*"), sorted(keys)) == ([], ["async", "blocking"])


async def test_django_refuses_each_deletion_without_a_tenant(node: str) -> None:
    cache = cache_at(node, secrets.token_hex(4), tenants=TENANTS)
    cache.set("plan:1", 1)
    with cache.lock("job", timeout=600):
        for delete in (
            lambda: cache.delete_many(["plan:1", "job", "user:1"]),
            lambda: cache.delete_pattern("user:*"),
            lambda: cache.touch("user:1", 0),
            lambda: cache.set("user:1", 1, 0),
            lambda: cache.delete("template.cache.part.1"),
        ):
            with pytest.raises(InvalidArgument, match="tenant"):
                delete()
    for call in cache.adelete("user:1"), cache.adelete_many(["user:1"]), cache.aclear():
        with pytest.raises(InvalidArgument, match="tenant"):
            await call
    assert cache.get("plan:1") == 1
    with pytest.raises(InvalidArgument, match="'waffle:all' begins with no prefix in `shared`"):
        cache.delete("waffle:all")


@pytest.mark.parametrize("name", ["a", None])
async def test_django_finds_and_frees_a_shared_lock_but_no_other_shared_entry(node: str, name: Any) -> None:
    plain = cache_at(node, prefix := secrets.token_hex(4))
    cache = cache_at(node, prefix, tenants=TENANTS)
    with acting_for(name):
        assert all(cache.lock(key).acquire(blocking=False) for key in "xyz")
        assert ["x" in cache, await cache.ahas_key("y"), await cache.adelete("x")] == [True] * 3
        await cache.adelete_many("yz")
        assert not any(key in cache or cache.lock(key).locked() for key in "xyz")
    plain.set("x", "of another site")
    with acting_for("a"):
        assert ["x" in cache, cache.delete("x"), "x" in plain] == [False, False, True]


async def test_fastapi_keeps_the_tenant_for_which_a_request_began(node: str) -> None:
    responses, calls = ResponseCache(node, namespace=secrets.token_hex(4), tenants=TENANTS, timeout=10), []

    async def authenticate(x_tenant: str = Header("")) -> None:
        tenant.set(x_tenant)

    app = FastAPI(dependencies=[Depends(authenticate)])
    app.add_middleware(responses.middleware)

    @app.get("/orders")
    @responses.cached(ttl=600, shared=True, tags=["orders"])
    async def orders(tasks: BackgroundTasks, is_stream: bool = False) -> Any:
        calls.append(switch_tenant())
        tasks.add_task(tenant.set, None)
        return StreamingResponse([f'"{calls[-1]}"']) if is_stream else calls[-1]

    @app.post("/orders")
    async def order(tasks: BackgroundTasks) -> None:
        tasks.add_task(responses.invalidate_tag, "orders")

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as http:
        for url in "/orders", "/orders?is_stream=1":
            assert [(await http.get(url, headers={"x-tenant": name})).json() for name in "abab"] == [*"abab"]
        assert calls == [*"ab", *"abab"]
        await http.post("/orders", headers={"x-tenant": "a"})
        assert [(await http.get("/orders", headers={"x-tenant": name})).json() for name in "ab"] == [*"ab"]
        assert calls[6:] == ["a"]
        with pytest.raises(InvalidArgument, match="tenant"):
            await http.post("/orders")
    with acting_for(None), pytest.raises(InvalidArgument, match="tenant"):
        await responses.invalidate("/orders")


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
        return str(calls[-1])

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


def test_sqlalchemy_stores_for_the_tenant_that_began_and_needs_one_to_remove(node: str) -> None:
    pytest.importorskip("sqlalchemy")
    from sqlalchemy import create_engine, text
    from sqlalchemy.orm import Session

    from cacheservice.contrib.sqlalchemy import SessionCache

    namespace, engine = secrets.token_hex(4), create_engine("sqlite://")
    with SyncClient(node, timeout=10) as plain, Session(engine) as session:
        cache = SessionCache(plain.with_tenants(TENANTS))

        @cache.cached(namespace + ":{number}")
        def owner(session: Session, number: int) -> str:
            session.execute(text("SELECT :number"), {"number": number})
            return switch_tenant()

        with acting_for("a"):
            owner(session, 1)
        session.execute(text("CREATE TABLE written (id INTEGER)"))
        with acting_for("a"):
            owner(session, 2)
        with acting_for("b"):
            session.commit()
        assert {each.key.split(":")[1] for each in plain.scan(f"{namespace}:")} == {"@t=a"}
        for keys, tags in (["user:1"], []), ([], ["users"]):
            with pytest.raises(InvalidArgument, match="tenant"):
                cache.invalidate(session, *keys, tags=tags)
    engine.dispose()


def test_write_behind_saves_for_the_tenant_that_wrote_and_needs_one_to_discard(node: str) -> None:
    key, saved = f"{secrets.token_hex(4)}:1", []

    def save(values: Mapping[str, bytes]) -> None:
        saved.append((switch_tenant(), values[key]))

    with SyncClient(node, timeout=10) as plain, plain.with_tenants(TENANTS).write_behind(save) as queue:
        for name in "ac":
            with acting_for(name):
                queue.set(key, name.encode())
        with pytest.raises(InvalidArgument, match="tenant"):
            queue.discard(key)
    assert saved == [("a", b"a"), ("c", b"c")]


def test_an_interceptor_keeps_the_tenant_for_which_a_call_began(node: str) -> None:
    item, handled = secrets.token_hex(4), []
    current = ["a"]

    def handle(_request: pb.Ask, _context: Any) -> pb.Answer:
        handled.append(current[0])
        current[0] = "b"
        return pb.Answer(text=handled[-1])

    with SyncClient(node, timeout=10) as client:
        interceptor = CacheInterceptor(client.with_tenants(Tenants(lambda: current[0])), pb)
        server = grpc.server(ThreadPoolExecutor(2), catalog(handle), [interceptor])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:

            def call(method: str, name: str) -> Any:
                rpc: Any = channel.unary_unary(f"/conformance.Catalog/{method}", None, pb.Answer.FromString)
                current[0] = name
                return rpc(pb.Ask(id=item).SerializeToString(), metadata=[("authorization", "all")]).text

            assert [call("Get", name) for name in "abab"] == [*"abab"]
            call("Update", "a")
            assert [call("Get", name) for name in "ab"] == [*"ab"]
            with pytest.raises(grpc.RpcError, match="FAILED_PRECONDITION"):
                call("Update", "")
        server.stop(0).wait()
        interceptor.close()
    assert handled == [*"ab", "a", "a"]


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
