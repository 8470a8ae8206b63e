"""Reads a running Redis or Valkey server, or all primaries of a Redis Cluster."""

from __future__ import annotations

import secrets
import time
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import redis

from cacheservice.address import join_address
from cacheservice.clock import Clock
from cacheservice.limits import MAX_COLLECTION_BYTES, MAX_COLLECTION_ELEMENTS
from cacheservice.tools.importers.packing import (
    TOO_MANY,
    TOO_MANY_BYTES,
    Unfit,
    packed_hash,
    packed_list,
    packed_set,
    packed_sorted_set,
)
from cacheservice.tools.importers.rdb import UnknownType, UnreadableRdb, dumped_value
from cacheservice.tools.importers.redis_connection import (
    SLOTS,
    AnyRedis,
    Command,
    answers,
    if_allowed,
    is_migrating,
    is_refusal,
    other_databases,
    redis_client,
    redis_errors,
    refusal,
    required,
    shards_of,
    status_of,
)
from cacheservice.tools.importers.source import (
    MAX_SOURCE_VALUE_BYTES,
    TOO_LARGE,
    KeyBatch,
    Position,
    Selects,
    SourceFailed,
    SourceValue,
    batches_of,
)
from cacheservice.tools.importers.tally import KeyTally

LARGE_BYTES: Final = 128 * 1024
"""Size of a collection above which changes of other keys should not wait for it."""

_COUNTS: Final = {b"hash": "HLEN", b"list": "LLEN", b"set": "SCARD", b"zset": "ZCARD"}
"""The commands that count the elements of collections, by their types."""
_FOR_COLLECTIONS: Final = frozenset({*_COUNTS.values(), "MEMORY", "DUMP"})
"""The commands that a server may refuse without ending the import: strings do not need them."""
_FORBIDDEN_KEY: Final = "key that the user has no right to read"
_CHECKED_SECONDS: Final = 1.0
"""How often a server is asked whether its data is still current."""
_MAX_SCANS: Final = 5
"""How often the keys of a server are listed from the beginning, if it may have been restarted meanwhile."""
_ELEMENT_BYTES: Final = 64
"""What an element counts at least in the size of a collection, because each takes time to read."""
_MAX_OVERHEAD_BYTES: Final = 256
"""What a server needs at most for an element, beside twice its bytes."""

_PAGE: Final = 64
"""Number of elements that are asked for at a time while a collection is measured."""
_SCANS: Final = {b"hash": "HSCAN", b"set": "SSCAN", b"zset": "ZSCAN"}
_TRIES: Final = 3
_NO_FIELD: Final = -2


class RedisSource:
    """Lists keys with SCAN, and reads strings with GET and collections with DUMP, with their times to live.

    DUMP gives a collection as it is at one moment, with the times of its fields, and as RDB files have it.
    Where it is forbidden, see redis_plain.py.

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
                self._look_at(client)
            done: list[str] = start["done"] if start else []
            for address, client in servers.items():
                if address not in done:
                    yield from self._scan(client, address, done, start)
                    done = [*done, address]
            if slots and (any(map(is_migrating, servers.values())) or shards_of(self._client) != slots):
                self.gaps.append("slots have moved between shards, so keys may be missing: run it again")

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

    def _look_at(self, client: AnyRedis) -> None:
        """Notes how many keys a server has, and what it has or may have beside them."""
        status = status_of(client)
        if status.doubt:
            self.gaps.append(status.doubt)
        self._keys += if_allowed(client, "DBSIZE") or 0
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
        process, checked = self._process_of(client), time.monotonic()
        cursor = start["cursor"] if start and (start["server"], start["process"]) == (address, process) else 0
        seen, scans, is_done = self._seen, 1, False
        while not is_done:
            at = {"done": done, "server": address, "process": process, "cursor": cursor}
            following, keys = required(client, "SCAN", str(cursor), "COUNT", str(self._page))
            cursor = int(following)
            is_done = not cursor
            if is_done or time.monotonic() - checked > _CHECKED_SECONDS:
                now, checked = self._process_of(client), time.monotonic()
                if now != process:
                    # Another process has another order, so keys may be missing.
                    process, cursor, self._seen, is_done, scans = now, 0, seen, False, scans + 1
            if scans > _MAX_SCANS:
                raise SourceFailed(f"the server was restarted, or the connection lost, {_MAX_SCANS} times")
            after = {
                **at,
                "done": [*done, address] if is_done else done,
                "process": process,
                "cursor": cursor,
            }
            yield from self._page_of(client, keys, at, after)

    def _process_of(self, client: AnyRedis) -> str:
        """Returns a text that changes when the server is restarted. Raises what `status_of` does."""
        if run_id := status_of(client).info.get("run_id"):
            return run_id
        # Without INFO, only an unbroken connection shows that the process is the same.
        connection = client.connection_pool.get_connection()
        try:
            return f"{self._run}:{connection._sock.getsockname()[1]}"
        finally:
            client.connection_pool.release(connection)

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
            elif isinstance(value, Unfit):
                values[key] = SourceValue(b"", 0, unfit=str(value))
            else:
                values[key] = SourceValue(value, expires_ms)
        return values, replaced

    def _dumped(self, client: AnyRedis, keys: list[bytes]) -> dict[bytes, SourceValue]:
        values: dict[bytes, SourceValue] = {}
        for key, dump, expires_ms in self._answered(client, "DUMP", keys):
            try:
                if dump and (value := self._collection(client, key, dump, expires_ms)):
                    values[key] = value
            except Unfit as reason:
                values[key] = SourceValue(b"", expires_ms, unfit=str(reason))
        return values

    def _collection(
        self, client: AnyRedis, key: bytes, dump: bytes | Unfit, expires_ms: int
    ) -> SourceValue | None:
        """Returns the value in the reply to DUMP; if that is a refusal or unreadable, asks in another way."""
        wall_ms = self._clock.wall_ms()
        if not isinstance(dump, Unfit):
            with suppress(UnreadableRdb, UnknownType):
                return dumped_value(dump, expires_ms, wall_ms)
        return plain_value(client, key, expires_ms, wall_ms)

    def _answered(self, client: AnyRedis, name: str, keys: list[bytes]) -> Iterator[tuple[bytes, Any, int]]:
        """Yields the keys that are there, with the result of this command, and when they expire."""
        # From before the question on, so that no entry lives longer than in Redis.
        now = self._clock.now_ms()
        replies = _results(client, [command for key in keys for command in ((name, key), ("PTTL", key))])
        for key, result, ttl_ms in zip(keys, replies[::2], replies[1::2], strict=True):
            if isinstance(ttl_ms, Unfit):
                yield key, ttl_ms, 0
            elif ttl_ms > 0 or ttl_ms == -1:
                yield key, result, now + ttl_ms if ttl_ms > 0 else 0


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
        elif isinstance(size, Unfit):
            found.others[key] = str(size)
        elif size > MAX_SOURCE_VALUE_BYTES:
            found.others[key] = TOO_LARGE
        else:
            found.strings.append((key, size))
    kinds: dict[bytes, bytes] = {}
    for key, kind in zip(rest, _results(client, [("TYPE", key) for key in rest]), strict=True):
        if kind in _COUNTS:
            kinds[key] = kind
        elif isinstance(kind, Unfit):
            found.others[key] = str(kind)
        elif kind == b"string":  # It has just become one.
            found.strings.append((key, 0))
        else:
            found.others[key] = "" if kind == b"none" else kind.decode()
    _measure(client, kinds, found)
    return found


def _measure(client: AnyRedis, kinds: Mapping[bytes, bytes], found: _Survey) -> None:
    """Adds collections to the survey. They are counted first, because the server looks at each element to
    tell their size. From samples, it would miss a single huge one."""
    counts: dict[bytes, int] = {}
    counting = [(_COUNTS[kind], key) for key, kind in kinds.items()]
    for key, count in zip(kinds, _results(client, counting), strict=True):
        if isinstance(count, Unfit):
            found.others[key] = str(count)
        elif count and count > MAX_COLLECTION_ELEMENTS:
            found.others[key] = TOO_MANY
        else:
            counts[key] = count or 0
    sizes = _results(client, [("MEMORY", "USAGE", key, "SAMPLES", "0") for key in counts])
    for (key, count), usage in zip(counts.items(), sizes, strict=True):
        most = 2 * MAX_COLLECTION_BYTES + count * _MAX_OVERHEAD_BYTES
        try:
            # Unmeasured, its DUMP could take all of the server's memory.
            size = measured_size(client, key, kinds[key], most) if isinstance(usage, Unfit) else usage
        except Unfit as reason:
            found.others[key] = str(reason)
            continue
        if size and size > most:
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
    an Unfit for a forbidden key, and for those of _FOR_COLLECTIONS that the server does not allow."""
    if not commands:
        return []
    # The server is not to take our reads for uses, so that it evicts what it would have evicted. Older ones
    # do not know this.
    results = answers(client, [("CLIENT", "NO-TOUCH", "ON"), *commands])[1:]
    for position, result in enumerate(results):
        if isinstance(result, Exception):
            results[position] = _instead_of(result, commands[position])
    return results


def _instead_of(error: Exception, command: Command) -> Unfit | None:
    """Returns what stands for this error among the results, or raises it."""
    if str(error).startswith("WRONGTYPE"):
        return None
    if not is_refusal(error):
        raise error
    if isinstance(error, redis.exceptions.NoPermissionError) and "to access" in str(error):
        return Unfit(_FORBIDDEN_KEY)
    if command[0] in _FOR_COLLECTIONS:
        return Unfit(f"collection, as the server does not allow {command[0]!s}")
    raise refusal(str(command[0]), error)


# Reads collections with their ordinary commands, from servers that forbid DUMP or MEMORY USAGE.
#
# That takes several round trips for each key. The functions raise Unfit if these commands are forbidden, too.


class _TypeChanged(Exception):
    """The key has got a value of another type since TYPE was asked."""


def measured_size(client: AnyRedis, key: bytes, kind: bytes, most: int) -> int:
    """Returns the bytes in a collection's elements. Reads no further once they are more than `most`."""
    size, cursor = 0, 0
    try:
        while size <= most:
            if kind == b"list":
                page = _reply(client, "LRANGE", key, str(cursor), str(cursor + _PAGE - 1))
                cursor = cursor + _PAGE if len(page) == _PAGE else 0
            else:
                following, page = _reply(client, _SCANS[kind], key, str(cursor), "COUNT", str(_PAGE))
                cursor = int(following)
            size += sum(map(len, page))
            if not cursor:
                break
    except _TypeChanged:
        """Whoever reads the key finds out what it has now."""
    return size


def plain_value(client: AnyRedis, key: bytes, expires_ms: int, wall_ms: int) -> SourceValue | None:
    """Returns the key's value, which a single command reads; None if it has none."""
    for _ in range(_TRIES):
        try:
            kind = _reply(client, "TYPE", key)
            if kind in (b"string", b"none"):
                value = _reply(client, "GET", key)
                return None if value is None else SourceValue(value, expires_ms)
            packed = _packed(client, key, kind, wall_ms)
            return SourceValue(packed, expires_ms, is_collection=True) if packed else None
        except _TypeChanged:
            continue
    raise Unfit("value whose type keeps changing")


def _packed(client: AnyRedis, key: bytes, kind: bytes, wall_ms: int) -> bytes:
    if kind == b"list":
        return packed_list(_reply(client, "LRANGE", key, "0", "-1"))
    if kind == b"set":
        return packed_set(_reply(client, "SMEMBERS", key))
    if kind == b"zset":
        flat = _reply(client, "ZRANGE", key, "0", "-1", "WITHSCORES")
        return packed_sorted_set(dict(zip(flat[::2], map(float, flat[1::2]), strict=True)))
    if kind != b"hash":
        raise Unfit(kind.decode())
    flat = _reply(client, "HGETALL", key)
    fields = zip(flat[::2], flat[1::2], _field_times(client, key, flat[::2]), strict=True)
    return packed_hash(((name, value, max(0, at)) for name, value, at in fields if at != _NO_FIELD), wall_ms)


def _field_times(client: AnyRedis, key: bytes, names: list[bytes]) -> list[int]:
    if not names:
        return []
    command: Command = ("HPEXPIRETIME", key, "FIELDS", str(len(names)), *names)
    [times] = answers(client, [command])
    if isinstance(times, Exception) and str(times).startswith("unknown command"):
        return [0] * len(names)  # Fields expire from Redis 7.4 and Valkey 9 on.
    return list(_checked(times, "HPEXPIRETIME"))


def _reply(client: AnyRedis, name: str, *arguments: str | bytes) -> Any:
    return _checked(answers(client, [(name, *arguments)])[0], name)


def _checked(reply: Any, name: str) -> Any:
    if not isinstance(reply, redis.ResponseError):
        return reply
    if str(reply).startswith("WRONGTYPE"):
        raise _TypeChanged
    if is_refusal(reply):
        raise Unfit(f"collection, as the server does not allow {name}")
    raise reply
