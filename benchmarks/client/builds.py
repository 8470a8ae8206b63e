"""Client and nodes of this build beside those of another one, such as the commit before a change.

    python -m benchmarks builds OTHER_BUILD [--rounds 100] [--seconds 0.25] [--only WORDS]

Run it in build/compiled; OTHER_BUILD is the same folder of another checkout. The loads are those of
`benchmarks.client.peers`. The builds take short turns, and the first of one round is the second of the next,
so that what else the machine does meets both alike. Printed is the median of the rounds' ratios.
"""

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from pathlib import Path
from statistics import median, quantiles
from typing import NamedTuple

from benchmarks.harness import load_client
from cacheservice.testing import ProcessCluster
from cacheservice.util.certificates import Tls

GOAL = 0.98
"""The minimum ratio of this build's rate to the other's."""
STARTS = 5
"""How often the processes are started anew. Two of the same build differ by some percent, each time."""


@dataclass(frozen=True)
class Load:
    name: str
    work: str
    callers: int
    value_bytes: int = 100
    nodes: int = 1


LOADS = (
    Load("get, 32 callers", "get", 32),
    Load("get, 100 callers", "get", 100),
    Load("set, 100 callers", "set", 100),
    Load("90:10, 100 callers", "mix", 100),
    Load("lookup, 32 callers", "lookup", 32),
    Load("incr, 32 callers", "incr", 32),
    Load("set if absent, 32 callers", "add", 32),
    Load("get_many of 100, 8 in flight", "get_many", 8),
    Load("get_many of 100, 8 in flight, 2,048 bytes", "get_many", 8, value_bytes=2_048),
    Load("set_many of 100, 8 in flight", "set_many", 8),
    Load("3 nodes, 90:10, 100 callers", "mix", 100, nodes=3),
    Load("3 nodes, 90:10, 300 callers", "mix", 300, nodes=3),
)


Turn = Callable[[float], float]
"""Applies load for the given number of seconds, and returns the rate in keys per second."""
System = Callable[[Load], AbstractContextManager[Turn]]
"""Nodes and a client that loads them."""


class Cluster(NamedTuple):
    addresses: str
    """The addresses of all nodes, separated by commas."""
    processes: tuple[int, ...]
    """The ids of the nodes' processes."""


@contextmanager
def cluster(build: Path, nodes: int, tls: Tls | None = None) -> Iterator[Cluster]:
    """Runs nodes with the code in the folder `build`."""
    with ProcessCluster(0, tls=tls, max_memory="512MiB") as processes:
        for number in range(nodes):
            processes.add(f"n{number}", source=build)
        yield Cluster(",".join(processes.addresses), tuple(node.process.pid for node in processes.nodes))


@contextmanager
def client(build: Path, load: Load, addresses: str) -> Iterator[Turn]:
    """A client process that runs the build's code. The load is made by this build's program for both."""
    arguments = ("cacheservice", load.work, addresses, str(load.callers), str(load.value_bytes), "-")
    command = (sys.executable, "-P", "-W", "ignore", load_client.__file__, *arguments)
    process = subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | {"PYTHONPATH": str(build)},
    )
    with process:
        ask, answers = process.stdin, process.stdout
        assert ask is not None
        assert answers is not None

        def turn(seconds: float) -> float:
            ask.write(f"{seconds}\n")
            ask.flush()
            return float(json.loads(answers.readline())["rate"])

        yield turn


@contextmanager
def loaded(build: Path, load: Load) -> Iterator[Turn]:
    """Starts nodes and a load client with the code in `build`, and fills the cache."""
    with cluster(build, load.nodes) as (addresses, _):
        with client(build, replace(load, work="fill"), addresses):
            pass
        with client(build, load, addresses) as turn:
            yield turn


def rates(
    load: Load, systems: tuple[System, System], rounds: int, seconds: float
) -> Iterator[tuple[float, float]]:
    """Yields the rates of both systems for each round, in keys per second."""
    with ExitStack() as stack:
        this, other = (stack.enter_context(system(load)) for system in systems)
        for number in range(rounds):
            if number % 2:
                yield this(seconds), other(seconds)
            else:
                theirs = other(seconds)
                yield this(seconds), theirs


def measure(load: Load, systems: tuple[System, System], starts: int, rounds: int, seconds: float) -> None:
    seen = [pair for _ in range(starts) for pair in rates(load, systems, rounds // starts, seconds)]
    ratios = [ours / theirs if theirs else inf for ours, theirs in seen]
    low, middle, high = quantiles(ratios, n=4)
    medians = " and ".join(f"{median(column):,.0f}/s" for column in zip(*seen, strict=True))
    verdict = "PASS" if middle >= GOAL else "FAIL"
    print(f"{load.name}: {middle:.3f} (goal {GOAL}): {verdict}; {medians}", end="")
    print(f"; half of the rounds {low:.2f} to {high:.2f}", flush=True)


def options_of(description: str | None, rounds: int, seconds: float) -> argparse.ArgumentParser:
    """The options of programs that let two systems take turns, with these defaults."""
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=rounds)
    parser.add_argument("--seconds", type=float, default=seconds)
    parser.add_argument("--only", default="", help="loads whose name contains this")
    return parser


def main() -> None:
    parser = options_of(__doc__, rounds=100, seconds=0.25)
    parser.add_argument("other", type=Path)
    parser.add_argument("--starts", type=int, default=STARTS, help="of the processes, for each load")
    options = parser.parse_args()
    systems = partial(loaded, Path.cwd()), partial(loaded, options.other.resolve())
    for load in LOADS:
        if options.only in load.name:
            measure(load, systems, options.starts, options.rounds, options.seconds)


if __name__ == "__main__":
    main()
