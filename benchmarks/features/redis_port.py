"""The Redis port beside Valkey, with the same caller for both: redis-py, or valkey-benchmark."""

# ruff: noqa: ARG005

import csv
import subprocess
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import NamedTuple

from benchmarks.features import python
from benchmarks.features.measure import Caller
from benchmarks.features.python_rows import named
from benchmarks.features.rows import (
    BYTES,
    LIST,
    SORTED,
    TTL,
    VALUE,
    Content,
    Row,
    Server,
    Size,
    each,
    mset,
    value,
)
from benchmarks.harness.servers import program

CONNECTIONS = 20
RANDOM = "__rand_int__"
"""valkey-benchmark replaces it with twelve digits."""
LIMITER = (
    "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('EXPIRE', KEYS[1], 60) end"
    " return redis.call('TTL', KEYS[1])"
)
NUMBERED = each(lambda r, k, n: mset(r, {f"{k}:{number:012d}": VALUE for number in range(n)}))


class Load(NamedTuple):
    """One run of valkey-benchmark. The size is the number of commands, and of different random numbers."""

    words: Sequence[str]
    """The command, in which KEY stands for the key."""
    pipeline: int


def load(
    name: str, command: str, content: Content | None, leaves: object, count: int = 10_000, pipeline: int = 16
) -> Row:
    words = [{"VALUE": VALUE.decode(), "LIMITER": LIMITER}.get(word, word) for word in command.split()]
    both, size = Load(words, pipeline), Size(count, "commands", is_bulk=True)
    # Reads and overwrites find the same entries in each turn. All other commands begin afresh.
    is_repeatable = content in (NUMBERED, SORTED)
    return Row(name, "the same, by valkey-benchmark", size, content, both, both, 1, is_repeatable, leaves)


def has_keys(client: object, _key: str, size: int) -> bool:
    """As many random numbers as there are to choose from have about 63 % different ones."""
    return client.dbsize() > size / 2


_BY_REDIS_PY = named(
    "get; set; get_many; set_many; delete_many; rate_limit; lock; get, large; set, large; get_many, large;"
    "set_many, large; delete_many, large; hash.set, large; hash.all, large; list.push, large;"
    "list.range, large; unsorted_set.add, large; unsorted_set.members, large; sorted_set.add, large;"
    "sorted_set.range, large; publish; invalidate_prefix; scan"
)
# fmt: off
ROWS = (
    *_BY_REDIS_PY,
    Row("transaction", "MULTI, SET, EXPIRE, EXEC", BYTES, None, None,
        lambda r, k, n: r.pipeline().set(k, value(n)).expire(k, TTL).execute() == [True, True]),
    load("GET", f"GET KEY:{RANDOM}", NUMBERED, has_keys, 2_000, pipeline=1),
    load("SET", f"SET KEY:{RANDOM} VALUE", None, has_keys, 2_000, pipeline=1),
    load("pipelined GET", f"GET KEY:{RANDOM}", NUMBERED, has_keys),
    load("pipelined SET", f"SET KEY:{RANDOM} VALUE", None, has_keys),
    load("pipelined INCR", f"INCR KEY:{RANDOM}", None, has_keys),
    load("pipelined EXPIRE", f"EXPIRE KEY:{RANDOM} {TTL}", NUMBERED,
         lambda r, k, n: any(r.ttl(f"{k}:{number:012d}") > 0 for number in range(100))),
    load("pipelined HSET, small hashes", f"HSET KEY:{RANDOM} field value", None, has_keys),
    load("pipelined HSET, one hash", f"HSET KEY {RANDOM} value", None, lambda r, k, n: r.hlen(k) > n / 2),
    load("pipelined SADD, one set", f"SADD KEY {RANDOM}", None, lambda r, k, n: r.scard(k) > n / 2),
    load("pipelined ZINCRBY, one set", f"ZINCRBY KEY 1 {RANDOM}", None, lambda r, k, n: r.zcard(k) > n / 2),
    load("pipelined ZREVRANGE, top ten", "ZREVRANGE KEY 0 9 WITHSCORES", SORTED,
         lambda r, k, n: len(r.zrevrange(k, 0, 9)) == 10, 5_000),
    load("pipelined LPUSH, one queue", "LPUSH KEY job", None, lambda r, k, n: r.llen(k) >= n),
    load("pipelined RPOP, one queue", "RPOP KEY", LIST, lambda r, k, n: r.llen(k) == 0),
    load("pipelined PUBLISH, no subscriber", "PUBLISH KEY hello", None, None),
    load("pipelined EVAL, a rate limiter", f"EVAL LIMITER 1 KEY:{RANDOM}", None, has_keys, 2_000),
)
# fmt: on


def driver(row: Row, server: Server, size: int) -> AbstractAsyncContextManager[Caller]:
    if not isinstance(row.theirs, Load):
        return python.redis_py(row, server, size)
    options = f"--csv -p {server.redis_port} -c {CONNECTIONS} -P {row.theirs.pipeline} -n {size} -r {size}"

    def seconds(key: str) -> float:
        """Raises CalledProcessError if a command gets an error reply."""
        words = [word.replace("KEY", key) if word != LIMITER else word for word in row.theirs.words]
        command = [program("valkey-benchmark"), *options.split(), *words]
        lines = subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()
        [seen] = csv.DictReader(lines)
        return size / float(seen["rps"])

    async def run(keys: Sequence[str], calls: int) -> float:
        return sum(seconds(keys[0]) for _ in range(calls))

    return nullcontext(run)
