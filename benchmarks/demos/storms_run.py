"""Runs trials of benchmarks.demos.storms at the same time, each with its own application and database."""

import asyncio
import json
import math
import os
import signal
import sys
import time
from contextlib import AsyncExitStack, ExitStack
from dataclasses import asdict, dataclass
from functools import cache
from pathlib import Path

from benchmarks.demos.storms_readers import Options, Seen
from benchmarks.demos.storms_scenarios import Scenario
from benchmarks.harness import servers
from benchmarks.harness.go import ROOT, build_loader
from benchmarks.harness.program import Program
from benchmarks.harness.typescript import PACKAGE, build_package
from cacheservice.testing import ProcessCluster, free_port
from cacheservice.testing.postgres import Postgres

WORK = """
CREATE FUNCTION work(seconds float) RETURNS void LANGUAGE plpgsql AS $$
DECLARE running int; began timestamptz;
BEGIN
  PERFORM pg_advisory_xact_lock_shared(1);
  WHILE seconds > 0.001 LOOP
    began := clock_timestamp();
    SELECT count(*) INTO running FROM pg_locks WHERE locktype = 'advisory';
    PERFORM pg_sleep(least(seconds, 0.03) * running);
    seconds := seconds - extract(epoch FROM clock_timestamp() - began) / running;
  END LOOP;
END $$
"""
"""Sleeps as if the running queries shared one core, so that the machine's speed does not matter."""


@dataclass(frozen=True)
class Trial:
    scenario: Scenario
    side: str
    limit: int = 0
    seed: int = 0

    def namespaces(self, origin: str) -> dict[str, dict]:
        settings = {"origin": origin, "max_concurrent_loads": self.limit}
        return {f"{origin}-{number}": settings for number in range(self.scenario.namespaces)}


@dataclass(frozen=True)
class Cache:
    addresses: list[str]
    pids: list[int]
    cluster: ProcessCluster | None = None

    def suggested(self, origin: str) -> int:
        stats = [node.stats() for node in self.cluster.nodes] if self.cluster else []
        return math.ceil(
            sum(each.suggested for node in stats for each in node.origins if each.origin == origin)
        )


def start_caches(stack: ExitStack, trials: dict[str, Trial], nodes: int) -> dict[str, Cache]:
    """Trials are origins of one cluster. For an outage each has its own, since all clients share a limit."""
    caches, clusters = {}, {}
    for origin, trial in trials.items():
        if trial.side == "Valkey":
            address = stack.enter_context(servers.redis(name="valkey-server"))
            caches[origin] = Cache([f"redis://{address}"], [servers.redis_process(address)])
        else:
            clusters.setdefault(origin if trial.scenario.trouble == "outage" else "", []).append(origin)
    for origins in clusters.values():
        namespaces = dict(item for origin in origins for item in trials[origin].namespaces(origin).items())
        cluster = stack.enter_context(ProcessCluster(nodes, namespaces=namespaces))
        pids = [node.process.pid for node in cluster.nodes]
        caches |= dict.fromkeys(origins, Cache(cluster.addresses, pids, cluster))
    return caches


@cache
def build_site(language: str) -> list[str]:
    """Returns its command."""
    if language == "Go":
        return [str(build_loader(ROOT / "build/storms", "./storms"))]
    build_package()
    return [servers.program("node"), str(PACKAGE / "dist/benchmark/storms.mjs")]


def start_site(stack: ExitStack, scenario: Scenario, cache: list[str], namespace: str) -> list[str]:
    """Returns its addresses."""
    if scenario.site == "Django":
        postgres = stack.enter_context(Postgres(max_connections=scenario.connections, jit="off"))
        postgres.sql(WORK)
        command = [
            *(sys.executable, "-m", "gunicorn", "--preload", "--graceful-timeout=0", "--no-control-socket"),
            f"benchmarks.demos.storms_django:site({cache!r}, {namespace!r}, {postgres.port})",
            *(f"--workers={scenario.clients}", f"--threads={scenario.threads}", "--bind"),
        ]
        addresses = [f"127.0.0.1:{free_port()}"]
    else:
        command = [*build_site(scenario.site), ",".join(cache)]
        addresses = [f"127.0.0.1:{free_port()}" for _ in range(scenario.clients)]
    for address in addresses:
        stack.enter_context(servers.running([*command, address], address))
    return addresses


def _waited_seconds(pid: int) -> float:
    """Returns how long a process has waited for a core; 0 unless on Linux."""
    figures = Path(f"/proc/{pid}/schedstat")
    return int(figures.read_text().split()[1]) / 1e9 if figures.exists() else 0


async def _starvation(pids: list[int], until: float) -> float:
    """Returns Seen.starved. A scheduler may wake the users on time, and yet starve the busier nodes."""
    most = 0.0
    while (left := until - time.monotonic()) > 0:
        before = {pid: _waited_seconds(pid) for pid in pids}
        await asyncio.sleep(min(1, left))
        most = max(most, *(_waited_seconds(pid) - before[pid] for pid in pids))
    return most


async def _play(scenario: Scenario, users: Program, cache: Cache, origin: str, number: int) -> Seen:
    filling = min(scenario.warm_up, 5)
    await asyncio.sleep(number * filling / 5)  # The first second of a storm takes the most CPU time.
    zero = time.monotonic() + filling + scenario.warm_up
    result = asyncio.create_task(users.finish(f"{zero}\n"))
    await asyncio.sleep(zero - time.monotonic())
    if scenario.trouble == "outage":
        with ExitStack() as paused:
            for pid in cache.pids:
                os.kill(pid, signal.SIGSTOP)
                paused.callback(os.kill, pid, signal.SIGCONT)
            await asyncio.sleep(scenario.lasts)
    starved = await _starvation(cache.pids, zero + scenario.seconds)
    suggested = await asyncio.to_thread(cache.suggested, origin)
    return Seen(**await result | {"starved": starved, "suggested": suggested})


async def run(trials: list[Trial], nodes: int) -> list[Seen]:
    by_origin, plays = {f"trial{number}": trial for number, trial in enumerate(trials)}, []
    async with AsyncExitStack() as stack:
        caches = start_caches(stack, by_origin, nodes)
        for origin, trial in by_origin.items():
            addresses, namespaces = caches[origin].addresses, list(trial.namespaces(origin))
            if trial.scenario.site:
                addresses = start_site(stack, trial.scenario, addresses, namespaces[0])
            options = json.dumps(vars(Options(asdict(trial.scenario), addresses, namespaces, trial.seed)))
            users = await stack.enter_async_context(Program("benchmarks.demos.storms_readers", options))
            await users.ready()
            plays.append((trial.scenario, users, caches[origin], origin, len(plays)))
        return await asyncio.gather(*(_play(*each) for each in plays))
