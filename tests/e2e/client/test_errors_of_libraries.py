"""The kinds of the errors that real libraries raise. Only the group `dev` has all of them."""

import asyncio
import errno
import socket
import sqlite3
import ssl
import urllib.request
from collections.abc import Callable
from contextlib import closing

import django.core.exceptions
import django.db
import django.http
import grpc
import httpx
import psycopg2
import psycopg2.errors
import psycopg2.pool
import pymysql
import pytest
import redis
import requests
import sqlalchemy
from fastapi import HTTPException

from cacheservice import errors
from cacheservice.client.loading.error_kinds import ANSWER, OTHER, OUTAGE, error_kind
from cacheservice.v1.cluster_pb2 import DescribeRequest
from cacheservice.v1.cluster_pb2_grpc import ClusterServiceStub

NOBODY = "127.0.0.1:1"


def caused(error: Exception, cause: Exception) -> Exception:
    error.__cause__ = cause
    return error


def during(error: Exception, context: Exception) -> Exception:
    error.__context__ = context
    return error


def of_httpx(status: int) -> Exception:
    request = httpx.Request("GET", "http://origin")
    return httpx.HTTPStatusError("", request=request, response=httpx.Response(status))


def of_requests(status: int) -> Exception:
    response = requests.Response()
    response.status_code = status
    return requests.HTTPError(response=response)


def wrapped_by_sqlalchemy(error: Exception) -> Exception:
    return caused(sqlalchemy.exc.OperationalError("SELECT 1", None, error), error)


def of_mysql(number: int, state: str) -> Exception:
    """Returns what PyMySQL makes of a server's error packet."""
    with pytest.raises(pymysql.OperationalError) as raised:
        pymysql.err.raise_mysql_exception(b"\xff" + number.to_bytes(2, "little") + f"#{state}text".encode())
    error: Exception = raised.value
    return error


def of_sqlite(query: str) -> Exception:
    with closing(sqlite3.connect(":memory:")) as database, pytest.raises(sqlite3.OperationalError) as raised:
        database.execute(query)
    return raised.value


def named(package: str, name: str, base: type[Exception] = Exception) -> type[Exception]:
    """Returns a class like one of a library that is not installed."""
    return type(name, (base,), {"__module__": f"{package}.exceptions"})


def of_postgres(state: str) -> Exception:
    error = named("asyncpg", "PostgresError")()
    vars(error)["sqlstate"] = state
    return error


TortoiseOperationalError = named("tortoise", "OperationalError", named("tortoise", "BaseORMException"))
ValkeyConnectionError = named("valkey", "ConnectionError")
AsyncpgInterfaceError = named("asyncpg", "InterfaceError")
FAILED_ROLLBACK = "cannot call Transaction.__aexit__(): the underlying connection is closed"


def its_own_cause() -> Exception:
    error = ValueError()
    return caused(error, error)


KINDS: dict[int, list[BaseException]] = {
    OUTAGE: [
        TimeoutError(),
        ConnectionResetError(),
        OSError(errno.EHOSTUNREACH, "no route"),
        socket.gaierror(),
        ssl.SSLEOFError(),
        asyncio.IncompleteReadError(b"", 1),
        errors.OriginBusy(""),
        errors.NotReady(""),
        errors.DeadlineExceeded(""),
        errors.Overloaded(""),
        psycopg2.errors.QueryCanceled(),
        psycopg2.errors.TooManyConnections(),
        psycopg2.pool.PoolError(),
        sqlite3.OperationalError("database is locked"),
        of_mysql(3024, "HY000"),
        django.db.OperationalError(),
        caused(django.db.InterfaceError(), psycopg2.InterfaceError("connection already closed")),
        sqlalchemy.exc.TimeoutError(),
        redis.BusyLoadingError(),
        ValkeyConnectionError(),
        caused(django.db.InternalError(), of_postgres("25P04")),
        TortoiseOperationalError(of_postgres("57014")),
        AsyncpgInterfaceError(FAILED_ROLLBACK),
        during(AsyncpgInterfaceError(FAILED_ROLLBACK), of_postgres("08003")),
        *map(of_httpx, (408, 429, 500)),
        of_requests(503),
        HTTPException(502),
        caused(RuntimeError(), TimeoutError()),
        ExceptionGroup("", [TimeoutError(), ExceptionGroup("", [of_httpx(503)])]),
    ],
    ANSWER: [
        django.http.Http404(),
        django.core.exceptions.PermissionDenied(),
        django.core.exceptions.ObjectDoesNotExist(),
        sqlalchemy.exc.NoResultFound(),
        of_mysql(1643, "02000"),
        django.db.OperationalError(1329, "No data"),
        pymysql.OperationalError(1142, "SELECT command denied"),
        wrapped_by_sqlalchemy(pymysql.OperationalError(1142, "SELECT command denied")),
        of_mysql(30001, "45000"),
        wrapped_by_sqlalchemy(of_mysql(30001, "45000")),
        caused(django.db.OperationalError(30001, "text"), of_mysql(30001, "45000")),
        caused(django.db.OperationalError(), of_postgres("42501")),
        caused(django.http.Http404(), of_postgres("57014")),
        named("tortoise", "DoesNotExist", TortoiseOperationalError)(),
        of_httpx(401),
        of_requests(404),
        HTTPException(403),
        caused(django.http.Http404(), TimeoutError()),
        ExceptionGroup("", [TimeoutError(), ValueError(), HTTPException(403)]),
    ],
    OTHER: [
        KeyError(),
        OSError(),
        FileNotFoundError(),
        caused(PermissionError(), TimeoutError()),
        ssl.SSLCertVerificationError(),
        errors.RecursiveLoad(""),
        psycopg2.errors.InsufficientPrivilege(),
        psycopg2.InterfaceError("cursor already closed"),
        of_mysql(1054, "42S22"),
        caused(django.db.OperationalError(), of_postgres("55000")),
        named("tortoise", "IntegrityError", TortoiseOperationalError)(),
        named("valkey", "AuthenticationError", ValkeyConnectionError)(),
        during(AsyncpgInterfaceError(FAILED_ROLLBACK), KeyError()),
        of_sqlite("SELECT * FROM missing"),
        django.db.IntegrityError(),
        redis.AuthenticationError(),
        requests.exceptions.MissingSchema(),
        of_httpx(302),
        grpc.RpcError(),
        during(ValueError(), TimeoutError()),
        its_own_cause(),
        ExceptionGroup("", [TimeoutError(), ValueError()]),
    ],
}


@pytest.mark.parametrize("kind", KINDS, ids=["outage", "answer", "other"])
def test_the_errors_of_libraries_are_recognized(kind: int) -> None:
    assert [error for error in KINDS[kind] if error_kind(error, None) != kind] == []


def call_grpc() -> None:
    with grpc.insecure_channel(NOBODY, [("grpc.enable_http_proxy", 0)]) as channel:
        ClusterServiceStub(channel).Describe(DescribeRequest())


def call_requests() -> None:
    with closing(requests.Session()) as session:
        session.trust_env = False
        session.get(f"http://{NOBODY}")


@pytest.mark.parametrize(
    "connect",
    [
        call_grpc,
        call_requests,
        lambda: asyncio.run(asyncio.open_connection(None, 1)),
        lambda: httpx.HTTPTransport().handle_request(httpx.Request("GET", f"http://{NOBODY}")),
        lambda: urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{NOBODY}"),
        lambda: pymysql.connect(host="127.0.0.1", port=1),
        lambda: sqlalchemy.create_engine(f"postgresql+psycopg2://{NOBODY}").connect(),
    ],
)
def test_a_refused_connection_is_an_outage(connect: Callable[[], object]) -> None:
    with pytest.raises(Exception) as refused:  # noqa: PT011
        connect()
    assert error_kind(refused.value, None) == OUTAGE


def test_the_predicate_sees_causes_and_members() -> None:
    def is_outage(error: BaseException) -> bool | None:
        return False if isinstance(error, KeyError) else None

    assert error_kind(ExceptionGroup("", [caused(ValueError(), KeyError())]), is_outage) == ANSWER
    assert error_kind(caused(TimeoutError(), KeyError()), is_outage) == ANSWER


@pytest.mark.parametrize(
    ("state", "status", "kind"), [("42501", 503, ANSWER), ("42601", 500, OTHER), ("57014", 404, ANSWER)]
)
def test_a_state_outranks_the_status_of_a_response_unless_that_is_an_answer(
    state: str, status: int, kind: int
) -> None:
    assert error_kind(of_postgres(state), None, status=status) == kind
