"""Reads collections with their ordinary commands, from servers that forbid DUMP or MEMORY USAGE.

That takes several round trips for each key. The functions raise Unfit if these commands are forbidden, too.
"""

from __future__ import annotations

from typing import Any, Final

import redis

from cacheservice.tools.importers.packing import (
    Unfit,
    packed_hash,
    packed_list,
    packed_set,
    packed_sorted_set,
)
from cacheservice.tools.importers.redis_connection import AnyRedis, Command, answers, is_refusal
from cacheservice.tools.importers.source import SourceValue

_PAGE: Final = 64
"""Number of elements that are asked for at a time while a collection is measured."""
_SCANS: Final = {b"hash": "HSCAN", b"set": "SSCAN", b"zset": "ZSCAN"}
_TRIES: Final = 3
_NO_FIELD: Final = -2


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
