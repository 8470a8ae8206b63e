"""Draws what benchmarks.demos.restart has seen."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import matplotlib

matplotlib.use("Agg")

from matplotlib import pyplot

from benchmarks.demos.restart_run import ENOUGH, Recovery
from benchmarks.demos.stampede_plot import CAPACITY_COLOUR, LATENCY_COLOUR, QUERIES_COLOUR

PICTURE = Path(__file__).resolve().parents[2] / "docs/images/restart.png"

_SHOWN_BEFORE_SECONDS = 5


def draw(results: Mapping[str, Recovery], capacity: int, path: Path) -> None:
    """A column for each result: the hit ratio above, the origin's queries below."""
    figure, grid = pyplot.subplots(
        2,
        len(results),
        figsize=(3.4 * len(results), 5.2),
        sharex=True,
        sharey="row",
        squeeze=False,
        layout="constrained",
    )
    for (name, seen), above, below in zip(results.items(), *grid, strict=True):
        above.plot(seen.times, [100 * ratio for ratio in seen.ratios], color=LATENCY_COLOUR, linewidth=1.4)
        above.axhline(100 * ENOUGH * seen.before, color=CAPACITY_COLOUR, linestyle="--", linewidth=1)
        above.set_title(f"{name}\n{_recovered(seen)}", fontsize=11)
        queries = seen.queries_by_second
        below.bar([second + 0.5 for second in range(len(queries))], queries, width=1, color=QUERIES_COLOUR)
        below.axhline(capacity, color=CAPACITY_COLOUR, linestyle="--", linewidth=1)
        for panel in (above, below):
            panel.axvspan(0, seen.ready, color="#eeeeee", zorder=0)
            panel.set_xlim(-_SHOWN_BEFORE_SECONDS, len(queries))
            panel.grid(which="major", color="#dddddd", linewidth=0.6)
            panel.set_axisbelow(True)
    grid[0][0].set_ylabel("hits, % of all reads\n(dashed: 99 % of before)")
    grid[1][0].set_ylabel("database queries per second\n(dashed: its capacity)")
    figure.supxlabel("seconds since all nodes were killed (grey: until all were ready again)", fontsize=10)
    path.parent.mkdir(exist_ok=True)
    figure.savefig(path, dpi=110)
    pyplot.close(figure)


def _recovered(seen: Recovery) -> str:
    return "not recovered" if seen.recovered is None else f"recovered {seen.recovered:.1f} s after the crash"
