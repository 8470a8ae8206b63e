"""Our cache backend for Django, beside Django's own backend for Redis.

    python -m benchmarks adapters [--threads 1 32] [--only get session] [--nodes 1]

A ratio is our rate divided by the other's. Values are small dictionaries, which both backends pickle. Reads
hit, get_many reads 20 keys, and add finds its key absent. A session is loaded, changed and saved.
"""

import argparse
import asyncio
import functools
import gc
import sys
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from django.conf import settings
from django.contrib.sessions.backends.cache import KEY_PREFIX, SessionStore
from django.core.cache import caches

from benchmarks.client.builds import cluster
from benchmarks.harness import servers, turns
from benchmarks.harness.go import ROOT
from benchmarks.harness.turns import Call, System
from benchmarks.harness.unavailable import BenchmarkImpossible

VALUE = {"id": 7, "name": "Ada Lovelace", "email": "ada@example.com", "groups": ["staff", "editors"]}
MANY = 20


class Operation(NamedTuple):
    prepare: Call
    call: Call
    """Returns whether it has done its work."""
    is_repeatable: bool = True


@functools.cache
def many(key: str) -> dict[str, object]:
    return {f"{key}:{number}": VALUE for number in range(MANY)}


def write(cache: Any, key: str) -> bool:
    cache.set(key, VALUE)  # Both backends are set up to raise their errors.
    return True


def visit(cache: Any, key: str) -> bool:
    session: Any = SessionStore(key)
    session._cache = cache  # Django's settings can name only one cache for sessions.
    session["visits"] = session.get("visits", 0) + 1
    session.save()
    return "name" in session


OPERATIONS = {
    "get": Operation(write, lambda cache, key: cache.get(key) == VALUE),
    "set": Operation(write, write),
    "add": Operation(
        lambda cache, key: cache.delete(key), lambda cache, key: cache.add(key, VALUE), is_repeatable=False
    ),
    "incr": Operation(lambda cache, key: cache.set(key, 1), lambda cache, key: cache.incr(key) > 1),
    "get_many": Operation(
        lambda cache, key: cache.set_many(many(key)),
        lambda cache, key: len(cache.get_many(many(key))) == MANY,
    ),
    "session": Operation(lambda cache, key: write(cache, KEY_PREFIX + key), visit),
}


def system(operation: Operation, threads: int, cache: Any, processes: Sequence[int]) -> System:
    async def prepare(keys: Sequence[str]) -> None:
        for key in keys:
            operation.prepare(cache, key)

    return System(turns.threads(threads, operation.call, cache), prepare, bool, processes)


async def compare(processes: Mapping[str, Sequence[int]], options: argparse.Namespace) -> None:
    """`processes` has the process ids of the servers, by the alias of their cache."""
    for threads in options.threads:
        turns.print_header(f"Django, threads: {threads}", "operation", *turns.COLUMNS)
        for name in options.only:
            operation = OPERATIONS[name]
            systems = [system(operation, threads, caches[alias], ids) for alias, ids in processes.items()]
            seen = await turns.take_turns(
                systems, options.rounds, options.seconds, is_repeatable=operation.is_repeatable
            )
            turns.print_row(name, *turns.cells(*seen))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--threads", type=int, nargs="+", default=[1, 32])
    parser.add_argument("--only", nargs="+", choices=OPERATIONS, default=list(OPERATIONS))
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--seconds", type=float, default=0.25, help="of each turn")
    options = parser.parse_args()
    try:
        with cluster(ROOT, options.nodes) as nodes, servers.redis() as redis:
            ours = {
                "BACKEND": "cacheservice.contrib.django.CacheServiceCache",
                "LOCATION": nodes.addresses,
                "OPTIONS": {"raise_errors": True, "timeout": 10},
            }
            theirs = {
                "BACKEND": "django.core.cache.backends.redis.RedisCache",
                "LOCATION": f"redis://{redis}",
            }
            settings.configure(CACHES={"default": ours, "redis": theirs})
            gc.freeze()
            asyncio.run(
                compare({"default": nodes.processes, "redis": [servers.redis_process(redis)]}, options)
            )
    except BenchmarkImpossible as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
