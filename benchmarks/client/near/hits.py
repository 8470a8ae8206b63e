"""One caller reads 500 keys of a namespace with near_cache = true, from Go and from Node.js."""

import json
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from operator import truediv
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks.harness import servers
from benchmarks.harness.go import build_loader
from benchmarks.harness.turns import print_header, print_row
from benchmarks.harness.typescript import PACKAGE, build_package
from cacheservice.testing import ProcessCluster

ROUNDS = 7
SECONDS = 0.4
WARM_UP_SECONDS = 1.5


@contextmanager
def node_and_valkey(namespace: str) -> Iterator[tuple[str, str]]:
    with (
        ProcessCluster(1, namespaces={namespace: {"near_cache": True}}) as cluster,
        servers.redis(name="valkey-server") as valkey,
    ):
        yield cluster.addresses[0], valkey


def from_go() -> None:
    """Our client gives each caller bytes of its own, and rueidis gives all callers the same."""
    with TemporaryDirectory() as folder, node_and_valkey("hot") as addresses:
        command = [build_loader(Path(folder), "./hits"), *addresses, str(ROUNDS), str(SECONDS)]
        rows = map(json.loads, subprocess.check_output(command).splitlines())
    print_header("A hit in Go, beside rueidis", "read", "bytes", "near cache, ns", "DoCache, ns", "ratio")
    for row in rows:
        figures = (f"{row[name]:,.0f}" for name in ("bytes", "ours_ns", "theirs_ns"))
        print_row(row["read"], *figures, f"{row['ratio']:.2f}")


@contextmanager
def reader(client: str, address: str, size: int) -> Iterator[Callable[[float], float]]:
    """Yields a function that reads for so many seconds, and returns the microseconds of a read."""
    script = PACKAGE / "dist/benchmark/load.mjs"
    command = (servers.program("node"), script, client, address, "get", "1", str(size), "500")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def turn(seconds: float) -> float:
            print(seconds, file=process.stdin, flush=True)
            seen = json.loads(process.stdout.readline())
            return 1e6 * seen["seconds"] / seen["calls"]

        turn(WARM_UP_SECONDS)
        yield turn


def from_node() -> None:
    build_package()
    print_header("A hit in Node.js, beside ioredis", "bytes", "near cache, µs", "ioredis, µs", "ratio")
    with node_and_valkey("load") as (node, valkey):
        for size in (100, 16_384):
            with reader("cacheservice", node, size) as ours, reader("ioredis", valkey, size) as theirs:
                times = [*zip(*((ours(SECONDS), theirs(SECONDS)) for _ in range(ROUNDS)), strict=True)]
            ratio = median(map(truediv, *times))
            print_row(f"{size:,}", *(f"{median(each):.2f}" for each in times), f"{ratio:.3f}")
