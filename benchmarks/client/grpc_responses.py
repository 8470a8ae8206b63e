"""A gRPC service with our interceptor, beside the same service with hand-written cache-aside on Valkey.

    python -m benchmarks grpc_responses [--rounds 9] [--calls 2000] [--only remote|near] [--service Go]

Go must be on the PATH. The services use one node or one Valkey, through redis-py with hiredis or go-redis.
For the latency, one caller in Go makes sequential calls that all hit, and the two services take turns. For
the queries, 60 callers at two processes ask at once for a response that has expired, and takes 125 ms.
The table `near` repeats the latency with near_cache = true in the responses' namespace.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from importlib import import_module
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import grpc

from benchmarks.harness import servers
from benchmarks.harness.go import ROOT
from benchmarks.harness.turns import print_header, print_row
from cacheservice.testing import ProcessCluster

SOURCES = Path(__file__).with_name("responses")
CALLERS = 60
GOALS = {"Python, threads": 1.0, "Python, asyncio": 1.0, "Go": 1.5}
"""The highest ratio of a hit's latency to that of cache-aside."""
NEAR_GOAL = 0.8
"""The same with near_cache = true."""
LATENCY_COLUMNS = "median of a hit, µs", "p99, µs", "ratio of medians", "goal"


def build(folder: str) -> dict[str, list[Any]]:
    """Generates Python's stubs and builds Go's program into the folder. Returns each service's command."""
    outputs = [f"--python_out={folder}", f"--grpc_python_out={folder}"]
    protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{SOURCES}", f"-I{ROOT / 'proto'}", *outputs]
    subprocess.run([*protoc, "shop.proto"], check=True)
    go = ["go", "build", "-buildvcs=false", "-o", f"{folder}/go"]
    subprocess.run(go, cwd=SOURCES / "go", env=os.environ | {"GOWORK": "off"}, check=True)
    sys.path.append(folder)
    os.environ["PYTHONPATH"] = os.pathsep.join([str(ROOT), folder])
    python = [sys.executable, SOURCES / "server.py"]
    return dict(zip(GOALS, ([*python, "threads"], [*python, "aio"], [f"{folder}/go"]), strict=True))


@contextmanager
def service(*command: Any) -> Iterator[str]:
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        yield f"127.0.0.1:{int(process.stdout.readline())}"


def queries_at_expiry(command: Sequence[Any], item: str) -> int:
    request = import_module("shop_pb2").GetProductRequest(id=item)
    with ExitStack() as stack:
        addresses = [
            stack.enter_context(service(*command, "-ttl", "1", "-query-ms", "125")) for _ in range(2)
        ]
        channels = [stack.enter_context(grpc.insecure_channel(each)) for each in addresses]
        stubs = [import_module("shop_pb2_grpc").CatalogStub(each) for each in channels]
        for stub in stubs:
            stub.GetProduct(request)
        time.sleep(1.5)
        before = sum(stub.CountQueries(request).queries for stub in stubs)
        for call in [stubs[number % 2].GetProduct.future(request) for number in range(CALLERS)]:
            assert call.result().name
        return sum(stub.CountQueries(request).queries for stub in stubs) - before


def latencies(caller: str, commands: Sequence[Sequence[Any]], rounds: int, calls: int) -> list[list[Any]]:
    """Returns the median and the p99 of each round, for each service."""
    with ExitStack() as stack:
        seen = {
            stack.enter_context(service(*each, "-ttl", "3600", "-query-ms", "0")): [] for each in commands
        }
        for number in range(rounds):
            for address in list(seen)[:: -1 if number % 2 else 1]:
                printed = subprocess.check_output([caller, "-call", address, "-n", str(calls)])
                seen[address].append(json.loads(printed))
        return list(seen.values())


def latency_cells(caller: str, both: Sequence[Sequence[Any]], options: argparse.Namespace) -> list[str]:
    ours, theirs = latencies(caller, both, options.rounds, options.calls)
    return [
        *(
            " / ".join(f"{median(turn[figure] for turn in each):,.0f}" for each in (ours, theirs))
            for figure in ("median_us", "p99_us")
        ),
        f"{median(a['median_us'] / b['median_us'] for a, b in zip(ours, theirs, strict=True)):.2f}",
    ]


def remote_hits(commands: dict[str, list[Any]], options: argparse.Namespace) -> None:
    print_header("The interceptor / cache-aside on Valkey", "service", "queries at expiry", *LATENCY_COLUMNS)
    with servers.cacheservice() as [node], servers.redis(name="valkey-server") as valkey:
        for name in options.service or commands:
            both = [*commands[name], "-cache", node], [*commands[name], "-valkey", valkey]
            cells = latency_cells(commands["Go"][0], both, options)
            queries = " / ".join(str(queries_at_expiry(each, name)) for each in both)
            print_row(name, queries, *cells, f"at most {GOALS[name]}")


def local_hits(commands: dict[str, list[Any]], options: argparse.Namespace) -> None:
    print_header("With near_cache = true / cache-aside on Valkey", "service", "bytes", *LATENCY_COLUMNS)
    for size in (500, 10_000):
        with (
            ProcessCluster(1, namespaces={"product": {"near_cache": True}}) as cluster,
            servers.redis(name="valkey-server") as valkey,
        ):
            for name in options.service or commands:
                command = [*commands[name], "-bytes", str(size)]
                both = [*command, "-cache", *cluster.addresses], [*command, "-valkey", valkey]
                cells = latency_cells(commands["Go"][0], both, options)
                print_row(name, f"{size:,}", *cells, f"at most {NEAR_GOAL}")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--calls", type=int, default=2_000)
    parser.add_argument("--only", choices=("remote", "near"))
    parser.add_argument("--service", action="append", choices=GOALS, help="by default, all")
    options = parser.parse_args()
    with TemporaryDirectory() as folder:
        commands = build(folder)
        if options.only != "near":
            remote_hits(commands, options)
        if options.only != "remote":
            local_hits(commands, options)


if __name__ == "__main__":
    main()
