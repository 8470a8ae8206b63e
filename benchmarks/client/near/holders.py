"""What many processes that hold one key cost its writers, and the writers of other keys."""

import multiprocessing
import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from statistics import median, quantiles
from threading import Event
from typing import Any

from benchmarks.harness.steady_load import print_table
from cacheservice import SyncClient
from cacheservice.errors import CacheServiceError
from cacheservice.testing import ProcessCluster

HELD = "held:key"
REQUESTS = 10
"""Requests a second of each process, each of which reads the key five times."""
WRITES = {HELD: 5, "other:key": 50}
"""Writes a second."""


def hold(addresses: list[str], barrier: Any) -> None:
    with SyncClient(addresses, timeout=10) as cache:
        cache.get(HELD)
        barrier.wait()
        while True:
            time.sleep(random.expovariate(REQUESTS))
            with suppress(CacheServiceError):
                for _ in range(5):
                    cache.get(HELD)


def write(cache: SyncClient, key: str, stop: Event) -> list[float]:
    durations = []
    while not stop.wait(1 / WRITES[key]):
        began = time.perf_counter()
        cache.set(key if key == HELD else f"{key}{len(durations) % 100}", b"v" * 100)
        durations.append(1_000 * (time.perf_counter() - began))
    return durations


def roll(cluster: ProcessCluster) -> None:
    for node in cluster.nodes:
        node.restart()
        cluster.wait_converged()
        time.sleep(3)


def measure(holders: int, seconds: int, *, is_exact: bool) -> dict[str, str]:
    context, figures = multiprocessing.get_context("fork"), {}
    barrier = context.Barrier(holders + 1, timeout=120)
    with ProcessCluster(3, namespaces={"held": {"near_cache": is_exact}}) as cluster:
        processes = [
            context.Process(target=hold, args=(cluster.addresses, barrier), daemon=True)
            for _ in range(holders)
        ]
        for process in processes:
            process.start()
        barrier.wait()
        time.sleep(5)
        with (
            SyncClient(cluster.addresses, timeout=10, near_cache=False) as cache,
            ThreadPoolExecutor() as pool,
        ):
            for phase, wait in (("", lambda: time.sleep(seconds)), (" in a roll", lambda: roll(cluster))):
                stop = Event()
                writers = {key: pool.submit(write, cache, key, stop) for key in WRITES}
                try:
                    wait()
                finally:
                    stop.set()
                for key, writer in writers.items():
                    found = writer.result()
                    p99 = quantiles(found, n=100, method="inclusive")[-1]
                    name = f"{'its' if key == HELD else 'other'} writes{phase}: median, p99, slowest, ms"
                    figures[name] = f"{median(found):.1f}, {p99:.1f}, {max(found):.0f}"
        for process in processes:
            process.kill()
            process.join()
    return figures


def run(holders: int, seconds: int) -> None:
    sides = {"no copies": False, "exact": True}
    print_table({name: measure(holders, seconds, is_exact=is_exact) for name, is_exact in sides.items()})
