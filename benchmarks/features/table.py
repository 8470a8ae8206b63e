"""Prints, saves and loads the results."""

import csv
from collections.abc import Sequence
from pathlib import Path
from statistics import geometric_mean, median
from typing import NamedTuple

from benchmarks.harness.turns import print_header, print_row

MOST_GROWTH = 13
"""How many times as long the large input may take, which is ten times the small one."""


class Result(NamedTuple):
    """A ratio is our time divided by the peer's. The other figures, but growth, are microseconds a call."""

    interface: str
    row: str
    peer: str
    small_input: str
    ratio_small: float
    ratio_large: float
    growth: float
    ours_small: float
    theirs_small: float
    ours_large: float
    theirs_large: float
    our_cpu_small: float
    their_cpu_small: float
    our_cpu_large: float
    their_cpu_large: float

    @property
    def worst(self) -> float:
        return max(self.ratio_small, self.ratio_large)


def save(results: Sequence[Result], path: Path) -> None:
    with path.open("w", newline="") as file:
        csv.writer(file).writerows([Result._fields, *results])


def load(path: Path) -> list[Result]:
    with path.open(newline="") as file:
        return [Result(*row[:4], *map(float, row[4:])) for row in [*csv.reader(file)][1:]]


def figure(number: float) -> str:
    return f"{number:,.{0 if number >= 10 else 1 if number >= 1 else 2}f}"


def pair(ours: float, theirs: float) -> str:
    """Writes two times of microseconds in one unit."""
    scale, unit = (1e3, "ms") if min(ours, theirs) >= 1e3 else (1, "µs")
    return f"{figure(ours / scale)} / {figure(theirs / scale)} {unit}"


def change(now: float, before: float | None) -> str:
    return figure(now) if before is None else f"{figure(before)} → {figure(now)}"


def print_results(results: Sequence[Result], before: Sequence[Result] = ()) -> None:
    """Prints the rows worst first, and a summary. Ratios are preceded by those `before`, if there are any."""
    earlier = {each[:2]: each for each in before}
    sizes = [f"{size}: {column}" for size in ("small", "large") for column in ("ratio", "time", "server CPU")]
    heads = "interface", "row", "peer", "small input", *sizes, "the peer's growth", "growth"
    print_header("Our time divided by the peer's", *heads)
    for each in sorted(results, key=lambda each: -each.worst):
        small, large, growth = (
            change(getattr(each, name), getattr(earlier.get(each[:2]), name, None))
            for name in ("ratio_small", "ratio_large", "growth")
        )
        print_row(
            *each[:4],
            *(
                small,
                pair(each.ours_small, each.theirs_small),
                pair(each.our_cpu_small, each.their_cpu_small),
            ),
            *(
                large,
                pair(each.ours_large, each.theirs_large),
                pair(each.our_cpu_large, each.their_cpu_large),
            ),
            figure(each.theirs_large / each.theirs_small),
            growth + " (!)" * (each.growth > MOST_GROWTH),
        )
    columns = "geometric mean", "median", "worst", "the worst row", f"growth above {MOST_GROWTH}"
    print_header("Summary", "interface", "input", "rows", *columns)
    for interface in dict.fromkeys(each.interface for each in results):
        own = [each for each in results if each.interface == interface]
        for size in ("small", "large"):
            ratios = {each.row: getattr(each, f"ratio_{size}") for each in own}
            old = [getattr(earlier[each[:2]], f"ratio_{size}") for each in own if each[:2] in earlier]
            is_comparable = len(old) == len(own)
            figures = (
                change(summarise(ratios.values()), summarise(old) if is_comparable else None)
                for summarise in (geometric_mean, median, max)
            )
            steep = str(sum(each.growth > MOST_GROWTH for each in own)) if size == "large" else ""
            print_row(interface, size, str(len(own)), *figures, max(ratios, key=ratios.__getitem__), steep)
