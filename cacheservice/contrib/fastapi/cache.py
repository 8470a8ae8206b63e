"""What an application calls: the decorator of endpoints, the middleware, and the invalidations."""

from annotationlib import Format
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import cache, partial, wraps
from inspect import (
    Parameter,
    Signature,
    isasyncgenfunction,
    isawaitable,
    isclass,
    iscoroutinefunction,
    isgeneratorfunction,
    signature,
)
from string import Formatter
from typing import Any, Final, ParamSpec
from weakref import WeakSet

from starlette.concurrency import run_in_threadpool
from starlette.requests import HTTPConnection
from starlette.responses import Response
from starlette.types import Scope

from cacheservice.client.keys.spelling import shorten_tag
from cacheservice.client.keys.tenants import Tenants
from cacheservice.client.loading.read_through import load_options
from cacheservice.client.values.arguments import Duration, check_iterable, check_option, checked_milliseconds
from cacheservice.contrib.fastapi.exchange import Exchange, warn_once
from cacheservice.contrib.fastapi.hooks import (
    Installer,
    current_exchange,
    optional_exchange,
    unavailable,
)
from cacheservice.contrib.fastapi.inputs import CLIENT
from cacheservice.contrib.fastapi.policy import (
    CREDENTIALS,
    Policy,
    header_names,
    path_tag,
)
from cacheservice.contrib.shared.client import SharedClient
from cacheservice.contrib.shared.refusals import retry_after

try:
    import fastapi
except ModuleNotFoundError:
    fastapi = None  # type: ignore[assignment]

Arguments = ParamSpec("Arguments")


_DEPENDENCIES: Final = "_cacheservice_response"
"""The parameter that `cached` adds to an endpoint, for the response on which dependencies set headers."""

_decorated: WeakSet[Callable[..., Any]] = WeakSet()


async def origin_busy_handler(_request: HTTPConnection, error: Exception) -> Response:
    """An exception handler that answers a refused load with status 503 and Retry-After.

    It is not needed beside `ResponseCache.middleware`, which also covers the refusals in other middleware.
    Without that, register it for LoadFailed and for ExceptionGroup. It raises any other error again.
    """
    if not (seconds := retry_after(error)):
        raise error
    return unavailable(seconds)


class ResponseCache:
    """Caches the responses of single routes in a cluster of cacheservice.

        responses = ResponseCache("cache:7700")
        app = FastAPI()
        app.add_middleware(responses.middleware)

        @app.get("/products/{product_id}")
        @responses.cached(ttl=60, tags=["product:{product_id}"])
        async def product(product_id: int) -> Product: ...

    `targets` and the options are those of `SyncClient`. `namespace` is the beginning of all keys. While the
    cache is down, routes respond as if they were not cached.

    `ignore_headers` are request headers on which no response depends, although they differ between callers
    and may be read, for instance for a log. "X-Forwarded-For" includes the client's address. Pass
    INCIDENTAL_HEADERS to share responses between browsers. Raises ValueError for Authorization and Cookie:
    see `shared` of `cached`.

    With `tenants`, each tenant has responses and tags of its own, also on routes with `shared=True`. The
    tenant is taken after the dependencies have run, and a request without one bypasses the cache. The
    prefixes that all tenants share are the namespace and a path, as in "http:/plans", or those of tags.

    `is_outage` gets the route's exception, or an HTTPException for a response with an error's status. If the
    server sends no lifespan events, add the middleware last.
    """

    middleware = Installer
    """The cache's middleware, for `add_middleware` of the outermost application, in any position.

    It also answers OriginBusy and LoadFailed with status 503 and Retry-After, on all routes.
    """

    def __init__(
        self,
        targets: str | Sequence[str],
        *,
        namespace: str = "http",
        ignore_headers: Iterable[str] = (),
        tenants: Tenants | None = None,
        **options: Any,
    ) -> None:
        check_option("tenants", tenants, Tenants)
        self._tenants = tenants
        check_iterable("ignore_headers", ignore_headers)
        ignored = header_names("ignore_headers", ignore_headers)
        if ignored & CREDENTIALS:
            raise ValueError(
                "ignore_headers must not name Authorization or Cookie; pass shared=True for the routes whose"
                " responses are the same for everybody"
            )
        self._ignored = ignored | {CLIENT} if b"x-forwarded-for" in ignored else ignored
        self._shared = SharedClient.of(targets, options)
        self._namespace = namespace

    def cached(
        self,
        *,
        ttl: Duration,
        stale: Duration = 0,
        stale_if_error: Duration = 0,
        tags: Iterable[str] = (),
        vary: Iterable[str] = (),
        shared: bool = False,
        max_age: Duration = None,
    ) -> Callable[[Callable[Arguments, Any]], Callable[Arguments, Awaitable[Any]]]:
        """Decorator that caches a route's responses for `ttl` seconds. It goes below the route's decorator.

        One request across all processes computes a missing response, while the others wait for it. For
        `stale` seconds more they get the old one meanwhile, and for `stale_if_error` seconds during an
        outage, such as a timeout or the status 408, 429 or 5xx. No other error is replaced. Middleware and
        dependencies run for every request.

        Requests get the same response only if they agree in URL, headers and client address, except for
        `ignore_headers`. Requests with Authorization, Cookie or a request id bypass the cache.

        - `tags` may contain the route's parameters, as in "product:{product_id}".
        - `vary`: request headers that always count. With Authorization or Cookie, each value gets a response
          of its own.
        - `shared`: every request that reaches the function gets the same response, except for URL and `vary`.
        - `max_age`: up to which age, in seconds, browsers may use the response without asking; by default
          they ask each time, since no invalidation reaches them.

        A function that yields is returned as it is, since streams are not cached. A call of the function from
        another route is not cached either; it must be awaited, even if the function is not async.

        If the function reads a string, a number, or a small list or dict in `request.state`, its response is
        reused only while that value is the same. With `shared`, a response is not cached if it reads any
        other object there, or if a route class may change it; a cookie reaches only the request that ran the
        function. Nor are these cached: requests with a body or a Range, responses whose Vary names a header
        that is not in the key, and FastAPI functions with another decorator above this one.
        """
        policy = self._policy(ttl, stale, stale_if_error, tags, vary, shared, max_age)

        def decorate(endpoint: Callable[Arguments, Any]) -> Callable[Arguments, Awaitable[Any]]:
            if any(isgeneratorfunction(each) or isasyncgenfunction(each) for each in _unwrapped(endpoint)):
                return endpoint

            @wraps(endpoint)
            async def respond(*arguments: Arguments.args, **keywords: Arguments.kwargs) -> Any:
                dependencies: Any = keywords.pop(_DEPENDENCIES, None)
                call = partial(_call, endpoint, *arguments, **keywords)
                exchange = current_exchange()
                is_direct_call = dependencies is None and _is_fastapi_route(exchange.scope)
                if is_direct_call or respond not in _functions_of(exchange.scope):
                    return await call()
                _check_wrappers(exchange, policy, respond)
                return await exchange.respond(policy, keywords, dependencies, call)

            if fastapi is not None:
                respond.__signature__ = _with_dependencies(endpoint)  # type: ignore[attr-defined]
            _decorated.add(respond)
            return respond

        return decorate

    def dependency(
        self,
        *,
        ttl: Duration,
        stale: Duration = 0,
        stale_if_error: Duration = 0,
        tags: Iterable[str] = (),
        vary: Iterable[str] = (),
        shared: bool = False,
        max_age: Duration = None,
    ) -> Callable[..., Awaitable[None]]:
        """Like `cached`, as a dependency of FastAPI, for instance for all routes of a router.

            router = APIRouter(dependencies=[Depends(allowed), Depends(responses.dependency(ttl=60))])

        Its position does not matter: the cache is asked after all dependencies have run. Of several such
        dependencies the last one counts, and `cached` on the function comes before all of them.
        """
        policy = self._policy(ttl, stale, stale_if_error, tags, vary, shared, max_age)
        _intercept_endpoints()

        async def use_cache(connection: HTTPConnection, response: Response) -> None:
            if connection.scope["type"] == "http":
                current_exchange().dependency = policy, response

        return use_cache

    async def invalidate(self, path: str) -> bool:
        """Removes the responses for a path, whatever their query and headers.

        The path may be percent-encoded, and may include the root path. Returns False if the cache, or one of
        its nodes, could not be reached.
        """
        return await self._invalidate(path_tag(self._namespace, path))

    async def invalidate_tag(self, tag: str) -> bool:
        """Removes the responses with a tag. Returns False as `invalidate` does."""
        return await self._invalidate(shorten_tag(tag))

    async def _invalidate(self, tag: str) -> bool:
        if self._tenants is not None:
            tag = self._tenants.scope().tag(tag)
        return await self._shared.invalidate_tag(tag, f"{self._namespace}:")

    def _policy(
        self,
        ttl: Duration,
        stale: Duration,
        stale_if_error: Duration,
        tags: Iterable[str],
        vary: Iterable[str],
        shared: bool,
        max_age: Duration,
    ) -> Policy:
        check_iterable("vary", vary)
        options = load_options(ttl, stale, stale_if_error, 0, tags)
        for tag in options.tags:
            if any(name == "" or (name or "").isdigit() for _, name, _, _ in Formatter().parse(tag)):
                raise ValueError(f"tags must name the route's parameters in their braces, got {tag!r}")
        max_age_ms = 0 if max_age is None else checked_milliseconds("max_age", max_age)
        names = header_names("vary", vary)
        return Policy(
            self._shared,
            self._namespace,
            options,
            names,
            self._ignored,
            shared,
            max_age_ms // 1_000,
            self._tenants,
        )


@cache
def _intercept_endpoints() -> None:
    """Lets the cache respond in place of the endpoint, for requests that have met `ResponseCache.dependency`.

    A dependency could skip the endpoint only by an exception, which would skip later dependencies too and
    roll back earlier ones. So this wraps the function that FastAPI keeps for profilers to wrap. Should
    FastAPI stop calling it, nothing is cached.
    """
    run_endpoint = fastapi.routing.run_endpoint_function

    @wraps(run_endpoint)
    async def run_or_respond(**arguments: Any) -> Any:
        exchange = optional_exchange()
        if exchange is None or exchange.dependency is None:
            return await run_endpoint(**arguments)
        (policy, dependencies), exchange.dependency = exchange.dependency, None
        functions = _functions_of(exchange.scope)
        if any(function in _decorated for function in functions):
            return await run_endpoint(**arguments)
        _check_wrappers(exchange, policy, functions[-1])
        return await exchange.respond(
            policy, arguments["values"], dependencies, partial(run_endpoint, **arguments)
        )

    fastapi.routing.run_endpoint_function = run_or_respond


def _check_wrappers(exchange: Exchange, policy: Policy, function: object) -> None:
    """Bypasses the cache if a wrapper of a FastAPI endpoint could not do its work on a hit.

    A decorator would be skipped, or get a response in place of the function's result. A route class may
    change the response for one caller, which a shared key does not cover.
    """
    scope = exchange.scope
    if not _is_fastapi_route(scope):
        return
    if _functions_of(scope)[0] is not function:
        reason = "the function has another decorator; make that a dependency"
    elif (
        policy.is_shared
        and type(scope["route"]).get_route_handler is not fastapi.routing.APIRoute.get_route_handler
    ):
        reason = "shared=True does not work with a route class that wraps the handler"
    else:
        return
    warn_once(f"responses of {scope['route'].path} are not cached: {reason}")
    exchange.bypass(reason)


async def _call(endpoint: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    if iscoroutinefunction(endpoint):
        return await endpoint(*arguments, **keywords)
    result = await run_in_threadpool(partial(endpoint, *arguments, **keywords))
    return await result if isawaitable(result) else result


async def _response_of_dependencies(response: Response) -> Response:
    return response


def _with_dependencies(endpoint: Callable[..., Any]) -> Signature:
    """Returns the endpoint's signature with the parameter _DEPENDENCIES."""
    try:
        # FastAPI cannot look up the names in the annotations of a partial or an object behind our wrapper.
        original = signature(endpoint, eval_str=True)
    except NameError:
        original = signature(endpoint, annotation_format=Format.FORWARDREF)
    added = Parameter(
        _DEPENDENCIES, Parameter.KEYWORD_ONLY, default=fastapi.Depends(_response_of_dependencies)
    )
    parameters = {**original.parameters, _DEPENDENCIES: added}
    return original.replace(parameters=sorted(parameters.values(), key=lambda parameter: parameter.kind))


def _is_fastapi_route(scope: Scope) -> bool:
    return fastapi is not None and isinstance(scope.get("route"), fastapi.routing.APIRoute)


def _functions_of(scope: Scope) -> list[Any]:
    """Returns the function of the request's route, and the functions that its decorators wrap."""
    endpoint = scope.get("endpoint")
    return list(_unwrapped(getattr(endpoint, "get", None) if isclass(endpoint) else endpoint))


def _unwrapped(function: Any) -> Iterator[Any]:
    while function is not None:
        function = getattr(function, "__func__", function)
        yield function
        function = getattr(function, "__wrapped__", None)
