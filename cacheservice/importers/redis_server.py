"""Reads a running Redis or Valkey server, or all primaries of a Redis Cluster."""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final
from urllib.parse import parse_qs, urlsplit

import redis
from hiredis import pack_command
from redis.backoff import ExponentialWithJitterBackoff
from redis.retry import Retry

from cacheservice.clock import Clock
from cacheservice.importers.packing import TOO_MANY, TOO_MANY_BYTES, Unfit
from cacheservice.importers.rdb_reader import UnreadableRdb
from cacheservice.importers.redis_dump import dumped_value
from cacheservice.importers.source import (
    MAX_SOURCE_VALUE_BYTES,
    TOO_LARGE,
    KeyBatch,
    Position,
    Selects,
    SourceFailed,
    SourceValue,
    batches_of,
)
from cacheservice.importers.tally import KeyTally
from cacheservice.limits import MAX_COLLECTION_BYTES, MAX_COLLECTION_ELEMENTS

ANSWER_SECONDS: Final = 10.0
"""Time that a server has for each answer."""
RETRIES: Final = 3
"""Number of times that a command is repeated after the connection was lost."""
LARGE_BYTES: Final = 128 * 1024
"""Size of a collection above which changes of other keys should not wait for it."""

_COUNTS: Final = {b"hash": "HLEN", b"list": "LLEN", b"set": "SCARD", b"zset": "ZCARD"}
"""The commands that count the elements of collections, by their types."""
_FOR_COLLECTIONS: Final = frozenset({*_COUNTS.values(), "MEMORY", "DUMP"})
"""The commands that a server may refuse without ending the import: strings do not need them."""
_NO_SUCH_COMMAND: Final = re.compile(r"unknown (sub)?command|.*\bnot allowed", re.IGNORECASE)
"""How servers answer to a command that is switched off. That error has no code of its own."""
_UNKNOWN_FORMAT: Final = "collection that DUMP gives in an unknown format"
_ELEMENT_BYTES: Final = 64
"""What an element counts at least in the size of a collection, because each takes time to read."""
_MAX_OVERHEAD_BYTES: Final = 256
"""What a server needs at most for an element, beside twice its bytes."""

URL_OPTIONS: Final = ("db", "username", "password", "client_name", "socket_timeout", "socket_connect_timeout")
TLS_OPTIONS: Final = (
    "ssl_ca_certs",
    "ssl_ca_path",
    "ssl_certfile",
    "ssl_keyfile",
    "ssl_password",
    "ssl_cert_reqs",
    "ssl_check_hostname",
    "ssl_ciphers",
)

AnyRedis = Any
"""A redis.Redis, whose types are those of its asyncio variant, too."""
Command = tuple[str | bytes, ...]


def redis_options(url: str, password: str | None) -> dict[str, Any]:
    """What our connections to this URL have in common. `password` is for one without.

    Raises ValueError if the URL has a part that redis-py would ignore, or fail on later.
    """
    parts = urlsplit(url)
    database = parts.path.strip("/")
    if database and not database.isdecimal():
        raise ValueError(f"what follows the port is the number of a database, not {database!r}")
    known = URL_OPTIONS + (TLS_OPTIONS if parts.scheme == "rediss" else ())
    for name in parse_qs(parts.query, keep_blank_values=True):
        if name not in known:
            raise ValueError(f"{parts.scheme}:// has no option {name!r}, only {', '.join(known)}")
    return {
        "password": password,
        "socket_timeout": ANSWER_SECONDS,
        "socket_connect_timeout": ANSWER_SECONDS,
        "retry": Retry(ExponentialWithJitterBackoff(cap=2, base=0.1), RETRIES),
    }


class RedisSource:
    """Lists keys with SCAN, and reads strings with GET and collections with DUMP, with their times to live.

    DUMP gives a collection as it is at one moment, with the times of its fields, and as RDB files have it.

    A position names the servers that are done, and the cursor of the next one. That is good for as long as
    the server's process lives; a new one is read from the beginning.
    """

    def __init__(
        self, url: str, selects: Selects, clock: Clock, page: int, password: str | None = None
    ) -> None:
        """`url` is one that redis-py takes, and `password` is for one without. `page` is about how many keys
        the server looks at in one go.

        Raises ValueError for another URL.
        """
        self.other_databases: dict[int, int] = {}
        self._url = url
        self._options = redis_options(url, password)
        self._selects = selects
        self._clock = clock
        self._page = page
        self._client: AnyRedis = redis.Redis.from_url(url, **self._options)
        self._cluster: Any = None
        self._keys = 0
        self._seen = 0

    def batches(self, start: Position | None) -> Iterator[KeyBatch]:
        with redis_errors():
            servers = self._servers()
            self._keys = sum(client.dbsize() for client in servers.values())
            self.other_databases = self._count_others()
            done: list[str] = start["done"] if start else []
            for address, client in servers.items():
                if address in done:
                    continue
                process = _process_of(client)
                cursor = 0
                if start and (start["server"], start["process"]) == (address, process):
                    cursor = start["cursor"]
                seen = self._seen
                while True:
                    at = {"done": done, "server": address, "process": process, "cursor": cursor}
                    cursor, keys = client.scan(cursor, count=self._page)
                    is_done = not cursor
                    if is_done and (now := _process_of(client)) != process:
                        # Another process has answered since. It has another order, so keys may be missing.
                        process, self._seen, is_done = now, seen, False
                    if is_done:
                        done = [*done, address]
                    yield from self._page_of(client, keys, at, {**at, "done": done, "cursor": cursor})
                    if is_done:
                        break

    def changed(self, keys: Mapping[bytes, bool], *, with_large: bool) -> tuple[list[KeyBatch], list[bytes]]:
        """Returns these keys in batches, whose `read` returns what can be imported of them now. Unless
        `with_large`, collections above LARGE_BYTES are in no batch, but in the list that follows.

        False stands for a key of which only the time to live has changed. It is not among them if it cannot
        be imported.
        """
        with redis_errors():
            found = _survey(self._client, list(keys))
        large = [] if with_large else found.take_large()
        tally = KeyTally()
        others = {key: reason for key, reason in found.others.items() if keys[key]}
        _leave_out(others, tally)
        batches = list(self._batches(self._client, found, tally, {}, {}))
        if others:
            batches.append(KeyBatch(list(others), lambda _: {}, KeyTally(), {}))
        return batches, large

    def progress(self) -> float:
        return self._seen / max(1, self._keys)

    def close(self) -> None:
        self._client.close()
        if self._cluster is not None:
            self._cluster.close()

    def _count_others(self) -> dict[int, int]:
        own = self._client.get_connection_kwargs().get("db") or 0
        counts = {int(name[2:]): each["keys"] for name, each in self._client.info("keyspace").items()}
        return {database: count for database, count in counts.items() if database != own}

    def _servers(self) -> dict[str, AnyRedis]:
        """Returns the servers that have keys, by address."""
        if not self._client.info("cluster").get("cluster_enabled"):
            return {"": self._client}
        self._cluster = redis.RedisCluster.from_url(self._url, **self._options)
        return {node.name: node.redis_connection for node in self._cluster.get_primaries()}

    def _page_of(
        self, client: AnyRedis, keys: list[bytes], before: Position, after: Position
    ) -> Iterator[KeyBatch]:
        """Yields what can be imported among the keys, which were found between these positions."""
        tally = KeyTally()
        self._seen += len(keys)
        wanted = list(filter(self._selects, dict.fromkeys(keys)))
        tally.not_selected = len(keys) - len(wanted)
        found = _survey(client, wanted)
        _leave_out(found.others, tally)
        return self._batches(client, found, tally, before, after)

    def _batches(
        self, client: AnyRedis, found: _Survey, tally: KeyTally, before: Position, after: Position
    ) -> Iterator[KeyBatch]:
        keys = [*found.strings, *found.collections.items()]
        return batches_of(keys, partial(self._read, client, found.collections), tally, before, after)

    def _read(
        self, client: AnyRedis, collections: Container[bytes], keys: list[bytes]
    ) -> dict[bytes, SourceValue]:
        with redis_errors():
            values, replaced = self._strings(client, [key for key in keys if key not in collections])
            # The mirror must not take these for removed: it may have copied their change already.
            found = _survey(client, replaced)
            values |= {key: SourceValue(b"", 0, unfit=why) for key, why in found.others.items() if why}
            dumped = [key for key in keys if key in collections]
            dumped += [key for key in replaced if key not in found.others]
            return values | self._dumped(client, dumped)

    def _strings(self, client: AnyRedis, keys: list[bytes]) -> tuple[dict[bytes, SourceValue], list[bytes]]:
        """Returns the strings, and the keys that have something else by now."""
        values: dict[bytes, SourceValue] = {}
        replaced: list[bytes] = []
        for key, value, expires_ms in self._answered(client, "GET", keys):
            if value is None:
                replaced.append(key)
            else:
                values[key] = SourceValue(value, expires_ms)
        return values, replaced

    def _dumped(self, client: AnyRedis, keys: list[bytes]) -> dict[bytes, SourceValue]:
        values: dict[bytes, SourceValue] = {}
        for key, dump, expires_ms in self._answered(client, "DUMP", keys):
            try:
                if isinstance(dump, Unfit):
                    raise dump
                if dump and (value := dumped_value(dump, expires_ms, self._clock.wall_ms())):
                    values[key] = value
            except Unfit as reason:
                values[key] = SourceValue(b"", expires_ms, unfit=str(reason))
            except UnreadableRdb:
                values[key] = SourceValue(b"", expires_ms, unfit=_UNKNOWN_FORMAT)
        return values

    def _answered(self, client: AnyRedis, name: str, keys: list[bytes]) -> Iterator[tuple[bytes, Any, int]]:
        """Yields the keys that are there, with the result of this command, and when they expire."""
        # From before the question on, so that no entry lives longer than in Redis.
        now = self._clock.now_ms()
        answers = _results(client, [command for key in keys for command in ((name, key), ("PTTL", key))])
        for key, result, ttl_ms in zip(keys, answers[::2], answers[1::2], strict=True):
            if ttl_ms > 0 or ttl_ms == -1:
                yield key, result, now + ttl_ms if ttl_ms > 0 else 0


def _process_of(client: AnyRedis) -> str:
    """Returns the id of the server's process."""
    process: str = client.info("server")["run_id"]
    return process


@dataclass(slots=True)
class _Survey:
    """What some keys have. Sizes are in bytes."""

    strings: list[tuple[bytes, int]] = field(default_factory=list)
    collections: dict[bytes, int] = field(default_factory=dict)
    others: dict[bytes, str] = field(default_factory=dict)
    """Why each cannot be imported; empty if it is gone."""

    def take_large(self) -> list[bytes]:
        """Takes out the large collections, also those that were measured only to be left out."""
        large = [key for key, size in self.collections.items() if size > LARGE_BYTES]
        large += [key for key, reason in self.others.items() if reason == TOO_MANY_BYTES]
        for key in large:
            self.collections.pop(key, None)
            self.others.pop(key, None)
        return large


def _survey(client: AnyRedis, keys: Sequence[bytes]) -> _Survey:
    """Finds out what can be imported, without reading any value. Strings cost a single command."""
    found = _Survey()
    rest: list[bytes] = []
    for key, size in zip(keys, _results(client, [("STRLEN", key) for key in keys]), strict=True):
        if size is None:
            rest.append(key)
        elif size > MAX_SOURCE_VALUE_BYTES:
            found.others[key] = TOO_LARGE
        else:
            found.strings.append((key, size))
    counting: dict[bytes, Command] = {}
    for key, kind in zip(rest, _results(client, [("TYPE", key) for key in rest]), strict=True):
        if kind in _COUNTS:
            counting[key] = _COUNTS[kind], key
        elif kind == b"string":  # It has just become one.
            found.strings.append((key, 0))
        else:
            found.others[key] = "" if kind == b"none" else kind.decode()
    _measure(client, counting, found)
    return found


def _measure(client: AnyRedis, counting: Mapping[bytes, Command], found: _Survey) -> None:
    """Adds collections to the survey. They are counted first, because the server looks at each element to
    tell their size. From samples, it would miss a single huge one."""
    counts: dict[bytes, int] = {}
    for key, count in zip(counting, _results(client, list(counting.values())), strict=True):
        if isinstance(count, Unfit):
            found.others[key] = str(count)
        elif count and count > MAX_COLLECTION_ELEMENTS:
            found.others[key] = TOO_MANY
        else:
            counts[key] = count or 0
    sizes = _results(client, [("MEMORY", "USAGE", key, "SAMPLES", "0") for key in counts])
    for (key, count), size in zip(counts.items(), sizes, strict=True):
        if isinstance(size, Unfit):  # Unmeasured, its DUMP could take all of the server's memory.
            found.others[key] = str(size)
        elif size and size > 2 * MAX_COLLECTION_BYTES + count * _MAX_OVERHEAD_BYTES:
            found.others[key] = TOO_MANY_BYTES
        else:
            found.collections[key] = max(size or 0, count * _ELEMENT_BYTES)


def _leave_out(others: Mapping[bytes, str], tally: KeyTally) -> None:
    """Counts keys that cannot be imported, by the reason."""
    for key, reason in others.items():
        if reason:
            tally.leave_out(reason, key)
        else:
            tally.gone += 1


def _results(client: AnyRedis, commands: Sequence[Command]) -> list[Any]:
    """Returns the results of the commands; None for those that are not meant for the type of the value, and
    an Unfit for those of _FOR_COLLECTIONS that the server does not allow."""
    if not commands:
        return []
    connection = client.connection_pool.get_connection()
    try:
        results: list[Any] = connection.retry.call_with_retry(
            partial(_answers, connection, commands), lambda _: connection.disconnect()
        )
    finally:
        client.connection_pool.release(connection)
    for position, result in enumerate(results):
        if isinstance(result, Exception):
            results[position] = _instead_of(result, commands[position])
    return results


def _instead_of(error: Exception, command: Command) -> Unfit | None:
    """Returns what stands for this error among the results, or raises it."""
    if str(error).startswith("WRONGTYPE"):
        return None
    is_refused = isinstance(error, redis.exceptions.NoPermissionError) or _NO_SUCH_COMMAND.match(str(error))
    if is_refused and command[0] in _FOR_COLLECTIONS:
        return Unfit(f"collection, as the server does not allow {command[0]!s}")
    raise error


def _answers(connection: Any, commands: Sequence[Command]) -> list[Any]:
    """Sends the commands together. A pipeline of redis-py would take four times as long."""
    # The server is not to take our reads for uses, so that it evicts what it would have evicted. Older ones
    # do not know this.
    packed = b"".join(map(pack_command, (("CLIENT", "NO-TOUCH", "ON"), *commands)))  # type: ignore[arg-type]
    connection.send_packed_command([packed])
    return [_answer(connection) for _ in range(len(commands) + 1)][1:]


def _answer(connection: Any) -> Any:
    try:
        return connection.read_response()
    except redis.ResponseError as error:
        return error


@contextmanager
def redis_errors() -> Iterator[None]:
    try:
        yield
    except redis.AuthenticationError as error:
        raise SourceFailed(
            f"the password is missing or wrong; the variable REDISCLI_AUTH can have it. {error}"
        ) from error
    except (redis.RedisError, OSError) as error:
        raise SourceFailed(f"{type(error).__name__}: {error}") from error
