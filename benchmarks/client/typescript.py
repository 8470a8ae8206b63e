"""The TypeScript client beside ioredis with automatic pipelining: `python -m benchmarks typescript`.

Run it in build/compiled; it needs npm and redis-server. Each side has one server and one Node.js process,
whose callers read or write strings of 100 bytes. They take short turns; printed are the rounds' medians.
"""

from __future__ import annotations

import argparse
import json
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from benchmarks.client.builds import cluster
from benchmarks.harness.servers import cpu_seconds, program, redis, redis_process
from benchmarks.harness.turns import COLUMNS, Turn, cells, print_header, print_row

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = (ROOT / "proto").resolve().parent / "clients/typescript"
"""In a build, proto is a link into the repository."""
ROWS = (("get", 128), ("get", 16), ("get", 1), ("set", 128))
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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--build", type=Path, default=ROOT, help="the folder with the node's code")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=0.3)
    options = parser.parse_args()
    build_package()
    with cluster(options.build, 1) as (node, processes), redis() as server:
        print_header("TypeScript client / ioredis", "call", "callers", *COLUMNS)
        for operation, count in ROWS:
            with (
                callers(processes, "cacheservice", node, operation, str(count)) as ours,
                callers([redis_process(server)], "ioredis", server, operation, str(count)) as theirs,
            ):
                turns = [(ours(options.seconds), theirs(options.seconds)) for _ in range(options.rounds)]
            print_row(operation, str(count), *cells(*zip(*turns, strict=True)))


if __name__ == "__main__":
    main()
