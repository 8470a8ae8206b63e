"""Attaches the cache to an application, wherever `add_middleware` has put it among other middleware.

The cache needs two places: outside all middleware, to see every read of the request and the final response,
and inside all middleware, to record the response as the route has made it. A request that misses a hook
bypasses the cache. Refused loads are answered in both places too.
"""

from collections.abc import Awaitable, Mapping
from contextvars import ContextVar
from typing import Any, Final

from starlette.applications import Starlette
from starlette.middleware.errors import ServerErrorMiddleware
from starlette.responses import Response
from starlette.routing import Router
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from cacheservice.contrib.fastapi.exchange import Exchange, warn_once
from cacheservice.contrib.shared.refusals import retry_after
from cacheservice.util.interruptions import raise_if_interrupted

_SCOPE_KEY: Final = "cacheservice.exchange"
_MAX_LAYERS: Final = 100

_exchange: ContextVar[Exchange] = ContextVar("cacheservice_exchange")


class Installer:
    """The middleware that users add. It installs both hooks at the application's start or first request."""

    def __init__(self, app: ASGIApp) -> None:
        self.app = app
        self.lifespan_state: Mapping[str, Any] = {}
        """The objects that the application's lifespan provides to every request."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if _SCOPE_KEY in scope:
            await self.app(scope, receive, send)
            return
        if scope["type"] == "lifespan":
            self.lifespan_state = scope.get("state", {})
        application = scope.get("app", self.app)
        if not isinstance(application, Starlette):
            raise RuntimeError(
                "pass responses.middleware to add_middleware of a FastAPI or Starlette application"
            )
        hook_routers(application.router)
        if application.middleware_stack is not None and not isinstance(
            application.middleware_stack, OuterHook
        ):
            hook_middleware(application)
            application.middleware_stack = OuterHook(application.middleware_stack, self)
        # This request is past the new hook already.
        first = [middleware.cls for middleware in application.user_middleware[:1]]
        is_first = application is self.app or first == [Installer]  # type: ignore[comparison-overlap]
        await OuterHook(RefusalHook(self.app), self, is_first=is_first)(scope, receive, send)


class OuterHook:
    """ASGI middleware around all other middleware. It begins and ends the request's Exchange."""

    def __init__(self, app: ASGIApp, installer: Installer, *, is_first: bool = True) -> None:
        self.app = app
        self._installer = installer
        self._is_first = is_first

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or _SCOPE_KEY in scope:
            await self.app(scope, receive, send)
            return
        blind_spot = "" if self._is_first else "this is the first request to the application"
        if "router" in scope:
            warn_once(
                "a mounted application caches only routes with shared=True, because the middleware around it"
                " is unknown; call add_middleware(responses.middleware) on the outermost application"
            )
            blind_spot = "the outermost application lacks the middleware"
        exchange = scope[_SCOPE_KEY] = Exchange(
            scope, send, blind_spot=blind_spot, lifespan_state=self._installer.lifespan_state
        )
        try:
            await self.app(scope, receive, exchange.send_to_client)
        finally:
            exchange.close()
            scope.pop(_SCOPE_KEY, None)


class RefusalHook:
    """ASGI middleware that answers a refused load with status 503, unless the response has begun."""

    def __init__(self, app: ASGIApp) -> None:
        self.app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        has_begun = False

        def send_on(message: Message) -> Awaitable[None]:
            nonlocal has_begun
            has_begun |= message["type"] == "http.response.start"
            return send(message)

        try:
            await self.app(scope, receive, send_on)
        except Exception as error:
            if scope["type"] != "http" or has_begun or not (seconds := retry_after(error)):
                raise
            await unavailable(seconds)(scope, receive, send)


def unavailable(seconds: int) -> Response:
    """Returns the response to a refused load."""
    return Response("Service Unavailable", 503, {"Retry-After": str(seconds)}, "text/plain")


class RouterHook:
    """ASGI middleware between an application's middleware and its routes."""

    def __init__(self, router: Router) -> None:
        self.app = router.middleware_stack
        self._router = router
        self._answering = RefusalHook(self._route)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self._answering(scope, receive, send)

    async def _route(self, scope: Scope, receive: Receive, send: Send) -> None:
        exchange: Exchange | None = scope.get(_SCOPE_KEY)
        if exchange is None:
            await self.app(scope, receive, send)
            return
        exchange.router = self._router
        exchange.observe(scope)

        # The router of a mounted application takes over, because it is closer to the route.
        async def send_on(message: Message) -> None:
            await (
                exchange.send_from_router(message, send) if exchange.router is self._router else send(message)
            )

        async def receive_on() -> Message:
            message = await receive()
            if message["type"] == "http.request":
                exchange.body_read()
            return message

        token = _exchange.set(exchange)
        try:
            await self.app(scope, receive_on, send_on)
        except Exception as error:
            raise_if_interrupted(error)
            if exchange.router is not self._router or not await exchange.replace_error(error, send):
                raise
        finally:
            _exchange.reset(token)


def hook_routers(router: Router) -> None:
    """Installs a RouterHook in the router, and in the applications that are mounted in it."""
    if not isinstance(router.middleware_stack, RouterHook):
        router.middleware_stack = RouterHook(router)
        for route in router.routes:
            if isinstance(mounted := getattr(route, "app", None), Starlette):
                hook_routers(mounted.router)
                hook_middleware(mounted)


def hook_middleware(application: Starlette) -> None:
    """Installs a RefusalHook around the application's middleware, inside the layer that answers with 500."""
    layer: object = application.middleware_stack
    if layer is None:
        application.add_middleware(RefusalHook)
    # Instrumentation may have added layers on the outside, among them a second ServerErrorMiddleware.
    for _ in range(_MAX_LAYERS):
        if isinstance(layer, ServerErrorMiddleware) and not isinstance(layer.app, RefusalHook):
            layer.app = RefusalHook(layer.app)
        layer = getattr(layer, "app", None)


def optional_exchange() -> Exchange | None:
    """Returns the Exchange of the request that is being handled, if there is one."""
    return _exchange.get(None)


def current_exchange() -> Exchange:
    """Returns the Exchange for a cached route. Raises RuntimeError if the middleware is missing."""
    exchange = optional_exchange()
    if exchange is None:
        raise RuntimeError(
            "caching responses needs app.add_middleware(responses.middleware); to call a cached function"
            " outside of a request, call its __wrapped__"
        )
    application = exchange.scope.get("app")
    if isinstance(application, Starlette) and application.router is not exchange.router:
        hook_routers(application.router)
        exchange.bypass("this is the first request to a mounted application")
    return exchange
