"""The adapters give an old value only for an outage, also if the operator has set stale_if_error_seconds."""

import asyncio
from collections.abc import Callable
from typing import Any
from uuid import uuid4

import httpx
import pytest
from django.core.exceptions import PermissionDenied
from django.db import OperationalError
from django.http import Http404
from fastapi import FastAPI, HTTPException, Response

from cacheservice.client.loading.load import Flight
from cacheservice.contrib.fastapi import ResponseCache
from tests.unit.contrib.django_cache import cache_at


class PartnerDown(Exception):
    pass


def is_outage(error: BaseException) -> bool | None:
    status = getattr(error, "status_code", 0)
    return True if isinstance(error, PartnerDown) or status == 423 else False if status == 501 else None


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("error", "gets_old", "stays"),
    [
        (OperationalError, True, True),
        (PartnerDown, True, True),
        (KeyError, False, True),
        (PermissionDenied, False, False),
    ],
)
async def test_get_or_set(
    node: str, is_async: bool, error: type[Exception], gets_old: bool, stays: bool
) -> None:
    cache, key = cache_at(node, namespace="kept", is_outage=f"{__name__}.is_outage"), uuid4().hex

    async def call(default: Callable[[], str]) -> Any:
        if is_async:
            return await cache.aget_or_set(key, default, 0.001)
        return await asyncio.to_thread(cache.get_or_set, key, default, 0.001)

    async def is_replaced(kind: type[Exception]) -> bool:
        def fail() -> str:
            raise kind

        try:
            return bool(await call(fail) == "old")
        except kind:
            return False

    await call(lambda: "old")
    while await cache.ahas_key(key):
        pass
    assert (await is_replaced(error), await is_replaced(TimeoutError)) == (gets_old, stays)


@pytest.mark.parametrize(
    ("outcome", "status", "stays"),
    [
        (HTTPException(503), 200, True),
        (HTTPException(429), 200, True),
        (Response(status_code=408), 200, True),
        (TimeoutError(), 200, True),
        (PartnerDown(), 200, True),
        (Response(status_code=423), 200, True),
        (KeyError(), 500, True),
        (HTTPException(403), 403, False),
        (Response(status_code=404), 404, False),
        (HTTPException(501), 501, False),
        (PermissionDenied(), 500, False),
        (ConnectionError(), 400, False),
        (Http404(), 502, False),
    ],
)
async def test_a_cached_route(node: str, outcome: Any, status: int, stays: bool) -> None:
    app, responses = FastAPI(), ResponseCache(node, namespace="kept", timeout=60, is_outage=is_outage)
    app.add_middleware(responses.middleware)
    app.add_exception_handler(ConnectionError, lambda *_: Response(status_code=400))
    app.add_exception_handler(Http404, lambda *_: Response(status_code=502))
    path, result = f"/{uuid4()}", [Response("old")]

    @app.get(path)
    @responses.cached(ttl=0.001)
    async def route() -> Response:
        if isinstance(result[0], Exception):
            raise result[0]
        return result[0]

    transport = httpx.ASGITransport(app, raise_app_exceptions=False)
    async with httpx.AsyncClient(transport=transport, base_url="http://shop") as browser:
        await browser.get(path)
        result[0] = outcome
        while "; hit" in (response := await browser.get(path)).headers.get("cache-status", ""):
            pass
        result[0] = Response(status_code=503)
        assert (response.status_code, (await browser.get(path)).status_code) == (
            status,
            200 if stays else 503,
        )


async def test_an_answer_to_an_early_refresh_leaves_the_fresh_response(
    node: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    app, responses = FastAPI(), ResponseCache(node, namespace="kept", timeout=60)
    app.add_middleware(responses.middleware)
    statuses = [200, 403]

    @app.get("/early")
    @responses.cached(ttl=600)
    async def route() -> Response:
        return Response(status_code=statuses.pop(0) if statuses else 503)

    monkeypatch.setattr(Flight, "seconds", lambda _: 3_600)  # So slow a response is refreshed early.
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as browser:
        while statuses:
            refused = await browser.get("/early")
        assert (refused.status_code, (await browser.get("/early")).status_code) == (403, 200)
