"""Replication between two regions: its lag, its cost to local writes, a region's loss, and warming.

    python -m benchmarks regions [lag] [writes] [loss] [--rate 5000] [--delay 0.08] [--nodes 2]

lag     Writes at a fixed rate in one region, and polls the other for every tenth key. The lag runs from the
        time at which a write was due to the first read that shows it, so it includes the write and a poll.
writes  Callers write as fast as they can, in turns to a cluster without regions and to one with a peer. Keys
        do not repeat while they are queued. In the first table all processes share all cores, so the peer
        takes CPU time from the writes. In the second, the callers and their cluster have half of the cores,
        and the peer and the links the rest. CPU times are per write, of all nodes of a region, up to the
        peer's last acknowledgement.
loss    Readers with Zipf-distributed keys fill one region, which is killed. They go on in the other region.
        Then the first one starts again, empty, and warms itself.

The namespaces have the names of their modes.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import os
import time
from collections.abc import Callable, Coroutine, Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from multiprocessing import active_children, get_context
from pathlib import Path
from random import Random
from statistics import median, quantiles
from typing import Any, NamedTuple, TypeVar

import uvloop

from benchmarks.harness.servers import cpu_seconds
from benchmarks.harness.turns import print_header, print_row
from cacheservice import Client
from cacheservice.testing import ProcessCluster, ProcessRegions
from cacheservice.tools.loadgen.zipf import zipf

MODES = ("invalidate", "copy")
POLL_SECONDS = 0.004
STATS_SECONDS = 0.5
PATIENCE_SECONDS = 30.0
SAMPLED = 10
"""One of so many writes is watched for in the other region."""
CALLERS = 64
PAGE = 200
"""Keys that a reader asks for at once."""
VALUES = [
    json.dumps(
        {"id": n, "name": f"user {n}", "plan": "basic", "token": Random(n).randbytes(20).hex()}
    ).encode()
    for n in range(10_000)
]
"""About 100 bytes each, partly random."""

T = TypeVar("T")
_clients = ProcessPoolExecutor(1, get_context("spawn"))


def in_client(work: Callable[..., Coroutine[Any, Any, T]], *arguments: Any) -> T:
    """Runs a load in another process, where it does not hold up the thread of the links."""
    return _clients.submit(_run, work, arguments).result()


def _run(work: Callable[..., Coroutine[Any, Any, T]], arguments: Sequence[Any]) -> T:
    gc.freeze()  # A full collection of the imported modules would count as lag.
    return uvloop.run(work(*arguments))


def is_in_sync(cluster: ProcessCluster) -> bool:
    peers = (peer for node in cluster.running for peer in node.stats().regions)
    return all(peer.state == "streaming" and not peer.queued_changes for peer in peers)


def wait_in_sync(*clusters: ProcessCluster) -> float:
    """Returns the nodes' CPU seconds before the last poll. Polls are rare, because they count the entries."""
    for _ in range(round(PATIENCE_SECONDS / STATS_SECONDS)):
        time.sleep(STATS_SECONDS)
        used = sum(map(cpu_of, clusters))
        if all(map(is_in_sync, clusters)):
            return used
    raise TimeoutError("the regions are not in sync")


def cpu_of(cluster: ProcessCluster) -> float:
    return cpu_seconds(processes_of(cluster))


def processes_of(*clusters: ProcessCluster) -> list[int]:
    return [node.process.pid for cluster in clusters for node in cluster.running]


def pin(processes: Iterable[int], cores: Sequence[int]) -> None:
    for process in processes:
        for thread in Path(f"/proc/{process}/task").iterdir():
            with suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread.name), cores)


async def fill(addresses: list[str], keys: list[str]) -> None:
    async with Client(addresses, timeout=10) as client:
        await client.set_many(dict.fromkeys(keys, b"old"))


async def lags(here: list[str], there: list[str], keys: list[str], rate: int) -> list[float]:
    """Returns for each sampled key the seconds until its write has changed what `there` holds."""
    found: list[float] = []
    due: dict[str, float] = {}
    watched = keys[::SAMPLED]

    async def watch() -> None:
        while len(found) < len(watched):
            asked = list(due)
            values = await reader.get_many(asked) if asked else {}
            now = time.perf_counter()
            found.extend(now - due.pop(key) for key in asked if values.get(key) != before.get(key))
            await asyncio.sleep(POLL_SECONDS)

    async with Client(here, timeout=10) as writer, Client(there, timeout=10) as reader:
        await writer.get_many(watched)  # Opens the connections.
        before = await reader.get_many(watched)
        async with asyncio.timeout(len(keys) / rate + PATIENCE_SECONDS), asyncio.TaskGroup() as tasks:
            tasks.create_task(watch())
            began = time.perf_counter()
            for number, key in enumerate(keys):
                at = began + number / rate
                while at > time.perf_counter():  # noqa: ASYNC110
                    await asyncio.sleep(0.001)
                tasks.create_task(writer.set(key, VALUES[number % len(VALUES)]))
                if not number % SAMPLED:
                    due[key] = at
    return found


def measure_lag(regions: ProcessRegions, options: argparse.Namespace) -> None:
    eu, us, delay_ms = regions["eu"], regions["us"], options.delay * 1_000
    title = f"Lag in ms at {options.rate:,} writes a second, with {delay_ms:.0f} ms one way"
    first = in_client(lags, eu.addresses, us.addresses, [f"copy:first-{n}" for n in range(200)], 200)
    print_header(title, "mode", "samples", "p50", "p99", "maximum", "goal for p99")
    for mode in MODES:
        keys = [f"{mode}:{number}" for number in range(round(options.rate * options.seconds))]
        if mode == "invalidate":
            in_client(fill, us.addresses, keys[::SAMPLED])
        wait_in_sync(eu, us)
        found = [lag * 1_000 for lag in in_client(lags, eu.addresses, us.addresses, keys, options.rate)]
        p99 = quantiles(found, n=100, method="inclusive")[-1]
        print_row(
            mode, *(f"{each:,.0f}" for each in (len(found), median(found), p99, max(found), delay_ms + 100))
        )
    print(f"\nGaps: {gaps_of(eu)}. Not included: the first writes on new links, up to {max(first):.2f} s.")


def gaps_of(cluster: ProcessCluster) -> int:
    """How often changes were dropped instead of sent. Figures are comparable only if this is 0."""
    return sum(peer.gaps for node in cluster.running for peer in node.stats().regions)


async def write_rate(addresses: list[str], namespace: str, count: int) -> float:
    numbers = iter(range(count))

    async def caller() -> None:
        for number in numbers:
            await client.set(f"{namespace}:{number}", VALUES[number % len(VALUES)])

    async with Client(addresses, timeout=10) as client:
        began = time.perf_counter()
        await asyncio.gather(*(caller() for _ in range(CALLERS)))
        return count / (time.perf_counter() - began)


class Turn(NamedTuple):
    rate: float
    own_us: float
    peer_us: float


def compare_writes(title: str, alone: ProcessCluster, regions: ProcessRegions, keys: int, count: int) -> None:
    def turn(namespace: str) -> Turn:
        cluster = sides[namespace]
        own, peer = cpu_of(cluster), cpu_of(regions["us"])
        rate = in_client(write_rate, cluster.addresses, namespace, keys)
        own = wait_in_sync(cluster) - own
        peer = 0 if cluster is alone else cpu_of(regions["us"]) - peer
        return Turn(rate, own * 1e6 / keys, peer * 1e6 / keys)

    sides = {"none": alone, **dict.fromkeys(MODES, regions["eu"])}
    _warm_up, *rounds = [
        {name: turn(name) for name in sorted(sides, reverse=bool(number % 2))} for number in range(1 + count)
    ]
    costs = "writing region's CPU, µs", "ratio of writes per CPU time", "peer's CPU, µs"
    title = f"Local writes of {CALLERS} callers, {title}"
    print_header(title, "regions", "writes a second", "ratio (goal 0.85)", *costs)
    for name in sides:
        rate, own, peer = map(median, zip(*(each[name] for each in rounds), strict=True))
        by_rate = median(each[name].rate / each["none"].rate for each in rounds)
        by_cost = median(each["none"].own_us / each[name].own_us for each in rounds)
        print_row(name, f"{rate:,.0f}", f"{by_rate:.2f}", f"{own:.1f}", f"{by_cost:.2f}", f"{peer:.1f}")


def measure_writes(regions: ProcessRegions, options: argparse.Namespace) -> None:
    cores = sorted(os.sched_getaffinity(0))
    with ProcessCluster(options.nodes) as alone:
        # The region holds the keys of both modes, and a larger store is slower.
        in_client(write_rate, alone.addresses, "other", options.keys)
        compare_writes("with the peer on the same cores", alone, regions, options.keys, options.rounds)
        if half := len(cores) // 2:
            callers = [child.pid for child in active_children() if child.pid]
            pin([*callers, *processes_of(alone, regions["eu"])], cores[:half])
            pin([os.getpid(), *processes_of(regions["us"])], cores[half:])
            compare_writes("with the peer on other cores", alone, regions, options.keys, options.rounds)
            pin([os.getpid(), *callers], cores)
    print(f"\nGaps: {gaps_of(regions['eu'])}.")


async def hit_ratios(addresses: list[str], keys: int, reads: int, seed: int) -> dict[str, float]:
    """Reads the same keys in both namespaces, and stores those that are missing."""
    draw, hits, pages = zipf(keys, 1.0, Random(seed)), dict.fromkeys(MODES, 0), reads // PAGE
    async with Client(addresses, timeout=10) as client:
        for _ in range(pages):
            ranks = [draw() for _ in range(PAGE)]
            for mode in MODES:
                rows = {f"{mode}:{rank}": VALUES[rank % len(VALUES)] for rank in ranks}
                found = await client.get_many(rows)
                hits[mode] += sum(f"{mode}:{rank}" in found for rank in ranks)
                await client.set_many({key: row for key, row in rows.items() if key not in found})
    return {mode: count / (pages * PAGE) for mode, count in hits.items()}


async def copies_held(addresses: list[str], keys: int) -> int:
    async with Client(addresses, timeout=10) as client:
        return len(await client.get_many([f"copy:{rank}" for rank in range(keys)]))


def measure_loss(regions: ProcessRegions, options: argparse.Namespace) -> None:
    keys, eu, us = options.keys, regions["eu"], regions["us"]
    reads = keys // 2
    in_client(hit_ratios, eu.addresses, keys, 10 * keys, 1)
    before = in_client(hit_ratios, eu.addresses, keys, reads, 2)
    eu.kill()
    after = in_client(hit_ratios, us.addresses, keys, reads, 3)
    title = f"Hit ratio of the {reads:,} reads before and after the loss of a region"
    print_header(title, "mode", "before", "after", "ratio (goal for copy 0.99)")
    for mode in MODES:
        print_row(mode, f"{before[mode]:.2%}", f"{after[mode]:.2%}", f"{after[mode] / before[mode]:.3f}")

    expected = in_client(copies_held, us.addresses, keys)
    began = time.perf_counter()
    eu = regions.replace("eu")
    started = time.perf_counter() - began
    wait_in_sync(eu, us)
    warm = time.perf_counter() - began
    held = in_client(copies_held, eu.addresses, keys)
    print(f"\nWarming: {held:,} of {expected:,} entries after {warm:.1f} s (ready after {started:.1f} s).")


def main() -> None:
    parts = {"lag": measure_lag, "writes": measure_writes, "loss": measure_loss}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", default=list(parts))
    parser.add_argument("--nodes", type=int, default=2, help="in each region")
    parser.add_argument("--delay", type=float, default=0.08, help="one way, in seconds")
    parser.add_argument("--rate", type=int, default=5_000, help="writes a second, for lag")
    parser.add_argument("--seconds", type=float, default=10.0, help="for lag, in each mode")
    parser.add_argument("--keys", type=int, default=30_000, help="of a turn of writes, and of the readers")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    if not parts.keys() >= set(options.parts):
        parser.error(f"the parts are {', '.join(parts)}")
    namespaces = {mode: {"regions": mode} for mode in MODES}
    for name in options.parts:
        with ProcessRegions(
            ["eu", "us"], options.nodes, delay=options.delay, namespaces=namespaces
        ) as regions:
            wait_in_sync(regions["eu"], regions["us"])
            parts[name](regions, options)


if __name__ == "__main__":
    main()
