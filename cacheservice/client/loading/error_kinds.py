"""Tells what a loader's error means: an outage, the application's own answer, or neither.

Only an outage may be answered with an old value (docs/guides/caching-functions.md). So whatever is in doubt
is OTHER. The errors of libraries are recognized by their names and codes, without importing them.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable
from typing import Any, Final, TypeAlias

from cacheservice.errors import DeadlineExceeded, LoadFailed, Overloaded, Unavailable
from cacheservice.util.interruptions import raise_if_interrupted
from cacheservice.v1 import cache_pb2 as pb

_log = logging.getLogger(__name__)

IsOutage: TypeAlias = Callable[[BaseException], bool | None]
"""The application's predicate: True for an outage, False for an answer, None for the usual rule."""
ErrorKind: TypeAlias = pb.ErrorKind.ValueType

OUTAGE: Final = pb.ERROR_KIND_OUTAGE
ANSWER: Final = pb.ERROR_KIND_ANSWER
OTHER: Final = pb.ERROR_KIND_OTHER

MAX_DEPTH = 16
"""Maximum number of causes and groups through which an error is followed."""

_OUTAGE_CLASSES: Final = {
    "builtins": ("TimeoutError", "ConnectionError"),
    "socket": ("gaierror", "herror"),
    "ssl": ("SSLEOFError", "SSLSyscallError", "SSLZeroReturnError"),
    "asyncio": ("IncompleteReadError",),
    "http": ("IncompleteRead",),
    "gevent": ("Timeout",),
    "psycopg2": ("PoolError",),
    "pymysql": ("InterfaceError",),
    "MySQLdb": ("InterfaceError",),
    "mysql": ("PoolError",),
    "sqlalchemy": ("TimeoutError", "DisconnectionError"),
    "pymongo": ("ConnectionFailure", "ExecutionTimeout", "WTimeoutError"),
    "redis": ("ConnectionError", "TimeoutError", "ClusterDownError"),
    "elastic_transport": ("ConnectionError", "ConnectionTimeout"),
    "requests": ("ConnectionError", "Timeout", "ChunkedEncodingError", "RetryError"),
    "urllib3": ("TimeoutError", "ProtocolError", "EmptyPoolError"),
    "httpx": ("TimeoutException", "NetworkError", "RemoteProtocolError"),
    "aiohttp": ("ClientConnectionError", "ClientPayloadError"),
    "botocore": ("ConnectionError", "HTTPClientError"),
}
_ANSWER_CLASSES: Final = {
    "django": ("Http404", "PermissionDenied", "ObjectDoesNotExist", "BadRequest", "SuspiciousOperation"),
    "sqlalchemy": ("NoResultFound",),
    "peewee": ("DoesNotExist",),
}
_OTHER_CLASSES: Final = {
    "builtins": ("PermissionError",),
    "redis": ("AuthenticationError", "AuthorizationError"),
}
"""Refusals that would otherwise count as outages, by their base class or their cause."""
_CLASSES: Final = {
    f"{package}.{name}": kind
    for kind, table in ((OUTAGE, _OUTAGE_CLASSES), (ANSWER, _ANSWER_CLASSES), (OTHER, _OTHER_CLASSES))
    for package, names in table.items()
    for name in names
}
"""By top-level package and class name. The nearest base class decides."""

_NETWORK_ERRNOS: Final = (errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTDOWN, errno.EHOSTUNREACH)
_GRPC_OUTAGES: Final = ("UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED")
_GRPC_OTHERS: Final = ("OK", "UNKNOWN", "INTERNAL", "CANCELLED", "ABORTED", "DATA_LOSS")
_SQLSTATE_OUTAGES: Final = ("08", "40", "53", "55P03", "57", "58")
"""Lost connections, rollbacks, exhausted resources, lock timeouts, cancellations and failures of I/O."""
_SQLSTATE_NO_ROWS: Final = ("02000", "P0002")
_MYSQL_OUTAGES: Final = (1040, 1205, 2002, 2003, 2005, 2006, 2013, 3024)
"""Connector/Python raises these as other errors than OperationalError."""
_MYSQL_REFUSALS: Final = (1044, 1142, 1143, 1227, 1370, 1644)
"""Missing privileges, and a procedure's SIGNAL. MySQL's drivers raise them as OperationalError."""
_MYSQL_NO_ROWS: Final = (1329, 1643)
_SQLSTATE_SIGNALLED: Final = "45000"
"""That of a procedure's SIGNAL, which may choose any number."""
_AWS_OUTAGES: Final = ("Throttl", "Throughput", "RequestLimitExceeded", "RequestTimeout", "TooManyRequests")
"""Parts of the codes with which AWS reports an overload under status 400."""


def error_kind(
    error: BaseException, is_outage: IsOutage | None, *, wants_old_value: bool = False, status: int = 0
) -> ErrorKind:
    """Returns the kind of a loader's error.

    `wants_old_value` says that the call has passed `stale_if_error`, which makes an outage of OTHER. `status`
    is that of the HTTP response into which the application has turned the error, if it has.
    """
    try:
        kind = _kind(error, is_outage, MAX_DEPTH, _of_http_status(status))
    except Exception as failure:
        raise_if_interrupted(failure)
        _log.exception("could not tell whether a loader's %s is an outage", type(error).__name__)
        return OTHER  # Even with `wants_old_value`: it may have been an answer.
    return OUTAGE if kind == OTHER and wants_old_value else kind


def may_replace(kind: ErrorKind, is_stale: bool) -> bool:
    """Whether a cached value may be returned in place of an error."""
    return kind == OUTAGE or (kind == OTHER and not is_stale)


def _kind(
    error: BaseException, is_outage: IsOutage | None, depth: int, reported: ErrorKind | None = None
) -> ErrorKind:
    """The outermost error that is recognized decides. A `reported` kind yields only to an answer."""
    if is_outage is not None and (verdict := is_outage(error)) is not None:
        return OUTAGE if verdict else ANSWER
    kind = _recognize(error)
    if kind is None:
        kinds = {_kind(each, is_outage, depth - 1) for each in _wrapped(error)} if depth else set()
        kind = ANSWER if ANSWER in kinds else OUTAGE if kinds == {OUTAGE} else OTHER
    return kind if reported is None or kind == ANSWER else reported


def _wrapped(error: BaseException) -> tuple[BaseException, ...]:
    """Not `__context__`: an error that is raised while a timeout is handled need not be about it."""
    if isinstance(error, BaseExceptionGroup):
        return error.exceptions
    inner = error.__cause__
    if inner is None and "urllib.URLError" in _names(error):
        inner = getattr(error, "reason", None)
    return (inner,) if isinstance(inner, BaseException) else ()


def _names(error: BaseException) -> list[str]:
    return [f"{each.__module__.partition('.')[0]}.{each.__name__}" for each in type(error).__mro__]


def _recognize(error: BaseException) -> ErrorKind | None:
    if isinstance(error, LoadFailed | Unavailable | DeadlineExceeded | Overloaded):
        return OTHER if error.metadata.get("error_kind") == "OTHER" else OUTAGE
    names = _names(error)
    for name in names:
        if name in _CLASSES:
            return _CLASSES[name]
    return (
        _of_grpc(error, names) or _of_http(error, names) or _of_database(error, names) or _of_network(error)
    )


def raised_grpc_code(error: object) -> Any:
    """Returns the grpc.StatusCode of an exception such as those of grpc-interceptor, or else None."""
    code = getattr(error, "status_code", None)
    return code if type(code).__module__ == "grpc" else None


def _of_grpc(error: Any, names: list[str]) -> ErrorKind | None:
    if "grpc.RpcError" in names and hasattr(error, "code"):
        code = error.code()
    else:  # Google's clients map statuses to HTTP's, under which INTERNAL would be an outage.
        code = getattr(error, "grpc_status_code", None) or raised_grpc_code(error)
    if code is None:
        return None
    return OUTAGE if code.name in _GRPC_OUTAGES else OTHER if code.name in _GRPC_OTHERS else ANSWER


def _of_http(error: Any, names: list[str]) -> ErrorKind | None:
    if "botocore.ClientError" in names:
        if any(part in str(error.response.get("Error", {}).get("Code")) for part in _AWS_OUTAGES):
            return OUTAGE
        return _of_http_status(error.response.get("ResponseMetadata", {}).get("HTTPStatusCode"))
    if "aiohttp.ClientResponseError" in names:
        return _of_http_status(error.status)
    if not {"urllib.HTTPError", "werkzeug.HTTPException", "google.GoogleAPICallError"}.isdisjoint(names):
        return _of_http_status(error.code)
    # The names in Starlette, Django REST framework, requests, httpx, and most clients that build on them.
    own = _of_http_status(getattr(error, "status_code", None))
    return own or _of_http_status(getattr(getattr(error, "response", None), "status_code", None))


def _of_http_status(status: object) -> ErrorKind | None:
    if not isinstance(status, int) or not 400 <= status < 600:
        return None
    return OUTAGE if status >= 500 or status in (408, 429) else ANSWER


def _of_database(error: Any, names: list[str]) -> ErrorKind | None:
    if getattr(error, "connection_invalidated", False):  # SQLAlchemy has recognized a lost connection.
        return OUTAGE
    if any(name.endswith(".OperationalError") for name in names):  # PEP 249.
        original = getattr(error, "orig", None) or error
        number = next(iter(getattr(original, "args", ())), None)
        states = [getattr(each, "sqlstate", None) for each in (original, error.__cause__)]
        if number in _MYSQL_NO_ROWS:
            return ANSWER
        return OTHER if number in _MYSQL_REFUSALS or _SQLSTATE_SIGNALLED in states else OUTAGE
    if "mysql.Error" in names and error.errno in _MYSQL_OUTAGES:
        return OUTAGE
    if "psycopg2.InterfaceError" in names or "asyncpg.InterfaceError" in names:
        # The second query after a lost connection. Only the text tells it from a misuse of the driver.
        return OUTAGE if str(error) in ("connection already closed", "connection is closed") else None
    state = str(getattr(error, "sqlstate", None) or getattr(error, "pgcode", None))
    return OUTAGE if state.startswith(_SQLSTATE_OUTAGES) else ANSWER if state in _SQLSTATE_NO_ROWS else None


def _of_network(error: BaseException) -> ErrorKind | None:
    if type(error) is not OSError:
        return None
    # If no address of a host accepts the connection, asyncio keeps nothing but the errors' texts.
    return OUTAGE if error.errno in _NETWORK_ERRNOS or str(error).startswith("Multiple exceptions:") else None
