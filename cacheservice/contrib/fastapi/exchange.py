"""One request and its response, on their way through an application whose routes may be cached.

    client -> OuterHook -> middleware -> RouterHook -> dependencies -> `Exchange.respond` -> endpoint

Middleware and dependencies run for every request. Only the endpoint is skipped, and only its part of the
response is stored. `send_from_router` records that part before middleware changes it. `send_to_client` stores
it afterwards, when it is known whether middleware has marked the response as private.
"""

import logging
import math
import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any, Final, Literal

from starlette.exceptions import HTTPException
from starlette.responses import Response
from starlette.types import Message, Scope, Send

from cacheservice.client.loading.error_kinds import ANSWER, ErrorKind, error_kind
from cacheservice.client.loading.load import CachingOptions, Load
from cacheservice.client.loading.uncached import CacheIf, Reason
from cacheservice.client.tenant_view import stored_load
from cacheservice.contrib.fastapi.inputs import CLIENT, Inputs
from cacheservice.contrib.fastapi.policy import (
    CACHE_HEADERS,
    CREDENTIALS,
    REQUEST_IDS,
    Policy,
    RequestSnapshot,
)
from cacheservice.contrib.fastapi.state import OPAQUE, ObservedState, StateSnapshot
from cacheservice.contrib.fastapi.stored_response import (
    Headers,
    StoredResponse,
    names_of,
    private_reason,
    values_of,
)
from cacheservice.errors import InvalidArgument, LoadFailed
from cacheservice.util.interruptions import raise_if_interrupted

_log = logging.getLogger(__name__)

_PASS: Final = b""
"""Cached in place of a response that cannot be shared, so that requests do not wait for each other
(Varnish's hit-for-pass)."""
_PASS_OPTIONS: Final = CachingOptions(ttl_ms=10_000, cache_if=CacheIf(None))
_PERMIT_OPTIONS: Final = replace(_PASS_OPTIONS, ttl_ms=1)
_MAX_BODY_BYTES: Final = 7_000_000
"""Maximum size of a cached body. Nodes take 8 MiB, unless they are configured otherwise."""
_NOT_IN_VARY: Final = frozenset((b"host", b"content-length"))
_TOKEN: Final = re.compile(rb"[a-z0-9!#$%&'+.^_`|~-]+")


class _RouteFailed(Exception):
    """Raised in the requests that wait for a response if its route has failed."""

    def __init__(self, response: StoredResponse | None) -> None:
        super().__init__("the route failed")
        self.response = response
        """The error response, or None if the waiting requests must call the route themselves."""


@dataclass(slots=True)
class _Lookup:
    """A request that has been looked up in the cache."""

    policy: Policy
    endpoint: str
    requests: tuple[RequestSnapshot, ...]
    options: CachingOptions
    state: StateSnapshot
    dependencies: Response
    """The response on which FastAPI lets dependencies and the endpoint set headers."""
    dependency_headers: Headers
    """The response headers that dependencies had set before the endpoint was called."""
    key: str = ""
    """Without the tenant."""
    load: Load | None = None
    """The lease, while this request makes the response for which others wait."""
    permit: Load | None = None
    """Its permit at the origin, while it makes a response without the lease."""
    response: StoredResponse | None = None
    """The route's part of the response, if it may be served to other requests."""
    is_from_cache: bool = False
    is_outdated: bool = False
    """Whether `response` was invalidated while it was made, so that no browser or proxy may keep it."""
    has_read_body: bool = False
    state_read: Mapping[str, str] = field(default_factory=dict)
    """Digests of the values in `request.state` that the endpoint has read, by name."""
    returned: tuple[Headers, bytes | None] | Literal["content"] | None = None
    """Headers and body if the endpoint returned a `Response`, "content" for other results, else None."""
    error: Exception | None = None
    """What the endpoint has raised, which a handler of the application may turn into a response."""

    def kind_of(self, error: Exception, status: int = 0) -> ErrorKind:
        return error_kind(error, self.policy.cache.is_outage, status=status)

    @property
    def takes_dependency_headers(self) -> bool:
        """Whether FastAPI adds the dependencies' headers, as it does to a response that it builds itself."""
        return self.returned == "content"


class Exchange:
    """The cache's state for one HTTP request."""

    def __init__(
        self, scope: Scope, send: Send, *, blind_spot: str, lifespan_state: Mapping[str, Any]
    ) -> None:
        """`blind_spot` says why middleware may have seen the request already; "" if none has."""
        self.scope = scope
        """The scope as the innermost router got it."""
        self.router: object = None
        """The innermost router with a RouterHook that the request has reached."""
        self.dependency: tuple[Policy, Response] | None = None
        """The policy of `ResponseCache.dependency`, and the response on which dependencies set headers."""
        self._send = send
        self._blind_spot = blind_spot
        self._lifespan_state = lifespan_state
        self._inputs = Inputs()
        self._arrived = RequestSnapshot.of(scope) if scope["method"] == "GET" else None
        self._bypass = ""
        """Why the request must not be looked up."""
        self._lookup: _Lookup | None = None
        self._status = ""
        """Parameters of Cache-Status (RFC 9211). Empty until a cached route is reached."""
        self._start: Message | None = None
        """The start of the route's response, held back until its body is known."""
        self._final: Message | None = None
        """The start of the response for the client, held back until its ETag is known."""
        self._final_body = bytearray()
        if self._arrived is not None and not blind_spot:
            scope["state"] = ObservedState(scope.get("state", {}))
        self.observe(scope)

    def observe(self, scope: Scope) -> None:
        """Records from now on which headers of the scope are read."""
        self.scope = scope
        if self._arrived is not None:
            self._inputs.observe(scope)

    def body_read(self) -> None:
        """Records that the route has read the request's body, which is not part of the key."""
        if self._lookup is not None:
            self._lookup.has_read_body = True
        else:
            self.bypass("the route reads the request's body")

    def bypass(self, reason: str) -> None:
        """Makes this HTTP request bypass the response cache."""
        self._bypass = self._bypass or reason

    async def respond(
        self,
        policy: Policy,
        arguments: Mapping[str, Any],
        dependencies: Response | None,
        endpoint: Callable[[], Awaitable[Any]],
    ) -> Any:
        """Returns the cached response, or else the result of `endpoint()`.

        `arguments` are the endpoint's. `dependencies` is the response on which FastAPI's dependencies have
        set their headers.
        """
        if self._status or self._arrived is None:
            return await endpoint()
        if dependencies is None:
            dependencies = Response(status_code=200)
            dependencies.raw_headers.clear()
        lookup = self._begin(policy, arguments, dependencies, (self._arrived, RequestSnapshot.of(self.scope)))
        if isinstance(lookup, str):
            self._status = _with_detail("fwd=bypass", lookup)
            policy.cache.count_uncached(policy.key(self.scope["path"], "", ()), Reason.CLOSURE, lookup)
            return await endpoint()
        self._status = "fwd=miss"
        self._lookup = lookup
        if await self._find(lookup) and lookup.response is not None:
            # Passes decorators and route classes, which may add headers; `send_from_router` completes it.
            placeholder = Response(lookup.response.body, lookup.response.status)
            placeholder.raw_headers += [h for h in lookup.response.headers if h[0].lower() == b"content-type"]
            return placeholder
        try:
            result = await endpoint()
            if lookup.permit is not None:
                await policy.cache.fill(lookup.permit, _PASS, _PERMIT_OPTIONS)
        except Exception as error:
            lookup.error = error
            raise
        finally:
            if lookup.permit is not None:
                policy.cache.abandon(lookup.permit)
            lookup.state_read = lookup.state.digests_read()
        if isinstance(result, Response):
            lookup.returned = list(result.raw_headers), getattr(result, "body", None)
        else:
            lookup.returned = "content"
        return result

    def _begin(
        self,
        policy: Policy,
        arguments: Mapping[str, Any],
        dependencies: Response,
        requests: tuple[RequestSnapshot, ...],
    ) -> _Lookup | str:
        """Prepares the lookup, or returns why the request has to bypass the cache."""
        headers = list(dependencies.raw_headers)
        reason = self._bypass or policy.bypass_reason(requests)
        if reason := reason or private_reason(headers, allow_cookies=policy.is_shared):
            return reason
        if dependencies.status_code not in (None, 200):
            return "a dependency sets the status"
        if self._blind_spot and not policy.is_shared:
            return self._blind_spot

        function = self.scope["endpoint"]
        endpoint = f"{getattr(function, '__module__', '')}.{getattr(function, '__qualname__', '')}"
        if ids := sorted(filter(policy.is_in_key, _header_names(requests) & REQUEST_IDS - policy.vary)):
            warn_once(
                f"{endpoint} is not cached for requests with an id of their own. If no response depends on"
                f" it, pass ignore_headers={[name.decode() for name in ids]} or INCIDENTAL_HEADERS to"
                " ResponseCache"
            )
            return f"the request has the header {ids[0].decode()}"
        try:
            options = policy.options_for(self.scope, arguments, requests[0].path)
        except (LookupError, AttributeError, TypeError, ValueError) as error:
            raise_if_interrupted(error)
            warn_once(
                f"responses of {endpoint} are not cached, because its parameters do not fit the tags"
                f" {list(policy.options.tags)} ({type(error).__name__})"
            )
            return "its tags do not fit the route's parameters"
        state = StateSnapshot(self.scope.get("state", {}), self._lifespan_state)
        return _Lookup(policy, endpoint, requests, options, state, dependencies, headers)

    async def _find(self, lookup: _Lookup) -> bool:
        """Gets the cached response or the lease. Waits while another request makes the response."""
        policy = lookup.policy
        key = lookup.key = policy.key(self.scope["path"], lookup.endpoint, lookup.requests)
        try:
            if policy.tenants is not None:
                if not (scope := policy.tenants.scope()).has(key):
                    policy.cache.count_uncached(key, Reason.NO_TENANT)
                    return await self._pass(lookup, key, "the request has no tenant")
                try:
                    key, lookup.options = stored_load(scope, key, lookup.options)
                except InvalidArgument as error:
                    warn_once(f"responses of {lookup.endpoint} are not cached: it is shared, unlike its tags")
                    policy.cache.count_uncached(key, Reason.UNSTORABLE, error.message)
                    return await self._pass(lookup, key, f"its {error.metadata['field']} cannot be shared")
            if policy.cache.failed_writes.covers(key, lookup.options.tags):
                return await self._pass(lookup, key, "an invalidation has not reached the cache yet")
            claim = await policy.cache.claim(key)
            response = StoredResponse.from_bytes(claim.value) if claim.value else None
            if response is None and claim.value and claim.load is None:
                await policy.cache.discard_unreadable(key, _is_readable)
                claim = await policy.cache.claim(key)
                response = StoredResponse.from_bytes(claim.value)
            if claim.load is None and claim.value == _PASS:
                return await self._pass(lookup, key, "an earlier response could not be cached")
        except _RouteFailed as failure:
            return self._use(lookup, failure.response, "fwd=miss; collapsed")
        except LoadFailed as failure:  # If all requests called the route now, the database would not recover.
            status = _with_detail(
                "fwd=miss; collapsed", "the route keeps failing, or its load is queued under a limit"
            )
            headers = [(b"content-length", b"0"), (b"retry-after", b"%d" % failure.retry_after)]
            return self._use(lookup, StoredResponse(503, headers, b"", False), status)
        lookup.load, lookup.is_outdated = claim.load, claim.is_outdated
        if claim.load is not None:
            self._status = "fwd=miss" if claim.load.current is None else "fwd=stale"
            return False
        return self._use(lookup, response, "fwd=miss; collapsed" if claim.has_waited else "hit")

    async def _pass(self, lookup: _Lookup, key: str, reason: str) -> bool:
        """Lets the route run without the key's lease, but within max_concurrent_loads."""
        lookup.permit = await lookup.policy.cache.take_permit(key)
        self._status = _with_detail("fwd=miss", reason)
        return False

    def _use(self, lookup: _Lookup, response: StoredResponse | None, status: str) -> bool:
        """Chooses a response that another request has made, unless it does not fit this request."""
        if response is None:
            return False
        if not lookup.state.matches(response.state):
            self._status = _with_detail(
                "fwd=miss", "the route reads a value in request.state that has changed"
            )
            return False
        if response.takes_dependency_headers and names_of(response.headers) & names_of(
            lookup.dependency_headers
        ):
            self._status = _with_detail("fwd=bypass", "the route and a dependency set the same header")
            return False
        left = lookup.options.ttl_ms / 1_000 - response.age()
        self._status = f"{status}; ttl={math.floor(left)}" if lookup.options.ttl_ms and left < 0 else status
        lookup.response, lookup.is_from_cache = response, True
        return True

    async def send_from_router(self, message: Message, send: Send) -> None:
        """Records the route's response, or completes the placeholder of a cached one, and calls `send`."""
        lookup, start, self._start = self._lookup, self._start, None
        if lookup is not None and message["type"] == "http.response.start":
            headers = message.get("headers", ())
            if values_of(headers, b"content-length") or message["status"] in (204, 304):
                self._start = message
                return
            await self._discard(lookup, "the response is a stream")
        elif lookup is not None and start is not None:
            if message["type"] == "http.response.body" and not message.get("more_body", False):
                headers = [(bytes(name), bytes(value)) for name, value in start.get("headers", ())]
                sent = StoredResponse(start["status"], headers, bytes(message.get("body", b"")), False)
                await self._send_whole(await self._completed(lookup, sent), send)
                return
            await self._discard(lookup, "the response is a stream")
            await send(start)
        await send(message)

    async def _completed(self, lookup: _Lookup, sent: StoredResponse) -> StoredResponse:
        """Returns the response for the middleware, given the one that came out of the route."""
        if lookup.is_from_cache and lookup.response is not None:
            # Without `shared`, the key covers the inputs of wrappers too, so their changes were recorded.
            is_unchanged = sent.body == lookup.response.body or not lookup.policy.is_shared
            if sent.status == lookup.response.status and is_unchanged:
                return _cached(lookup, lookup.response.with_headers(sent.without(b"content-length").headers))
            await self._discard(lookup, "the application has replaced the response")
            return sent
        own = self._own_part(lookup, sent)
        if sent.status >= 400 and lookup.load is not None:
            kind = lookup.kind_of(lookup.error or HTTPException(sent.status, ""), sent.status)
            current = lookup.load.current
            # After an answer, `_discard` replaces the old response. One that is still fresh has to stay.
            if kind != ANSWER or (current is not None and not current.is_stale):
                failure = _RouteFailed(None if isinstance(own, str) else own)
                return (
                    await self._stale(lookup, failure, kind, f"fwd=stale; fwd-status={sent.status}") or sent
                )
        if sent.status != 200 or isinstance(own, str):
            reason = own if isinstance(own, str) else f"the status is {sent.status}"
            await self._discard(lookup, reason, is_error=sent.status != 200)
            return sent
        lookup.response = own
        return sent

    def _own_part(self, lookup: _Lookup, sent: StoredResponse) -> StoredResponse | str:
        """Returns the response without the dependencies' headers, or why other requests must not get it."""
        policy = lookup.policy
        if reason := self._unkeyed_input(lookup, [*sent.headers, *lookup.dependency_headers]):
            return reason
        if policy.is_shared and OPAQUE in lookup.state_read.values():
            # Without `shared`, the key covers the parts of the request that the object was derived from.
            return "the route may read an object in request.state, which cannot be compared"
        if policy.is_shared and sent.status == 200 and _is_changed(lookup, sent):
            return "a wrapper of the route changes the response"
        headers = list(sent.headers)
        for header in lookup.dependency_headers if lookup.takes_dependency_headers else ():
            if header not in headers:
                return "the route changes a header that a dependency has set"
            headers.remove(header)
        if reason := private_reason(headers, allow_cookies=policy.is_shared):
            return reason
        if len(sent.body) > _MAX_BODY_BYTES:
            return f"the body is larger than {_MAX_BODY_BYTES} bytes"
        own = StoredResponse(
            sent.status,
            headers,
            sent.body,
            lookup.takes_dependency_headers,
            self._inputs.as_vary(),
            lookup.state_read,
        )
        return own.without(b"set-cookie")

    def _unkeyed_input(self, lookup: _Lookup, response_headers: Headers) -> str:
        """Returns a reason if the route has used an input that the key lacks."""
        policy = lookup.policy
        unkeyed = _header_names(lookup.requests) & CACHE_HEADERS - policy.ignored - policy.vary
        if not policy.is_shared and (read := self._inputs.among(unkeyed)):
            return f"the application reads {min(read).decode()}, which is not part of the key"
        for name in values_of(response_headers, b"vary"):
            if name == b"*" or not policy.is_in_key(name):
                return f"the response varies by {name.decode('latin-1')}, which is not part of the key"
        return "the route reads the request's body" if lookup.has_read_body else ""

    async def replace_error(self, error: Exception, send: Send) -> bool:
        """Sends a stale response in place of the route's exception, if that is an outage."""
        lookup = self._lookup
        if lookup is None or lookup.response is not None:
            return False
        failure = _RouteFailed(None) if self._unkeyed_input(lookup, ()) or lookup.state_read else error
        stale = await self._stale(lookup, failure, lookup.kind_of(error), "fwd=stale")
        if stale is not None:
            _log.error("the route failed, and a stale response was sent", exc_info=error)
            await self._send_whole(stale, send)
        return stale is not None

    async def _stale(
        self, lookup: _Lookup, error: Exception, kind: ErrorKind, status: str
    ) -> StoredResponse | None:
        """Reports the failure to the waiting requests. Returns a stale response if one may be used."""
        load, lookup.load = lookup.load, None
        if load is None:
            return None
        stale = StoredResponse.from_bytes(
            await lookup.policy.cache.abort(load, error, kind, lookup.options.tags)
        )
        return _cached(lookup, stale) if stale is not None and self._use(lookup, stale, status) else None

    async def _discard(self, lookup: _Lookup, reason: str, *, is_error: bool = False) -> None:
        """Marks the response as uncacheable, so that waiting requests call the route themselves."""
        if not is_error:
            lookup.policy.cache.count_uncached(lookup.key, Reason.UNSTORABLE, reason)
        load, lookup.load, lookup.response = lookup.load, None, None
        self._status = _with_detail("fwd=miss", reason)
        if load is not None:
            await lookup.policy.cache.fill(load, _PASS, _PASS_OPTIONS)

    async def _send_whole(self, response: StoredResponse, send: Send) -> None:
        await send({"type": "http.response.start", "status": response.status, "headers": [*response.headers]})
        await send({"type": "http.response.body", "body": response.body})

    async def send_to_client(self, message: Message) -> None:
        """Stores the recorded response, and adds the headers that tell browsers and proxies how to cache."""
        if self._status and message["type"] == "http.response.start":
            message = {**message, "headers": await self._final_headers(message)}
            if self._lookup is not None and self._lookup.response is not None and message["status"] == 200:
                self._final = message
                return
        elif self._final is not None and self._arrived is not None:
            is_body = message["type"] == "http.response.body"
            self._final_body += message.get("body", b"")
            if is_body and not message.get("more_body", False):
                start, self._final = self._final, None
                response = StoredResponse(200, start["headers"], bytes(self._final_body), False).with_etag()
                if_none_match = b",".join(self._arrived.values(b"if-none-match"))
                await self._send_whole(response.conditional(if_none_match), self._send)
            elif not is_body or len(self._final_body) > _MAX_BODY_BYTES:
                start, self._final = self._final, None
                await self._send(start)
                await self._send(
                    {"type": "http.response.body", "body": bytes(self._final_body), "more_body": True}
                )
                if not is_body:
                    await self._send(message)
            return
        await self._send(message)

    async def _final_headers(self, start: Message) -> Headers:
        headers = list(start.get("headers", ()))
        if (lookup := self._lookup) is not None:
            if lookup.response is not None and not lookup.is_from_cache:
                await self._store(lookup, lookup.response, headers)
            if lookup.is_outdated:
                lookup.response = None
                self._status = _with_detail(self._status, "the response was invalidated while it was made")
            if lookup.response is not None and start["status"] in (200, 304):
                headers = self._with_freshness(lookup, lookup.response, headers)
            self.close()  # Middleware may have responded, after a timeout, while the endpoint still runs.
        return [*headers, (b"cache-status", f"cacheservice; {self._status}".encode())]

    async def _store(self, lookup: _Lookup, response: StoredResponse, final_headers: Headers) -> None:
        # A session middleware, for instance, sets its cookie only after the route has used the session.
        if not lookup.policy.is_shared and (reason := private_reason(final_headers)):
            await self._discard(lookup, reason)
            return
        load, lookup.load = lookup.load, None
        if load is not None:
            await lookup.policy.cache.fill(load, response.to_bytes(), lookup.options)
            if load.flight.is_cached:
                self._status += "; stored"
            elif load.flight.is_outdated:
                lookup.is_outdated = True
            else:
                self._status = _with_detail(self._status, "the cache did not store the response")

    def _with_freshness(
        self, lookup: _Lookup, response: StoredResponse, headers: Headers
    ) -> list[tuple[bytes, bytes]]:
        """Adds Cache-Control, Age and Vary.

        The default is `private`: a proxy would respond without running middleware and dependencies, and Vary
        cannot say "every header".
        """
        policy = lookup.policy
        added = []
        is_public = b"cache-control" in names_of(headers) and not private_reason(headers, allow_cookies=True)
        if b"cache-control" not in names_of(headers):
            added.append((b"cache-control", b"private, max-age=%d" % policy.max_age))
        if lookup.is_from_cache:
            earlier = max((int(age) for age in values_of(headers, b"age") if age.isdigit()), default=0)
            added.append((b"age", b"%d" % (earlier + response.age())))

        present = {name for name, _ in lookup.requests[0].headers if name != CLIENT}
        vary = {name for name in present if policy.is_in_key(name)} | policy.vary
        vary |= frozenset() if policy.is_shared else CREDENTIALS
        vary |= {*self._inputs.as_vary(), *response.reads} - policy.ignored
        vary.update(values_of(headers, b"vary"))
        if b"*" in vary or (is_public and CLIENT in vary):
            added.append((b"vary", b"*"))
        elif vary := {name for name in vary - _NOT_IN_VARY if _TOKEN.fullmatch(name)}:
            added.append((b"vary", b", ".join(sorted(vary))))
        replaced = names_of(added)
        return [*(header for header in headers if header[0].lower() not in replaced), *added]

    def close(self) -> None:
        """Drops the lease if the request has ended without a response, so that another request takes it."""
        if self._lookup is not None and self._lookup.load is not None:
            self._lookup.policy.cache.abandon(self._lookup.load)


def _is_readable(_key: str, data: bytes) -> bool:
    return data == _PASS or StoredResponse.from_bytes(data) is not None


def _is_changed(lookup: _Lookup, sent: StoredResponse) -> bool:
    """Whether a decorator or middleware of the route has changed the response that the endpoint made."""
    if isinstance(lookup.returned, tuple):
        return (sent.headers, sent.body) != lookup.returned
    others = [header for header in sent.headers if header not in lookup.dependencies.raw_headers]
    return bool(names_of(others) - {b"content-length", b"content-type"})


def _cached(lookup: _Lookup, response: StoredResponse) -> StoredResponse:
    """Returns a cached response with the headers that dependencies have set for this request."""
    if not response.takes_dependency_headers:
        return response
    return replace(response, headers=[*response.headers, *lookup.dependency_headers])


def _with_detail(status: str, detail: str) -> str:
    printable = re.sub(r'[^ -~]|["\\]', "?", detail)
    return f'{status}; detail="{printable}"'


def _header_names(requests: tuple[RequestSnapshot, ...]) -> frozenset[bytes]:
    return frozenset(name for request in requests for name, _ in request.headers)


@lru_cache(1_000)
def warn_once(message: str) -> None:
    """Logs a warning, unless it is among the last 1,000 distinct ones."""
    _log.warning("%s", message)
