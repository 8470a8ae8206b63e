"""Whether a database survives a cold start and an outage, and what a limit on loads costs otherwise.

Its three parts take about 25 minutes, one minute and 20 minutes.

Users read four times as much as the database can serve. Once a second they also need an *other query*, which
has no cache, and a *cached page*, which was stored beforehand. All sides get the same requests at the same
time, each with a database of its own. storms_scenarios.py has the stories.

Nodes and clients are real. Queries sleep as if they shared the database's cores, also in PostgreSQL. A real
database loses capacity under overload, and would suffer more. Sides are origins of the same nodes, except in
an outage. Python's clients share one process, except under gunicorn.

The benchmark prints how late its requests began. It discards all sides of a run, and repeats them, if the p99
of that exceeds 0.1 s, or if a node has waited for a core for over 90 % of any second. It does not watch the
web servers. On a busy machine, lower `--at-once`.
"""

import argparse
import asyncio
import math
import sys
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, islice, pairwise
from pathlib import Path
from statistics import mean, median_high

from benchmarks.demos.storms_readers import Calls, Seen
from benchmarks.demos.storms_run import Trial, run
from benchmarks.demos.storms_scenarios import (
    HEALTHY,
    HOT_KEY,
    OF_SUGGESTED,
    SIDES,
    STATED_LIMIT,
    STORIES,
    Scenario,
)
from benchmarks.harness.turns import print_header, print_row

PICTURE = Path(__file__).resolve().parents[2] / "build/storms.png"
PLOTTED = ("Django, cold start", "Django, outage", "ten namespaces, cold start", "ten namespaces, outage")
COLOURS = {"limit": "#0072b2", "defaults": "#e69f00", "Valkey": "#d55e00"}
CALM_SECONDS = 25
"""Length of the run without trouble after which the nodes suggest a limit."""
NODES = 3
ATTEMPTS = 3
MAX_LAG_SECONDS = 0.1
MAX_STARVED = 0.9
"""Fraction of any one second. Beyond it, calls to the cache come near their timeout."""


@dataclass
class Result:
    scenario: Scenario
    suggested: int = 0
    runs: dict[str, list[Seen]] = field(default_factory=lambda: defaultdict(list))
    """By side."""

    def limit(self, side: str) -> int:
        return STATED_LIMIT if side == "limit" else round(OF_SUGGESTED.get(side, 0) * self.suggested)


@dataclass(frozen=True)
class Runner:
    at_once: int = 10

    def measure(self, scenarios: list[Scenario]) -> list[Result]:
        """Leaves out the scenarios that were starved in every attempt."""
        results = {each.name: Result(each) for each in scenarios}
        calm = [
            [Trial(replace(each, trouble="", seconds=min(each.seconds, CALM_SECONDS)), "defaults")]
            for each in scenarios
            if OF_SUGGESTED.keys() & each.sides
        ]
        for trial, seen in self._run(calm, self.at_once):
            results[trial.scenario.name].suggested = seen.suggested
        groups = [
            [Trial(result.scenario, side, result.limit(side), seed) for side in result.scenario.sides]
            for result in results.values()
            if result.suggested or OF_SUGGESTED.keys().isdisjoint(result.scenario.sides)
            for seed in range(result.scenario.runs)
        ]
        together = [group for group in groups if not group[0].scenario.runs_alone]
        alone = [[trial] for trial in chain(*groups) if trial.scenario.runs_alone]
        for trial, seen in self._run(together, self.at_once) + self._run(alone, 1):
            results[trial.scenario.name].runs[trial.side].append(seen)
        return [result for result in results.values() if result.runs]

    def _run(self, groups: list[list[Trial]], at_once: int) -> list[tuple[Trial, Seen]]:
        """Runs each group's trials together. If one is starved, all are repeated with less company."""
        done = []
        for attempt in range(1, ATTEMPTS + 1):
            waiting, groups = groups, []
            for batch in batches(waiting, at_once // attempt):
                seen = iter(asyncio.run(run(list(chain(*batch)), NODES)))
                for group in batch:
                    sides = list(islice(seen, len(group)))
                    if is_valid(group[0].scenario, sides):
                        done += zip(group, sides, strict=True)
                    else:
                        groups.append(group)
        return done


def is_valid(scenario: Scenario, sides: list[Seen]) -> bool:
    """Whether the machine has kept up with a run. Prints the evidence."""
    lag, starved = max(p99(seen.lags) for seen in sides), max(seen.starved for seen in sides)
    has_slow_nodes = scenario.trouble != "outage" and any(seen.has_lost_nodes for seen in sides)
    is_starved = lag > MAX_LAG_SECONDS or starved > MAX_STARVED or has_slow_nodes
    print(
        f"{scenario.name}: requests began {1_000 * lag:.0f} ms late (p99); the cache waited for a core for"
        f" {starved:.0%} of a second{', and timed out' * has_slow_nodes}{'; DISCARDED' * is_starved}",
        file=sys.stderr,
    )
    return not is_starved


def batches(groups: list[list[Trial]], size: int) -> list[list[list[Trial]]]:
    """Packs whole groups into batches of at most `size` trials, or of one group."""
    packed = []
    for group in groups:
        if not packed or sum(map(len, packed[-1])) + len(group) > size:
            packed.append([])
        packed[-1].append(group)
    return packed


def p99(values: Sequence[float]) -> float:
    return sorted(values)[len(values) * 99 // 100] if values else 0


def failed(calls: Calls) -> float:
    return sum(has_failed for _, _, has_failed in calls) / max(1, len(calls))


def failed_by_time(calls: Calls, seconds: int) -> dict[float, float]:
    """Returns the fraction that failed in each window, by the window's end."""
    windows = defaultdict(list)
    for call in sorted(calls):
        windows[(call[0] // seconds + 1) * seconds].append(call)
    return {end: failed(each) for end, each in windows.items()}


def recovery(scenario: Scenario, reads: Calls) -> float:
    last = max((end for end, part in failed_by_time(reads, 2).items() if part > 0.1), default=0)
    if last > scenario.seconds - scenario.deadline - 2:  # The last requests have less competition.
        return math.inf
    return max(0, last - scenario.lasts)


def read_cells(runs: list[Seen]) -> tuple[str, str]:
    slow = median_high(p99([seconds for _, seconds, _ in seen.reads]) for seen in runs)
    return f"{100 * median_high(failed(seen.reads) for seen in runs):.1f} %", f"{slow:.2f} s"


def print_stories(results: list[Result]) -> None:
    columns = "other queries failed", "ratio to Valkey", "cached page failed", "reads failed", "recovery"
    print_header("Many keys miss at once", "story", "side", *columns)
    for result in results:
        others = {side: [100 * failed(seen.others) for seen in runs] for side, runs in result.runs.items()}
        valkey = median_high(others.get("Valkey", [0]))
        for row, (side, runs) in enumerate(result.runs.items()):
            middle, spread = (
                median_high(others[side]),
                f" ({min(others[side]):.0f} to {max(others[side]):.0f})",
            )
            seconds = median_high(recovery(result.scenario, seen.reads) for seen in runs)
            print_row(
                "" if row else result.scenario.name,
                f"{side} ({result.limit(side)})" if result.limit(side) else side,
                f"{middle:.0f} %" + spread * (len(runs) > 1),
                f"{middle / valkey:.2f}" if valkey else "",
                f"{100 * median_high(failed(seen.pages) for seen in runs):.0f} %",
                f"{100 * median_high(failed(seen.reads) for seen in runs):.0f} %",
                f"{seconds:.0f} s" if seconds < math.inf else "none",
            )


def plot(results: list[Result], picture: Path) -> None:
    from matplotlib.figure import Figure

    rows = {"others": "other queries failed", "pages": "cached page failed", "reads": "reads failed"}
    figure = Figure(figsize=(1 + 2.6 * len(results), 6), layout="constrained")
    grid = figure.subplots(len(rows), len(results), sharex=True, sharey=True, squeeze=False)
    for panels, (kind, label) in zip(grid, rows.items(), strict=True):
        panels[0].set(ylabel=label, ylim=(-0.03, 1.03))
        for panel, top, result in zip(panels, grid[0], results, strict=True):
            top.set_title(result.scenario.name, fontsize=11)
            panel.axvspan(0, result.scenario.lasts, color="#eeeeee", zorder=0)
            for side, colour in reversed(COLOURS.items()):
                parts = failed_by_time(
                    [call for seen in result.runs[side] for call in getattr(seen, kind)], 5
                )
                panel.plot([end - 2.5 for end in parts], parts.values(), color=colour, label=side)
    grid[0][0].yaxis.set_major_formatter("{x:.0%}")
    figure.legend(*grid[0][0].get_legend_handles_labels(), loc="outside upper center", ncols=len(COLOURS))
    figure.supxlabel("seconds (grey: while the cache is frozen)", fontsize=10)
    picture.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(picture, dpi=110)
    print(f"\nThe plot is in {picture}.")


def print_hot_key(results: list[Result]) -> None:
    print_header(
        "A hot key expires", "cache", "expiries", "queries per expiry", "most", "reads failed", "p99"
    )
    for side, runs in results[0].runs.items():
        counts, gap = [], results[0].scenario.ttl / 4
        for loads in (seen.loads for seen in runs):
            firsts = [at for at in range(1, len(loads)) if loads[at] > max(0, loads[at - 1] + gap)]
            counts += [after - before for before, after in pairwise([*firsts, len(loads)])]
        print_row(side, f"{len(counts)}", f"{mean(counts):.1f}", f"{max(counts)}", *read_cells(runs))


def print_healthy(results: list[Result]) -> None:
    print_header("Reads failed / their p99", "scenario", "suggestion", *results[0].scenario.sides)
    for result in results:
        sides = [result.runs.get(side) for side in result.scenario.sides]
        cells = (" / ".join(read_cells(runs)) if runs else "" for runs in sides)
        print_row(result.scenario.name, str(result.suggested), *cells)


def main() -> None:
    parts = {
        "stories": (STORIES, print_stories),
        "hot-key": ([HOT_KEY], print_hot_key),
        "healthy": (HEALTHY, print_healthy),
    }
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", nargs="?", choices=parts, default="stories")
    parser.add_argument("--only", nargs="+", default=[""], help="parts of the scenarios' names")
    parser.add_argument("--sides", nargs="+", choices=SIDES)
    parser.add_argument("--runs", type=int, help="of each scenario")
    parser.add_argument("--seconds", type=float, help="of each run, from when the trouble begins")
    parser.add_argument("--at-once", type=int, default=Runner.at_once, help="sides that run together")
    parser.add_argument("--picture", type=Path, default=PICTURE, help="where to draw the stories")
    options = parser.parse_args()
    scenarios, report = parts[options.part]
    changes = {name: value for name in ("sides", "runs", "seconds") if (value := getattr(options, name))}
    chosen = [
        replace(each, **changes) for each in scenarios if any(text in each.name for text in options.only)
    ]
    if not chosen:
        parser.error(f"the scenarios are: {'; '.join(each.name for each in scenarios)}")
    if results := Runner(options.at_once).measure(chosen):
        report(results)
    runs = sum(len(seen) for result in results for seen in result.runs.values())
    if runs < sum(each.runs * len(each.sides) for each in chosen):
        sys.exit("Runs are missing, because the machine was too busy in every attempt.")
    if len(plotted := [each for each in results if each.scenario.name in PLOTTED]) == len(PLOTTED):
        plot(plotted, options.picture)


if __name__ == "__main__":
    main()
