"""Each public method of the Python clients, and its equivalent with redis-py.

A row's calls serve both the blocking and the asyncio clients. The other interfaces take their rows from here.
"""

# ruff: noqa: ARG005

import functools
from collections.abc import Callable
from inspect import iscoroutine
from itertools import batched
from typing import Any

import redis.asyncio

from benchmarks.features.rows import (
    ALL,
    ALL_ENTRIES,
    BATCH,
    BYTES,
    FEED,
    GCRA,
    HALF,
    HASH,
    KEY_BYTES,
    KEYS,
    LIST,
    MANY_BYTES,
    MANY_KEYS,
    MANY_MEMBERS,
    MEMBERS,
    PLAIN,
    REMOVED_ENTRIES,
    SCRIPTS,
    SET,
    SETS,
    SORTED,
    TIMEOUT_SECONDS,
    TTL,
    VALUE,
    Row,
    Size,
    fields,
    has_batch,
    has_value,
    is_empty,
    many,
    once,
    scores,
    tagged,
    twin,
    value,
)  # fmt: skip
from cacheservice.client import Client

ONE, FIVE = [*fields(20)][10], [*fields(20)][::4]
PAGE = 1_000
"""The COUNT of a SCAN."""

WITHOUT_ROW = {
    "calls no node": "close node_addresses hash list sorted_set unsorted_set lock.check",
    "returns a view of the client": "typed with_codec with_tenants",
    "has no peer, and reads through `export`": "sql table",
    "only runs other methods": "call acall invalidate_tenant",
    "is part of another row": "lock.acquire lock.release scan_page export_page subscribe",
}
"""The public methods that have no row, by the reason."""


def then(first: Any, second: Callable[[Any], Any]) -> Any:
    """Passes the result of a call to `second`. With an asyncio client, returns a coroutine that does so."""
    return _then(first, second) if hasattr(first, "__await__") else second(first)


async def _then(first: Any, second: Callable[[Any], Any]) -> Any:
    result = second(await first)
    return await result if iscoroutine(result) else result


def succeeds(call: Any) -> Any:
    """Gives the result True to a call that returns nothing, and raises an exception if it fails."""
    return then(call, lambda _: True)


def listed(items: Any) -> Any:
    return _listed(items) if hasattr(items, "__aiter__") else list(items)


async def _listed(items: Any) -> list[Any]:
    return [item async for item in items]


def unused(_: Any) -> Any:
    raise RuntimeError("a read that should hit has called its loader")


@functools.lru_cache(2)
def database(cache: Any, size: int) -> Any:
    """Returns a loader or writer that takes no time."""

    async def load(*_: Any) -> bytes:
        return value(size)

    return load if isinstance(cache, Client) else lambda *_: value(size)


@functools.lru_cache(2)
def cached_function(cache: Any) -> Any:
    def read(name: str) -> Any:
        return unused(name)

    async def async_read(name: str) -> Any:
        return unused(name)

    return cache.cached("{name}", ttl=TTL)(async_read if isinstance(cache, Client) else read)


@functools.lru_cache(2)
def write_queue(cache: Any) -> Any:
    return cache.write_behind(database(cache, 0), ttl=TTL)


def acquire_and_release(lock: Any) -> Any:
    return then(lock.acquire(), lambda is_held: is_held and succeeds(lock.release()))


def scan(client: Any, key: str, _size: int) -> Any:
    return listed(client.scan_iter(f"{key}:*", PAGE))


def read_all(client: Any, keys: list[bytes]) -> Any:
    pipeline = client.pipeline(transaction=False)
    for part in batched(keys, PAGE, strict=False):
        pipeline.mget(part)
    return then(pipeline.execute(), lambda pages: sum(len(page) - page.count(None) for page in pages))


def our_messages(cache: Any, topic: str, count: int) -> Any:
    """Subscribes, and then publishes and receives one message after the other. Returns their values."""

    async def exchange() -> list[bytes]:
        async with cache.subscribe(topic) as messages:
            return [await cache.publish(topic, VALUE) and (await anext(messages)).value for _ in range(count)]

    if isinstance(cache, Client):
        return exchange()
    with cache.subscribe(topic) as messages:
        return [cache.publish(topic, VALUE) and next(messages).value for _ in range(count)]


def their_messages(client: Any, topic: str, count: int) -> Any:
    async def exchange() -> list[bytes]:
        async with client.pubsub() as messages:
            await messages.subscribe(topic)
            await receive(messages)
            return [
                await client.publish(topic, VALUE) and (await receive(messages))["data"] for _ in range(count)
            ]

    def receive(messages: Any) -> Any:
        return messages.get_message(timeout=TIMEOUT_SECONDS)

    if isinstance(client, redis.asyncio.Redis):
        return exchange()
    with client.pubsub() as messages:
        messages.subscribe(topic)
        receive(messages)
        return [client.publish(topic, VALUE) and receive(messages)["data"] for _ in range(count)]


def get(client: Any, key: str, _size: int) -> Any:
    return client.get(key)


def set_(client: Any, key: str, size: int) -> Any:
    return client.set(key, value(size), TTL)


def mget(client: Any, key: str, size: int) -> Any:
    return client.mget(many(key, size))


# fmt: off
_ROWS = (
    Row("get", "GET", BYTES, PLAIN, get, get, ALL),
    Row("lookup", "GET and PTTL in a pipeline", BYTES, PLAIN, lambda c, k, n: c.lookup(k),
        lambda r, k, n: then(r.pipeline(transaction=False).get(k).pttl(k).execute(), lambda both: both[0]),
        ALL),
    Row("set", "SET EX", BYTES, None, set_, set_, leaves=has_value),
    once("set, if absent", "SET EX NX", BYTES, None, lambda c, k, n: c.set(k, value(n), TTL, if_absent=True),
         lambda r, k, n: r.set(k, value(n), TTL, nx=True)),
    once("delete", "DEL", BYTES, PLAIN, lambda c, k, n: c.delete(k), lambda r, k, n: r.delete(k)),
    Row("touch", "EXPIRE", BYTES, PLAIN, lambda c, k, n: c.touch(k, TTL), lambda r, k, n: r.expire(k, TTL)),
    Row("incr", "INCRBY", KEY_BYTES, None, lambda c, k, n: c.incr(k), lambda r, k, n: r.incr(k)),
    Row("rate_limit", "EVALSHA", KEY_BYTES, None, lambda c, k, n: c.rate_limit(k, 100_000, 86_400),
        lambda r, k, n: r.evalsha(SCRIPTS[GCRA], 1, k, 100_000, 86_400)),
    Row("lock", "SET NX, then EVALSHA", KEY_BYTES, None,
        lambda c, k, n: acquire_and_release(c.lock(k, 30, wait=0)),
        lambda r, k, n: acquire_and_release(r.lock(k, 30, blocking=False))),
    Row("get_many", "MGET", KEYS, BATCH, lambda c, k, n: c.get_many(many(k, n)), mget, ALL),
    Row("set_many", "MSET", KEYS, None, lambda c, k, n: succeeds(c.set_many(many(k, n))),
        lambda r, k, n: r.mset(many(k, n)), ALL, leaves=has_batch),
    once("delete_many", "DEL", KEYS, BATCH, lambda c, k, n: c.delete_many(many(k, n)),
         lambda r, k, n: r.delete(*many(k, n)), ALL),
    Row("get_or_load", "GET", BYTES, PLAIN, lambda c, k, n: c.get_or_load(k, unused, ttl=TTL), get, ALL),
    once("get_or_load, a miss", "GET, then SET EX", BYTES, None,
         lambda c, k, n: c.get_or_load(k, database(c, n), ttl=TTL),
         lambda r, k, n: then(r.get(k), lambda found: found is None and r.set(k, value(n), TTL)),
         ALL, leaves=has_value),
    Row("get_or_load_many", "MGET", KEYS, BATCH,
        lambda c, k, n: c.get_or_load_many(many(k, n), unused, ttl=TTL), mget, ALL),
    Row("cached", "GET", BYTES, PLAIN, lambda c, k, n: cached_function(c)(k), get, ALL),
    Row("warm", "MGET", KEYS, BATCH, lambda c, k, n: c.warm(many(k, n), unused), mget, ALL),
    Row("write_through", "DEL, then SET EX", BYTES, None,
        lambda c, k, n: succeeds(c.write_through(k, value(n), database(c, n), ttl=TTL)),
        lambda r, k, n: then(r.delete(k), lambda _: r.set(k, value(n), TTL)), leaves=has_value),
    Row("write_behind", "SET EX", BYTES, None, lambda c, k, n: succeeds(write_queue(c).set(k, value(n))),
        set_, leaves=has_value),

    once("hash.set", "HSET", MEMBERS, HASH, lambda c, k, n: c.hash(k).set({"new": VALUE}),
         lambda r, k, n: r.hset(k, "new", VALUE)),
    Row("hash.get", "HGET", MEMBERS, HASH, lambda c, k, n: c.hash(k).get(ONE),
        lambda r, k, n: r.hget(k, ONE), len(VALUE)),
    Row("hash.get_many", "HMGET", MEMBERS, HASH, lambda c, k, n: c.hash(k).get_many(FIVE),
        lambda r, k, n: r.hmget(k, FIVE), 5),
    Row("hash.all", "HGETALL", MEMBERS, HASH, lambda c, k, n: c.hash(k).all(),
        lambda r, k, n: r.hgetall(k), ALL),
    Row("hash.get_or_load", "HGETALL", MEMBERS, HASH, lambda c, k, n: c.hash(k).get_or_load(unused),
        lambda r, k, n: r.hgetall(k), ALL),
    Row("hash.incr", "HINCRBY", MEMBERS, HASH, lambda c, k, n: c.hash(k).incr("n"),
        lambda r, k, n: r.hincrby(k, "n")),
    once("hash.remove", "HDEL", MEMBERS, HASH, lambda c, k, n: c.hash(k).remove(ONE),
         lambda r, k, n: r.hdel(k, ONE)),
    Row("hash.size", "HLEN", MEMBERS, HASH, lambda c, k, n: c.hash(k).size(), lambda r, k, n: r.hlen(k), ALL),

    once("list.push", "RPUSH", MEMBERS, LIST, lambda c, k, n: c.list(k).push(VALUE),
         lambda r, k, n: r.rpush(k, VALUE)),
    once("list.pop", "RPOP", MEMBERS, LIST, lambda c, k, n: c.list(k).pop(), lambda r, k, n: r.rpop(k)),
    Row("list.range", "LRANGE", MEMBERS, LIST, lambda c, k, n: c.list(k).range(0, n // 2),
        lambda r, k, n: r.lrange(k, 0, n // 2 - 1), HALF),
    Row("list.get_or_load", "LRANGE", MEMBERS, LIST, lambda c, k, n: c.list(k).get_or_load(unused, 0, 10),
        lambda r, k, n: r.lrange(k, 0, 9), 10),
    Row("list.size", "LLEN", MEMBERS, LIST, lambda c, k, n: c.list(k).size(), lambda r, k, n: r.llen(k), ALL),

    once("unsorted_set.add", "SADD", MEMBERS, SET, lambda c, k, n: c.unsorted_set(k).add("new"),
         lambda r, k, n: r.sadd(k, "new")),
    once("unsorted_set.remove", "SREM", MEMBERS, SET, lambda c, k, n: c.unsorted_set(k).remove(ONE),
         lambda r, k, n: r.srem(k, ONE)),
    Row("unsorted_set.contains", "SISMEMBER", MEMBERS, SET, lambda c, k, n: c.unsorted_set(k).contains(ONE),
        lambda r, k, n: r.sismember(k, ONE)),
    Row("unsorted_set.contains_many", "SMISMEMBER", MEMBERS, SET,
        lambda c, k, n: c.unsorted_set(k).contains_many(FIVE),
        lambda r, k, n: then(r.smismember(k, FIVE), sum), 5),
    Row("unsorted_set.members", "SMEMBERS", MEMBERS, SET, lambda c, k, n: c.unsorted_set(k).members(),
        lambda r, k, n: r.smembers(k), ALL),
    Row("unsorted_set.get_or_load", "SMEMBERS", MEMBERS, SET,
        lambda c, k, n: c.unsorted_set(k).get_or_load(unused), lambda r, k, n: r.smembers(k), ALL),
    Row("unsorted_set.random", "SRANDMEMBER", MEMBERS, SET, lambda c, k, n: c.unsorted_set(k).random(),
        lambda r, k, n: r.srandmember(k, 1)),
    Row("unsorted_set.union", "SUNION", MEMBERS, SETS, lambda c, k, n: c.unsorted_set(k).union(twin(k)),
        lambda r, k, n: r.sunion(k, twin(k)), ALL),
    Row("unsorted_set.intersection", "SINTER", MEMBERS, SETS,
        lambda c, k, n: c.unsorted_set(k).intersection(twin(k)), lambda r, k, n: r.sinter(k, twin(k)), ALL),
    Row("unsorted_set.size", "SCARD", MEMBERS, SET, lambda c, k, n: c.unsorted_set(k).size(),
        lambda r, k, n: r.scard(k), ALL),

    once("sorted_set.add", "ZADD", MEMBERS, SORTED, lambda c, k, n: c.sorted_set(k).add({"new": 9.5}),
         lambda r, k, n: r.zadd(k, {"new": 9.5})),
    Row("sorted_set.incr", "ZINCRBY", MEMBERS, SORTED, lambda c, k, n: c.sorted_set(k).incr(ONE),
        lambda r, k, n: r.zincrby(k, 1, ONE)),
    once("sorted_set.remove", "ZREM", MEMBERS, SORTED, lambda c, k, n: c.sorted_set(k).remove(ONE),
         lambda r, k, n: r.zrem(k, ONE)),
    once("sorted_set.remove_ranks", "ZREMRANGEBYRANK", MEMBERS, SORTED,
         lambda c, k, n: c.sorted_set(k).remove_ranks(0, 5), lambda r, k, n: r.zremrangebyrank(k, 0, 4), 5),
    once("sorted_set.remove_scores", "ZREMRANGEBYSCORE", MEMBERS, SORTED,
         lambda c, k, n: c.sorted_set(k).remove_scores(0, 4), lambda r, k, n: r.zremrangebyscore(k, 0, 4), 5),
    Row("sorted_set.range", "ZRANGE", MEMBERS, SORTED, lambda c, k, n: c.sorted_set(k).range(0, n // 2),
        lambda r, k, n: r.zrange(k, 0, n // 2 - 1, withscores=True), HALF),
    Row("sorted_set.range_by_score", "ZRANGEBYSCORE", MEMBERS, SORTED,
        lambda c, k, n: c.sorted_set(k).range_by_score(5, 14),
        lambda r, k, n: r.zrangebyscore(k, 5, 14, withscores=True), 10),
    Row("sorted_set.entries", "ZREVRANGE, then MGET", MEMBERS, FEED,
        lambda c, k, n: c.sorted_set(k).entries(k, 0, 10),
        lambda r, k, n: then(r.zrevrange(k, 0, 9), lambda ids: r.mget([k.encode() + i for i in ids])), 10),
    Row("sorted_set.get_or_load", "ZRANGE", MEMBERS, SORTED,
        lambda c, k, n: c.sorted_set(k).get_or_load(unused, 0, 10),
        lambda r, k, n: r.zrange(k, 0, 9, withscores=True), 10),
    Row("sorted_set.scores", "ZSCORE", MEMBERS, SORTED, lambda c, k, n: c.sorted_set(k).scores(ONE),
        lambda r, k, n: r.zscore(k, ONE)),
    Row("sorted_set.rank", "ZRANK", MEMBERS, SORTED, lambda c, k, n: c.sorted_set(k).rank(ONE),
        lambda r, k, n: r.zrank(k, ONE)),
    Row("sorted_set.count", "ZCOUNT", MEMBERS, SORTED, lambda c, k, n: c.sorted_set(k).count(5, 14),
        lambda r, k, n: r.zcount(k, 5, 14), 10),
    Row("sorted_set.size", "ZCARD", MEMBERS, SORTED, lambda c, k, n: c.sorted_set(k).size(),
        lambda r, k, n: r.zcard(k), ALL),
)
_BULK_ROWS = (
    once("hash.set, large", "HSET", MANY_MEMBERS, None, lambda c, k, n: c.hash(k).set(fields(n)),
         lambda r, k, n: r.hset(k, mapping=fields(n)), ALL),
    once("list.push, large", "RPUSH", MANY_MEMBERS, None, lambda c, k, n: c.list(k).push(*[VALUE] * n),
         lambda r, k, n: r.rpush(k, *[VALUE] * n), ALL),
    once("unsorted_set.add, large", "SADD", MANY_MEMBERS, None,
         lambda c, k, n: c.unsorted_set(k).add(*fields(n)), lambda r, k, n: r.sadd(k, *fields(n)), ALL),
    once("sorted_set.add, large", "ZADD", MANY_MEMBERS, None, lambda c, k, n: c.sorted_set(k).add(scores(n)),
         lambda r, k, n: r.zadd(k, scores(n)), ALL),
    Row("publish", "SUBSCRIBE, then PUBLISH", Size(50, "messages", is_bulk=True), None,
        our_messages, their_messages, ALL),
    once("invalidate_tag", "SMEMBERS, then UNLINK", REMOVED_ENTRIES, tagged,
         lambda c, k, n: c.invalidate_tag(k),
         lambda r, k, n: then(r.smembers(k), lambda keys: then(r.unlink(k, *keys), lambda count: count - 1)),
         ALL),
    once("invalidate_prefix", "SCAN, then UNLINK", REMOVED_ENTRIES, BATCH,
         lambda c, k, n: c.invalidate_prefix(f"{k}:"),
         lambda r, k, n: then(scan(r, k, n), lambda keys: r.unlink(*keys)), ALL),
    once("flush_all", "FLUSHALL SYNC", REMOVED_ENTRIES, BATCH, lambda c, k, n: c.flush_all(),
         lambda r, k, n: r.execute_command("FLUSHALL", "SYNC"), ALL, leaves=is_empty),
    Row("scan", "SCAN", ALL_ENTRIES, BATCH, lambda c, k, n: then(listed(c.scan(f"{k}:")), len), scan, ALL),
    Row("export", "SCAN, then MGET", ALL_ENTRIES, BATCH,
        lambda c, k, n: then(listed(c.export(f"{k}:")), lambda batches: sum(each.rows for each in batches)),
        lambda r, k, n: then(scan(r, k, n), lambda keys: read_all(r, keys)), ALL),
)
# fmt: on

_LARGE = {
    **dict.fromkeys(("get", "set"), MANY_BYTES),
    **dict.fromkeys(("get_many", "set_many", "delete_many"), MANY_KEYS),
    **dict.fromkeys(("hash.all", "list.range", "unsorted_set.members", "sorted_set.range"), MANY_MEMBERS),
}
"""The rows that run again with inputs so large that the cost of a call no longer hides their growth."""

ROWS = (
    *_ROWS,
    *(row._replace(name=f"{row.name}, large", size=_LARGE[row.name]) for row in _ROWS if row.name in _LARGE),
    *_BULK_ROWS,
)
CPU_ROWS = tuple(
    row._replace(name=f"{row.name}, CPU of 64 callers", callers=64, times_cpu=True)
    for row in _ROWS
    if row.name in ("get", "set")
)
CONCURRENT_ROWS = (*(row._replace(callers=32) for row in _ROWS), *CPU_ROWS)


def named(names: str) -> list[Row]:
    """Returns the rows with these names, which are separated by semicolons."""
    known = {row.name: row for row in ROWS}
    return [known[name.strip()] for name in names.split(";")]
