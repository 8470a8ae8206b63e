"""A filtered and grouped SQL query over JSON entries on three nodes, beside redis-py and Apache Ignite.

    python -m benchmarks sql [--entries 1000000] [--rounds 3] [--scan-build FOLDER] [--ignite] [--only-ignite]

Entries have 200 bytes and two copies. redis-py reads them from one redis-server with SCAN, MGET and
json.loads. The callers take turns, and each ratio is the median of the rounds' ratios. Times include
connecting, but not starting Python or importing. Every result is compared with one computed from the rows.

A bystander reads at an even rate: alone, beside the query, and beside the query at the lowest priority, which
stands for a caller that has its own machine. With --scan-build, the nodes' CPU time is compared with that of
Scan in that build. --ignite needs JDK 17 and Maven; sql_ignite.py describes its configuration.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from statistics import median, quantiles

import redis

from benchmarks.cluster import sql_callers as callers
from benchmarks.cluster.sql_callers import Caller, Rows, Run
from benchmarks.cluster.sql_ignite import ignite
from benchmarks.harness import servers
from benchmarks.harness.steady_load import say
from cacheservice import SyncClient
from cacheservice.testing import ProcessCluster

NODES = 3
BYSTANDER_RATE = 200
"""Reads a second."""
ALONE_SECONDS = 3.0
IGNITE_WARM_UPS = 6


class Nodes:
    """A cluster, and the products that it holds."""

    def __init__(self, cluster: ProcessCluster, client: SyncClient[bytes]) -> None:
        self.addresses = cluster.addresses
        self.processes = [node.process.pid for node in cluster.nodes]
        self.client = client
        self.entries = 0

    def fill(self, entries: int, mirror: redis.Redis | None = None) -> None:
        """Adds products until there are `entries`, here and in `mirror`."""
        for batch in callers.batches(range(self.entries, entries)):
            self.client.set_many(batch)
            if mirror is not None:
                mirror.mset(batch)
        self.entries = entries

    def sql(self, columns: Mapping[str, str] | None) -> Caller:
        query = partial(callers.with_sql, self.addresses, columns)
        return Caller(query, self.processes, partial(callers.load_engine, self.addresses))


@contextmanager
def started(build: Path | None = None) -> Iterator[Nodes]:
    with (
        ProcessCluster(NODES, source=build, max_memory="2GiB") as cluster,
        SyncClient(cluster.addresses, timeout=callers.TIMEOUT_SECONDS) as client,
    ):
        yield Nodes(cluster, client)


@cache
def expected(entries: int) -> Rows:
    return callers.in_python(map(callers.product, range(entries)))


def median_run(runs: Sequence[Run]) -> Run:
    return Run(*map(median, zip(*runs, strict=True)))


@contextmanager
def showing_memory(name: str, processes: Sequence[int]) -> Iterator[None]:
    """Prints the servers' resident size before the block, and how far a peak within it exceeds that."""
    before = {process: servers.reset_peak(process) for process in processes}
    yield
    growth = max(servers.peak_mib(process) - size for process, size in before.items())
    say(f"{name}: {sum(before.values()):,.0f} MiB in all; a node grew by at most {growth:.1f} MiB")


def take_turns(ways: Mapping[str, Caller], nodes: Nodes, rounds: int) -> dict[str, list[Run]]:
    runs: dict[str, list[Run]] = {name: [] for name in ways}
    with showing_memory("cacheservice", nodes.processes):
        for number in range(rounds):
            for name in sorted(ways, reverse=bool(number % 2)):
                runs[name].append(ways[name].run(expected(nodes.entries)))
                say(f"{nodes.entries:,} entries, {name}: {runs[name][-1]}")
    return runs


def beside_redis(nodes: Nodes, entries: int, rounds: int) -> Run:
    """Fills the nodes and queries them. Returns the median run with declared types."""
    ways = {"declared types": nodes.sql(callers.COLUMNS), "inferred types": nodes.sql(None)}
    with servers.redis() as address, redis.Redis.from_url(f"redis://{address}") as mirror:
        nodes.fill(entries // 4, mirror)
        small = take_turns(ways, nodes, 1)
        nodes.fill(entries, mirror)
        redis_py = Caller(partial(callers.with_redis, address), [servers.redis_process(address)])
        runs = take_turns(ways | {"redis-py": redis_py}, nodes, rounds)
    say(f"median, redis-py: {median_run(runs['redis-py'])}")
    for name in ways:
        ratios = [its.seconds / our.seconds for our, its in zip(runs[name], runs["redis-py"], strict=True)]
        say(f"median, {name}: {median_run(runs[name])} ({small[name][0].caller_mib:.0f} for a quarter)")
        say(f"  {median(ratios):.2f} times as fast ({min(ratios):.2f} to {max(ratios):.2f}), goal 3")
    return median_run(runs["declared types"])


def read_evenly(nodes: Nodes, is_done: Callable[[], bool]) -> list[float]:
    """Returns latencies in ms from when each read was due, so a stall counts for all reads that it delays."""
    latencies: list[float] = []
    due = time.perf_counter()
    while not is_done():
        due += 1 / BYSTANDER_RATE
        time.sleep(max(0, due - time.perf_counter()))
        if nodes.client.get(callers.key_of(len(latencies) % nodes.entries)) is None:
            raise AssertionError("an entry is missing")
        latencies.append((time.perf_counter() - due) * 1_000)
    return latencies


def bystander(nodes: Nodes) -> None:
    end = time.perf_counter() + ALONE_SECONDS
    alone = quantiles(read_evenly(nodes, lambda: time.perf_counter() > end), n=100, method="inclusive")[-1]
    say(f"bystander's p99 alone: {alone:.1f} ms")
    for priority, policy in (("equal", os.SCHED_OTHER), ("lowest", os.SCHED_IDLE)):
        with nodes.sql(callers.COLUMNS).running(expected(nodes.entries), policy) as run:
            latencies = read_evenly(nodes, run.done)
            query = f"a query of {priority} priority ({run.result().seconds:.1f} s)"
        p99 = quantiles(latencies, n=100, method="inclusive")[-1]
        say(f"  beside {query}: {p99:.1f} ms ({p99 - alone:+.1f}, goal under 5)")


def beside_scan(build: Path, entries: int, ours: Run) -> None:
    with started(build) as nodes:
        nodes.fill(entries)
        scan = Caller(partial(callers.with_scan, nodes.addresses), nodes.processes).run(expected(entries))
    say(f"Scan: {scan}")
    rates = f"export {entries / ours.server_cpu:,.0f}, Scan {entries / scan.server_cpu:,.0f}"
    say(f"rows per CPU second of the nodes: {rates}; ratio {scan.server_cpu / ours.server_cpu:.1f}, goal 10")


def on_ignite(entries: int, rounds: int) -> Run:
    runs = []
    with ignite(NODES, entries) as nodes:
        processes = [node.process.pid for node in nodes]
        with showing_memory("Ignite", processes):
            for number in range(IGNITE_WARM_UPS + rounds):
                runs.append(callers.timed(partial(nodes[0].ask, callers.QUERY), processes, expected(entries)))
                say(f"Ignite{', warming up' * (number < IGNITE_WARM_UPS)}: {runs[-1].seconds:.2f} s")
    run = median_run(runs[IGNITE_WARM_UPS:])
    say(f"median, Ignite: {run.seconds:.2f} s; CPU of servers {run.server_cpu:.2f} s")
    return run


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--entries", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scan-build", type=Path, help="build/compiled of another checkout")
    parser.add_argument("--ignite", action="store_true")
    parser.add_argument("--only-ignite", action="store_true")
    options = parser.parse_args()
    if options.only_ignite:
        on_ignite(options.entries, options.rounds)
        return
    with started() as nodes:
        ours = beside_redis(nodes, options.entries, options.rounds)
        bystander(nodes)
    if options.scan_build:
        beside_scan(options.scan_build, options.entries, ours)
    if options.ignite:
        theirs = on_ignite(options.entries, options.rounds)
        say(f"declared types are {theirs.seconds / ours.seconds:.2f} times as fast as Ignite")


if __name__ == "__main__":
    main()
