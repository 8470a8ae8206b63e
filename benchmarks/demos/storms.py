"""Whether PostgreSQL survives a cold start, an outage and a slowdown, and what the brake costs otherwise.

docs/benchmarks/storms.md describes the three parts. They take about 13 minutes, one minute and five minutes.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import signal
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager
from dataclasses import asdict, replace
from itertools import pairwise
from pathlib import Path
from random import Random
from statistics import mean, quantiles

from benchmarks.demos.storms_readers import QUERY, VALUE, Options, Seen, connect
from benchmarks.demos.storms_scenarios import HEALTHY, HOT_KEY, STORIES, Scenario
from benchmarks.harness import servers
from benchmarks.harness.program import Program
from benchmarks.harness.turns import print_header, print_row
from cacheservice.testing import ProcessCluster
from cacheservice.testing.postgres import Postgres
from cacheservice.v1.cache_pb2 import ExplainRequest
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub

PICTURE = Path(__file__).resolve().parents[2] / "docs/images/storms.png"
SIDES = {"defaults": "#0072b2", "brake off": "#e69f00", "Valkey": "#d55e00"}
Calls = Sequence[tuple[float, float, bool]]


@contextmanager
def one_core_postgres() -> Iterator[tuple[str, float]]:
    """Yields Options.postgres. Processes that start in the block get the other cores."""
    with ExitStack() as stack:
        if can_pin := hasattr(os, "sched_setaffinity"):
            cores = sorted(os.sched_getaffinity(0))
            stack.callback(os.sched_setaffinity, 0, cores)
            os.sched_setaffinity(0, cores[-1:])
        postgres = stack.enter_context(Postgres(jit="off"))
        if can_pin:
            os.sched_setaffinity(0, cores[:-1] or cores)
        else:
            print("PostgreSQL cannot be pinned to one core here, so the readers may not overload it.")
        rows, times = 1_000_000, []
        with closing(postgres.connect()) as opened:
            for _ in range(50):
                opened.cursor().execute(QUERY, (rows,))
                times.append(servers.cpu_seconds([opened.info.backend_pid]) if can_pin else time.monotonic())
        # Other work inflates even CPU times, and queries would then be too cheap once it ends.
        yield postgres.url, rows / min(after - before for before, after in pairwise(times))


async def fill(options: Options) -> None:
    """Stores the entries that a service has after a long time."""
    scenario, draw, by_ttl = Scenario(**options.scenario), Random(2), defaultdict(dict)
    for key in range(-scenario.keys * scenario.is_nested, scenario.keys):
        ttl = round(draw.uniform(-scenario.keys / scenario.rate, scenario.ttl))
        if ttl > 0 and scenario.trouble != "empty":
            by_ttl[ttl][f"{options.namespace}:{key}"] = VALUE
    async with connect(options, timeout=30) as cache:
        for ttl, values in by_ttl.items():
            await cache.set_many(values, ttl)


async def play(processes: list[Options], server_pids: Sequence[int] = ()) -> dict[str, Seen]:
    """Runs the processes at the same time, and returns what they saw by namespace."""
    scenario, seen = Scenario(**processes[0].scenario), defaultdict(Seen)
    async with AsyncExitStack() as stack:
        programs = [Program("benchmarks.demos.storms_readers", json.dumps(vars(each))) for each in processes]
        for program in [await stack.enter_async_context(each) for each in programs]:
            await program.ready()
        await asyncio.gather(*(fill(each) for each in processes if 0 in each.clients))
        zero = time.monotonic() + scenario.warm_up
        results = asyncio.gather(*(program.finish(f"{zero}\n") for program in programs))
        if scenario.trouble == "outage":
            await asyncio.sleep(scenario.warm_up)
            with ExitStack() as paused:
                for pid in server_pids:
                    os.kill(pid, signal.SIGSTOP)
                    paused.callback(os.kill, pid, signal.SIGCONT)
                await asyncio.sleep(scenario.lasts)
        for options, result in zip(processes, await results, strict=True):
            for name, rows in result.items():
                getattr(seen[options.namespace], name).extend(rows)
    return seen


def run(scenario: Scenario, side: str, postgres: tuple[str, float] | None = None) -> Seen:
    """Runs a scenario with a new cache, and a process for each client."""
    with ExitStack() as stack:
        if side == "Valkey":
            addresses = [stack.enter_context(servers.redis(name="valkey-server"))]
            pids = [servers.redis_process(*addresses)]
        else:
            cluster = stack.enter_context(
                ProcessCluster(3, load_brake=False if side == "brake off" else None)
            )
            addresses, pids = cluster.addresses, [node.process.pid for node in cluster.nodes]
        options = Options(asdict(scenario), addresses, "page", [], side == "Valkey", postgres)
        processes = [replace(options, clients=[client]) for client in range(scenario.clients)]
        return asyncio.run(play(processes, pids))["page"]


def failed(calls: Calls) -> float:
    return sum(has_failed for _, _, has_failed in calls) / max(1, len(calls))


def failed_by_time(calls: Calls, seconds: int) -> dict[float, float]:
    """Returns the fraction that failed in each window, by the window's end."""
    windows = defaultdict(list)
    for call in sorted(calls):
        windows[(call[0] // seconds + 1) * seconds].append(call)
    return {end: failed(each) for end, each in windows.items()}


def recovery(scenario: Scenario, reads: Calls) -> str:
    last = max((end for end, part in failed_by_time(reads, 2).items() if part > 0.1), default=0)
    if last > scenario.seconds - scenario.deadline - 2:  # The last requests have less competition.
        return f"none in {max(0, scenario.seconds - scenario.lasts):.0f} s"
    return f"{max(0, last - scenario.lasts):.0f} s"


def read_cells(seen: Seen) -> tuple[str, str]:
    p99 = quantiles((seconds for _, seconds, _ in seen.reads), n=100, method="inclusive")[-1]
    return f"{100 * failed(seen.reads):.1f} %", f"{p99:.2f} s"


def stories(scenarios: list[Scenario], sides: list[str], picture: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(1 + 3.4 * len(scenarios), 5), layout="constrained")
    grid = figure.subplots(2, len(scenarios), sharex="col", sharey=True, squeeze=False)
    columns = "reads failed", "ratio to defaults", "other queries failed", "in the first 30 s", "recovery"
    print_header("Many keys miss at once", "story", "cache", *columns)
    with one_core_postgres() as postgres:
        for story, above, below in zip(scenarios, *grid, strict=True):
            reads = {}
            for side in sides:
                seen = run(story, side, postgres)
                reads[side], early = failed(seen.reads), [call for call in seen.others if call[0] < 30]
                ratio = f"{reads[side] / reads['defaults']:.1f}" if reads.get("defaults") else ""
                others = (f"{failed(each) * len(each):.0f} of {len(each)}" for each in (seen.others, early))
                print_row(story.name, side, read_cells(seen)[0], ratio, *others, recovery(story, seen.reads))
                for panel, calls in (above, seen.reads), (below, seen.others):
                    parts = failed_by_time(calls, 5)
                    panel.plot([end - 2.5 for end in parts], parts.values(), color=SIDES[side], label=side)
                    panel.axvspan(0, story.lasts, color="#eeeeee", zorder=0)
            above.set_title(story.name)
    grid[0][0].set(ylabel="reads that failed", ylim=(-0.03, 1.03))
    grid[1][0].set(ylabel="other queries that failed")
    grid[0][0].yaxis.set_major_formatter("{x:.0%}")
    grid[0][0].legend()
    figure.supxlabel("seconds (grey: while the trouble lasts)", fontsize=10)
    picture.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(picture, dpi=110)
    print(f"\nThe plot is in {picture}.")


def hot_key(scenario: Scenario, sides: list[str]) -> None:
    print_header(
        "A hot key expires", "cache", "expiries", "queries per expiry", "most", "reads failed", "p99"
    )
    for side in sides:
        seen = run(scenario, side)
        loads = sorted(seen.loads)
        firsts = [at for at in range(1, len(loads)) if loads[at] > max(0, loads[at - 1] + scenario.ttl / 4)]
        counts = [after - before for before, after in pairwise([*firsts, len(loads)])]
        print_row(side, f"{len(counts)}", f"{mean(counts):.1f}", f"{max(counts)}", *read_cells(seen))


def braking(cluster: ProcessCluster, namespace: str) -> bool:
    """Asks about enough keys to reach each primary. The metrics do not tell namespaces apart."""
    with cluster.nodes[0].channel() as channel:
        explain, keys = CacheServiceStub(channel).Explain, (f"{namespace}:{key}" for key in range(20))
        return any(explain(ExplainRequest(key=key), timeout=30).loads.brake_limit for key in keys)


async def healthy(scenarios: list[Scenario], nodes: int = 3) -> None:
    """Runs the scenarios at once, each in one namespace with the brake and in one without."""
    unbraked = {f"off{number}": {"load_brake": False} for number in range(len(scenarios))}
    with ProcessCluster(nodes, namespaces=unbraked) as cluster:
        processes = [
            Options(asdict(each), cluster.addresses, f"{side}{number}", list(range(each.clients)))
            for number, each in enumerate(scenarios)
            for side in ("off", "on")
        ]
        playing, engaged = asyncio.create_task(play(processes)), ["no"] * len(scenarios)
        while not playing.done():
            await asyncio.wait([playing], timeout=20)  # A limit stays for a minute, so none is missed.
            for number in range(len(scenarios)):
                if await asyncio.to_thread(braking, cluster, f"on{number}"):
                    engaged[number] = "yes"
    for number, each in enumerate(scenarios):
        off, on = (playing.result()[f"{side}{number}"] for side in ("off", "on"))
        verdict = "in a client" if "outage_brakes" in on.warnings else engaged[number]
        if {"circuit_breaker", "outage_brakes"} & {*off.warnings, *on.warnings}:
            verdict += "; INVALID: nodes did not respond in time, so lower --at-once"
        print_row(each.name, " / ".join(read_cells(off)), " / ".join(read_cells(on)), verdict)


def main() -> None:
    parts = {"stories": STORIES, "hot-key": [HOT_KEY], "healthy": HEALTHY}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", nargs="?", choices=parts, default="stories")
    parser.add_argument("--only", nargs="+", default=[""], help="parts of the scenarios' names")
    parser.add_argument("--sides", nargs="+", choices=SIDES, help="of the stories and the hot key")
    parser.add_argument("--seconds", type=float, help="of each run, from when the trouble begins")
    parser.add_argument("--at-once", type=int, default=5, help="healthy scenarios that run together")
    parser.add_argument("--picture", type=Path, default=PICTURE, help="where to draw the stories")
    options = parser.parse_args()
    chosen = [each for each in parts[options.part] if any(text in each.name for text in options.only)]
    chosen = [replace(each, seconds=options.seconds or each.seconds) for each in chosen]
    if not chosen:
        parser.error(f"the scenarios are: {'; '.join(each.name for each in parts[options.part])}")
    if options.part == "stories":
        stories(chosen, options.sides or list(SIDES), options.picture)
    elif options.part == "hot-key":
        hot_key(*chosen, options.sides or ["defaults", "Valkey"])
    else:
        print_header("Reads failed / their p99", "scenario", "brake off", "defaults", "the brake engaged")
        for first in range(0, len(chosen), options.at_once):
            asyncio.run(healthy(chosen[first : first + options.at_once]))


if __name__ == "__main__":
    main()
