"""A refused load is a 503 wherever a web application raises it, and any other exception remains a 500."""

import logging
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from types import ModuleType
from typing import Any

import httpx
import pytest
from asgiref.sync import async_to_sync, iscoroutinefunction
from django.conf import settings
from django.core.handlers.base import BaseHandler
from django.http import HttpRequest, HttpResponse, HttpResponseBase
from django.template import Engine
from django.template.backends.django import Template
from django.template.response import SimpleTemplateResponse
from django.test import RequestFactory, override_settings
from django.urls import path
from django.utils.decorators import sync_and_async_middleware
from fastapi import BackgroundTasks, Depends, FastAPI, Request, Response

from cacheservice.client.loading.single_flight import LastErrors
from cacheservice.contrib.fastapi import ResponseCache, origin_busy_handler
from cacheservice.driver.v1.driver_pb2 import LoadFailure
from cacheservice.errors import LoadFailed, OriginBusy


def busy() -> Exception:
    return OriginBusy("busy")


def paused() -> Exception:
    return LoadFailed("paused", retry_after_ms="2500")


def paused_here() -> Exception:
    """Returns what a cached function raises for a paused key in the process whose loader has failed."""
    errors = LastErrors()
    errors.remember("key", ConnectionError("slow"))
    copy = errors.failed("key", LoadFailure(error="ConnectionError: slow", retry_after_ms=2_500)).__cause__
    assert isinstance(copy, ConnectionError)
    return copy


def refusals() -> Exception:
    return ExceptionGroup("", [busy(), ExceptionGroup("", [paused()])])


def mixed() -> Exception:
    return ExceptionGroup("", [busy(), ExceptionGroup("", [paused(), KeyError()])])


Errors = dict[str, Callable[[], Exception]]
"""What a request raises, by the part of the application."""

each_error = pytest.mark.parametrize(
    ("error", "expected"),
    [
        (busy, (503, "1")),
        (paused, (503, "3")),
        (paused_here, (503, "3")),
        (refusals, (503, "3")),
        (mixed, (500, None)),
        (KeyError, (500, None)),
    ],
)


def reach(part: str, errors: Errors) -> None:
    if part in errors:
        raise errors[part]()


def layer(name: str, get_response: Any) -> Any:
    """A middleware of Django that adds a header."""

    def leave(request: Any, response: HttpResponse) -> HttpResponse:
        reach(f"after {name}", request.errors)
        response[name] = "passed"
        return response

    def call(request: Any) -> HttpResponse:
        reach(name, request.errors)
        return leave(request, get_response(request))

    async def call_async(request: Any) -> HttpResponse:
        reach(name, request.errors)
        return leave(request, await get_response(request))

    return call_async if iscoroutinefunction(get_response) else call


outside, first, second = (
    sync_and_async_middleware(partial(layer, name)) for name in ("outside", "first", "second")
)


def view(request: Any) -> HttpResponse:
    reach("view", request.errors)
    if "maintenance" in request.errors:
        return HttpResponse(status=503)
    engine: Any = Engine()
    engine.engine = engine
    template: Any = Template(engine.from_string("{{ price }}"), engine)
    return SimpleTemplateResponse(template, {"price": lambda: reach("template", request.errors)})


def error_page(request: Any) -> HttpResponse:
    reach("error page", request.errors)
    return HttpResponse(status=500)


DjangoSite = Callable[[Errors], HttpResponseBase]


@pytest.fixture(params=["wsgi", "asgi"])
def site(request: pytest.FixtureRequest) -> Iterator[DjangoSite]:
    if not settings.configured:
        settings.configure()
    urls, handler, is_async = ModuleType("urls"), BaseHandler(), request.param == "asgi"
    vars(urls).update(urlpatterns=[path("", view)], handler500=error_page)
    ours = "cacheservice.contrib.django.OriginBusyMiddleware"

    def get(errors: Errors) -> HttpResponseBase:
        sent: HttpRequest = RequestFactory().get("/")
        vars(sent)["errors"] = errors
        return async_to_sync(handler.get_response_async)(sent) if is_async else handler.get_response(sent)

    middleware = [f"{__name__}.outside", ours, f"{__name__}.first", f"{__name__}.second"]
    with override_settings(ROOT_URLCONF=urls, MIDDLEWARE=middleware, USE_I18N=False):
        handler.load_middleware(is_async)
        yield get


def logged(caplog: pytest.LogCaptureFixture) -> list[int]:
    """The levels of Django's records about requests. It mails those of errors."""
    return [record.levelno for record in caplog.records if record.name == "django.request"]


@each_error
@pytest.mark.parametrize("part", ["view", "template", "second", "after second"])
def test_django_answers_only_refusals_with_503_and_a_warning(
    site: DjangoSite, caplog: pytest.LogCaptureFixture, part: str, error: Any, expected: tuple[int, str]
) -> None:
    response = site({part: error})
    assert (response.status_code, response.get("Retry-After")) == expected
    assert response["first"] == "passed"
    assert logged(caplog) == [logging.WARNING if expected[0] == 503 else logging.ERROR]


@pytest.mark.parametrize(
    ("errors", "status"),
    [
        ({"view": KeyError, "after first": busy}, 500),
        ({"second": busy, "after first": KeyError}, 500),
        ({"view": busy, "after outside": KeyError}, 500),
        ({"view": busy, "after outside": busy}, 500),
        ({"maintenance": busy}, 503),
    ],
)
def test_django_still_logs_every_other_failure_as_an_error(
    site: DjangoSite, caplog: pytest.LogCaptureFixture, errors: Errors, status: int
) -> None:
    assert site(errors).status_code == status
    assert logging.ERROR in logged(caplog)


def test_an_error_page_that_is_refused_too_hides_no_bug(
    site: DjangoSite, caplog: pytest.LogCaptureFixture
) -> None:
    assert site({"second": busy, "error page": busy}).status_code == 503
    assert logged(caplog) == [logging.WARNING]
    with pytest.raises(OriginBusy):
        site({"second": KeyError, "error page": busy})
    with pytest.raises(KeyError):
        site({"second": busy, "error page": KeyError})


def add_layer(app: FastAPI, name: str, errors: Errors) -> None:
    @app.middleware("http")
    async def call(request: Request, call_next: Callable[[Request], Awaitable[Response]]) -> Response:
        reach(name, errors)
        response = await call_next(request)
        reach(f"after {name}", errors)
        response.headers[name] = "passed"
        return response


def application(errors: Errors) -> FastAPI:
    app = FastAPI()

    @app.get("/", dependencies=[Depends(lambda: reach("dependency", errors))])
    async def route(tasks: BackgroundTasks) -> None:
        reach("route", errors)
        tasks.add_task(reach, "background", errors)

    return app


async def get(app: FastAPI, url: str = "/", *, raises: bool = False) -> httpx.Response:
    transport = httpx.ASGITransport(app, raise_app_exceptions=raises)
    async with httpx.AsyncClient(transport=transport, base_url="http://shop") as browser:
        return await browser.get(url)


@each_error
@pytest.mark.parametrize(
    "part", ["route", "dependency", "inner", "after inner", "outer", "after outer", "sub"]
)
async def test_fastapi_answers_only_refusals_with_503(
    part: str, error: Any, expected: tuple[int, str]
) -> None:
    errors: Errors = {}
    app, mounted = application(errors), application(errors)
    add_layer(mounted, "sub", errors)
    app.mount("/sub", mounted)
    add_layer(app, "inner", errors)
    app.add_middleware(ResponseCache.middleware)
    add_layer(app, "outer", errors)
    if "outer" in part:  # In place of the lifespan's start.
        await get(app)
    errors[part] = error
    for url in ["/sub/"] * 2 if part == "sub" else ["/", "/sub/"]:
        response = await get(app, url, raises=expected[0] == 503)
        assert (response.status_code, response.headers.get("retry-after")) == expected
        if expected[0] == 503 and part in ("route", "dependency"):
            assert response.headers["inner"] == "passed"


async def test_a_refusal_after_the_response_reaches_the_server() -> None:
    app = application({"background": busy})
    app.add_middleware(ResponseCache.middleware)
    with pytest.raises(OriginBusy):
        await get(app, raises=True)


async def test_a_handler_of_the_application_comes_first() -> None:
    app = application({"route": busy})
    app.add_middleware(ResponseCache.middleware)
    app.add_exception_handler(LoadFailed, lambda *_: Response(status_code=429))
    assert (await get(app)).status_code == 429


@each_error
async def test_the_handler_alone_covers_routes(error: Any, expected: tuple[int, str]) -> None:
    app = application({"route": error})
    for kind in LoadFailed, ExceptionGroup, ConnectionError:
        app.add_exception_handler(kind, origin_busy_handler)
    response = await get(app)
    assert (response.status_code, response.headers.get("retry-after")) == expected
