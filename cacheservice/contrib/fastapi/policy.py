"""Decides which requests get the same response, and which tags find that response again.

The request's headers and addresses are part of the cache key unless the user excludes them, because no
observation can prove that an application does not read one. The only exception is CACHE_HEADERS.
"""

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from hashlib import sha256
from pathlib import PurePath
from types import NoneType
from typing import Any, Final
from urllib.parse import quote, unquote, unquote_plus
from uuid import UUID

from starlette.types import Scope

from cacheservice.client.keys.spelling import shorten, shorten_tag, spell_tag
from cacheservice.client.keys.tenants import Tenants
from cacheservice.client.loading.load import CachingOptions
from cacheservice.contrib.fastapi.inputs import CLIENT, SERVER, address_of, headers_of
from cacheservice.contrib.shared.client import SharedClient

CREDENTIALS: Final = frozenset((b"authorization", b"cookie"))

REQUEST_IDS: Final = frozenset(
    b"""b3 baggage cf-ray grpc-trace-bin newrelic request-id sentry-trace traceparent tracestate uber-trace-id
    x-amz-cf-id x-amzn-trace-id x-azure-ref x-b3-parentspanid x-b3-sampled x-b3-spanid x-b3-traceid
    x-cloud-trace-context x-correlation-id x-datadog-parent-id x-datadog-sampling-priority x-datadog-tags
    x-datadog-trace-id x-request-id x-request-start""".split()
)
"""Headers that are new in each request. A response that depends on one is of no use to anybody else."""

CACHE_HEADERS: Final = frozenset((b"cache-control", b"if-modified-since", b"if-none-match", b"pragma"))
"""Headers that address a cache (RFC 9111, sections 4.3 and 5), and so do not select a response."""

INCIDENTAL_HEADERS: Final = frozenset(name.decode() for name in REQUEST_IDS | CACHE_HEADERS) | frozenset(
    name.decode()
    for name in b"""cdn-loop cf-connecting-ip connection dnt forwarded keep-alive priority referer sec-ch-ua
    sec-ch-ua-mobile sec-ch-ua-platform sec-fetch-dest sec-fetch-mode sec-fetch-site sec-fetch-user sec-gpc te
    true-client-ip upgrade-insecure-requests user-agent via x-envoy-attempt-count
    x-envoy-expected-rq-timeout-ms x-envoy-external-address x-forwarded-for x-original-forwarded-for
    x-real-ip""".split()
)
"""Headers that browsers, proxies and tracers add by themselves, in lower case, for `ignore_headers`."""

_SCALARS: Final = (str, int, float, Decimal, UUID, Enum, date, time, timedelta, PurePath, NoneType)
_HEADER_NAME: Final = re.compile(r"[A-Za-z0-9_.-]+")


@dataclass(frozen=True, slots=True)
class RequestSnapshot:
    """A copy of a request at one point of its way through the middleware."""

    path: str
    target: tuple[object, ...]
    """Scheme, host, path and query."""
    headers: list[tuple[bytes, bytes]]
    """The request headers, plus the client's host as CLIENT and the server's port as SERVER."""
    certificates: object
    """The client's TLS certificates, if the server passes them on."""

    @classmethod
    def of(cls, scope: Scope) -> RequestSnapshot:
        headers = headers_of(scope)
        host = [value for name, value in headers if name == b"host"] or address_of(scope, "server")
        paths = scope.get("root_path", ""), scope["path"], scope.get("raw_path")
        target = (scope.get("scheme"), host, *paths, _sorted_query(scope["query_string"]))
        headers = [header for header in headers if header[0] != b"host"]
        headers.append((CLIENT, ascii(address_of(scope, "client")[:1]).encode()))
        headers.append((SERVER, ascii(address_of(scope, "server")[1:]).encode()))
        tls = (scope.get("extensions") or {}).get("tls") or {}
        return cls(
            scope["path"],
            target,
            headers,
            (list(tls.get("client_cert_chain") or ()), tls.get("client_cert_name")),
        )

    def values(self, name: bytes) -> list[bytes]:
        return [value for header, value in self.headers if header == name]


@dataclass(frozen=True, slots=True)
class Policy:
    """How the responses of a route, or of all routes of a router, are cached."""

    cache: SharedClient
    namespace: str
    options: CachingOptions
    """The caching options. Their tags are templates, with the route's parameters in braces."""
    vary: frozenset[bytes]
    """Request headers that are always part of the key."""
    ignored: frozenset[bytes]
    """Request headers that are never part of the key, except through `vary`."""
    is_shared: bool
    """Whether only the URL and `vary` are part of the key."""
    max_age: int
    """Age in seconds up to which a browser may use a response without asking."""
    tenants: Tenants | None = None

    def bypass_reason(self, requests: Iterable[RequestSnapshot]) -> str:
        """Returns why the request cannot use the cache, or "" if it can."""
        for request in requests:
            names = {name for name, _ in request.headers}
            if not self.is_shared and (credentials := names & CREDENTIALS - self.vary):
                return f"the request has the header {min(credentials).decode()}"
            if b"range" in names:
                return "the request is for a range"
            if b"transfer-encoding" in names or set(request.values(b"content-length")) - {b"0"}:
                return "the request has a body"
        return ""

    def is_in_key(self, name: bytes) -> bool:
        """Whether the request header is part of the key."""
        if name in self.vary or name == b"host":
            return True
        return not (self.is_shared or name in self.ignored or name in CACHE_HEADERS)

    def key(self, path: str, endpoint: str, requests: Iterable[RequestSnapshot]) -> str:
        """Returns the path in plain text, and a hash of everything on which the response may depend.

        The hash includes the choice of headers, so processes with different policies share no responses.
        """
        parts: list[object] = [endpoint, self.is_shared, sorted(self.vary), sorted(self.ignored)]
        for request in requests:
            headers = [header for header in request.headers if self.is_in_key(header[0])]
            headers.sort(key=lambda header: header[0])  # Stable: repeated headers keep their order.
            parts += request.target, headers, None if self.is_shared else request.certificates
        digest = sha256(ascii(parts).encode()).hexdigest()[:32]
        return shorten(f"{self.namespace}:{quote(path, errors='replace')}#{digest}")

    def options_for(self, scope: Scope, arguments: Mapping[str, Any], requested_path: str) -> CachingOptions:
        """Returns the options with the tags of one response, given the arguments of its endpoint.

        `/products/007` is tagged both "product:007" and "product:7": the code that invalidates may have
        either. `requested_path` is the path before middleware has changed it. Raises LookupError if a tag
        names a parameter that the route lacks.
        """
        written = scope.get("path_params", {})
        converted = {name: value for name, value in arguments.items() if isinstance(value, _SCALARS)}
        canonical = {name: _canonical(value) for name, value in {**converted, **written}.items()}
        tags = []
        for template in self.options.tags:
            tags += spell_tag(template, {**written, **converted})
            for values in {**converted, **written}, canonical:
                with suppress(ValueError):  # A format such as yes/no applies only to the converted value.
                    tags += spell_tag(template, values)
        tags = list(map(shorten_tag, tags))

        root = scope.get("app_root_path", scope.get("root_path", "")).rstrip("/")
        path = scope["path"]
        rebuilt = path = path.removeprefix(root) if f"{path}/".startswith(f"{root}/") else path
        for name, value in written.items():
            if name in converted and value != "":
                rebuilt = str(_canonical(converted[name])).join(rebuilt.rsplit(str(value), 1))
        paths = (requested_path, path, rebuilt, root + path, root + rebuilt)
        tags += [path_tag(self.namespace, each) for each in paths]
        return replace(self.options, tags=tuple(dict.fromkeys(tags)))


def header_names(argument: str, names: Iterable[str]) -> frozenset[bytes]:
    """Returns the names in lower case. Raises ValueError, naming the argument, for an invalid one."""
    names = list(names)
    for name in names:
        if not isinstance(name, str) or not _HEADER_NAME.fullmatch(name):
            raise ValueError(f"{argument} must be names of headers, such as 'Accept-Language', got {name!r}")
    return frozenset(name.lower().encode() for name in names)


def path_tag(namespace: str, path: str) -> str:
    """Returns the tag of all responses for a path. It is the same for all spellings of the path.

    Different paths may share a tag, such as `/a/07` and `/a/7`; an invalidation then removes both.
    """
    while (decoded := unquote(path)) != path:
        path = decoded
    segments = (str(_canonical(segment)) for segment in path.partition("?")[0].split("/") if segment)
    return shorten_tag(f"{namespace}:/{'/'.join(segments)}")


def _canonical(value: object) -> object:
    """Returns the value of an enum, the integer or UUID that a string spells, or else the argument."""
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, str):
        with suppress(ValueError):
            return UUID(value)
        with suppress(ValueError):
            return int(re.sub(r"\.0*$", "", value))
    return value


def _sorted_query(query: bytes) -> list[str]:
    """Sorts the parameters by name. Values of one name keep their order, and nothing is decoded."""
    return sorted(query.decode("latin-1").split("&"), key=lambda pair: unquote_plus(pair.partition("=")[0]))
