"""The rows of the benchmark `operations`: each public method of the clients, and its equivalent in Redis.

A row's calls serve both the blocking and the asyncio clients. In them, `c` is our client, `r` is redis-py,
`m` is pymemcache, and `k` is the key.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from hashlib import sha1
from inspect import iscoroutine
from typing import Any, NamedTuple

from benchmarks.harness.turns import Call
from cacheservice.client import Client, Incremented, Lookup, MembersWrite, Popped, Warmed

VALUE = b"x" * 100
TTL = 600
MANY = 100
"""Keys of a call such as `get_many`."""
SIZE = 20
"""Members of a collection."""
MEMBERS = [f"member{number:02d}" for number in range(SIZE)]
ONE, FIVE = MEMBERS[10], MEMBERS[::4]
FIELDS = dict.fromkeys(MEMBERS, VALUE)
SCORES = {member: float(number) for number, member in enumerate(MEMBERS)}

GCRA = """
local time = redis.call('TIME')
local now, period = time[1] + time[2] / 1e6, tonumber(ARGV[2])
local due = math.max(tonumber(redis.call('GET', KEYS[1]) or 0), now) + period / ARGV[1]
if due - now > period then return 0 end
redis.call('SET', KEYS[1], due, 'PX', math.ceil((due - now) * 1000))
return 1
"""
"""The algorithm of `rate_limit` as a Redis script. Its arguments are the limit and the period in seconds."""
_GCRA_SHA = sha1(GCRA.encode()).hexdigest()

WITHOUT_ROW = {
    "calls no node": "close node_addresses hash list sorted_set unsorted_set lock.check",
    "returns a view of the client": "typed with_codec with_tenants",
    "reads a whole prefix": "sql table",
    "works on all keys of all nodes": "flush_all invalidate_prefix invalidate_tag scan scan_page",
    "has a benchmark of its own": "export export_page",
    "works on a topic": "publish subscribe",
    "only runs other methods": "call acall invalidate_tenant",
    "is part of the row `lock`": "lock.acquire lock.release",
}
"""The public methods that are no operation on a key, by the reason."""


class Content(NamedTuple):
    """How to write the entries that a call needs, with each of the clients. Redis gets a pipeline."""

    ours: Call
    redis: Call
    memcached: Call | None = None


class Row(NamedTuple):
    name: str
    """The method, optionally followed by a comma and the case."""
    command: str
    content: Content | None
    ours: Call
    redis: Call
    memcached: Call | None = None
    items: int = 1
    """How many values or members each call must read or change."""
    is_repeatable: bool = True
    """Whether a second call with the same key does the same work."""

    def has_worked(self, result: Any) -> bool:
        match result:
            case MembersWrite():
                return result.added + result.changed + result.removed == self.items
            case Popped():
                return self.has_worked(result.elements)
            case Lookup() | Incremented():
                return self.has_worked(result.value)
            case Warmed():
                return result.cached == self.items
            case dict():
                return self.has_worked(list(result.values()))
            case list() | set():
                found = [item[-1] if type(item) is tuple else item for item in result]
                return len(found) == self.items and None not in found
            case bytes():
                return result == VALUE
            case int() if self.items > 1 and result is not True:
                return result == self.items
        return bool(result)


def once(*fields: Any, items: int = 1) -> Row:
    """Returns a row whose calls each need a newly prepared key."""
    return Row(*fields)._replace(items=items, is_repeatable=False)


def then(first: Any, second: Callable[[Any], Any]) -> Any:
    """Passes the result of a call to `second`. With an asyncio client, returns a coroutine that does so."""
    return _then(first, second) if hasattr(first, "__await__") else second(first)


async def _then(first: Any, second: Callable[[Any], Any]) -> Any:
    result = second(await first)
    return await result if iscoroutine(result) else result


def succeeds(call: Any) -> Any:
    """Gives the result True to a call that returns nothing, and raises an exception if it fails."""
    return then(call, lambda _: True)


@functools.cache
def many(key: str) -> dict[str, bytes]:
    return {f"{key}:{number}": VALUE for number in range(MANY)}


def twin(key: str) -> str:
    """Returns another key with the same owner."""
    return f"{{{key}}}:twin"


def unused(_: Any) -> Any:
    raise RuntimeError("a read that should hit has called its loader")


def _database(*_: Any) -> bytes:
    return VALUE


async def _async_database(*_: Any) -> bytes:
    return VALUE


def database(cache: Any) -> Any:
    """Returns a loader or writer that takes no time."""
    return _async_database if isinstance(cache, Client) else _database


@functools.lru_cache(1)
def cached_function(cache: Any) -> Any:
    def read(name: str) -> Any:
        return unused(name)

    async def async_read(name: str) -> Any:
        return unused(name)

    return cache.cached("{name}", ttl=TTL)(async_read if isinstance(cache, Client) else read)


@functools.lru_cache(1)
def write_queue(cache: Any) -> Any:
    return cache.write_behind(database(cache), ttl=TTL)


def acquire_and_release(lock: Any) -> Any:
    return then(lock.acquire(), lambda is_held: is_held and succeeds(lock.release()))


PLAIN = Content(
    lambda c, k: c.set(k, VALUE, TTL), lambda r, k: r.set(k, VALUE, TTL), lambda m, k: m.set(k, VALUE, TTL)
)
COUNTER = Content(lambda c, k: c.incr(k), lambda r, k: r.incr(k), lambda m, k: m.set(k, b"1"))
BATCH = Content(
    lambda c, k: c.set_many(many(k)), lambda r, k: r.mset(many(k)), lambda m, k: not m.set_many(many(k))
)
HASH = Content(lambda c, k: c.hash(k).set(FIELDS), lambda r, k: r.hset(k, mapping=FIELDS))
LIST = Content(lambda c, k: c.list(k).push(*[VALUE] * SIZE), lambda r, k: r.rpush(k, *[VALUE] * SIZE))
SET = Content(lambda c, k: c.unsorted_set(k).add(*MEMBERS), lambda r, k: r.sadd(k, *MEMBERS))
SETS = Content(
    lambda c, k: then(SET.ours(c, k), lambda _: SET.ours(c, twin(k))),
    lambda r, k: SET.redis(SET.redis(r, k), twin(k)),
)
SORTED = Content(lambda c, k: c.sorted_set(k).add(SCORES), lambda r, k: r.zadd(k, SCORES))
FEED = Content(
    lambda c, k: then(SORTED.ours(c, k), lambda _: c.set_many({k + member: VALUE for member in MEMBERS})),
    lambda r, k: SORTED.redis(r, k).mset({k + member: VALUE for member in MEMBERS}),
)
GET: tuple[Call, Call] = (lambda r, k: r.get(k), lambda m, k: m.get(k))
MGET: tuple[Call, Call] = (lambda r, k: r.mget(many(k)), lambda m, k: m.get_many(many(k)))

# fmt: off
ROWS = (
    Row("get", "GET", PLAIN, lambda c, k: c.get(k), *GET),
    Row("lookup", "GET and PTTL in a pipeline", PLAIN, lambda c, k: c.lookup(k),
        lambda r, k: then(r.pipeline(transaction=False).get(k).pttl(k).execute(), lambda found: found[0])),
    Row("set", "SET EX", PLAIN, *PLAIN),
    once("set, if absent", "SET EX NX", None, lambda c, k: c.set(k, VALUE, TTL, if_absent=True),
         lambda r, k: r.set(k, VALUE, TTL, nx=True), lambda m, k: m.add(k, VALUE, TTL)),
    once("delete", "DEL", PLAIN, lambda c, k: c.delete(k),
         lambda r, k: r.delete(k), lambda m, k: m.delete(k)),
    Row("touch", "EXPIRE", PLAIN, lambda c, k: c.touch(k, TTL),
        lambda r, k: r.expire(k, TTL), lambda m, k: m.touch(k, TTL)),
    Row("incr", "INCRBY", COUNTER, lambda c, k: c.incr(k), lambda r, k: r.incr(k), lambda m, k: m.incr(k, 1)),
    Row("rate_limit", "EVALSHA", None, lambda c, k: c.rate_limit(k, 100_000, 86_400),
        lambda r, k: r.evalsha(_GCRA_SHA, 1, k, 100_000, 86_400)),
    Row("lock", "SET NX, then EVALSHA", None, lambda c, k: acquire_and_release(c.lock(k, 30, wait=0)),
        lambda r, k: acquire_and_release(r.lock(k, 30, blocking=False))),
    Row("get_many", "MGET", BATCH, lambda c, k: c.get_many(many(k)), *MGET, items=MANY),
    Row("set_many", "MSET", BATCH, lambda c, k: succeeds(c.set_many(many(k))), *BATCH[1:]),
    once("delete_many", "DEL", BATCH, lambda c, k: c.delete_many(many(k)),
         lambda r, k: r.delete(*many(k)), lambda m, k: m.delete_many(many(k)), items=MANY),
    Row("get_or_load", "GET", PLAIN, lambda c, k: c.get_or_load(k, unused, ttl=TTL), *GET),
    once("get_or_load, a miss", "GET, then SET EX", None, lambda c, k: c.get_or_load(k, database(c), ttl=TTL),
         lambda r, k: then(r.get(k), lambda found: found is None and r.set(k, VALUE, TTL)),
         lambda m, k: m.get(k) is None and m.set(k, VALUE, TTL)),
    Row("get_or_load_many", "MGET", BATCH, lambda c, k: c.get_or_load_many(many(k), unused, ttl=TTL),
        *MGET, items=MANY),
    Row("cached", "GET", PLAIN, lambda c, k: cached_function(c)(k), *GET),
    Row("warm", "MGET", BATCH, lambda c, k: c.warm(many(k), unused), *MGET, items=MANY),
    Row("write_through", "DEL, then SET EX", PLAIN,
        lambda c, k: succeeds(c.write_through(k, VALUE, database(c), ttl=TTL)),
        lambda r, k: then(r.delete(k), lambda _: r.set(k, VALUE, TTL)),
        lambda m, k: m.delete(k) and m.set(k, VALUE, TTL)),
    Row("write_behind", "SET EX", PLAIN, lambda c, k: succeeds(write_queue(c).set(k, VALUE)), *PLAIN[1:]),

    once("hash.set", "HSET", HASH, lambda c, k: c.hash(k).set({"new": VALUE}),
         lambda r, k: r.hset(k, "new", VALUE)),
    Row("hash.get", "HGET", HASH, lambda c, k: c.hash(k).get(ONE), lambda r, k: r.hget(k, ONE)),
    Row("hash.get_many", "HMGET", HASH, lambda c, k: c.hash(k).get_many(FIVE),
        lambda r, k: r.hmget(k, FIVE), items=5),
    Row("hash.all", "HGETALL", HASH, lambda c, k: c.hash(k).all(), lambda r, k: r.hgetall(k), items=SIZE),
    Row("hash.get_or_load", "HGETALL", HASH, lambda c, k: c.hash(k).get_or_load(unused),
        lambda r, k: r.hgetall(k), items=SIZE),
    Row("hash.incr", "HINCRBY", HASH, lambda c, k: c.hash(k).incr("n"), lambda r, k: r.hincrby(k, "n")),
    once("hash.remove", "HDEL", HASH, lambda c, k: c.hash(k).remove(ONE), lambda r, k: r.hdel(k, ONE)),
    Row("hash.size", "HLEN", HASH, lambda c, k: c.hash(k).size(), lambda r, k: r.hlen(k), items=SIZE),

    once("list.push", "RPUSH", LIST, lambda c, k: c.list(k).push(VALUE), lambda r, k: r.rpush(k, VALUE)),
    once("list.pop", "RPOP", LIST, lambda c, k: c.list(k).pop(), lambda r, k: r.rpop(k)),
    Row("list.range", "LRANGE", LIST, lambda c, k: c.list(k).range(0, 10),
        lambda r, k: r.lrange(k, 0, 9), items=10),
    Row("list.get_or_load", "LRANGE", LIST, lambda c, k: c.list(k).get_or_load(unused, 0, 10),
        lambda r, k: r.lrange(k, 0, 9), items=10),
    Row("list.size", "LLEN", LIST, lambda c, k: c.list(k).size(), lambda r, k: r.llen(k), items=SIZE),

    once("unsorted_set.add", "SADD", SET, lambda c, k: c.unsorted_set(k).add("new"),
         lambda r, k: r.sadd(k, "new")),
    once("unsorted_set.remove", "SREM", SET, lambda c, k: c.unsorted_set(k).remove(ONE),
         lambda r, k: r.srem(k, ONE)),
    Row("unsorted_set.contains", "SISMEMBER", SET, lambda c, k: c.unsorted_set(k).contains(ONE),
        lambda r, k: r.sismember(k, ONE)),
    Row("unsorted_set.contains_many", "SMISMEMBER", SET, lambda c, k: c.unsorted_set(k).contains_many(FIVE),
        lambda r, k: then(r.smismember(k, FIVE), sum), items=5),
    Row("unsorted_set.members", "SMEMBERS", SET, lambda c, k: c.unsorted_set(k).members(),
        lambda r, k: r.smembers(k), items=SIZE),
    Row("unsorted_set.get_or_load", "SMEMBERS", SET, lambda c, k: c.unsorted_set(k).get_or_load(unused),
        lambda r, k: r.smembers(k), items=SIZE),
    Row("unsorted_set.random", "SRANDMEMBER", SET, lambda c, k: c.unsorted_set(k).random(),
        lambda r, k: r.srandmember(k, 1)),
    Row("unsorted_set.union", "SUNION", SETS, lambda c, k: c.unsorted_set(k).union(twin(k)),
        lambda r, k: r.sunion(k, twin(k)), items=SIZE),
    Row("unsorted_set.intersection", "SINTER", SETS, lambda c, k: c.unsorted_set(k).intersection(twin(k)),
        lambda r, k: r.sinter(k, twin(k)), items=SIZE),
    Row("unsorted_set.size", "SCARD", SET, lambda c, k: c.unsorted_set(k).size(),
        lambda r, k: r.scard(k), items=SIZE),

    once("sorted_set.add", "ZADD", SORTED, lambda c, k: c.sorted_set(k).add({"new": 9.5}),
         lambda r, k: r.zadd(k, {"new": 9.5})),
    Row("sorted_set.incr", "ZINCRBY", SORTED, lambda c, k: c.sorted_set(k).incr(ONE),
        lambda r, k: r.zincrby(k, 1, ONE)),
    once("sorted_set.remove", "ZREM", SORTED, lambda c, k: c.sorted_set(k).remove(ONE),
         lambda r, k: r.zrem(k, ONE)),
    once("sorted_set.remove_ranks", "ZREMRANGEBYRANK", SORTED,
         lambda c, k: c.sorted_set(k).remove_ranks(0, 5), lambda r, k: r.zremrangebyrank(k, 0, 4), items=5),
    once("sorted_set.remove_scores", "ZREMRANGEBYSCORE", SORTED,
         lambda c, k: c.sorted_set(k).remove_scores(0, 4), lambda r, k: r.zremrangebyscore(k, 0, 4), items=5),
    Row("sorted_set.range", "ZRANGE", SORTED, lambda c, k: c.sorted_set(k).range(0, 10),
        lambda r, k: r.zrange(k, 0, 9, withscores=True), items=10),
    Row("sorted_set.range_by_score", "ZRANGEBYSCORE", SORTED,
        lambda c, k: c.sorted_set(k).range_by_score(5, 14),
        lambda r, k: r.zrangebyscore(k, 5, 14, withscores=True), items=10),
    Row("sorted_set.entries", "ZREVRANGE, then MGET", FEED, lambda c, k: c.sorted_set(k).entries(k, 0, 10),
        lambda r, k: then(r.zrevrange(k, 0, 9), lambda ids: r.mget([k.encode() + each for each in ids])),
        items=10),
    Row("sorted_set.get_or_load", "ZRANGE", SORTED, lambda c, k: c.sorted_set(k).get_or_load(unused, 0, 10),
        lambda r, k: r.zrange(k, 0, 9, withscores=True), items=10),
    Row("sorted_set.scores", "ZSCORE", SORTED, lambda c, k: c.sorted_set(k).scores(ONE),
        lambda r, k: r.zscore(k, ONE)),
    Row("sorted_set.rank", "ZRANK", SORTED, lambda c, k: c.sorted_set(k).rank(ONE),
        lambda r, k: r.zrank(k, ONE)),
    Row("sorted_set.count", "ZCOUNT", SORTED, lambda c, k: c.sorted_set(k).count(5, 14),
        lambda r, k: r.zcount(k, 5, 14), items=10),
    Row("sorted_set.size", "ZCARD", SORTED, lambda c, k: c.sorted_set(k).size(),
        lambda r, k: r.zcard(k), items=SIZE),
)
# fmt: on


def _replicated(row: Row) -> Row:
    """Returns the row with a check that two servers have each write. WAIT costs no round trip of its own."""

    def ours(cache: Any, key: str) -> Any:
        # The results of `incr` and `delete` do not count replicas.
        return then(row.ours(cache, key), lambda result: getattr(result, "replicas", 2) == 2 and result)

    def redis(client: Any, key: str) -> Any:
        pipeline = row.redis(client.pipeline(transaction=False), key).wait(1, 10_000)
        return then(pipeline.execute(), lambda results: results[1] == 1 and results[0])

    return row._replace(command=f"{row.command} and WAIT 1", ours=ours, redis=redis, memcached=None)


REPLICATED_ROWS = tuple(
    _replicated(row) for row in ROWS if row.name in ("set", "delete", "incr", "hash.set", "sorted_set.add")
)
