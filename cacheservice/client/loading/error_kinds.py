"""Tells what a loader's error means: an outage, the application's own answer, or neither.

Only an outage may be answered with an old value (docs/guides/caching-functions.md). So whatever is in doubt
is OTHER. The errors of libraries are recognized by their names and codes, without importing them.
"""

import errno
import logging
from collections.abc import Callable
from typing import Any, Final, NamedTuple, TypeAlias

from cacheservice.client.loading.sql_states import kind_of_state, state_of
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
    "mariadb": ("PoolError",),
    "sqlalchemy": ("TimeoutError", "DisconnectionError"),
    "pymongo": ("ConnectionFailure", "ExecutionTimeout", "WTimeoutError"),
    "redis": ("ConnectionError", "TimeoutError", "ClusterDownError"),
    "valkey": ("ConnectionError", "TimeoutError", "ClusterDownError"),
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
    "tortoise": ("ObjectDoesNotExistError",),
    "ormar": ("NoMatch",),
    "pony": ("ObjectNotFound",),
}
_REFUSALS: Final = frozenset(
    f"{package}.{name}"
    for package in ("redis", "valkey")
    for name in ("AuthenticationError", "AuthorizationError")
) | {"builtins.PermissionError"}
"""They are OTHER, but would count as outages by their base class or their cause."""
_CLASSES: Final = {
    f"{package}.{name}": kind
    for kind, table in ((OUTAGE, _OUTAGE_CLASSES), (ANSWER, _ANSWER_CLASSES))
    for package, names in table.items()
    for name in names
}
"""By top-level package and class name. The nearest base class decides."""

_NETWORK_ERRNOS: Final = (errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTDOWN, errno.EHOSTUNREACH)
_GRPC_OUTAGES: Final = ("UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED")
_GRPC_OTHERS: Final = ("OK", "UNKNOWN", "INTERNAL", "CANCELLED", "ABORTED", "DATA_LOSS")
_LOST_CONNECTIONS: Final = {
    "psycopg2.InterfaceError": ("connection already closed",),
    "asyncpg.InterfaceError": ("connection is closed",),
    "pg8000.InterfaceError": ("connection is closed", "network error"),
}
"""Only the end of its text tells such an error from a misuse of the driver."""
_AWS_OUTAGES: Final = ("Throttl", "Throughput", "RequestLimitExceeded", "RequestTimeout", "TooManyRequests")
"""Parts of the codes with which AWS reports an overload under status 400."""


class _Finding(NamedTuple):
    kind: ErrorKind
    is_firm: bool = False
    """Whether it is from the predicate or a database's code, and so outranks the errors that wrap it."""


def error_kind(error: BaseException, is_outage: IsOutage | None, *, status: int = 0) -> ErrorKind:
    """Returns the kind of a loader's error.

    `status` is that of the HTTP response into which the application has turned the error, if it has.
    """
    try:
        return _find(error, is_outage, MAX_DEPTH, _of_http_status(status)).kind
    except Exception as failure:
        raise_if_interrupted(failure)
        _log.exception("could not tell whether a loader's %s is an outage", type(error).__name__)
        return OTHER


def may_replace(kind: ErrorKind, is_stale: bool) -> bool:
    """Whether a cached value may be returned in place of an error."""
    return kind == OUTAGE or (kind == OTHER and not is_stale)


def _find(
    error: BaseException, is_outage: IsOutage | None, depth: int, reported: ErrorKind | None = None
) -> _Finding:
    """Follows docs/guides/caching-functions.md. `reported` is like an error around this one."""
    if is_outage is not None and (verdict := is_outage(error)) is not None:
        return _Finding(OUTAGE if verdict else ANSWER, True)
    names = _names(error)
    own = _recognize(error, names)
    if ANSWER in (reported, own):
        return _Finding(ANSWER)
    if not _REFUSALS.isdisjoint(names):
        return _Finding(OTHER)
    coded = kind_of_state(*state_of(error, names))
    if coded is not None and coded != OTHER:
        return _Finding(coded, True)
    inner = _combine([_find(each, is_outage, depth - 1) for each in _wrapped(error, names)] if depth else [])
    if inner.is_firm:
        return inner
    if coded is not None:
        return _Finding(coded, True)
    kind = own or inner.kind
    return _Finding(kind if kind == ANSWER else reported or kind)


def _combine(members: list[_Finding]) -> _Finding:
    """One answer decides, but only all outages do."""
    kinds = {each.kind for each in members}
    kind = ANSWER if ANSWER in kinds else OUTAGE if kinds == {OUTAGE} else OTHER
    return _Finding(kind, _Finding(kind, True) in members)


def _wrapped(error: BaseException, names: list[str]) -> tuple[BaseException, ...]:
    """Usually not `__context__`: an error that is raised while a timeout is handled need not be about it."""
    if isinstance(error, BaseExceptionGroup):
        return error.exceptions
    inner: object = error.__cause__ or getattr(error, "orig", None)  # SQLAlchemy and peewee.
    if inner is None and "urllib.URLError" in names:
        inner = getattr(error, "reason", None)
    elif inner is None and "tortoise.BaseORMException" in names:
        inner = next(iter(error.args), None)
    elif inner is None and _is_failed_rollback(error, names):
        inner = error.__context__
    return (inner,) if isinstance(inner, BaseException) else ()


def _is_failed_rollback(error: BaseException, names: list[str]) -> bool:
    """Whether asyncpg has hidden the error that ended a transaction, because its connection is gone."""
    is_of_transaction = "asyncpg.InterfaceError" in names and str(error).startswith(
        "cannot call Transaction."
    )
    return is_of_transaction and error.__context__ is not None


def _names(error: BaseException) -> list[str]:
    return [f"{each.__module__.partition('.')[0]}.{each.__name__}" for each in type(error).__mro__]


def _recognize(error: BaseException, names: list[str]) -> ErrorKind | None:
    """Ignores the error's SQLSTATE, and the errors that it wraps."""
    if isinstance(error, LoadFailed | Unavailable | DeadlineExceeded | Overloaded):
        return OTHER if error.metadata.get("error_kind") == "OTHER" else OUTAGE
    for name in names:
        if name in _CLASSES:
            return _CLASSES[name]
        if name.endswith(".DoesNotExist"):  # The name in most ORMs.
            return ANSWER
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
    if "tortoise.OperationalError" in names:  # The base of most of its errors, whatever their cause.
        return None
    if any(name.endswith(".OperationalError") for name in names):  # PEP 249.
        return OUTAGE
    endings = _LOST_CONNECTIONS.get(names[0], ())
    return (
        OUTAGE if endings and str(error).endswith(endings) and not _is_failed_rollback(error, names) else None
    )


def _of_network(error: BaseException) -> ErrorKind | None:
    if type(error) is not OSError:
        return None
    # If no address of a host accepts the connection, asyncio keeps nothing but the errors' texts.
    return OUTAGE if error.errno in _NETWORK_ERRNOS or str(error).startswith("Multiple exceptions:") else None
