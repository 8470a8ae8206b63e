"""The TypeScript client beside ioredis: `python -m benchmarks typescript [--only remote|near]`.

Run it in build/compiled; it needs npm. Each side has one server and one Node.js process. They take short
turns; printed are the rounds' medians. ioredis pipelines automatically, unless that would slow a lone caller.

- remote: The callers read or write strings of 100 bytes, on a node or on redis-server.
- near: One caller reads 500 strings of a namespace with near_cache = true, and the same from valkey-server.
"""

from __future__ import annotations

import argparse
import json
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from benchmarks.client.builds import cluster
from benchmarks.harness.servers import cpu_seconds, program, redis, redis_process
from benchmarks.harness.turns import COLUMNS, Turn, cells, print_header, print_row, ratio
from cacheservice.testing import ProcessCluster

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = (ROOT / "proto").resolve().parent / "clients/typescript"
"""In a build, proto is a link into the repository."""
ROWS = (("get", 128), ("get", 16), ("get", 1), ("set", 128))
NEAR_BYTES = (100, 16_384)
NEAR_KEYS = 500
NEAR_GOAL = 0.2
"""The highest ratio of the time of a local hit to that of a hit with ioredis."""
WARM_UP_SECONDS = 1.5


def build_package() -> None:
    if not (PACKAGE / "node_modules/ioredis").exists():
        subprocess.run((program("npm"), "ci", "--ignore-scripts"), cwd=PACKAGE, check=True)
    subprocess.run((program("npm"), "run", "--silent", "build"), cwd=PACKAGE, check=True)


@contextmanager
def callers(servers: Sequence[int], *arguments: str) -> Iterator[Callable[[float], Turn]]:
    """Runs benchmark/load.mts. Yields a function that takes a turn of so many seconds."""
    command = (program("node"), str(PACKAGE / "dist/benchmark/load.mjs"), *arguments)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def turn(seconds: float) -> Turn:
            assert process.stdout is not None
            before = cpu_seconds(servers)
            print(seconds, file=process.stdin, flush=True)
            seen = json.loads(process.stdout.readline())
            calls, server_us = seen["calls"], (cpu_seconds(servers) - before) * 1e6
            return Turn(calls / seen["seconds"], seen["cpu_us"] / calls, server_us / calls)

        turn(WARM_UP_SECONDS)
        yield turn


def compare(
    options: argparse.Namespace, node: str, processes: Sequence[int], server: str, *load: str
) -> tuple[Sequence[Turn], Sequence[Turn]]:
    """Returns our turns, and those of ioredis."""
    with (
        callers(processes, "cacheservice", node, *load) as ours,
        callers([redis_process(server)], "ioredis", server, *load) as theirs,
    ):
        turns = [(ours(options.seconds), theirs(options.seconds)) for _ in range(options.rounds)]
    return [our for our, _ in turns], [their for _, their in turns]


def remote_calls(options: argparse.Namespace) -> None:
    with cluster(options.build, 1) as (node, processes), redis() as server:
        print_header("TypeScript client / ioredis", "call", "callers", *COLUMNS)
        for operation, count in ROWS:
            turns = compare(options, node, processes, server, operation, str(count))
            print_row(operation, str(count), *cells(*turns))


def local_hits(options: argparse.Namespace) -> None:
    with (
        ProcessCluster(1, source=options.build, namespaces={"load": {"near_cache": True}}) as nodes,
        redis(name="valkey-server") as valkey,
    ):
        [node], processes = nodes.addresses, [each.process.pid for each in nodes.nodes]
        columns = "bytes", "near cache, µs", "ioredis, µs", "ratio", "goal"
        print_header("A lone hit, beside ioredis on Valkey", *columns)
        for size in NEAR_BYTES:
            ours, theirs = compare(options, node, processes, valkey, "get", "1", str(size), str(NEAR_KEYS))
            times = (f"{1e6 / median(turn.rate for turn in turns):.2f}" for turns in (ours, theirs))
            print_row(f"{size:,}", *times, f"{ratio(theirs, ours):.3f}", f"at most {NEAR_GOAL}")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--build", type=Path, default=ROOT, help="the folder with the node's code")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=0.3)
    parser.add_argument("--only", choices=("remote", "near"))
    options = parser.parse_args()
    build_package()
    if options.only != "near":
        remote_calls(options)
    if options.only != "remote":
        local_hits(options)


if __name__ == "__main__":
    main()
