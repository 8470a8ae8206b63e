"""What Django's cache gets from us, beside its own Redis backend: operations a second of one process.

    python -m benchmarks adapters [--threads 1 32] [--rounds 7] [--nodes 1]

Both servers run on this machine all the time, and the backends take turns, a second each. Reads hit. Values
are small dictionaries, which both backends pickle. get_many reads 20 keys.
"""

from __future__ import annotations

import argparse
import sys
import threading
import time
from collections.abc import Callable
from statistics import median
from typing import Any

from django.conf import settings
from django.core.cache import caches

from benchmarks.harness import servers
from benchmarks.harness.steady_load import print_table
from benchmarks.harness.unavailable import BenchmarkImpossible

KEYS = [f"user:{number}" for number in range(1_000)]
VALUE = {"id": 7, "name": "Ada Lovelace", "email": "ada@example.com", "groups": ["staff", "editors"]}
AT_A_TIME = 20
SECONDS = 1.0
BACKENDS = ("cacheservice", "redis")

Operation = Callable[[Any, int], object]


def get(cache: Any, turn: int) -> object:
    return cache.get(KEYS[turn % len(KEYS)])


def get_many(cache: Any, turn: int) -> object:
    first = turn * AT_A_TIME % len(KEYS)
    return cache.get_many(KEYS[first : first + AT_A_TIME])


OPERATIONS: dict[str, Operation] = {"get": get, "get_many": get_many}


def per_second(backend: str, operation: Operation, threads: int) -> float:
    """Operations a second of all threads together. Each has Django's backend for its thread."""
    counts = [0] * threads
    started = threading.Barrier(threads + 1)

    def work(number: int) -> None:
        cache = caches[backend]
        operation(cache, number)
        started.wait()
        turn = number
        until = time.perf_counter() + SECONDS
        while time.perf_counter() < until:
            assert operation(cache, turn)
            turn += 1
        counts[number] = turn - number

    workers = [threading.Thread(target=work, args=(number,)) for number in range(threads)]
    for worker in workers:
        worker.start()
    started.wait()
    began = time.perf_counter()
    for worker in workers:
        worker.join()
    return sum(counts) / (time.perf_counter() - began)


def compare(threads: list[int], rounds: int) -> None:
    for backend in BACKENDS:
        caches[backend].set_many(dict.fromkeys(KEYS, VALUE), 3_600)
    table = {}
    for count in threads:
        for name, operation in OPERATIONS.items():
            found: dict[str, list[float]] = {backend: [] for backend in BACKENDS}
            for number in range(rounds):
                for backend in BACKENDS if number % 2 else reversed(BACKENDS):
                    found[backend].append(per_second(backend, operation, count))
            ratios = [ours / theirs for ours, theirs in zip(*found.values(), strict=True)]
            table[f"{name}, {count} threads"] = {
                **{f"{backend}, a second": f"{median(rates):,.0f}" for backend, rates in found.items()},
                "ratio": f"{median(ratios):.2f}",
                "in all rounds": f"{min(ratios):.2f} to {max(ratios):.2f}",
            }
    print_table(table)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--threads", type=int, nargs="+", default=[1, 32])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--nodes", type=int, default=1)
    chosen = parser.parse_args()
    try:
        with servers.cacheservice(chosen.nodes) as addresses, servers.redis() as redis:
            ours = {"BACKEND": "cacheservice.contrib.django.CacheServiceCache", "LOCATION": addresses}
            theirs = {
                "BACKEND": "django.core.cache.backends.redis.RedisCache",
                "LOCATION": f"redis://{redis}",
            }
            settings.configure(CACHES={"default": ours, "cacheservice": ours, "redis": theirs})
            compare(chosen.threads, chosen.rounds)
    except BenchmarkImpossible as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
