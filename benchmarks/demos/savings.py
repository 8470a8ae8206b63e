"""What a cache saves a slow database: as its nodes say, and as the database counts it.

    python -m benchmarks savings [--seconds 60]

Two services read a SQLite database through a cluster of three nodes. Meanwhile the page of a node shows what
that saves. Then prints the page's figures for the last minute beside what the database would have had to do:
for each call that did not reach it, the time that it took to answer the same query. They are to agree within
2 % for each namespace (a table) and service.
"""

from __future__ import annotations

import argparse
import json
import os
import sqlite3
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from random import Random
from statistics import mean
from tempfile import TemporaryDirectory
from urllib.request import urlopen

from benchmarks.harness import servers
from benchmarks.harness.steady_load import print_table, say
from benchmarks.harness.unavailable import BenchmarkImpossible
from cacheservice import SyncClient

SERVICES = {"shop": ("product", "user"), "billing": ("user", "invoice")}
"""The tables that each service reads."""
ROWS = 300
THREADS = 4
QUERY_SECONDS = {"product": 0.1, "user": 0.15, "invoice": 0.3}
"""How long the database takes for a row of each table."""
PAUSE_SECONDS = 0.01
PERIOD_SECONDS = 60
"""Time that the figures of the page cover."""
TOLERANCE = 0.02

Calls = Counter[tuple[str, str]]
"""Number of calls by service and key."""
Queries = list[tuple[str, float, float]]
"""The key that each query was for, its duration in seconds, and its end by time.monotonic."""


class Database:
    """A connection to the database."""

    def __init__(self, path: str) -> None:
        self.queries: Queries = []
        self._connection = sqlite3.connect(path)
        self._connection.create_function("slowly", 2, slowly)

    def read(self, key: str) -> bytes:
        table, _, number = key.partition(":")
        began = time.perf_counter()
        query = f"SELECT slowly(data, ?) FROM {table} WHERE id = ?"
        [data] = self._connection.execute(query, (QUERY_SECONDS[table], number)).fetchone()
        self.queries.append((key, time.perf_counter() - began, time.monotonic()))
        return str(data).encode()


def slowly(data: str, seconds: float) -> str:
    time.sleep(seconds)
    return data


def create(path: str) -> None:
    with sqlite3.connect(path) as connection:
        for table in QUERY_SECONDS:
            connection.execute(f"CREATE TABLE {table} (id INTEGER PRIMARY KEY, data TEXT)")
            rows = ((number, f"{table} {number}" * 20) for number in range(ROWS))
            connection.executemany(f"INSERT INTO {table} VALUES (?, ?)", rows)
    connection.close()


def serve(
    service: str, path: str, addresses: Sequence[str], since: float, until: float
) -> tuple[Calls, Queries]:
    """Reads as the service does, in some threads; returns its calls from `since` on, and all its queries."""
    os.environ["OTEL_SERVICE_NAME"] = service
    with SyncClient(addresses, timeout=30) as cache:

        def work(seed: int) -> tuple[Calls, Queries]:
            random, database, calls = Random(f"{service} {seed}"), Database(path), Calls()
            while time.monotonic() < until:
                # Some rows are read much more often than others.
                key = f"{random.choice(SERVICES[service])}:{int(ROWS * random.random() ** 3)}"
                cache.get_or_load(key, database.read, ttl=3_600)
                calls[service, key] += time.monotonic() >= since
                time.sleep(PAUSE_SECONDS)
            return calls, database.queries

        with ThreadPoolExecutor(THREADS) as pool:
            return together(pool.map(work, range(THREADS)))


def together(parts: Iterable[tuple[Calls, Queries]]) -> tuple[Calls, Queries]:
    all_calls, all_queries = Calls(), Queries()
    for calls, queries in parts:
        all_calls += calls
        all_queries += queries
    return all_calls, all_queries


def by_database(calls: Calls, queries: Queries, since: float) -> dict[str, float]:
    """Seconds that the database was spared from `since` on, by table and by service."""
    total = Counter[str]()
    for (_, key), count in calls.items():
        total[key] += count
    durations: defaultdict[str, list[float]] = defaultdict(list)
    reached = Counter[str]()
    for key, seconds, ended in queries:
        durations[key].append(seconds)
        reached[key] += ended >= since
    saved: defaultdict[str, float] = defaultdict(float)
    for key, count in (+total).items():
        spared = 1 - reached[key] / count
        for service in SERVICES:
            # Either service may have made the query, so each is spared its part.
            seconds = calls[service, key] * spared * mean(durations[key])
            saved[f"service {service}"] += seconds
            saved[f"table {key.partition(':')[0]}"] += seconds
    return saved


def by_nodes(page: str) -> dict[str, float]:
    """The same as the nodes say, since their start. The page shows the difference of two such reports."""
    with urlopen(f"{page}cluster") as answer:
        report = json.load(answer)
    saved: defaultdict[str, float] = defaultdict(float)
    for stats in (member["stats"] for member in report["members"]):
        for usage in stats.get("namespaces", []):
            saved[f"table {usage['namespace']}"] += usage.get("saved_seconds", 0)
        for usage in stats.get("callers", []):
            saved[f"service {usage['caller']}"] += usage.get("saved_seconds", 0)
    return saved


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=60, help="for which the services read")
    parser.add_argument("--period", type=float, default=PERIOD_SECONDS, help="last seconds that are compared")
    options = parser.parse_args()
    [port] = servers.free_ports(1)
    page = f"http://127.0.0.1:{port}/"
    try:
        with TemporaryDirectory() as folder, servers.cacheservice(3, http_port=port) as addresses:
            path = str(Path(folder, "database"))
            create(path)
            say(f"look at {page} during the next {options.seconds:g} s")
            until = time.monotonic() + options.seconds
            since = until - min(options.period, options.seconds)
            with ProcessPoolExecutor(len(SERVICES), get_context("spawn")) as pool:
                reading = [pool.submit(serve, name, path, addresses, since, until) for name in SERVICES]
                time.sleep(max(0, since - time.monotonic()))
                before = by_nodes(page)
                calls, queries = together(each.result() for each in reading)
            after = by_nodes(page)
    except BenchmarkImpossible as problem:
        sys.exit(str(problem))
    counted = by_database(calls, queries, since)
    compare({name: after[name] - before[name] for name in counted}, counted, until - since)


def compare(told: Mapping[str, float], counted: Mapping[str, float], seconds: float) -> None:
    names = sorted(counted)
    print_table(
        {
            "nodes, s": {name: f"{told[name]:,.1f}" for name in names},
            "database, s": {name: f"{counted[name]:,.1f}" for name in names},
            "ratio": {name: f"{told[name] / counted[name]:.3f}" for name in names},
        }
    )
    worst = max((abs(told[name] / counted[name] - 1) for name in names), default=1.0)
    verdict = "PASS" if worst <= TOLERANCE else "FAIL"
    print(f"{verdict}  the last {seconds:.0f} s differ by at most {worst:.2%}; the goal is {TOLERANCE:.0%}")
    if worst > TOLERANCE:
        sys.exit(1)


if __name__ == "__main__":
    main()
