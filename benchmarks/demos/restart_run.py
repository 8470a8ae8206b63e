"""Kills all nodes of a cluster under load at once, and starts them again."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass
from pathlib import Path

from benchmarks.demos.restart_origin import QUERY_SECONDS
from benchmarks.demos.restart_readers import PREFIX, SOCKET, WINDOW_SECONDS, ReaderOptions
from benchmarks.harness.program import Program
from cacheservice import Client
from cacheservice.testing import ProcessCluster

NODES = 3
MAX_QUEUED_SECONDS = 0.5
"""The origin breaks down when so much work waits for it."""
DOWN_SECONDS = 10
"""Time that the origin needs to start again after it has broken down."""
ENOUGH = 0.99
"""Part of the former hit ratio with which the cluster counts as recovered."""
GOAL_SECONDS = 10
"""Time from when all nodes are ready in which a cluster with a log or with snapshots has to recover."""
_LEASE_SECONDS = 2
_SNAPSHOT_SECONDS = 5
_LEAD_SECONDS = 0.5
"""From when all readers are told to begin until they do."""


@dataclass(frozen=True)
class Restart:
    """What the cluster has against being empty."""

    name: str
    is_warmed: bool = False
    """Whether `cacheservice warm` loads the keys in the readers' access log."""
    has_snapshots: bool = False

    @property
    def has_goal(self) -> bool:
        """Whether GOAL_SECONDS applies. The cold start is there for comparison."""
        return self.is_warmed or self.has_snapshots


RESTARTS = (
    Restart("cold, loads limited"),
    Restart("warmed from the log", is_warmed=True),
    Restart("snapshots", has_snapshots=True),
)


@dataclass(frozen=True)
class SteadyLoad:
    """What the readers of all processes do together. Times in seconds."""

    rate: float = 8_000.0
    """Reads a second. The origin bears a tenth of it."""
    keys: int = 5_000
    alpha: float = 0.99
    """Exponent of Zipf's law."""
    processes: int = 2
    before: float = 20.0
    """Time until the nodes are killed."""
    after: float = 30.0

    @property
    def capacity(self) -> int:
        """Queries a second that the origin bears."""
        return round(self.rate / 10)


@dataclass
class Recovery:
    """What was seen. Times are in seconds since the nodes were killed."""

    ready: float
    """When all nodes served again."""
    times: list[float]
    """The middle of each window of WINDOW_SECONDS."""
    hits: list[int]
    """Reads that found their value at once, by window."""
    misses: list[int]
    """Reads that got it later."""
    failed: list[int]
    queries: list[float]
    """When they came to the origin."""

    @property
    def ratios(self) -> list[float]:
        """The part of all reads that were hits, by window."""
        counts = zip(self.hits, self.misses, self.failed, strict=True)
        return [hits / max(1, hits + misses + failed) for hits, misses, failed in counts]

    @property
    def before(self) -> float:
        """The hit ratio before the nodes were killed."""
        ratios = [ratio for time, ratio in zip(self.times, self.ratios, strict=True) if time < 0]
        return sum(ratios) / len(ratios)

    @property
    def recovered(self) -> float | None:
        """When the hit ratio was back for good, in seconds since the nodes were killed; None for never."""
        enough = ENOUGH * self.before
        low = [time for time, ratio in zip(self.times, self.ratios, strict=True) if ratio < enough]
        at = max(low, default=0.0) + WINDOW_SECONDS / 2
        return None if at > self.times[-1] else max(0.0, at)

    @property
    def meets_goal(self) -> bool:
        return self.recovered is not None and self.recovered - self.ready <= GOAL_SECONDS

    def failed_between(self, begin: float, end: float) -> int:
        return sum(count for time, count in zip(self.times, self.failed, strict=True) if begin <= time < end)

    @property
    def queries_by_second(self) -> list[int]:
        """The origin's queries in each second from when the nodes were killed."""
        counts = [0] * round(self.times[-1])
        for moment in self.queries:
            if 0 <= moment < len(counts):
                counts[int(moment)] += 1
        return counts


def _crash_and_restart(cluster: ProcessCluster) -> None:
    """Kills all nodes at once, starts them on the same addresses, and waits until they are ready."""
    for node in cluster.nodes:
        node.signal(signal.SIGKILL)
    for node in cluster.nodes:
        node.restart(wait=False)
    for node in cluster.nodes:
        node.wait_ready()


def _run_command(cluster: ProcessCluster, output: Path, *arguments: str) -> None:
    """Runs a `cacheservice` command against the cluster, and writes its output to a file."""
    command = (sys.executable, "-m", "cacheservice", *arguments, "--target", ",".join(cluster.addresses))
    with output.open("wb") as file:
        subprocess.run(command, stdout=file, check=False)


async def run(restart: Restart, load: SteadyLoad, folder: Path) -> Recovery:
    """Returns what is seen with a cluster and an origin that are made for it, in an empty folder."""
    socket = os.environ[SOCKET] = str(folder / "origin")
    numbers = load.capacity * QUERY_SECONDS, load.capacity * MAX_QUEUED_SECONDS, DOWN_SECONDS
    log = folder / "access.log"
    async with AsyncExitStack() as stack:
        origin = await stack.enter_async_context(
            Program("benchmarks.demos.restart_origin", socket, *(f"{number:.0f}" for number in numbers))
        )
        await origin.ready()
        nodes = stack.enter_context(ProcessCluster(NODES, *_flags(restart, load, folder), folder=folder))
        async with Client(nodes.addresses, timeout=10) as client:
            await client.set_many({f"{PREFIX}{number}": b"3 reviews" * 10 for number in range(load.keys)})
        readers = [
            await stack.enter_async_context(
                Program(
                    "benchmarks.demos.restart_readers", json.dumps(asdict(_options(load, index, nodes, log)))
                )
            )
            for index in range(load.processes)
        ]
        for program in readers:
            await program.ready()
        begin = time.monotonic() + _LEAD_SECONDS
        reading = asyncio.gather(*(program.finish(f"{begin}\n") for program in readers))
        killed = begin + load.before
        await asyncio.sleep(killed - time.monotonic())
        await asyncio.to_thread(_crash_and_restart, nodes)
        ready = time.monotonic()
        if restart.is_warmed:
            loader = ("--loader", "benchmarks.demos.restart_readers:load", "--concurrency", "100")
            await asyncio.to_thread(
                _run_command, nodes, folder / "warmed", "warm", "--from", str(log), *loader
            )
        counts = await reading
        queries = [moment - killed for moment in await origin.finish()]
    hits, misses, failed = (
        [sum(each) for each in zip(*kind, strict=True)] for kind in zip(*counts, strict=True)
    )
    times = [(number + 0.5) * WINDOW_SECONDS - load.before for number in range(len(hits))]
    return Recovery(ready - killed, times, hits, misses, failed, queries)


def _flags(restart: Restart, load: SteadyLoad, folder: Path) -> list[str]:
    # Users give up after a second. If one of them was about to load, others can after this time.
    flags = ["--lease-seconds", f"{_LEASE_SECONDS}"]
    flags += ["--max-loads-per-second", f"{load.capacity}"]
    if restart.has_snapshots:
        flags += ["--data-dir", str(folder / "data"), "--snapshot-seconds", f"{_SNAPSHOT_SECONDS}"]
    return flags


def _options(load: SteadyLoad, index: int, nodes: ProcessCluster, log: Path) -> ReaderOptions:
    seconds = load.before + load.after
    return ReaderOptions(
        nodes.addresses,
        load.keys,
        load.alpha,
        load.rate,
        load.processes,
        index,
        seconds,
        str(log),
        load.before,
    )
