"""An application's reads of cached rows, from four processes that serve requests of five reads."""

import json
import multiprocessing
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from statistics import median
from typing import Any, NamedTuple

import numpy as np
import redis
from redis.cache import CacheConfig

from benchmarks.harness import servers
from benchmarks.harness.steady_load import print_table
from cacheservice import SyncClient
from cacheservice.testing import ProcessCluster

PROCESSES = 4
RATE = 500
"""Reads a second of each process."""
REQUEST = 5
WARM_UP = 30_000
ROWS = 300_000
SIDES = ("no copies", "exact", "Valkey", "Redis tracking")


class Workload(NamedTuple):
    skew: float
    """The exponent of the Zipf distribution of the reads."""
    changes: float
    """Rows that change for each read."""
    changes_popular_rows: bool = False


WORKLOADS = {
    "skewed": Workload(1.21, 0.015),
    "mixed": Workload(0.99, 0.1),
    "uniform": Workload(0, 0.05),
    "rewritten": Workload(0.99, 0.5, changes_popular_rows=True),
}


class Application(NamedTuple):
    read: Callable[[int], str]
    delete: Callable[[str], object]
    fill: Callable[[list[str]], object]


def application(side: str, address: str, row: str) -> Application:
    if side in SIDES[:2]:
        cache = SyncClient(address)

        @cache.cached("row:{_number}", ttl=3_600)
        def cached(_number: int) -> str:
            return row

        cached(ROWS)
        stored = cache.get(f"row:{ROWS}")
        return Application(
            cached, cache.delete, lambda keys: cache.set_many(dict.fromkeys(keys, stored), 3_600)
        )
    tracking = {"protocol": 3, "cache_config": CacheConfig(max_size=20_000)} if side == SIDES[3] else {}
    peer = redis.Redis.from_url(f"redis://{address}", **tracking)

    def aside(number: int) -> str:
        if (text := peer.get(f"row:{number}")) is not None:
            return json.loads(text)
        peer.set(f"row:{number}", json.dumps(row), ex=3_600)
        return row

    return Application(aside, peer.delete, lambda keys: peer.mset(dict.fromkeys(keys, json.dumps(row))))


def serve(opening: tuple[str, str, str], workload: Workload, seconds: int, seed: int, shared: Any) -> None:
    (barrier, results), random, calls = shared, np.random.default_rng(seed), WARM_UP + RATE * seconds
    weights = np.arange(1, ROWS + 1) ** -float(workload.skew)
    rows = random.choice(ROWS, calls, p=weights / weights.sum())
    changing = random.choice(rows if workload.changes_popular_rows else np.unique(rows), calls)
    changes = np.where(random.random(calls) < workload.changes, changing, -1)
    read, delete, fill = application(*opening)
    for part in np.array_split(np.unique(rows), 200):
        fill([f"row:{number}" for number in part])
    barrier.wait()
    durations, began = [], 0.0
    for call, (number, changed) in enumerate(zip(rows.tolist(), changes.tolist(), strict=True)):
        if call == WARM_UP:
            barrier.wait()
            began = time.monotonic()
        if call >= WARM_UP and call % REQUEST == 0:
            time.sleep(max(0, began + (call - WARM_UP) / RATE - time.monotonic()))
        if changed >= 0:
            delete(f"row:{changed}")
        asked_at = time.perf_counter()
        read(number)
        durations.append(time.perf_counter() - asked_at)
    results.put(durations[WARM_UP:])
    barrier.wait()


@contextmanager
def servers_of(side: str) -> Iterator[str]:
    if side in SIDES[:2]:
        with ProcessCluster(
            3, max_memory="512MiB", namespaces={"row": {"near_cache": side == "exact"}}
        ) as ours:
            yield ours.addresses[0]
    else:
        name = "valkey-server" if side == "Valkey" else "redis-server"
        with servers.redis(name=name) as address, servers.redis_replica(address, name):
            yield address


def measure(side: str, workload: Workload, seconds: int, size: int) -> dict[str, float]:
    context = multiprocessing.get_context("fork")
    shared = context.Barrier(PROCESSES, timeout=600), context.Queue()
    with servers_of(side) as address:
        arguments = (side, address, "x" * size), workload, seconds
        processes = [
            context.Process(target=serve, args=(*arguments, seed, shared), daemon=True)
            for seed in range(PROCESSES)
        ]
        for process in processes:
            process.start()
        durations = np.concatenate([shared[1].get(timeout=600) for _ in processes]) * 1e6
        for process in processes:
            process.join()
    return {"median": np.median(durations), "mean": durations.mean(), "p99": np.percentile(durations, 99)}


def run(workload: str, sides: list[str], rounds: int, seconds: int, size: int) -> None:
    found = [
        {side: measure(side, WORKLOADS[workload], seconds, size) for side in sides} for _ in range(rounds)
    ]
    print_table(
        {
            side: {
                f"{workload}: {name}, µs": f"{median(each[side][name] for each in found):,.0f}"
                for name in row
            }
            for side, row in found[0].items()
        }
    )
