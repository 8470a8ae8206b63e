"""Draws a dashboard for Grafana as HTML, without Grafana.

It knows what deploy/monitoring/dashboard.json uses: the grid, the panels `stat` and `timeseries`, units,
bounds, stacking and legends. Other kinds and units are errors.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from html import escape
from itertools import cycle
from math import isnan
from time import gmtime, strftime
from typing import Any, NamedTuple

Panel = dict[str, Any]
Ask = Callable[[str], list[Any]]
"""Returns Prometheus' result of a range query."""

COLORS = ("#2563b0", "#1a7f4e", "#d08400", "#7a3fb0", "#b4325f", "#0b9aa8", "#5c6878", "#a04a1c")
STYLE = """
body { margin: 12px; font: 13px/1.3 system-ui, sans-serif; color: #1b2430; background: #f3f5f8 }
h1 { display: inline-block; font-size: 18px; margin: 0 12px 10px 0 }
h2 { font-size: 13px; margin: 0 0 6px }
main { display: grid; grid-template-columns: repeat(24, 1fr); grid-auto-rows: 18px; gap: 8px }
section { display: flex; flex-direction: column; padding: 8px; background: #fff; border: 1px solid #dde2e9 }
strong { margin: auto; font-size: 36px }
.chart { flex: 1; min-height: 0; display: grid; grid-template: minmax(0, 1fr) auto / auto 1fr; gap: 2px 6px }
.axis { display: flex; justify-content: space-between; font-size: 11px; color: #5c6878; grid-column: 2 }
.axis.values { flex-direction: column; text-align: right; grid-column: 1 }
svg { width: 100%; height: 100%; overflow: visible }
svg * { vector-effect: non-scaling-stroke }
ul { display: flex; flex-wrap: wrap; gap: 0 12px; margin: 4px 0 0; padding: 0; font-size: 12px }
li { list-style: none; padding-left: 4px; border-left: 10px solid }
"""
GRID = '<path d="M0 0H1M0 .5H1M0 1H1" stroke="#1b243020"/>'
UNITS: dict[str, Sequence[tuple[float, str]]] = {
    "none": ((1, ""),),
    "short": ((1e6, " Mil"), (1e3, " K"), (1, "")),
    "ops": ((1e3, "K ops/s"), (1, " ops/s")),
    "percentunit": ((0.01, "%"),),
    "s": ((1, " s"), (1e-3, " ms"), (1e-6, " µs")),
    "bytes": ((2**30, " GiB"), (2**20, " MiB"), (2**10, " KiB"), (1, " B")),
    "suffix: s/s": ((1, " s/s"),),
}
"""The steps of each unit, the largest first."""


class Line(NamedTuple):
    legend: str
    values: dict[float, float]
    """By time."""


def lines_of(target: dict[str, Any], ask: Ask) -> list[Line]:
    """The series of one query, without those that have no number."""
    lines = []
    for series in ask(target["expr"]):
        values = {at: float(value) for at, value in series["values"] if not isnan(float(value))}
        if values:
            lines.append(Line(_legend(target["legendFormat"], series["metric"]), values))
    return lines


def _legend(form: str, labels: dict[str, str]) -> str:
    return re.sub(r"{{(\w+)}}", lambda name: labels.get(name[1], ""), form)


def drawn(dashboard: dict[str, Any], ask: Ask, start: float, end: float) -> str:
    """Returns the page, with the time from `start` to `end`."""
    panels = "".join(_panel(panel, ask, start, end) for panel in dashboard["panels"])
    note = "The panels of dashboard.json with data from Prometheus, drawn by a test and not by Grafana."
    return f"<!doctype html><style>{STYLE}</style><h1>{dashboard['title']}</h1>{note}<main>{panels}</main>"


def _panel(panel: Panel, ask: Ask, start: float, end: float) -> str:
    lines = [line for target in panel["targets"] for line in lines_of(target, ask)]
    options = panel["fieldConfig"]["defaults"]
    if panel["type"] == "stat":
        [line] = lines
        body = f"<strong>{_with_unit(line.values[max(line.values)], options['unit'])}</strong>"
    else:
        assert panel["type"] == "timeseries"
        body = _chart(
            list(_stacked(lines)) if "stacking" in options["custom"] else lines, options, start, end
        )
    place = panel["gridPos"]
    area = f"{place['y'] + 1} / {place['x'] + 1} / span {place['h']} / span {place['w']}"
    return f'<section style="grid-area: {area}"><h2>{escape(panel["title"])}</h2>{body}</section>'


def _stacked(lines: Sequence[Line]) -> Iterator[Line]:
    below: dict[float, float] = {}
    for line in lines:
        values = {at: below.get(at, 0) + value for at, value in line.values.items()}
        below |= values
        yield Line(line.legend, values)


def _chart(lines: Sequence[Line], options: dict[str, Any], start: float, end: float) -> str:
    low = options["min"]
    high = options.get("max") or 1.1 * max(max(line.values.values()) for line in lines) or 1
    shapes, legends = [], []
    for line, color in zip(lines, cycle(COLORS)):
        points = [
            ((at - start) / (end - start), (high - value) / (high - low)) for at, value in line.values.items()
        ]
        shapes.append(_shape(points, color, options["custom"]["fillOpacity"]))
        legends.append(f'<li style="border-color: {color}">{escape(line.legend)}</li>')
    values = "".join(f"<span>{_with_unit(y, options['unit'])}</span>" for y in (high, (high + low) / 2, low))
    times = "".join(f"<span>{strftime('%H:%M:%S', gmtime(at))}</span>" for at in (start, end))
    return (
        f'<div class="chart"><div class="axis values">{values}</div>'
        f'<svg viewBox="0 0 1 1" preserveAspectRatio="none">{"".join(reversed(shapes))}{GRID}</svg>'
        f'<div class="axis">{times}</div></div><ul>{"".join(legends)}</ul>'
    )


def _shape(points: Sequence[tuple[float, float]], color: str, opacity: int) -> str:
    """A line. The area below it hides what was drawn before, so stacked ones are drawn from the top."""
    text = " ".join(f"{x:.4f},{y:.4f}" for x, y in points)
    fill = f"color-mix(in srgb, {color} {opacity}%, white)" if opacity else "none"
    return (
        f'<polygon points="{points[0][0]},1 {text} {points[-1][0]},1" style="fill: {fill}"/>'
        f'<polyline points="{text}" fill="none" stroke="{color}" stroke-width="1.5"/>'
    )


def _with_unit(value: float, unit: str) -> str:
    steps = UNITS[unit]
    size, name = next((step for step in steps if value >= step[0]), steps[-1])
    return f"{float(f'{value / size:.3g}'):g}{name}"
