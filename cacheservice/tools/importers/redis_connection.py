"""Connections to Redis and Valkey: sending commands, and explaining their errors."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import hiredis
import redis
from redis.backoff import ExponentialWithJitterBackoff
from redis.connection import parse_url
from redis.retry import Retry

from cacheservice.tools.importers.addresses import redis_address
from cacheservice.tools.importers.source import SourceFailed, SourceRefused, SourceStale

ANSWER_SECONDS: Final = 10.0
"""Time that a server has for each answer."""
RETRIES: Final = 3
"""Number of times that a command is repeated after the connection was lost."""
LOADING: Final = "the server is still loading its data"
CUT_OFF: Final = "the server is a replica that is cut off from its primary"

_NO_SUCH_COMMAND: Final = re.compile(
    r"(ERR )?(unknown (sub)?command|.*\b(not allowed|not supported|unsupported))", re.IGNORECASE
)
"""How servers answer to a command that is renamed or switched off. That error has no code of its own."""
_QUOTED_ARGUMENTS: Final = re.compile(r",? with args beginning with.*", re.DOTALL)
"""A server that does not know AUTH quotes the password."""

AnyRedis = Any
"""A redis.Redis, whose types are those of its asyncio variant, too."""
Command = tuple[str | bytes, ...]


def redis_client(url: str, password: str | None, **instead: Any) -> AnyRedis:
    """Returns a client that connects on first use. `password` is for a URL without one.

    `instead` replaces parts of the URL, such as `host`. Raises ValueError if `redis_address` does.
    """
    redis_address(url)
    defaults = {
        "password": password,
        "protocol": 2,
        "socket_timeout": ANSWER_SECONDS,
        "socket_connect_timeout": ANSWER_SECONDS,
        "retry": Retry(ExponentialWithJitterBackoff(cap=2, base=0.1), RETRIES),
    }
    options: dict[str, Any] = defaults | parse_url(url) | instead  # type: ignore[no-untyped-call]
    return redis.Redis.from_pool(redis.ConnectionPool(**options))


def database_of(client: AnyRedis) -> int:
    return client.get_connection_kwargs().get("db") or 0


def answers(client: AnyRedis, commands: Sequence[Command]) -> list[Any]:
    """Sends the commands together, and returns their raw replies; a ResponseError for each that has failed.

    A pipeline of redis-py would take four times as long.
    """
    if not commands:
        return []
    connection = client.connection_pool.get_connection()
    try:
        replies: list[Any] = connection.retry.call_with_retry(
            partial(_exchange, connection, commands), lambda _: connection.disconnect()
        )
    finally:
        client.connection_pool.release(connection)
    return replies


def required(client: AnyRedis, *command: str | bytes) -> Any:
    """Returns the reply. Raises SourceRefused if the server does not allow the command."""
    [reply] = answers(client, [command])
    if isinstance(reply, Exception):
        raise refusal(str(command[0]), reply) if is_refusal(reply) else reply
    return reply


def if_allowed(client: AnyRedis, *command: str | bytes) -> Any:
    """Returns the reply; None if the server does not allow the command."""
    try:
        return required(client, *command)
    except SourceRefused:
        return None


def is_refusal(error: Exception) -> bool:
    """Whether the user lacks a right, or the command is renamed or switched off."""
    return isinstance(error, redis.exceptions.NoPermissionError) or bool(_NO_SUCH_COMMAND.match(str(error)))


def refusal(name: str, error: Exception) -> SourceRefused:
    """Returns the error that names the missing right."""
    return SourceRefused(
        f"the server does not allow {name}: the user needs the right +{name.lower().replace(' ', '|')},"
        f" and the command must not be renamed ({_text_of(error)})"
    )


@contextmanager
def redis_errors() -> Iterator[None]:
    """Turns the errors of redis-py and of sockets into SourceFailed."""
    try:
        yield
    except redis.AuthenticationError as error:
        raise SourceRefused(
            "the password is missing or wrong, or the user is disabled;"
            f" the variable REDISCLI_AUTH can have the password ({_text_of(error)})"
        ) from None
    except redis.BusyLoadingError:
        raise SourceStale(LOADING) from None
    except redis.exceptions.MasterDownError:
        raise SourceStale(CUT_OFF) from None
    except redis.exceptions.NoPermissionError as error:
        raise SourceRefused(f"the user lacks a right: {_text_of(error)}") from None
    except (redis.RedisError, hiredis.HiredisError, OSError, ValueError, OverflowError) as error:
        raise SourceFailed(f"{type(error).__name__}: {_text_of(error)}") from None


def _text_of(error: Exception) -> str:
    return _QUOTED_ARGUMENTS.sub("", str(error))


def _exchange(connection: Any, commands: Sequence[Command]) -> list[Any]:
    connection.send_packed_command([b"".join(map(hiredis.pack_command, commands))])  # type: ignore[arg-type]
    return [_reply(connection) for _ in commands]


def _reply(connection: Any) -> Any:
    try:
        return connection.read_response()
    except redis.ResponseError as error:
        return error
