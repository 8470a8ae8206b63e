from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial, wraps
from types import SimpleNamespace
from typing import Annotated, Any, cast
from urllib.parse import unquote

import pytest

from tests.unit.client.origin import waiting_calls
from tests.waiting import until

pytest.importorskip("fastapi")
pytest.importorskip("httpx")

import httpx
from fastapi import (
    APIRouter,
    BackgroundTasks,
    Depends,
    FastAPI,
    Header,
    HTTPException,
    Request,
    Response,
    WebSocket,
)
from fastapi.responses import StreamingResponse
from fastapi.routing import APIRoute
from fastapi.security import APIKeyHeader
from pydantic import BaseModel, Field
from starlette.applications import Starlette
from starlette.responses import JSONResponse, PlainTextResponse
from starlette.routing import Route

from cacheservice.contrib.fastapi import INCIDENTAL_HEADERS, ResponseCache
from tests.unit.contrib.conftest import NOBODY

REFUSED = "refused"
CALLERS = 10


class Product(BaseModel):
    id: int
    call: int


class Options(BaseModel):
    unit_system: str
    renamed: str = Field(validation_alias="x-unit")


class Verbatim(BaseModel):
    as_is: str


def verbatim_of(headers: Annotated[Verbatim, Header(convert_underscores=False)]) -> Verbatim:
    return headers


def user_of(x_user: str = Header()) -> str:
    return x_user


class Shop:
    """An application whose routes count their calls."""

    def __init__(self, responses: ResponseCache) -> None:
        self.responses = responses
        self.calls: list[str] = []
        self.fails = False
        self.may_go_on = asyncio.Event()
        self.app = FastAPI()
        self.app.add_middleware(responses.middleware)
        cached = responses.cached

        def signed_in(x_api_key: str = Header("")) -> None:
            if x_api_key == REFUSED:
                raise HTTPException(403)

        @self.app.get("/products/{product_id}", dependencies=[Depends(signed_in)])
        @cached(ttl=60, tags=["product:{product_id}"])
        async def product(product_id: int, currency: str = "EUR") -> Product:
            return Product(id=product_id, call=self.called(currency))

        @self.app.get("/sync")
        @cached(ttl=60)
        def sync() -> int:
            return self.called("sync")

        @self.app.get("/slow")
        @cached(ttl=60)
        async def slow() -> int:
            await asyncio.sleep(0.05)
            return self.called("slow")

        @self.app.get("/greeting")
        @cached(ttl=60, vary=["Accept-Language"])
        async def greeting(request: Request) -> str:
            return f"{request.headers.get('accept-language')} {self.called('greeting')}"

        @self.app.get("/tenant")
        @cached(ttl=60)
        async def tenant(
            options: Annotated[Options, Header()],
            verbatim: Annotated[Verbatim, Depends(verbatim_of)],
            shop: str = Header(alias="X-Shop"),
            user: str = Depends(user_of),
            key: str = Depends(APIKeyHeader(name="X-Key")),
        ) -> str:
            headers = [options.unit_system, options.renamed, verbatim.as_is, shop, user, key]
            return " ".join([*headers, str(self.called("tenant"))])

        @self.app.get("/mine")
        @cached(ttl=60, vary=["Authorization"])
        async def mine(authorization: str = Header("")) -> str:
            return f"{authorization} {self.called('mine')}"

        @self.app.get("/news")
        @cached(ttl=60, shared=True, max_age=30)
        async def news(response: Response) -> int:
            response.set_cookie("seen", "yes")
            return self.called("news")

        @self.app.get("/private/{kind}")
        @cached(ttl=60)
        async def private(kind: str, response: Response) -> int:
            headers = {"cookie": ("set-cookie", "a=b"), "vary": ("vary", "*"), "none": ("x", "y")}
            name, value = headers.get(kind, ("cache-control", kind))
            response.headers[name] = value
            response.status_code = 404 if kind == "none" else 200
            return self.called(kind)

        @self.app.get("/stream")
        @cached(ttl=60)
        async def stream() -> StreamingResponse:
            async def forever() -> AsyncIterator[bytes]:
                for number in range(3):
                    yield b"%d" % number

            self.called("stream")
            return StreamingResponse(forever())

        @self.app.get("/fragile/{failure}")
        @cached(ttl=timedelta(seconds=0.05), stale_if_error=60)
        async def fragile(failure: str) -> int:
            if self.fails:
                raise HTTPException(503) if failure == "status" else ConnectionError("no database")
            return self.called("fragile")

        @self.app.get("/stuck-once")
        @cached(ttl=60)
        async def stuck_once() -> int:
            call = self.called("stuck")
            if call == 1:
                await self.may_go_on.wait()
            return call

        @self.app.get("/down")
        @cached(ttl=60)
        async def down() -> None:
            self.called("down")
            await self.may_go_on.wait()
            raise HTTPException(503, "no database")

        @self.app.get("/page")
        async def page() -> str:
            return f"a page with {await product(7)}"

        router = APIRouter(dependencies=[Depends(signed_in), Depends(responses.dependency(ttl=60))])

        @router.get("/routed/{number}")
        async def routed(number: int) -> int:
            return self.called("routed") + number

        self.app.include_router(router)

    def called(self, name: str) -> int:
        self.calls.append(name)
        return self.calls.count(name)


_namespaces: Iterator[str] = (f"http{number}" for number in range(1_000))


@pytest.fixture
def shop(node: str) -> Shop:
    return Shop(ResponseCache(node, namespace=next(_namespaces), timeout=10))


def client_of(app: Any, **headers: str) -> httpx.AsyncClient:
    transport = httpx.ASGITransport(app)
    return httpx.AsyncClient(transport=transport, base_url="http://shop", headers=headers)


async def test_a_response_is_made_once_and_comes_back_whole(shop: Shop) -> None:
    async with client_of(shop.app) as client:
        first, second = [await client.get("/products/7") for _ in range(2)]
        other = await client.get("/products/7", params={"currency": "USD"})
    assert first.json() == second.json() == {"id": 7, "call": 1}
    assert first.headers["cache-status"] == "cacheservice; fwd=miss; stored"
    assert second.headers["cache-status"] == "cacheservice; hit"
    assert second.headers["content-type"] == "application/json"
    assert second.headers["cache-control"] == first.headers["cache-control"] == "private, max-age=0"
    assert "age" in second.headers
    assert "age" not in first.headers
    assert shop.calls == ["EUR", "USD"]
    assert other.headers["etag"] == first.headers["etag"]


async def test_a_browser_that_has_it_gets_a_304(shop: Shop) -> None:
    async with client_of(shop.app) as client:
        etag = (await client.get("/products/7")).headers["etag"]
        same = await client.get(
            "/products/7", headers={"if-none-match": f'"other", {etag.removeprefix("W/")}'}
        )
        changed = await client.get("/products/7", headers={"if-none-match": '"other"'})
    assert (same.status_code, same.content, same.headers["etag"]) == (304, b"", etag)
    assert "max-age" in same.headers["cache-control"]
    assert "content-type" not in same.headers
    assert changed.status_code == 200


async def test_one_request_in_all_processes_makes_a_response(shop: Shop, node: str) -> None:
    elsewhere = Shop(ResponseCache(node, namespace=shop.responses._namespace, timeout=9))
    async with client_of(shop.app) as client, client_of(elsewhere.app) as other:
        found = await asyncio.gather(*(each.get("/slow") for each in [client, other] * 10))
    assert [response.json() for response in found] == [1] * 20
    assert len(shop.calls + elsewhere.calls) == 1


async def test_an_invalidated_response_is_computed_again(shop: Shop) -> None:
    async with client_of(shop.app) as client:
        for invalidate, what in [
            (shop.responses.invalidate_tag, "product:7"),
            (shop.responses.invalidate, "/products/7"),
        ]:
            before = (await client.get("/products/7")).json()["call"]
            await client.get("/products/77")
            calls = len(shop.calls)
            await invalidate(what)
            assert (await client.get("/products/7")).json()["call"] > before
            await client.get("/products/77")
            assert len(shop.calls) == calls + 1


async def test_a_request_that_identifies_its_caller_bypasses_the_cache(shop: Shop) -> None:
    for header in ({"authorization": "Ada"}, {"cookie": "session=1"}):
        async with client_of(shop.app, **header) as client:
            assert (await client.get("/sync")).json() < (await client.get("/sync")).json()
    async with client_of(shop.app) as client:
        assert (await client.get("/sync")).json() == (await client.get("/sync")).json() == 5


async def test_responses_vary_by_request_header(shop: Shop) -> None:
    async with client_of(shop.app) as client:
        for path, header in [("/greeting", "accept-language"), ("/mine", "authorization")]:
            found = [await client.get(path, headers={header: value}) for value in ("a", "b", "a")]
            assert [response.json() for response in found] == ["a 1", "b 2", "a 1"]
            assert header in found[0].headers["vary"].split(", ")
    assert found[0].headers["cache-control"].startswith("private")


async def test_a_header_that_the_route_reads_has_responses_of_its_own(shop: Shop) -> None:
    plain = {"unit-system": "si", "x-unit": "m", "as_is": "no", "x-shop": "1", "x-user": "ada", "x-key": "k"}
    async with client_of(shop.app) as client:
        for _ in range(2):
            assert (await client.get("/tenant", headers=plain)).json() == "si m no 1 ada k 1"
        for calls, header in enumerate(plain, 2):
            changed = plain | {header: "other"}
            answer = await client.get("/tenant", headers=changed)
            assert answer.json().split() == [*changed.values(), str(calls)]
            assert answer.headers["vary"] == "*", "a model of headers gets them all"


async def test_the_cookie_of_a_shared_response_reaches_only_its_first_caller(shop: Shop) -> None:
    found = []
    for who in ("Ada", "Grace"):
        async with client_of(shop.app, cookie=who) as client:
            found.append(await client.get("/news"))
    assert [response.json() for response in found] == [1, 1]
    assert ["set-cookie" in response.headers for response in found] == [True, False]
    assert found[0].headers["cache-control"] == "private, max-age=30"


@pytest.mark.parametrize("kind", ["cookie", "vary", "none", "no-store", "private", 'private="x"'])
async def test_a_private_response_is_not_cached(shop: Shop, kind: str) -> None:
    async with client_of(shop.app) as client:
        found = await asyncio.gather(*(client.get(f"/private/{kind}") for _ in range(5)))
        assert sorted(response.json() for response in found) == [1, 2, 3, 4, 5]
        assert (await client.get(f"/private/{kind}")).json() == 6
    assert any("detail=" in response.headers.get("cache-status", "") for response in found)


async def test_dependencies_decide_before_the_cache_does(shop: Shop) -> None:
    async with client_of(shop.app) as client:
        assert (await client.get("/products/7")).status_code == 200
        assert (await client.get("/products/7", headers={"x-api-key": REFUSED})).status_code == 403


async def test_streams_pass_through(shop: Shop) -> None:
    async with client_of(shop.app) as client:
        assert [(await client.get("/stream")).text for _ in range(2)] == ["012", "012"]


@pytest.mark.parametrize("failure", ["status", "exception"])
async def test_an_old_response_instead_of_an_error(shop: Shop, failure: str) -> None:
    async with client_of(shop.app) as client:
        assert (await client.get(f"/fragile/{failure}")).json() == 1
        await asyncio.sleep(0.06)
        shop.fails = True
        response = await client.get(f"/fragile/{failure}")
    assert (response.status_code, response.json()) == (200, 1)
    assert "fwd=stale" in response.headers["cache-status"]


async def test_a_request_that_waits_for_a_failing_route_gets_its_error(
    node: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, waiting = Shop(ResponseCache(node, namespace="quick", timeout=10)), waiting_calls(monkeypatch)
    async with client_of(shop.app) as client:
        requests = asyncio.gather(*(client.get("/down") for _ in range(CALLERS)))
        await until(lambda: len(waiting) >= CALLERS - 1)
        shop.may_go_on.set()
        found = await requests
    assert [(response.status_code, response.json()) for response in found] == [
        (503, {"detail": "no database"})
    ] * CALLERS
    assert shop.calls == ["down"] * CALLERS


async def test_no_process_calls_a_route_that_keeps_failing_slowly(node: str) -> None:
    shops = [Shop(ResponseCache(node, namespace="slow", timeout=timeout)) for timeout in (10, 11)]
    for shop in shops:
        shop.may_go_on.set()
        async with client_of(shop.app) as client:
            assert [(await client.get("/down")).status_code for _ in range(3)] == [503] * 3
    assert [shop.calls for shop in shops] == [["down"] * 2, []]


async def test_an_abandoned_request_leaves_the_response_to_the_next(shop: Shop) -> None:
    async with client_of(shop.app) as client:
        first = asyncio.create_task(client.get("/stuck-once"))
        await until(lambda: shop.calls)
        second = asyncio.create_task(client.get("/stuck-once"))
        first.cancel()
        assert (await asyncio.wait_for(second, 10)).json() == 2


async def test_a_dependency_caches_all_routes_of_a_router(shop: Shop) -> None:
    async with client_of(shop.app) as client:
        found = [(await client.get("/routed/1")) for _ in range(2)]
        assert [response.json() for response in found] == [2, 2]
        assert found[1].headers["cache-status"] == "cacheservice; hit"
        assert (await client.get("/routed/1", headers={"x-api-key": REFUSED})).status_code == 403
    assert shop.calls == ["routed"]


async def test_functions_that_are_called_by_other_routes_are_not_cached_as_those(shop: Shop) -> None:
    async with client_of(shop.app) as client:
        assert (await client.get("/page")).json() == "a page with id=7 call=1"
        assert (await client.get("/page")).json() == "a page with id=7 call=2"


def test_wrong_arguments_are_refused() -> None:
    responses = ResponseCache(NOBODY)
    with pytest.raises(TypeError, match="tags"):
        responses.cached(ttl=60, tags="product")
    with pytest.raises(TypeError, match="vary"):
        responses.cached(ttl=60, vary="Accept-Language")
    with pytest.raises(ValueError, match="vary must be names of headers"):
        responses.cached(ttl=60, vary=["*"])
    with pytest.raises(ValueError, match="tags must name"):
        responses.cached(ttl=60, tags=["product:{}"])
    with pytest.raises(ValueError, match="shared=True"):
        ResponseCache(NOBODY, ignore_headers=["Cookie"])


async def test_routes_respond_without_a_cache() -> None:
    shop = Shop(ResponseCache(NOBODY, timeout=0.2))
    async with client_of(shop.app) as client:
        assert (await client.get("/products/7")).json() == {"id": 7, "call": 1}
        assert (await client.get("/private/cookie")).json() == 1


async def test_plain_starlette_routes_are_cached(node: str) -> None:
    responses = ResponseCache(node, namespace=next(_namespaces), timeout=10)
    calls = []

    @responses.cached(ttl=60, tags=["page:{name}"])
    async def page(request: Request) -> JSONResponse:
        calls.append(1)
        return JSONResponse({request.path_params["name"]: len(calls)})

    @responses.cached(ttl=60)
    def plain(_: Request) -> PlainTextResponse:
        return PlainTextResponse("plain")

    app = Starlette(routes=[Route("/pages/{name}", page), Route("/plain", plain)])
    async with client_of(app) as client:
        with pytest.raises(RuntimeError, match="add_middleware"):
            await client.get("/plain")
    app = Starlette(routes=app.routes)
    app.add_middleware(responses.middleware)
    async with client_of(app) as client:
        assert [(await client.get("/pages/a")).json() for _ in range(2)] == [{"a": 1}] * 2
        assert (await client.head("/pages/a")).headers["content-length"] == "7"
        assert (await client.get("/plain")).text == "plain"


@pytest.fixture
def responses(node: str) -> ResponseCache:
    return ResponseCache(node, namespace=next(_namespaces), timeout=10)


@pytest.fixture
def app(responses: ResponseCache) -> FastAPI:
    app = FastAPI()
    app.add_middleware(responses.middleware)
    return app


def status_of(response: httpx.Response) -> str:
    return response.headers["cache-status"].removeprefix("cacheservice; ")


async def statuses(app: Any, path: str, *headers: dict[str, str]) -> list[str]:
    """Gets the path once with each set of headers."""
    async with client_of(app) as client:
        return [status_of(await client.get(path, headers=each)) for each in headers]


STORED = "fwd=miss; stored"


async def test_ignored_headers_of_browsers_and_proxies_do_not_prevent_hits(node: str) -> None:
    shop = Shop(
        ResponseCache(node, namespace=next(_namespaces), ignore_headers=INCIDENTAL_HEADERS, timeout=10)
    )
    first = {"user-agent": "a", "x-request-id": "1", "x-forwarded-for": "10.0.0.1"}
    second = {"user-agent": "b", "x-request-id": "2", "referer": "http://elsewhere"}
    assert await statuses(shop.app, "/products/7", first, second, {"x-tenant": "a"}) == [
        STORED,
        "hit",
        STORED,
    ]


async def test_a_request_id_keeps_the_cache_out_until_it_is_ignored(
    node: str, caplog: pytest.LogCaptureFixture
) -> None:
    found = []
    for ignored in ([], ["X-Request-ID"]):
        responses = ResponseCache(node, namespace=next(_namespaces), ignore_headers=ignored, timeout=10)
        app = FastAPI()
        app.add_middleware(responses.middleware)

        @app.get("/logged")
        @responses.cached(ttl=60)
        async def logged(x_request_id: str = Header()) -> None: ...

        found.append(await statuses(app, "/logged", {"x-request-id": "1"}, {"x-request-id": "2"}))
    assert found == [['fwd=bypass; detail="the request has the header x-request-id"'] * 2, [STORED, "hit"]]
    assert caplog.text.count("ignore_headers=['x-request-id']") == 1


@pytest.mark.parametrize(
    ("first", "second", "is_hit"),
    [
        ("a=1&b=2", "b=2&a=1", True),
        ("a=1&a=2", "a=2&a=1", False),
        ("a=1&%61=2", "%61=2&a=1", False),
        ("a=%FE", "a=%FF", False),
        ("a", "a=", False),
    ],
)
async def test_only_the_order_of_different_parameters_is_ignored(
    shop: Shop, first: str, second: str, is_hit: bool
) -> None:
    async with client_of(shop.app) as client:
        await client.get(f"/sync?{first}")
        assert (status_of(await client.get(f"/sync?{second}")) == "hit") == is_hit


async def test_a_request_with_a_body_bypasses_the_cache(app: FastAPI, responses: ResponseCache) -> None:
    @app.get("/search")
    @responses.cached(ttl=60, shared=True)
    async def search(request: Request) -> str:
        return (await request.body()).decode()

    async with client_of(app) as client:
        for body in ("", "tea", "coffee", ""):
            response = await client.request("GET", "/search", content=body)
            assert (response.json(), "body" in status_of(response) or "earlier" in status_of(response)) == (
                body,
                True,
            )


@pytest.mark.parametrize("by_dependency", [False, True])
async def test_all_dependencies_run_on_a_hit_and_add_their_own_headers(
    app: FastAPI, responses: ResponseCache, by_dependency: bool
) -> None:
    finished: list[str] = []

    async def session(
        response: Response, tasks: BackgroundTasks, x_user: str = Header()
    ) -> AsyncIterator[None]:
        if x_user == REFUSED:
            raise HTTPException(403)
        if x_user == "ada":
            response.headers["x-admin"] = "yes"
        response.set_cookie("token", x_user)
        tasks.add_task(finished.append, f"task of {x_user}")
        yield
        finished.append(f"commit of {x_user}")

    async def catalogue(_: None = Depends(session)) -> list[str]:
        return ["tea"]

    if by_dependency:
        app.get("/catalogue", dependencies=[Depends(responses.dependency(ttl=60, shared=True))])(catalogue)
    else:
        app.get("/catalogue")(responses.cached(ttl=60, shared=True)(catalogue))
    async with client_of(app) as client:
        ada, bob, refused = [
            await client.get("/catalogue", headers={"x-user": who}) for who in ("ada", "bob", REFUSED)
        ]
        again = await client.get(
            "/catalogue", headers={"x-user": "eve", "if-none-match": bob.headers["etag"]}
        )
    assert (status_of(bob), refused.status_code, again.status_code) == ("hit", 403, 304)
    assert [response.cookies["token"] for response in (ada, bob, again)] == ["ada", "bob", "eve"]
    assert ["x-admin" in response.headers for response in (ada, bob)] == [True, False]
    assert sorted(finished) == [
        f"{step} of {who}" for step in ("commit", "task") for who in ("ada", "bob", "eve")
    ]


async def test_a_decorator_that_checks_access_is_never_skipped(
    app: FastAPI, responses: ResponseCache
) -> None:
    def guarded(function: Any) -> Any:
        @wraps(function)
        async def check(**arguments: Any) -> Any:
            if arguments["x_user"] == REFUSED:
                raise HTTPException(403)
            return await function(**arguments)

        return check

    async def secret(x_user: str = Header()) -> str:
        assert x_user
        return "secret"

    app.get("/below")(guarded(responses.cached(ttl=60, shared=True)(secret)))
    app.get("/router", dependencies=[Depends(responses.dependency(ttl=60, shared=True))])(guarded(secret))
    async with client_of(app) as client:
        for path in ("/below", "/router"):
            found = [await client.get(path, headers={"x-user": who}) for who in ("ada", REFUSED)]
            assert [response.status_code for response in found] == [200, 403]


async def test_a_cookie_of_middleware_keeps_a_response_out_of_the_cache(
    app: FastAPI, responses: ResponseCache
) -> None:
    @app.middleware("http")
    async def sessions(request: Request, call_next: Any) -> Any:
        response = await call_next(request)
        response.set_cookie("cart", request.state.cart)
        return response

    carts = map(str, range(10))

    @app.get("/cart")
    @responses.cached(ttl=60)
    async def cart(request: Request) -> str:
        request.state.cart = next(carts)
        return str(request.state.cart)

    for number in "0123":
        async with client_of(app) as client:
            assert (await client.get("/cart")).json() == number


async def test_a_mounted_application_does_not_guess_what_its_parent_does(
    app: FastAPI, responses: ResponseCache
) -> None:
    @app.get("/page")
    @responses.cached(ttl=60)
    async def page() -> None: ...

    parent = FastAPI()
    parent.mount("/v1", app)
    reason = "the outermost application lacks the middleware"
    assert await statuses(parent, "/v1/page", {}, {}) == [f'fwd=bypass; detail="{reason}"'] * 2


@pytest.mark.parametrize(
    ("requested", "invalidated"),
    [
        ("/api/items/008", "/items/8"),
        ("/api/items/8", "/api/items/8/"),
        ("/api/items/k%C3%A4se", "/items/käse"),
        ("/api/items/k%C3%A4se", "/items/k%C3%A4se"),
        ("/api/items/a%3Fb", "/items/a?b"),
        ("/api/items/ABCDEF00000000000000000000000000", "/items/abcdef00-0000-0000-0000-000000000000"),
        pytest.param("/api/items/" + "x" * 2_000, "/items/" + "x" * 2_000, id="long"),
        ("/api/flags/yes", "/flags/True"),
        ("/api/files/007.json", "/files/7.json"),
    ],
)
async def test_an_invalidation_finds_every_spelling(
    app: FastAPI, responses: ResponseCache, requested: str, invalidated: str
) -> None:
    @app.get("/items/{item}")
    @responses.cached(ttl=60, tags=["item:{item}"])
    async def item(item: str) -> None: ...

    @app.get("/flags/{item}")
    @responses.cached(ttl=60, tags=["item:{item}"])
    async def flag(item: bool) -> None: ...

    @app.get("/files/{item}.json")
    @responses.cached(ttl=60, tags=["item:{item}.json"])
    async def file(item: int) -> None: ...

    transport = httpx.ASGITransport(app, root_path="/api")
    async with httpx.AsyncClient(transport=transport, base_url="http://shop") as client:
        tag = "item:" + unquote(invalidated.rstrip("/").rpartition("/")[2])
        for invalidate in (
            partial(responses.invalidate, invalidated),
            partial(responses.invalidate_tag, tag),
        ):
            await client.get(requested)
            assert status_of(await client.get(requested)) == "hit"
            assert await invalidate()
            assert status_of(await client.get(requested)) == STORED


async def test_cache_status_says_stored_only_if_it_was(app: FastAPI, responses: ResponseCache) -> None:
    @app.get("/changing")
    @responses.cached(ttl=60)
    async def changing() -> None:
        await responses.invalidate("/changing")

    @app.get("/refused")
    @responses.cached(ttl=60, tags=[str(number) for number in range(16)])
    async def refused() -> None: ...

    assert await statuses(app, "/changing", {}) == [
        'fwd=miss; detail="the response was invalidated while it was made"'
    ]
    assert await statuses(app, "/refused", {}) == ['fwd=miss; detail="the cache did not store the response"']
    down = Shop(ResponseCache(NOBODY, timeout=0.2))
    assert await statuses(down.app, "/sync", {}) == [
        'fwd=miss; detail="the cache did not store the response"'
    ]
    assert not await down.responses.invalidate("/sync")


def test_a_function_that_yields_is_left_alone() -> None:
    def numbers() -> Iterator[int]:
        yield 1

    async def later() -> AsyncIterator[int]:
        yield 1

    for function in (numbers, later):
        assert cast(object, ResponseCache(NOBODY).cached(ttl=60)(function)) is function


async def test_a_stream_of_known_length_is_not_held_back(app: FastAPI, responses: ResponseCache) -> None:
    sent: list[bytes] = []

    async def parts() -> AsyncIterator[bytes]:
        yield b"a"
        assert sent == [b"a"]
        yield b"b"

    @app.get("/download")
    @responses.cached(ttl=60)
    async def download() -> StreamingResponse:
        return StreamingResponse(parts(), headers={"content-length": "2"})

    async def watched(scope: Any, receive: Any, send: Any) -> None:
        async def watch(message: Any) -> None:
            sent.extend(filter(None, [message.get("body")]))
            await send(message)

        await app(scope, receive, watch)

    async with client_of(watched) as client:
        assert (await client.get("/download")).text == "ab"


def test_the_schema_of_a_cached_route_is_unchanged(responses: ResponseCache) -> None:
    async def product(product_id: int, currency: str = "EUR") -> Product:
        raise NotImplementedError

    plain, cached = FastAPI(), FastAPI()
    plain.get("/{product_id}")(product)
    cached.get("/{product_id}")(responses.cached(ttl=60)(product))
    assert cached.openapi() == plain.openapi()


async def test_a_decorator_that_uses_the_result_keeps_the_cache_out(
    app: FastAPI, responses: ResponseCache
) -> None:
    @responses.cached(ttl=60, shared=True)
    async def person(x_user: str = Header()) -> dict[str, object]:
        return {"name": "Ada", "salary": len(x_user)}

    @app.get("/person")
    @wraps(person)
    async def redacted(**arguments: Any) -> Any:
        found = await person(**arguments)
        return found if arguments["x_user"] == "admin" else {"name": found["name"]}

    async with client_of(app) as client:
        found = [await client.get("/person", headers={"x-user": who}) for who in ("admin", "guest")]
    assert ["salary" in response.json() for response in found] == [True, False]


async def test_a_header_that_a_wrapper_adds_for_one_caller_is_not_shared(
    app: FastAPI, responses: ResponseCache
) -> None:
    def with_token(handler: Any) -> Any:
        @wraps(handler)
        async def add(request: Request) -> Any:
            response = await handler(request)
            if request.headers["x-user"] == "ada":
                response.headers["x-token"] = "of ada"
            return response

        return add

    class TokenRoute(APIRoute):
        def get_route_handler(self) -> Any:
            return with_token(super().get_route_handler())

    @responses.cached(ttl=60, shared=True)
    async def news(request: Request) -> Response:
        return PlainTextResponse(request.method)

    app.add_route("/starlette", with_token(news))
    app.router.add_api_route("/fastapi", news, route_class_override=TokenRoute)
    async with client_of(app) as client:
        for path in ("/starlette", "/fastapi"):
            found = [await client.get(path, headers={"x-user": who}) for who in ("ada", "bob")]
            assert ["x-token" in response.headers for response in found] == [True, False]


async def test_a_nonce_in_the_body_is_that_of_the_request(app: FastAPI, responses: ResponseCache) -> None:
    nonces = iter("aab")

    async def nonce(request: Request) -> None:
        request.state.nonce = next(nonces)

    @app.get("/page", dependencies=[Depends(nonce)])
    @responses.cached(ttl=60)
    async def page(request: Request) -> Any:
        return request.state.nonce

    async with client_of(app) as client:
        found = [await client.get("/page") for _ in range(3)]
    assert [(each.json(), status_of(each) == "hit") for each in found] == [
        ("a", False),
        ("a", True),
        ("b", False),
    ]


ABSENT = object()
STATE_READS: dict[str, Callable[[Request], object]] = {
    "attribute": lambda request: getattr(request.state, "user", "nobody"),
    "contains": lambda request: "user" in request.scope["state"] and request.state.user,
    "copy": lambda request: dict(request.scope["state"]),
}


@pytest.mark.parametrize("is_mounted", [False, True])
@pytest.mark.parametrize("read", STATE_READS)
@pytest.mark.parametrize(
    ("first", "second", "is_comparable"),
    [
        (ABSENT, "bob", True),
        (None, SimpleNamespace(name="bob"), True),
        ({"roles": ["admin"]}, {"roles": []}, True),
        (SimpleNamespace(name="ada"), SimpleNamespace(name="bob"), False),
    ],
)
async def test_a_shared_response_is_reused_only_with_the_state_that_it_has_read(
    app: FastAPI,
    responses: ResponseCache,
    first: object,
    second: object,
    is_comparable: bool,
    read: str,
    is_mounted: bool,
) -> None:
    users = iter([first, second, first])
    expected = []

    async def sign_in(request: Request) -> None:
        request.state.theme = "dark"
        if (user := next(users)) is not ABSENT:
            request.state.user = user
        expected.append(repr(STATE_READS[read](request)))

    @app.get("/page", dependencies=[Depends(sign_in)])
    @responses.cached(ttl=60, shared=True)
    async def page(request: Request) -> str:
        return repr(STATE_READS[read](request))

    parent = FastAPI()
    parent.mount("/", app)
    async with client_of(parent if is_mounted else app) as client:
        found = [await client.get("/page") for _ in range(3)]
    assert [response.json() for response in found] == expected
    assert (status_of(found[2]) == "hit") is is_comparable


async def test_a_shared_route_may_read_objects_of_the_lifespan(responses: ResponseCache) -> None:
    @asynccontextmanager
    async def lifespan(_: FastAPI) -> AsyncIterator[dict[str, object]]:
        yield {"pool": SimpleNamespace(size=3)}

    app = FastAPI(lifespan=lifespan)
    app.add_middleware(responses.middleware)

    @app.get("/page")
    @responses.cached(ttl=60, shared=True)
    async def page(request: Request) -> Any:
        return request.state.pool.size

    events: asyncio.Queue[Any] = asyncio.Queue()
    for event in ("startup", "shutdown"):
        events.put_nowait({"type": f"lifespan.{event}"})
    state: dict[str, object] = {}
    await app({"type": "lifespan", "state": state}, events.get, events.put)

    async def server(scope: Any, receive: Any, send: Any) -> None:
        await app({**scope, "state": dict(state)}, receive, send)

    assert await statuses(server, "/page", {}, {}) == [STORED, "hit"]


@pytest.mark.parametrize(
    "decode",
    [
        lambda headers: [(str(name, "latin-1"), str(value, "latin-1")) for name, value in headers],
        lambda headers: [str(header[1], "latin-1") for header in headers],
        lambda headers: [b": ".join(header).decode() for header in headers],
        lambda headers: [str(value, "latin-1") for name, value in headers if name != b"host"],
    ],
    ids=["unpacked", "indexed", "joined", "filtered"],
)
async def test_headers_that_are_decoded_without_their_methods_separate_responses(
    app: FastAPI, responses: ResponseCache, decode: Callable[[Any], object]
) -> None:
    @app.get("/page")
    @responses.cached(ttl=60)
    async def page(request: Request) -> Any:
        return [decode(request.scope["headers"]), request.headers.get("x-later-lookup")]

    async with client_of(app) as client:
        for agent in ("firefox", "safari", "firefox", "safari"):
            response = await client.get("/page", headers={"user-agent": agent})
            assert agent in response.text
    assert status_of(response) == "hit"


@pytest.mark.parametrize("source", ["user-agent", "x-forwarded-for", "x-request-id", "address"])
async def test_an_input_of_a_wrapper_around_the_application_separates_responses(
    app: FastAPI, responses: ResponseCache, source: str
) -> None:
    async def wrapper(scope: Any, receive: Any, send: Any) -> None:
        await app({**scope, "caller": Request(scope).headers.get(source, scope["client"][0])}, receive, send)

    @app.get("/page")
    @responses.cached(ttl=60)
    async def page(request: Request) -> Any:
        return request.scope["caller"]

    for caller in ("10.0.0.1", "10.0.0.2"):
        host, headers = (caller, {}) if source == "address" else ("::1", {source: caller})
        async with httpx.AsyncClient(transport=httpx.ASGITransport(wrapper, client=(host, 1))) as client:
            assert (await client.get("http://shop/page", headers=headers)).json() == caller


async def test_a_response_made_from_a_validator_is_not_shared(app: FastAPI, responses: ResponseCache) -> None:
    @app.get("/changes")
    @responses.cached(ttl=60)
    async def changes(request: Request) -> str:
        return request.headers.get("if-modified-since", "all")

    async with client_of(app) as client:
        assert (await client.get("/changes", headers={"if-modified-since": "noon"})).json() == "noon"
        assert (await client.get("/changes")).json() == "all"


async def test_the_etag_is_that_of_the_body_after_middleware(responses: ResponseCache) -> None:
    app = FastAPI()

    @app.middleware("http")
    async def greet(request: Request, call_next: Any) -> Response:
        body = b"".join([part async for part in (await call_next(request)).body_iterator])
        return JSONResponse([json.loads(body), request.headers["x-user"]])

    app.add_middleware(responses.middleware)

    @app.get("/hello")
    @responses.cached(ttl=60, shared=True)
    async def hello() -> str:
        return "hello"

    async with client_of(app) as client:
        etag = (await client.get("/hello", headers={"x-user": "ada"})).headers["etag"]
        ada, bob = [
            await client.get("/hello", headers={"x-user": who, "if-none-match": etag})
            for who in ("ada", "bob")
        ]
    assert (ada.status_code, bob.json(), status_of(bob)) == (304, ["hello", "bob"], "hit")


async def test_a_websocket_of_a_cached_router_works(responses: ResponseCache) -> None:
    app = FastAPI(dependencies=[Depends(responses.dependency(ttl=60))])
    app.add_middleware(responses.middleware)

    @app.websocket("/chat")
    async def chat(socket: WebSocket) -> None:
        await socket.accept()

    sent: asyncio.Queue[Any] = asyncio.Queue()
    received: asyncio.Queue[Any] = asyncio.Queue()
    received.put_nowait({"type": "websocket.connect"})
    await app(
        {"type": "websocket", "path": "/chat", "headers": [], "query_string": b""}, received.get, sent.put
    )
    assert sent.get_nowait()["type"] == "websocket.accept"
