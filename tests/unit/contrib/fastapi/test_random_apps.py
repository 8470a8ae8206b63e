"""Random applications answer every request with the cache as they do without it."""

from __future__ import annotations

import itertools
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.effort import examples

pytest.importorskip("fastapi")
pytest.importorskip("httpx")

import httpx
from fastapi import APIRouter, Cookie, Depends, FastAPI, Header, Request, Response
from fastapi.responses import JSONResponse
from fastapi.security import APIKeyHeader
from starlette.middleware.gzip import GZipMiddleware
from starlette.types import ASGIApp, Receive, Scope, Send

from cacheservice.contrib.fastapi import ResponseCache

HEADERS = ["x-api-key", "user-agent", "x-forwarded-for", "x-request-id", "authorization", "accept-language"]
ADDED_BY_THE_CACHE = {"age", "cache-control", "cache-status", "etag", "vary"}

_seen: ContextVar[list[str]] = ContextVar("seen")
"""Takes the inputs to the endpoint on a way that no framework knows of."""
_namespaces = (f"random{number}" for number in itertools.count())

READS: dict[str, Callable[[Request, str], object]] = {
    "get": lambda request, name: request.headers.get(name),
    "getlist": lambda request, name: request.headers.getlist(name),
    "contains": lambda request, name: name in request.headers,
    "dict": lambda request, name: dict(request.headers).get(name),
    "values": lambda request, _: "b" in request.headers.values(),
    "raw": lambda request, name: dict(request.scope["headers"]).get(name.encode()),
    "scan": lambda request, name: [v for n, v in request.scope["headers"] if n.lower() == name.encode()],
    "str": lambda request, name: name in [str(n, "latin-1") for n, _ in request.scope["headers"]],
    "cookie": lambda request, _: request.cookies.get("session"),
    "client": lambda request, _: request.client and request.client.host,
    "query": lambda request, _: request.query_params.getlist("q"),
    "only if asked": lambda request, name: request.query_params.get("q") == "1" and request.headers.get(name),
}
DECLARED = ["header", "alias", "scheme", "cookie parameter"]
MIDDLEWARE = ["outer middleware", "inner middleware", "middleware of the mounted"]
DEPENDENCIES = ["application", "parent router", "include_router", "router", "route", "parameter", "override"]


@dataclass(frozen=True)
class Reader:
    place: str
    how: str
    header: str
    adds: str | None
    """A header of the response, which it sets to a number that is new for each request."""


@dataclass(frozen=True)
class Plan:
    readers: list[Reader]
    cached_by: str
    is_mounted: bool
    is_sync: bool
    returns_response: bool
    compresses: bool


@dataclass(frozen=True)
class Call:
    query: str
    headers: tuple[tuple[str, str], ...]
    client: str


def readers(places: list[str], ways: list[str]) -> st.SearchStrategy[Reader]:
    adds = st.sampled_from([None, None, "x-quota", "x-token", "set-cookie"])
    return st.builds(Reader, *map(st.sampled_from, (places, ways, HEADERS)), adds)


PLANS = st.builds(
    Plan,
    st.lists(
        readers(DEPENDENCIES, [*READS, *DECLARED])
        | readers(MIDDLEWARE, [*READS])
        | readers(["endpoint"], [*READS]).map(
            lambda reader: Reader(reader.place, reader.how, reader.header, None)
        ),
        max_size=3,
    ),
    st.sampled_from(["decorator", "application", "router", "route"]),
    *[st.booleans()] * 4,
)


def dependency_of(reader: Reader, counter: Callable[[], int]) -> Callable[..., Any]:
    async def from_request(request: Request) -> object:
        return READS[reader.how](request, reader.header)

    source = {
        "header": Header(None, alias=reader.header),
        "alias": Header(None, validation_alias=reader.header),
        "scheme": Depends(APIKeyHeader(name=reader.header, auto_error=False)),
        "cookie parameter": Cookie(None, alias="session"),
    }.get(reader.how, Depends(from_request))

    async def dependency(response: Response, value: Any = source) -> AsyncIterator[None]:
        _seen.get().append(repr(value))
        if reader.adds:
            response.headers.append(reader.adds, f"n={counter()}")
        yield
        counter()  # Skipped if an exception passes.

    return dependency


def add_middleware(app: FastAPI, reader: Reader, counter: Callable[[], int]) -> None:
    @app.middleware("http")
    async def middleware(request: Request, call_next: Callable[[Request], Awaitable[Response]]) -> Response:
        _seen.get().append(repr(READS[reader.how](request, reader.header)))
        response = await call_next(request)
        if reader.adds:
            response.headers.append(reader.adds, f"n={counter()}")
        return response


def build(plan: Plan, responses: ResponseCache | None) -> ASGIApp:
    counter = itertools.count().__next__

    def at(place: str) -> list[Reader]:
        return [reader for reader in plan.readers if reader.place == place]

    def dependencies(place: str) -> list[Any]:
        cache = [Depends(responses.dependency(ttl=600))] if responses and plan.cached_by == place else []
        return cache + [Depends(dependency_of(reader, counter)) for reader in at(place)]

    def nothing() -> None: ...

    def replaced() -> None: ...

    parameter = [*dependencies("parameter"), Depends(nothing)][0]

    def endpoint(request: Request, response: Response, _: None = parameter) -> Any:
        read = [repr(READS[reader.how](request, reader.header)) for reader in at("endpoint")]
        content = {"seen": _seen.get() + read, "padding": "." * 600}
        response.headers["x-endpoint"] = "set"
        return JSONResponse(content, headers={"x-own": "set"}) if plan.returns_response else content

    async def async_endpoint(request: Request, response: Response, _: None = parameter) -> Any:
        return endpoint(request, response)

    function: Callable[..., Any] = endpoint if plan.is_sync else async_endpoint
    if responses and plan.cached_by == "decorator":
        function = responses.cached(ttl=600)(function)
    router, parent = (
        APIRouter(dependencies=dependencies("router")),
        APIRouter(dependencies=dependencies("parent router")),
    )
    router.get("/page", dependencies=[*dependencies("route"), Depends(replaced)])(function)
    parent.include_router(router)
    app = inner = FastAPI(dependencies=dependencies("application"))
    inner.include_router(parent, dependencies=dependencies("include_router"))
    for reader in at("override"):
        inner.dependency_overrides[replaced] = dependency_of(reader, counter)
    for reader in at("middleware of the mounted"):
        add_middleware(inner, reader, counter)
    if plan.is_mounted:
        app = FastAPI()
        app.mount("/", inner)
    for reader in at("inner middleware"):
        add_middleware(app, reader, counter)
    if plan.compresses:
        app.add_middleware(GZipMiddleware)
    if responses:
        app.add_middleware(responses.middleware)
    for reader in at("outer middleware"):
        add_middleware(app, reader, counter)

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        _seen.set([])
        await app(scope, receive, send)

    return serve


async def get(app: ASGIApp, call: Call) -> httpx.Response:
    transport = httpx.ASGITransport(app, client=(call.client, 1))
    request = httpx.Request(
        "GET", f"http://shop/page?{call.query}", headers=[("accept-encoding", "gzip"), *call.headers]
    )
    response = await transport.handle_async_request(request)
    await response.aread()
    return response


def comparable(response: httpx.Response) -> object:
    headers = [header for header in response.headers.multi_items() if header[0] not in ADDED_BY_THE_CACHE]
    return response.status_code, sorted(headers, key=lambda header: header[0]), response.content


@st.composite
def calls_for(draw: st.DrawFn, plan: Plan) -> list[Call]:
    """Calls that differ from one another in few inputs, mostly in those that the application reads."""
    names = [*(reader.header for reader in plan.readers), "cookie", draw(st.sampled_from(HEADERS))]
    header = st.tuples(st.sampled_from(names), st.sampled_from("ab"))
    header = header.map(lambda pair: (pair[0], f"session={pair[1]}") if pair[0] == "cookie" else pair)
    base = draw(st.sampled_from(["", "q=1"]))
    queries = st.sampled_from([base, base, base, "q=1&q=2", "q=2&q=1"])
    call = st.builds(
        Call, queries, st.lists(header, max_size=2).map(tuple), st.sampled_from(["::1", "::1", "::2"])
    )
    return draw(st.lists(call, min_size=2, max_size=5))


@pytest.mark.slow
@settings(max_examples=examples(40), deadline=None, suppress_health_check=list(HealthCheck))
@given(plan=PLANS, data=st.data())
async def test_an_application_responds_as_without_the_cache(
    node: str, plan: Plan, data: st.DataObject
) -> None:
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message=".*validation_alias")  # Older FastAPI does not support it.
        plain = build(plan, None)
        cached = build(plan, ResponseCache(node, namespace=next(_namespaces), timeout=10))
    answered: list[tuple[Call, httpx.Response]] = []
    for call in [*data.draw(calls_for(plan)) * 2, *[Call("", (), "::1")] * 4]:
        response = await get(cached, call)
        assert comparable(response) == comparable(await get(plain, call)), response.headers["cache-status"]
        for earlier, kept in answered:
            if a_browser_may_reuse(earlier, kept, call):
                assert kept.content == response.content, kept.headers["vary"]
        answered.append((call, response))
    if not any(reader.adds == "set-cookie" for reader in plan.readers):
        assert response.headers["cache-status"] == "cacheservice; hit"


def a_browser_may_reuse(earlier: Call, kept: httpx.Response, call: Call) -> bool:
    """RFC 9111, section 4."""
    if "max-age" not in kept.headers.get("cache-control", ""):
        return False
    assert "private" in kept.headers["cache-control"]
    vary = kept.headers["vary"].split(", ")
    selecting = [[header for header in each.headers if header[0] in vary] for each in (earlier, call)]
    same_target = (earlier.query, earlier.client) == (call.query, call.client)
    return same_target and vary != ["*"] and selecting[0] == selecting[1]
