"""What a row is: a call and its peer, the size of its input, and the entries that it needs.

In the short functions of this folder, `c` is our client, `r` is redis-py, `k` is the key and `n` is the size.
"""

from collections.abc import Callable, Sequence
from functools import cache
from hashlib import sha1
from itertools import batched
from typing import Any, NamedTuple

import grpc
import redis

from cacheservice.v1 import cache_pb2, cache_pb2_grpc

FACTOR = 10
"""The large input is so many times the small one."""
VALUE = b"x" * 100
TTL = 600
TIMEOUT_SECONDS = 60

GCRA = """
local time = redis.call('TIME')
local now, period = time[1] + time[2] / 1e6, tonumber(ARGV[2])
local due = math.max(tonumber(redis.call('GET', KEYS[1]) or 0), now) + period / ARGV[1]
if due - now > period then return 0 end
redis.call('SET', KEYS[1], due, 'PX', math.ceil((due - now) * 1000))
return 1
"""
"""The algorithm of `rate_limit` as a Redis script. Its arguments are the limit and the period in seconds."""
UNLOCK = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0"
SCRIPTS = {script: sha1(script.encode()).hexdigest() for script in (GCRA, UNLOCK)}


class Server(NamedTuple):
    """A node, or a Valkey."""

    is_ours: bool
    address: str
    """For a node, that of gRPC."""
    redis_port: int
    redis: redis.Redis
    """Prepares and checks, and is not timed."""
    process: int


class Size(NamedTuple):
    small: int
    unit: str
    is_bulk: bool = False
    """Whether one call is long enough for a turn."""


BYTES = Size(100, "bytes")
KEY_BYTES = Size(13, "bytes of the key")
KEYS = Size(100, "keys")
MEMBERS = Size(20, "members")
MANY_BYTES = Size(100_000, "bytes")
MANY_KEYS = Size(5_000, "keys", is_bulk=True)
MANY_MEMBERS = Size(1_000, "members", is_bulk=True)
REMOVED_ENTRIES = Size(2_000, "entries", is_bulk=True)
ALL_ENTRIES = Size(20_000, "entries", is_bulk=True)

Content = Callable[[Server, Sequence[str], int], object]
"""Writes what the calls with these keys need, at this size."""
ALL, HALF = -1, -2
"""As the `items` of a row: as many as its size, and half as many."""


class Row(NamedTuple):
    name: str
    """The feature, optionally followed by a comma and the case."""
    peer: str
    size: Size
    content: Content | None
    ours: Any
    """The call, in the form that the row's interface takes."""
    theirs: Any
    items: int = 1
    """How many bytes, entries or members each call must read or change. With 1, it must succeed."""
    is_repeatable: bool = True
    """Whether a second call with the same key does the same work. If not, each gets a newly prepared key."""
    leaves: Callable[[redis.Redis, str, int], object] | None = None
    """For a call whose result proves nothing: whether the server shows its work in the end."""
    callers: int = 1
    times_cpu: bool = False
    """Whether its time is the CPU time of the client's process, with all threads, and not the clock's."""

    def items_at(self, size: int) -> int:
        return {ALL: size, HALF: size // 2}.get(self.items, self.items)

    def scaled(self, factor: int) -> Row:
        """Returns the row with so many times the input, if its calls are long."""
        size = self.size
        return self._replace(size=size._replace(small=size.small * factor)) if size.is_bulk else self


def once(*fields: Any, **named: Any) -> Row:
    return Row(*fields, **named, is_repeatable=False)


@cache
def value(size: int) -> bytes:
    return b"x" * size


@cache
def many(key: str, size: int) -> dict[str, bytes]:
    return {f"{key}:{number}": VALUE for number in range(size)}


@cache
def fields(size: int) -> dict[str, bytes]:
    return {f"member{number:05d}": VALUE for number in range(size)}


@cache
def scores(size: int) -> dict[str, float]:
    return {member: float(number) for number, member in enumerate(fields(size))}


def twin(key: str) -> str:
    """Returns another key with the same owner."""
    return f"{{{key}}}:twin"


def each(write: Callable[[Any, str, int], object]) -> Content:
    """Returns the content that `write` adds to a pipeline for each key. A node gets it on its Redis port."""

    def content(server: Server, keys: Sequence[str], size: int) -> None:
        pipeline = server.redis.pipeline(transaction=False)
        for key in keys:
            write(pipeline, key, size)
        pipeline.execute()

    return content


def mset(pipeline: Any, entries: dict[str, bytes]) -> None:
    for part in batched(entries.items(), 1_000, strict=False):
        pipeline.mset(dict(part))


PLAIN = each(lambda r, k, n: r.set(k, value(n), TTL))
BATCH = each(lambda r, k, n: mset(r, many(k, n)))
HASH = each(lambda r, k, n: r.hset(k, mapping=fields(n)))
LIST = each(lambda r, k, n: [r.rpush(k, *part) for part in batched([VALUE] * n, 1_000, strict=False)])
SET = each(lambda r, k, n: r.sadd(k, *fields(n)))
SETS = each(lambda r, k, n: r.sadd(k, *fields(n)).sadd(twin(k), *fields(n)))
SORTED = each(lambda r, k, n: r.zadd(k, scores(n)))
FEED = each(lambda r, k, n: r.zadd(k, scores(n)).mset({k + member: VALUE for member in fields(n)}))


def tagged(server: Server, keys: Sequence[str], size: int) -> None:
    """Writes a batch for each key, with the key as its tag. In Valkey, a tag is a set of keys."""
    if not server.is_ours:
        each(lambda r, k, n: mset(r.sadd(k, *many(k, n)), many(k, n)))(server, keys, size)
        return
    with grpc.insecure_channel(server.address) as channel:
        for key in keys:
            for part in batched(many(key, size), 1_000, strict=False):
                requests = [cache_pb2.SetRequest(key=name, value=VALUE, tags=[key]) for name in part]
                cache_pb2_grpc.CacheServiceStub(channel).BatchSet(
                    cache_pb2.BatchSetRequest(requests=requests)
                )


def has_value(client: redis.Redis, key: str, size: int) -> bool:
    return client.get(key) == value(size)


def has_batch(client: redis.Redis, key: str, size: int) -> bool:
    return client.dbsize() >= size and client.mget(f"{key}:0", f"{key}:{size - 1}") == [VALUE] * 2


def is_empty(client: redis.Redis, _key: str, _size: int) -> bool:
    return client.dbsize() == 0
