"""Connections to Redis and Valkey: commands, error translation, and server status."""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import hiredis
import redis
from redis.backoff import ExponentialWithJitterBackoff
from redis.connection import parse_url
from redis.retry import Retry

from cacheservice.tools.importers.addresses import redis_address
from cacheservice.tools.importers.source import SourceFailed, SourceRefused, SourceStale

RESPONSE_TIMEOUT_SECONDS: Final = 10.0
"""Socket timeout for connecting and for each reply."""
RETRIES: Final = 3
"""Number of retries of a command after a lost connection."""
LOADING: Final = "the server is still loading its data"
CUT_OFF: Final = "the server is a replica that is cut off from its primary"

_NO_SUCH_COMMAND: Final = re.compile(
    r"(ERR )?(unknown (sub)?command|.*\b(not allowed|not supported|unsupported))", re.IGNORECASE
)
"""Matches the error for a renamed or disabled command, which has no error code."""
_QUOTED_ARGUMENTS: Final = re.compile(r",? with args beginning with.*", re.DOTALL)
"""Matches the arguments quoted in an "unknown command" error. For AUTH they contain the password."""

AnyRedis = Any
"""A redis.Redis. Typed as Any because redis-py's annotations mix synchronous and asyncio results."""
Command = tuple[str | bytes, ...]

SLOTS: Final = 16_384

_PING_SECONDS: Final = 10
"""How often a primary pings its replicas by default (`repl-ping-replica-period`)."""
_LATE_SECONDS: Final = 2
_MAX_DATABASES: Final = 1_024
"""Maximum number of databases to probe with SELECT when INFO is forbidden."""
_ASK_THE_PRIMARY: Final = "give the user the right +info, or name the primary"


def redis_client(url: str, password: str | None, **overrides: Any) -> AnyRedis:
    """Returns a Redis client that connects on first use. `password` applies if the URL has none.

    `overrides` replace parts of the URL, such as `host`. Raises ValueError for an invalid URL.
    """
    redis_address(url)
    defaults = {
        "password": password,
        "protocol": 2,
        "socket_timeout": RESPONSE_TIMEOUT_SECONDS,
        "socket_connect_timeout": RESPONSE_TIMEOUT_SECONDS,
        "retry": Retry(ExponentialWithJitterBackoff(cap=2, base=0.1), RETRIES),
    }
    options: dict[str, Any] = defaults | parse_url(url) | overrides  # type: ignore[no-untyped-call]
    return redis.Redis.from_pool(redis.ConnectionPool(**options))


def database_of(client: AnyRedis) -> int:
    return client.get_connection_kwargs().get("db") or 0


def pipeline(client: AnyRedis, commands: Sequence[Command]) -> list[Any]:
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


@contextmanager
def watched(client: AnyRedis, key: bytes) -> Iterator[Callable[[], bool] | None]:
    """Yields a function that tells, once, whether the key has certainly not changed; None without WATCH."""
    connection = client.connection_pool.get_connection()

    def is_unchanged() -> bool:
        try:  # No retry: another connection would not be watching.
            return bool(_exchange(connection, [("MULTI",), ("EXEC",)])[1] == [])
        except redis.ConnectionError, redis.TimeoutError:
            return False

    try:
        commands: list[Command] = [("MULTI",), ("EXEC",), ("WATCH", key)]  # EXEC ends any earlier watch.
        replies = _exchange(connection, commands)
        if isinstance(replies[1], Exception) and not isinstance(replies[0], Exception):
            connection.disconnect()  # It may be within the transaction.
        yield None if any(isinstance(reply, Exception) for reply in replies) else is_unchanged
    finally:
        client.connection_pool.release(connection)


def call_required(client: AnyRedis, *command: str | bytes) -> Any:
    """Runs a command and returns its reply. Raises SourceRefused if the server forbids the command."""
    [reply] = pipeline(client, [command])
    if isinstance(reply, Exception):
        raise refusal(str(command[0]), reply) if is_refusal(reply) else reply
    return reply


def call_if_allowed(client: AnyRedis, *command: str | bytes) -> Any:
    """Runs a command and returns its reply; None if the server forbids the command."""
    try:
        return call_required(client, *command)
    except SourceRefused:
        return None


def is_refusal(error: Exception) -> bool:
    """Whether the user lacks a permission, or the command is renamed or switched off."""
    return isinstance(error, redis.exceptions.NoPermissionError) or bool(_NO_SUCH_COMMAND.match(str(error)))


def refusal(name: str, error: Exception) -> SourceRefused:
    """Builds the error for a forbidden command, with the ACL permission that the user needs."""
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
            f" the variable REDISCLI_AUTH can supply the password ({_text_of(error)})"
        ) from None
    except redis.BusyLoadingError:
        raise SourceStale(LOADING) from None
    except redis.exceptions.MasterDownError:
        raise SourceStale(CUT_OFF) from None
    except redis.exceptions.NoPermissionError as error:
        raise SourceRefused(f"the user lacks a permission: {_text_of(error)}") from None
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


# Server status. Managed services often forbid INFO, so these functions fall back to other commands.


@dataclass(frozen=True, slots=True)
class ServerStatus:
    info: Mapping[str, str]
    """The fields of INFO; empty if the server does not allow it."""
    is_cluster: bool
    uncertainty: str = ""
    """Why it is not known whether the server's data is current."""

    @property
    def databases(self) -> dict[int, int]:
        """Number of keys in each database that has some, according to INFO."""
        return {
            int(name[2:]): int(value.partition(",")[0].removeprefix("keys="))
            for name, value in self.info.items()
            if name.startswith("db") and name[2:].isdecimal()
        }


def status_of(client: AnyRedis) -> ServerStatus:
    """Queries a server's status. Raises SourceStale if its data is stale, and SourceFailed for a Sentinel."""
    if (text := call_if_allowed(client, "INFO")) is None:
        return _without_info(client)
    lines = text.decode(errors="replace").splitlines()
    info = {name: value for name, colon, value in (line.partition(":") for line in lines) if colon}
    _refuse_sentinel(info.get("redis_mode") or info.get("server_mode"))
    if "1" in (info.get("loading"), info.get("async_loading")):
        raise SourceStale(LOADING)
    if info.get("master_sync_in_progress") == "1":
        raise SourceStale("the server is a replica that is still receiving the data of its primary")
    if info.get("master_link_status", "up") != "up":
        raise SourceStale(CUT_OFF)
    # A replica calls its link "up" until `repl-timeout` is over, a minute by default.
    silent = int(info.get("master_last_io_seconds_ago", 0)) - _LATE_SECONDS
    if silent > _PING_SECONDS and silent > _ping_seconds(client):
        raise SourceStale("the server is a replica whose primary has stopped responding")
    return ServerStatus(info, info.get("cluster_enabled") == "1")


def other_databases(client: AnyRedis, status: ServerStatus) -> dict[int, int] | None:
    """Returns the key counts of non-empty databases other than the client's; None if they are unavailable."""
    counts = status.databases if status.info else _probe_databases(client)
    if counts is None:
        return None
    return {number: count for number, count in counts.items() if count and number != database_of(client)}


def shards_of(client: AnyRedis) -> dict[tuple[str, int], set[int]]:
    """Returns the slots of each primary of a cluster, by its host and port."""
    [ranges] = pipeline(client, [("CLUSTER", "SLOTS")])
    if isinstance(ranges, Exception):
        if is_refusal(ranges):
            raise SourceFailed(
                f"the cluster's other shards cannot be found, as {refusal('CLUSTER SLOTS', ranges)}"
            )
        raise ranges
    own = client.get_connection_kwargs().get("host", "localhost")
    shards: dict[tuple[str, int], set[int]] = {}
    for first, last, (host, port, *_), *_ in ranges:
        shards.setdefault((host.decode() if host else own, port), set()).update(range(first, last + 1))
    return shards


def is_migrating(client: AnyRedis) -> bool:
    """Whether a primary is known to be handing over the keys of a slot to another one."""
    return b"->-" in (call_if_allowed(client, "CLUSTER", "NODES") or b"")


def _without_info(client: AnyRedis) -> ServerStatus:
    """Derives the server's status from HELLO, which needs no permission, and ROLE."""
    hello = call_if_allowed(client, "HELLO", "2") or []
    fields = dict(zip(hello[::2], hello[1::2], strict=True))
    mode = fields.get(b"mode", b"").decode()
    _refuse_sentinel(mode)
    uncertainty = ""
    if not fields:
        uncertainty = "the server allows neither INFO nor HELLO, so it may be one of several shards, or stale"
    elif mode != "cluster" and fields.get(b"role") != b"master":
        if (role := call_if_allowed(client, "ROLE")) is None:
            uncertainty = f"the server is a replica, and may be cut off from its primary: {_ASK_THE_PRIMARY}"
        elif role[0] != b"master" and role[3] != b"connected":
            raise SourceStale(CUT_OFF)
    return ServerStatus({}, mode == "cluster", uncertainty)


def _refuse_sentinel(mode: str | None) -> None:
    if mode == "sentinel":
        raise SourceFailed(
            "this is a Sentinel, which has no entries: name the server that"
            " SENTINEL GET-MASTER-ADDR-BY-NAME returns, or one of its replicas"
        )


def _ping_seconds(client: AnyRedis) -> int:
    """Returns a replica's `repl-ping-replica-period`, as an estimate of its primary's."""
    setting = call_if_allowed(client, "CONFIG", "GET", "repl-ping-replica-period")
    return int(setting[1]) if setting else _PING_SECONDS


def _probe_databases(client: AnyRedis) -> dict[int, int] | None:
    counts: dict[int, int] = {}
    back = ("SELECT", str(database_of(client)))
    for number in range(_MAX_DATABASES):
        selected, count, _ = pipeline(client, [("SELECT", str(number)), ("DBSIZE",), back])
        if isinstance(selected, Exception):
            return None if is_refusal(selected) and "cluster mode" not in str(selected) else counts
        if isinstance(count, Exception):
            return None
        counts[number] = count
    return None
