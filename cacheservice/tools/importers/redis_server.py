"""Reads a running Redis or Valkey server, or all primaries of a Redis Cluster."""

import secrets
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import Any, Final

import redis

from cacheservice.clock import Clock
from cacheservice.tools.importers.packing import (
    Field,
    Pieces,
    UnsupportedValue,
    packed_hash,
    packed_list,
    packed_set,
    packed_sorted_set,
)
from cacheservice.tools.importers.rdb import UnknownType, parse_dump
from cacheservice.tools.importers.rdb_encodings import UnreadableRdb
from cacheservice.tools.importers.redis_connection import (
    SLOTS,
    AnyRedis,
    Command,
    call_if_allowed,
    call_required,
    is_migrating,
    is_refusal,
    other_databases,
    pipeline,
    redis_client,
    redis_errors,
    refusal,
    shards_of,
    status_of,
    watched,
)
from cacheservice.tools.importers.source import (
    MAX_SOURCE_VALUE_BYTES,
    TOO_LARGE,
    KeyBatch,
    KeyFilter,
    Position,
    SourceFailed,
    SourceValue,
    collection_value,
    split_batches,
)
from cacheservice.tools.importers.tally import KeyTally
from cacheservice.util.address import join_address

MAX_DUMPED_BYTES = 8 * 1024 * 1024
"""Size above which a collection is read in pages, because DUMP would block the server for too long."""

_COUNTS: Final = {b"hash": "HLEN", b"list": "LLEN", b"set": "SCARD", b"zset": "ZCARD"}
"""The commands that count the elements of collections, by their types."""
_FOR_COLLECTIONS: Final = frozenset({*_COUNTS.values(), "MEMORY", "DUMP"})
"""The commands that a server may refuse without ending the import: strings do not need them."""
_FORBIDDEN_KEY: Final = "key that the user has no right to read"
_CHECKED_SECONDS: Final = 1.0
"""How often a server is asked whether its data is still current."""
_MAX_SCANS: Final = 5
"""Maximum number of scans of one server. A scan starts over whenever the server may have restarted."""
_ELEMENT_BYTES: Final = 64
"""Minimum size charged per element when batching collections, because each element takes time to parse."""

_FIRST_PAGE: Final = 16
_MAX_PAGE: Final = 1_000
"""Number of elements of a collection that are asked for at a time, if they are small."""
_PAGE_BYTES: Final = 1024 * 1024
_SCANS: Final = {b"hash": "HSCAN", b"set": "SSCAN", b"zset": "ZSCAN"}
_WHOLE: Final = {
    b"hash": ("HGETALL",),
    b"list": ("LRANGE", "0", "-1"),
    b"set": ("SMEMBERS",),
    b"zset": ("ZRANGE", "0", "-1", "WITHSCORES"),
}
_TRIES: Final = 3
_NO_FIELD: Final = -2


class RedisSource:
    """Import source that lists keys with SCAN, and reads strings with GET and collections with DUMP.

    DUMP is atomic and includes per-field expiry. If it is forbidden, commands such as HGETALL are used.
    A large collection is read in pages under WATCH, and with DUMP only if it has changed meanwhile.

    A position holds the finished servers and the current SCAN cursor. A server that has restarted is scanned
    from the start.
    """

    def __init__(
        self, url: str, selects: KeyFilter, clock: Clock, page: int, password: str | None = None
    ) -> None:
        """Prepares to read a redis:// or rediss:// `url`. Raises ValueError for an invalid URL.

        `password` applies if the URL has none. `page` is the COUNT of each SCAN.
        """
        self.other_databases: dict[int, int] = {}
        self.gaps: list[str] = []
        self.warnings: list[str] = []
        self._connect = partial(redis_client, url, password)
        self._selects = selects
        self._clock = clock
        self._page = page
        self._client: AnyRedis = self._connect()
        self._shards: dict[str, AnyRedis] = {}
        self._run = secrets.token_hex(8)
        self._keys = 0
        self._seen = 0

    def batches(self, start: Position | None) -> Iterator[KeyBatch]:
        with redis_errors():
            slots = shards_of(self._client) if status_of(self._client).is_cluster else None
            servers = {"": self._client} if slots is None else self._open_shards(slots)
            for client in servers.values():
                self._inspect_server(client)
            done: list[str] = start["done"] if start else []
            for address, client in servers.items():
                if address not in done:
                    yield from self._scan(client, address, done, start)
                    done = [*done, address]
            if slots and (any(map(is_migrating, servers.values())) or shards_of(self._client) != slots):
                self.gaps.append("slots have moved between shards, so keys may be missing: run it again")

    def progress(self) -> float:
        return self._seen / max(1, self._keys)

    def close(self) -> None:
        self._client.close()
        for client in self._shards.values():
            client.close()

    def _open_shards(self, slots: Mapping[tuple[str, int], set[int]]) -> dict[str, AnyRedis]:
        """Returns the primaries of a cluster, by address."""
        if unassigned := SLOTS - sum(map(len, slots.values())):
            self.gaps.append(
                f"{unassigned:,} of the cluster's {SLOTS:,} slots have no primary, and were not read"
            )
        self._shards = {join_address(host, port): self._connect(host=host, port=port) for host, port in slots}
        return self._shards

    def _inspect_server(self, client: AnyRedis) -> None:
        """Records a server's key count, its other databases, and whether its data may be stale."""
        status = status_of(client)
        if status.uncertainty:
            self.gaps.append(status.uncertainty)
        self._keys += call_if_allowed(client, "DBSIZE") or 0
        others = other_databases(client, status)
        if others is None:
            self.warnings[:] = [
                "other databases may have keys: the server forbids INFO, and SELECT or DBSIZE"
            ]
        for database, count in (others or {}).items():
            self.other_databases[database] = self.other_databases.get(database, 0) + count

    def _scan(
        self, client: AnyRedis, address: str, done: list[str], start: Position | None
    ) -> Iterator[KeyBatch]:
        """Yields the keys of one server."""
        process, checked = self._process_id(client), time.monotonic()
        cursor = start["cursor"] if start and (start["server"], start["process"]) == (address, process) else 0
        seen, scans, is_done = self._seen, 1, False
        while not is_done:
            at = {"done": done, "server": address, "process": process, "cursor": cursor}
            following, keys = call_required(client, "SCAN", str(cursor), "COUNT", str(self._page))
            cursor = int(following)
            is_done = not cursor
            if is_done or time.monotonic() - checked > _CHECKED_SECONDS:
                now, checked = self._process_id(client), time.monotonic()
                if now != process:
                    # A cursor is invalid after a restart, so scan again from the start.
                    process, cursor, self._seen, is_done, scans = now, 0, seen, False, scans + 1
            if scans > _MAX_SCANS:
                raise SourceFailed(f"the server was restarted, or the connection lost, {_MAX_SCANS} times")
            after = {
                **at,
                "done": [*done, address] if is_done else done,
                "process": process,
                "cursor": cursor,
            }
            yield from self._page_batches(client, keys, at, after)

    def _process_id(self, client: AnyRedis) -> str:
        """Returns an id that changes when the server restarts. Raises SourceStale if its data is stale."""
        if run_id := status_of(client).info.get("run_id"):
            return run_id
        # Without INFO, only an unbroken connection shows that the process is the same.
        connection = client.connection_pool.get_connection()
        try:
            return f"{self._run}:{connection._sock.getsockname()[1]}"
        finally:
            client.connection_pool.release(connection)

    def _page_batches(
        self, client: AnyRedis, keys: list[bytes], before: Position, after: Position
    ) -> Iterator[KeyBatch]:
        """Filters one SCAN page and splits it into batches. `before` and `after` are its checkpoints."""
        tally = KeyTally()
        self._seen += len(keys)
        wanted = list(filter(self._selects, dict.fromkeys(keys)))
        tally.not_selected = len(keys) - len(wanted)
        found = _survey(client, wanted)
        _leave_out(found.others, tally)
        sized = [*found.strings, *found.collections.items()]
        return split_batches(sized, partial(self._read, client, found), tally, before, after)

    def _read(self, client: AnyRedis, survey: _Survey, keys: list[bytes]) -> dict[bytes, SourceValue]:
        collections = survey.collections
        with redis_errors():
            values, replaced = self._strings(client, [key for key in keys if key not in collections])
            # Keys whose type changed must not look deleted.
            found = _survey(client, replaced)
            values |= {key: SourceValue(b"", 0, skip_reason=why) for key, why in found.others.items() if why}
            dumped = [key for key in keys if key in collections]
            dumped += [key for key in replaced if key not in found.others]
            sizes = collections | found.collections if found.collections else collections
            for key in dumped:
                if sizes.get(key, 0) > MAX_DUMPED_BYTES and (value := self._paged(client, key)):
                    values[key] = value
            return values | self._dumped(client, [key for key in dumped if key not in values])

    def _paged(self, client: AnyRedis, key: bytes) -> SourceValue | None:
        """Reads a collection in pages. Returns None if it must be read at once, or is gone."""
        try:
            kind = _reply(client, "TYPE", key)
            if kind not in _COUNTS:
                return None
            with watched(client, key) as is_unchanged:
                value = self._with_expiry(client, key, kind) if is_unchanged else None
                return value if is_unchanged and is_unchanged() else None
        except _TypeChanged, _Forbidden:
            return None
        except UnsupportedValue as reason:
            return SourceValue(b"", 0, skip_reason=str(reason))

    def _with_expiry(self, client: AnyRedis, key: bytes, kind: bytes) -> SourceValue | None:
        pieces = _packed(client, key, kind, _pages(client, key, kind), self._clock.wall_ms())
        for _, still, expires_ms in self._read_with_expiry(client, "TYPE", [key]):
            if still == kind:
                return collection_value(pieces, expires_ms)
        return None

    def _strings(self, client: AnyRedis, keys: list[bytes]) -> tuple[dict[bytes, SourceValue], list[bytes]]:
        """Reads keys with GET. Returns the string values, and the keys that now hold another type."""
        values: dict[bytes, SourceValue] = {}
        replaced: list[bytes] = []
        for key, value, expires_ms in self._read_with_expiry(client, "GET", keys):
            if value is None:
                replaced.append(key)
            elif isinstance(value, UnsupportedValue):
                values[key] = SourceValue(b"", 0, skip_reason=str(value))
            else:
                values[key] = SourceValue(value, expires_ms)
        return values, replaced

    def _dumped(self, client: AnyRedis, keys: list[bytes]) -> dict[bytes, SourceValue]:
        values: dict[bytes, SourceValue] = {}
        for key, dump, expires_ms in self._read_with_expiry(client, "DUMP", keys):
            try:
                if dump and (value := self._collection(client, key, dump, expires_ms)):
                    values[key] = value
            except UnsupportedValue as reason:
                values[key] = SourceValue(b"", expires_ms, skip_reason=str(reason))
        return values

    def _collection(
        self, client: AnyRedis, key: bytes, dump: bytes | UnsupportedValue, expires_ms: int
    ) -> SourceValue | None:
        """Parses a DUMP reply. Falls back to ordinary commands if DUMP was forbidden or is unreadable."""
        wall_ms = self._clock.wall_ms()
        if not isinstance(dump, UnsupportedValue):
            with suppress(UnreadableRdb, UnknownType):
                return parse_dump(dump, expires_ms, wall_ms)
        return plain_value(client, key, expires_ms, wall_ms)

    def _read_with_expiry(
        self, client: AnyRedis, name: str, keys: list[bytes]
    ) -> Iterator[tuple[bytes, Any, int]]:
        """Runs the command `name` and PTTL on each key. Yields (key, reply, expiry) for existing keys."""
        # Read the clock before the request, so that no entry lives longer than in Redis.
        now = self._clock.now_ms()
        replies = _results(client, [command for key in keys for command in ((name, key), ("PTTL", key))])
        for key, result, ttl_ms in zip(keys, replies[::2], replies[1::2], strict=True):
            if isinstance(ttl_ms, UnsupportedValue):
                yield key, ttl_ms, 0
            elif ttl_ms > 0 or ttl_ms == -1:
                yield key, result, now + ttl_ms if ttl_ms > 0 else 0


@dataclass(slots=True)
class _Survey:
    """Redis keys classified as strings, collections or not importable, with sizes in bytes."""

    strings: list[tuple[bytes, int]] = field(default_factory=list)
    collections: dict[bytes, int] = field(default_factory=dict)
    others: dict[bytes, str] = field(default_factory=dict)
    """Reason by key that cannot be imported; "" for a key that no longer exists."""


def _survey(client: AnyRedis, keys: Sequence[bytes]) -> _Survey:
    """Classifies keys by type and size before their values are read. A string costs one command."""
    found = _Survey()
    rest: list[bytes] = []
    for key, size in zip(keys, _results(client, [("STRLEN", key) for key in keys]), strict=True):
        if size is None:
            rest.append(key)
        elif isinstance(size, UnsupportedValue):
            found.others[key] = str(size)
        elif size > MAX_SOURCE_VALUE_BYTES:
            found.others[key] = TOO_LARGE
        else:
            found.strings.append((key, size))
    kinds: dict[bytes, bytes] = {}
    for key, kind in zip(rest, _results(client, [("TYPE", key) for key in rest]), strict=True):
        if kind in _COUNTS:
            kinds[key] = kind
        elif isinstance(kind, UnsupportedValue):
            found.others[key] = str(kind)
        elif kind == b"string":  # The type changed since STRLEN.
            found.strings.append((key, 0))
        else:
            found.others[key] = "" if kind == b"none" else kind.decode()
    _measure(client, kinds, found)
    return found


def _measure(client: AnyRedis, kinds: Mapping[bytes, bytes], found: _Survey) -> None:
    """Adds the sizes of collections to the survey.

    Elements are counted first, because an exact MEMORY USAGE visits all of them. Sampling would miss a single
    huge element.
    """
    counts: dict[bytes, int] = {}
    counting = [(_COUNTS[kind], key) for key, kind in kinds.items()]
    for key, count in zip(kinds, _results(client, counting), strict=True):
        if isinstance(count, UnsupportedValue):
            found.others[key] = str(count)
        elif count and count * _ELEMENT_BYTES > MAX_DUMPED_BYTES:
            found.collections[key] = count * _ELEMENT_BYTES
        else:
            counts[key] = count or 0
    sizes = _results(client, [("MEMORY", "USAGE", key, "SAMPLES", "0") for key in counts])
    for (key, count), usage in zip(counts.items(), sizes, strict=True):
        try:
            # Unmeasured, its DUMP could take all of the server's memory.
            size = (
                measured_size(client, key, kinds[key], MAX_DUMPED_BYTES)
                if isinstance(usage, UnsupportedValue)
                else usage
            )
        except UnsupportedValue as reason:
            found.others[key] = str(reason)
            continue
        found.collections[key] = max(size or 0, count * _ELEMENT_BYTES)


def _leave_out(others: Mapping[bytes, str], tally: KeyTally) -> None:
    """Counts keys that cannot be imported, by the reason."""
    for key, reason in others.items():
        if reason:
            tally.leave_out(reason, key)
        else:
            tally.gone += 1


def _results(client: AnyRedis, commands: Sequence[Command]) -> list[Any]:
    """Pipelines read commands and returns their replies.

    A WRONGTYPE error becomes None. A forbidden key or collection command becomes an UnsupportedValue.
    """
    if not commands:
        return []
    # NO-TOUCH keeps these reads from affecting the server's eviction. Older servers reject it, harmlessly.
    results = pipeline(client, [("CLIENT", "NO-TOUCH", "ON"), *commands])[1:]
    for position, result in enumerate(results):
        if isinstance(result, Exception):
            results[position] = _error_result(result, commands[position])
    return results


def _error_result(error: Exception, command: Command) -> UnsupportedValue | None:
    """Maps WRONGTYPE to None, and a tolerable permission error to UnsupportedValue. Raises other errors."""
    if str(error).startswith("WRONGTYPE"):
        return None
    if not is_refusal(error):
        raise error
    if isinstance(error, redis.exceptions.NoPermissionError) and "to access" in str(error):
        return UnsupportedValue(_FORBIDDEN_KEY)
    if command[0] in _FOR_COLLECTIONS:
        return UnsupportedValue(f"collection, as the server does not allow {command[0]!s}")
    raise refusal(str(command[0]), error)


# Ordinary commands, at several round trips per key: for large collections, and for servers that forbid DUMP
# or MEMORY USAGE.


class _TypeChanged(Exception):
    """The key's type changed between TYPE and the command that reads it."""


class _Forbidden(UnsupportedValue):
    """The server does not allow a command that reads collections."""


def _pages(client: AnyRedis, key: bytes, kind: bytes) -> Iterator[list[bytes]]:
    """Yields the replies of LRANGE or a command such as HSCAN, each of about _PAGE_BYTES at most."""
    cursor, count = 0, _FIRST_PAGE
    while True:
        if kind == b"list":
            page = _reply(client, "LRANGE", key, str(cursor), str(cursor + count - 1))
            cursor = cursor + count if len(page) == count else 0
        else:
            following, page = _reply(client, _SCANS[kind], key, str(cursor), "COUNT", str(count))
            cursor = int(following)
        yield page
        if not cursor:
            return
        count = max(1, min(_MAX_PAGE, 2 * count, count * _PAGE_BYTES // (1 + sum(map(len, page)))))


def measured_size(client: AnyRedis, key: bytes, kind: bytes, limit: int) -> int:
    """Returns the bytes in a collection's elements. Reads no further once they are more than `limit`."""
    size = 0
    try:
        for page in _pages(client, key, kind):
            size += sum(map(len, page))
            if size > limit:
                break
    except _TypeChanged:
        """The later read of the key handles its new type."""
    return size


def plain_value(client: AnyRedis, key: bytes, expires_ms: int, wall_ms: int) -> SourceValue | None:
    """Reads a value with its type's ordinary command, such as HGETALL; None if the key does not exist."""
    for _ in range(_TRIES):
        try:
            kind = _reply(client, "TYPE", key)
            if kind in (b"string", b"none"):
                value = _reply(client, "GET", key)
                return None if value is None else SourceValue(value, expires_ms)
            if kind not in _WHOLE:
                raise UnsupportedValue(kind.decode())
            name, *options = _WHOLE[kind]
            whole = _reply(client, name, key, *options)
            return collection_value(_packed(client, key, kind, [whole], wall_ms), expires_ms)
        except _TypeChanged:
            continue
    raise UnsupportedValue("value whose type keeps changing")


def _packed(client: AnyRedis, key: bytes, kind: bytes, pages: Iterable[list[bytes]], wall_ms: int) -> Pieces:
    if kind == b"hash":
        return packed_hash((field for flat in pages for field in _fields(client, key, flat)), wall_ms)
    flat = chain.from_iterable(pages)
    if kind == b"zset":
        return packed_sorted_set((member, float(score)) for member, score in zip(flat, flat, strict=True))
    if kind == b"list":
        return packed_list(flat)
    if kind == b"set":
        return packed_set(flat)
    raise UnsupportedValue(kind.decode())


def _fields(client: AnyRedis, key: bytes, flat: list[bytes]) -> list[Field]:
    fields = zip(flat[::2], flat[1::2], _field_times(client, key, flat[::2]), strict=True)
    return [(name, value, max(0, at)) for name, value, at in fields if at != _NO_FIELD]


def _field_times(client: AnyRedis, key: bytes, names: list[bytes]) -> list[int]:
    if not names:
        return []
    command: Command = ("HPEXPIRETIME", key, "FIELDS", str(len(names)), *names)
    [times] = pipeline(client, [command])
    if isinstance(times, Exception) and str(times).startswith("unknown command"):
        return [0] * len(names)  # Fields expire from Redis 7.4 and Valkey 9 on.
    return list(_checked(times, "HPEXPIRETIME"))


def _reply(client: AnyRedis, name: str, *arguments: str | bytes) -> Any:
    return _checked(pipeline(client, [(name, *arguments)])[0], name)


def _checked(reply: Any, name: str) -> Any:
    if not isinstance(reply, redis.ResponseError):
        return reply
    if str(reply).startswith("WRONGTYPE"):
        raise _TypeChanged
    if is_refusal(reply):
        raise _Forbidden(f"collection, as the server does not allow {name}")
    raise reply
