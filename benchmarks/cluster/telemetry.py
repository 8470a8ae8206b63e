"""What telemetry costs on the hot path: the same nodes with it and without it, in short turns.

    python -m benchmarks telemetry [--rounds 20] [--seconds 0.01] [--only WORDS] [--control] [--scrape 5]

Run it in build/compiled. Two processes of the same build differ by some percent, which is more than is to be
measured. So a load of `benchmarks.client.peers` runs without a pause, and signals switch the nodes' measuring
of batches on and off. A round has a second of each, in turns of random order. Every node is scraped once in
`--scrape` seconds of being on; 15 are usual. What measures gossip and the event loop's delay, some ten times
a second, is never off.

Printed is the mean of the rounds' ratios, with its 95 % confidence interval.
"""

from __future__ import annotations

import argparse
import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from math import inf, sqrt
from pathlib import Path
from random import sample
from statistics import mean, stdev
from time import perf_counter

import uvloop

from benchmarks.client.builds import GOAL, LOADS, Cluster, Load, cluster, options_of
from benchmarks.cluster import telemetry_node
from benchmarks.harness import load_client
from benchmarks.harness.servers import free_ports

MEASURED = (
    "get, 32 callers",
    "get, 100 callers",
    "set, 100 callers",
    "get_many of 100, 8 in flight",
    "3 nodes, 90:10, 100 callers",
)
LEAST_ROUNDS = 5

Turn = Callable[[bool, bool], Awaitable[tuple[int, float]]]
"""Gets whether telemetry is on, and whether to scrape; returns the calls made, and the seconds."""


async def scrape(port: int) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"GET /metrics HTTP/1.1\r\nhost: node\r\n\r\n")
    text = await reader.read()
    writer.close()
    assert b"cacheservice_batch_duration_seconds_count" in text, "the node has measured no batches"


async def ratio_of_round(turn: Turn, pairs: int, *, scrapes: bool) -> float:
    """Returns the rate with telemetry, divided by that without it."""
    calls, seconds = [0, 0], [0.0, 0.0]
    for pair in range(pairs):
        for is_on in sample((False, True), 2):
            made, took = await turn(is_on, is_on and scrapes and pair == 0)
            calls[is_on] += made
            seconds[is_on] += took
    return (calls[True] / seconds[True]) / (calls[False] / seconds[False])


async def ratios_of(
    load: Load, nodes: Cluster, ports: Sequence[int], options: argparse.Namespace
) -> list[float]:
    seconds, is_control = options.seconds, options.control
    answered: list[float] = []

    async def turn(is_on: bool, scrapes: bool) -> tuple[int, float]:
        for process in nodes.processes:
            os.kill(process, telemetry_node.ON if is_on and not is_control else telemetry_node.OFF)
        answered.clear()
        began = perf_counter()
        await asyncio.gather(
            asyncio.sleep(seconds), *map(scrape, ports if scrapes and not is_control else ())
        )
        return len(answered), perf_counter() - began

    async with AsyncExitStack() as stack:
        cache = await load_client.open_cache("cacheservice", nodes.addresses.split(","), load.callers, stack)
        await load_client.fill(cache, load.value_bytes)
        async with asyncio.TaskGroup() as tasks:
            loading = tasks.create_task(
                load_client.load(cache, load.work, load.callers, load.value_bytes, inf, into=answered)
            )
            await asyncio.sleep(1)
            ratios = [
                await ratio_of_round(turn, max(1, round(1 / seconds)), scrapes=number % options.scrape == 0)
                for number in range(options.rounds)
            ]
            loading.cancel()
    return ratios


def summary(ratios: Sequence[float]) -> str:
    student = 1.96 + 2.4 / (len(ratios) - 2)  # Within 1 % of Student's t, from LEAST_ROUNDS on.
    middle, error = mean(ratios), student * stdev(ratios) / sqrt(len(ratios))
    low, high = middle - error, middle + error
    verdict = "PASS" if low >= GOAL else "FAIL" if high < GOAL else "UNDECIDED, more rounds are needed"
    return f"{middle:.3f}, from {low:.3f} to {high:.3f} (goal {GOAL}): {verdict}"


def main() -> None:
    parser = options_of(__doc__, rounds=20, seconds=0.01)
    parser.add_argument("--control", action="store_true", help="never switch it on; the result should be 1")
    parser.add_argument("--scrape", type=int, default=5, help="seconds between two scrapes")
    options = parser.parse_args()
    if options.rounds < LEAST_ROUNDS:
        parser.error(f"--rounds must be at least {LEAST_ROUNDS}")
    for load in LOADS:
        if load.name in MEASURED and options.only in load.name:
            ports = free_ports(load.nodes)
            with cluster(Path.cwd(), load.nodes, ports, telemetry_node.__name__) as nodes:
                ratios = uvloop.run(ratios_of(load, nodes, ports, options))
            print(f"{load.name}: {summary(ratios)}", flush=True)


if __name__ == "__main__":
    main()
