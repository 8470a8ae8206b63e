"""The Redis port under redis-benchmark, beside redis-server and twemproxy.

    python -m benchmarks redis_protocol [--rounds 7] [--seconds 0.4]

It needs redis-server, redis-benchmark and nutcracker (twemproxy) on the PATH. 50 connections use 10,000 keys
with values of 100 bytes, and every GET hits. With three nodes, all connections go to one of them, as they go
to one proxy. The systems take turns; printed are the medians of the rounds, as "cacheservice / Redis".
"""

from __future__ import annotations

import argparse
import csv
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from statistics import median
from typing import NamedTuple

import redis

from benchmarks.harness import servers
from benchmarks.harness.turns import print_header, print_row
from cacheservice.testing import ProcessCluster

CONNECTIONS = 50
VALUE = b"x" * 100
KEYS = [f"key:{number:012d}" for number in range(10_000)]
"""As redis-benchmark names them."""
MIN_COMMANDS = 8_000


class Load(NamedTuple):
    command: str
    pipeline: int
    goal: float
    """The least ratio of our rate to that of Redis."""


class Server(NamedTuple):
    url: str
    processes: list[int]


class Turn(NamedTuple):
    rate: float
    cpu_microseconds: float
    """Per command, of all server processes."""


ONE_NODE = (Load("GET", 1, 0.7), Load("SET", 1, 0.7), Load("GET", 16, 0.5), Load("SET", 16, 0.5))
THREE_NODES = (Load("GET", 1, 0.7),)


@contextmanager
def nodes(count: int) -> Iterator[Server]:
    with ProcessCluster(count, redis_listen="127.0.0.1:0") as cluster:
        yield Server(cluster.redis_urls[0], [node.process.pid for node in cluster.nodes])


@contextmanager
def redis_servers(count: int) -> Iterator[Server]:
    """Runs one Redis, or several behind twemproxy."""
    with ExitStack() as stack:
        addresses = [stack.enter_context(servers.redis()) for _ in range(count)]
        address, processes = addresses[0], list(map(servers.redis_process, addresses))
        if count > 1:
            address, proxy = stack.enter_context(servers.nutcracker(*addresses))
            processes.append(proxy)
        yield Server(f"redis://{address}", processes)


def fill(server: Server) -> None:
    # twemproxy closes the connection at HELLO and CLIENT SETINFO.
    with redis.from_url(server.url, protocol=2, driver_info=None) as client:
        for first in range(0, len(KEYS), 200):
            keys = KEYS[first : first + 200]
            client.mset(dict.fromkeys(keys, VALUE))
            if client.mget(keys) != [VALUE] * len(keys):
                raise RuntimeError(f"{server.url} has not stored all keys")


def turn(server: Server, load: Load, commands: int) -> Turn:
    """Runs redis-benchmark once. Raises CalledProcessError if a command gets an error reply."""
    commands -= commands % load.pipeline
    arguments = f"--csv -u {server.url} -c {CONNECTIONS} -r {len(KEYS)} -d {len(VALUE)}"
    arguments += f" -t {load.command} -P {load.pipeline} -n {commands}"
    before = servers.cpu_seconds(server.processes)
    output = subprocess.run(
        [servers.program("redis-benchmark"), *arguments.split()], check=True, capture_output=True, text=True
    ).stdout
    [row] = csv.DictReader(output.splitlines())
    return Turn(float(row["rps"]), (servers.cpu_seconds(server.processes) - before) * 1e6 / commands)


def compare(ours: Server, theirs: Server, load: Load, rounds: int, seconds: float) -> None:
    seen = [(server, [turn(server, load, MIN_COMMANDS)]) for server in (ours, theirs)]
    for number in range(rounds):
        for server, turns in reversed(seen) if number % 2 else seen:
            turns.append(turn(server, load, max(MIN_COMMANDS, round(turns[-1].rate * seconds))))
    sides = [turns[1:] for _, turns in seen]
    ratios = [our.rate / their.rate for our, their in zip(*sides, strict=True)]
    print_row(
        f"`{load.command}`",
        str(load.pipeline),
        f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})",
        str(load.goal),
        " / ".join(f"{median(each.rate for each in side):,.0f}" for side in sides),
        " / ".join(f"{median(each.cpu_microseconds for each in side):.1f}" for side in sides),
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=0.4, help="the length of a turn")
    options = parser.parse_args()
    for title, count, loads in (
        ("One node, beside one Redis", 1, ONE_NODE),
        ("Three nodes with replicas, beside twemproxy and three Redis", 3, THREE_NODES),
    ):
        with redis_servers(count) as theirs, nodes(count) as ours:
            fill(ours)
            fill(theirs)
            print_header(title, "command", "pipeline", "ratio", "goal", "commands a second", "server CPU, µs")
            for load in loads:
                compare(ours, theirs, load, options.rounds, options.seconds)


if __name__ == "__main__":
    main()
