"""Unary calls from generated stubs in Go, beside what a grpc-go server answers, and go-redis.

    python -m benchmarks stubs [--other BUILD] [--rounds 10] [--seconds 1] [--only WHAT]

Run it in build/compiled. Go must be on the PATH. The callers read values of 100 bytes, each
call with a deadline, as services do. The grpc-go server holds the values in a map and has one core
(GOMAXPROCS=1), as a node has. All servers run at the same time and take short turns; printed are the medians
of the rounds. `--other` adds the node of another build, such as the commit before a change. h2load, if it is
installed, shows the node under a client that costs less than grpc-go.
"""

from __future__ import annotations

import argparse
import json
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import astuple, dataclass, replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks.client.builds import cluster
from benchmarks.harness.go import REFERENCE_SERVER, ROOT, build_go, build_loader
from benchmarks.harness.servers import cpu_seconds, free_ports, redis, redis_process, running
from benchmarks.harness.steady_load import say
from cacheservice.v1 import cache_pb2 as pb

RATE_GOAL = 1.0
"""The least ratio of the node's rate to that of grpc-go."""
P50_GOAL = 1.3
"""The largest ratio of the median times that a single caller waits."""
CPU_GOAL = 0.35
"""The largest ratio of the CPU time that a call takes to that of the other build."""
ONE_CALLER_CPU_GOAL = 0.5
"""The same for a single caller, if the other build is that of commit 64f08e4."""
LEASE_GOAL = 1.1
"""The largest ratio of the CPU time of a hit by GetOrLease to that by Get."""
SPREAD_GOAL = 2.0
"""The least ratio of the rate of three nodes to that of the other build's."""


@dataclass(frozen=True)
class Turn:
    """What one server did in one round."""

    rate: float
    """Calls a second."""
    p50: float
    """Microseconds."""
    cpu: float
    """CPU time of the server in microseconds a call."""
    client_cpu: float
    """The same of the callers."""


@dataclass(frozen=True)
class Target:
    """A server, or a cluster of them."""

    kind: str
    """grpc, lease, client, redis or rueidis: how it is called."""
    address: str
    """Several have commas between them."""
    processes: tuple[int, ...]


@contextmanager
def nodes(build: Path, count: int = 1) -> Iterator[Target]:
    """Nodes that run the build's code."""
    with cluster(build, count) as (addresses, processes):
        yield Target("grpc", addresses, processes)


@contextmanager
def grpc_go(program: Path) -> Iterator[Target]:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with running(("env", "GOMAXPROCS=1", str(program), "serve", address), address) as process:
        yield Target("grpc", address, (process,))


@contextmanager
def go_redis() -> Iterator[Target]:
    with redis() as address:
        yield Target("redis", address, (redis_process(address),))


@contextmanager
def loader(program: Path, target: Target, callers: int) -> Iterator[Callable[[float], Turn]]:
    """A process that loads the target for as many seconds as it is called with."""
    command = (str(program), target.kind, target.address, str(callers))
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        ask, answers = process.stdin, process.stdout
        assert ask is not None
        assert answers is not None

        def turn(seconds: float) -> Turn:
            before, client_before = cpu_seconds(target.processes), cpu_seconds((process.pid,))
            ask.write(f"{seconds}\n")
            ask.flush()
            seen = json.loads(answers.readline())
            spent = cpu_seconds(target.processes) - before
            client_spent = cpu_seconds((process.pid,)) - client_before
            calls = seen["rate"] * seconds
            return Turn(seen["rate"], seen["p50"], spent * 1e6 / calls, client_spent * 1e6 / calls)

        # The program answers once it has written the keys, which is not to be measured.
        turn(0.1)
        yield turn


def measure(
    program: Path, targets: Mapping[str, Target], callers: int, rounds: int, seconds: float
) -> dict[str, Turn]:
    """The medians for each target, by its name."""
    with ExitStack() as stack:
        turns = {name: stack.enter_context(loader(program, each, callers)) for name, each in targets.items()}
        seen: dict[str, list[Turn]] = {name: [] for name in turns}
        for number in range(rounds):
            names = list(turns)
            for name in names if number % 2 else reversed(names):
                seen[name].append(turns[name](seconds))
    return {name: Turn(*map(median, zip(*map(astuple, each), strict=True))) for name, each in seen.items()}


def compare(what: str, ratio: float, goal: float, *, is_least: bool) -> None:
    is_met = ratio >= goal if is_least else ratio <= goal
    bound = "least" if is_least else "most"
    print(f"  {what}: {ratio:.2f} (goal: at {bound} {goal}): {'PASS' if is_met else 'FAIL'}", flush=True)


def compare_cpu(seen: Mapping[str, Turn], callers: int) -> None:
    if other := seen.get("other build"):
        goal = ONE_CALLER_CPU_GOAL if callers == 1 else CPU_GOAL
        compare("CPU beside the other build", seen["node"].cpu / other.cpu, goal, is_least=False)


def alone(target: Target, seconds: float) -> None:
    """Prints what the node serves to h2load, whose calls have no deadline."""
    if shutil.which("h2load") is None:
        return
    request = pb.GetRequest(key="load:1").SerializeToString()
    with TemporaryDirectory() as folder:
        body = Path(folder, "body")
        body.write_bytes(b"\0" + len(request).to_bytes(4) + request)
        command = (
            *("h2load", "--threads", "1", "--clients", "4", "--max-concurrent-streams", "8"),
            *("--duration", str(max(1, round(seconds))), "--data", str(body)),
            *("--header", "content-type: application/grpc", "--header", "te: trailers"),
            f"http://{target.address}/cacheservice.v1.CacheService/Get",
        )
        before = cpu_seconds(target.processes)
        text = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        cpu = cpu_seconds(target.processes) - before
    found = re.search(r"([\d.]+) req/s", text)
    done = re.search(r"(\d+) succeeded", text)
    assert found is not None
    assert done is not None
    print(
        f"  h2load, 32 at a time: {float(found[1]):,.0f}/s, {cpu * 1e6 / int(done[1]):.0f} us of CPU a call"
    )


def one_node(load: Path, plain: Path, builds: Mapping[str, Path], options: argparse.Namespace) -> None:
    """`load` and `plain` are the programs of the callers, and of the grpc-go server."""
    with ExitStack() as stack:
        targets = {name: stack.enter_context(nodes(build)) for name, build in builds.items()}
        targets["grpc-go"] = stack.enter_context(grpc_go(plain))
        targets["go-redis"] = stack.enter_context(go_redis())
        for callers in (32, 128, 1):
            if options.only not in ("", str(callers)):
                continue
            seen = measure(load, targets, callers, options.rounds, options.seconds)
            show(f"{callers} callers", seen)
            node, go = seen["node"], seen["grpc-go"]
            if callers == 1:
                compare("p50 beside grpc-go", node.p50 / go.p50, P50_GOAL, is_least=False)
            else:
                compare("rate beside grpc-go", node.rate / go.rate, RATE_GOAL, is_least=True)
            compare_cpu(seen, callers)
        if options.only != "1":
            alone(targets["node"], 2 * options.seconds)


def three_nodes(load: Path, builds: Mapping[str, Path], options: argparse.Namespace) -> None:
    with ExitStack() as stack:
        targets = {name: stack.enter_context(nodes(build, 3)) for name, build in builds.items()}
        seen = measure(load, targets, 32, options.rounds, options.seconds)
        show("32 callers, 3 nodes, two thirds of the keys on others", seen)
        if other := seen.get("other build"):
            compare("rate beside the other build", seen["node"].rate / other.rate, SPREAD_GOAL, is_least=True)


def get_or_lease(load: Path, options: argparse.Namespace) -> None:
    """Both kinds of callers read the same entries: those of the second, which writes last."""
    for count in (1, 3):
        with nodes(ROOT, count) as target:
            targets = {"Get": target, "GetOrLease": replace(target, kind="lease")}
            seen = measure(load, targets, 32, options.rounds, options.seconds)
        show(f"hits of loaded values, 32 callers, nodes: {count}", seen)
        compare("CPU beside Get", seen["GetOrLease"].cpu / seen["Get"].cpu, LEASE_GOAL, is_least=False)


def show(what: str, seen: Mapping[str, Turn]) -> None:
    print(what)
    for name, each in seen.items():
        cpu = f"{each.cpu:.1f} us of CPU a call, and {each.client_cpu:.1f} in the client"
        print(f"  {name}: {each.rate:,.0f}/s, p50 {each.p50:,.0f} us, {cpu}")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--other", type=Path, help="build/compiled of another checkout")
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--seconds", type=float, default=1.0)
    parser.add_argument("--only", default="", help="1, 32, 128, spread or lease")
    options = parser.parse_args()
    builds = {"node": ROOT} | ({"other build": options.other.resolve()} if options.other else {})
    with TemporaryDirectory() as folder:
        say("building the Go programs")
        load = build_loader(Path(folder))
        if options.only not in ("spread", "lease"):
            plain = build_go(Path(folder, "plain"), REFERENCE_SERVER)
            one_node(load, plain, builds, options)
        if options.only in ("", "spread"):
            three_nodes(load, builds, options)
        if options.only in ("", "lease"):
            get_or_lease(load, options)


if __name__ == "__main__":
    main()
