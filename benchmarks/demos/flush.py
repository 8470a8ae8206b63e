"""What the database notices of a plain flush, and of a gradual one.

    python -m benchmarks flush [--over 600] [--rate 2000] [--keys 100000] [--alpha 0.99] [--picture FILE]

Two clusters of three nodes hold all keys, and get the same reads in the same minutes, by Zipf's law. One is
flushed at once, the other gradually. Prints and plots the loads in each second (docs/images/flush.png).
Passes if the gradual flush's busiest second has less than a fifth of the plain one's loads.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass, field
from math import floor
from pathlib import Path
from random import Random

import uvloop
from matplotlib import pyplot

from benchmarks.harness.steady_load import print_table
from cacheservice import Client
from cacheservice.testing import ProcessCluster
from cacheservice.tools.loadgen.zipf import zipf
from cacheservice.util.units import format_duration

PICTURE = Path(__file__).resolve().parents[2] / "docs/images/flush.png"
GOAL = 0.2
TICKS = 10
"""Batches of reads in a second. Each missing key of a batch is one query, and is then written."""
FILL_KEYS = 1_000
BEFORE_SECONDS = 5
AFTER = 1.1
"""The reads go on for this multiple of the gradual flush's duration."""


@dataclass
class Side:
    """What the database behind one cluster has seen."""

    queries: Counter[int] = field(default_factory=Counter)
    """By the second, from the flush, in which the read was due. So a stall of this machine makes no peak."""
    max_delay: float = 0
    """The longest time by which reads were late, in seconds."""
    old: int = 0
    """Values from before the flush that are left at the end."""

    def busiest(self) -> int:
        return max(self.queries.values())


async def run(cluster: ProcessCluster, over: float, options: argparse.Namespace) -> Side:
    keys = [f"product:{number}" for number in range(options.keys)]
    batches = [keys[start : start + FILL_KEYS] for start in range(0, len(keys), FILL_KEYS)]
    draw, side = zipf(options.keys, options.alpha, Random(0)), Side()
    async with Client(cluster.addresses, timeout=30) as cache:
        for batch in batches:
            await cache.set_many(dict.fromkeys(batch, b"old"))
        flushed_at = time.monotonic() + BEFORE_SECONDS
        for tick in range(-BEFORE_SECONDS * TICKS, round(AFTER * options.over * TICKS)):
            if tick == 0:
                await cache.flush_all(over=over)
                flushed_at = time.monotonic()
            delay = time.monotonic() - flushed_at - tick / TICKS
            side.max_delay = max(side.max_delay, delay)
            await asyncio.sleep(-delay)
            read = {keys[draw()] for _ in range(round(options.rate / TICKS))}
            if missing := read - (await cache.get_many(read)).keys():
                side.queries[tick // TICKS] += len(missing)
                await cache.set_many(dict.fromkeys(missing, b"new"))
        for batch in batches:
            side.old += list((await cache.get_many(batch)).values()).count(b"old")
    return side


async def run_both(clusters: list[ProcessCluster], options: argparse.Namespace) -> tuple[Side, Side]:
    return await asyncio.gather(run(clusters[0], 0, options), run(clusters[1], options.over, options))


def draw_picture(sides: dict[str, Side], options: argparse.Namespace) -> None:
    figure, panel = pyplot.subplots(figsize=(8, 3.8), layout="constrained")
    seconds = range(-BEFORE_SECONDS, floor(AFTER * options.over) - 1)
    for (name, side), colour in zip(sides.items(), ("#d55e00", "#0072b2"), strict=True):
        loads, label = side.queries, f"{name}: at most {side.busiest():,} a second"
        panel.plot(seconds, [loads[each] for each in seconds], color=colour, linewidth=1, label=label)
    panel.set_title(f"{options.rate:,.0f} reads a second of {options.keys:,} keys (Zipf {options.alpha})")
    panel.set_xlabel("seconds since the flush")
    panel.set_ylabel("database queries per second")
    panel.set_ylim(bottom=0)
    panel.grid(color="#dddddd", linewidth=0.6)
    panel.legend()
    figure.savefig(options.picture, dpi=110)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--over", type=float, default=600, help="seconds that the gradual flush takes")
    parser.add_argument("--rate", type=float, default=2_000, help="reads a second")
    parser.add_argument("--keys", type=int, default=100_000, help="keys that are read")
    parser.add_argument("--alpha", type=float, default=0.99, help="exponent of Zipf's law")
    parser.add_argument("--picture", type=Path, default=PICTURE, help="where to draw it")
    options = parser.parse_args()
    with ExitStack() as stack:
        clusters = [stack.enter_context(ProcessCluster(3)) for _ in range(2)]
        plain, gradual = uvloop.run(run_both(clusters, options))
    sides = {"flush": plain, f"flush --over {format_duration(options.over)}": gradual}
    print_table(
        {
            name: {
                "queries in the busiest second": f"{side.busiest():,}",
                "queries in all": f"{side.queries.total():,}",
                "reads were late by at most": f"{side.max_delay:.1f} s",
                "old values left": f"{side.old:,}",
            }
            for name, side in sides.items()
        }
    )
    ratio = gradual.busiest() / plain.busiest()
    passes = ratio < GOAL and not (plain.old or gradual.old)
    print(f"ratio of the busiest seconds: {ratio:.2f}, goal below {GOAL}: {'PASS' if passes else 'FAIL'}")
    draw_picture(sides, options)
    sys.exit(not passes)


if __name__ == "__main__":
    main()
