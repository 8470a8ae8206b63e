"""The time from a push through one node to the waiter at another, and the CPU time of 1,000 idle waiters.

    python -m benchmarks blocking_pops [--pushes 1000] [--waiters 1000] [--seconds 2]

The list is in a colocated database, and the client is redis-py. The goals are a p99 of at most 5 ms, and
less than 2 % of a core for the waiters.
"""

from __future__ import annotations

import argparse
import resource
import socket
import time
from contextlib import ExitStack
from itertools import cycle, islice, permutations
from pathlib import Path
from statistics import quantiles
from urllib.parse import urlsplit

import redis

from cacheservice.client.cluster.placement import ring_of
from cacheservice.testing import NodeProcess, ProcessCluster, wait_until

SETTLE_SECONDS = 0.003
"""Time for a pop to begin waiting before the push."""


def latencies(nodes: list[NodeProcess], pushes: int) -> list[float]:
    """Returns milliseconds from sending LPUSH to the reply of BRPOP, for all pairs of nodes in turn."""
    clients = [redis.from_url(f"{node.redis_url}/15") for node in nodes]
    connections = [client.connection_pool.get_connection() for client in clients]
    found = []
    for pusher, waiter in islice(cycle(permutations(connections, 2)), pushes):
        waiter.send_command("BRPOP", "jobs", 0)
        time.sleep(SETTLE_SECONDS)
        began = time.perf_counter()
        pusher.send_command("LPUSH", "jobs", "job")
        waiter.read_response()
        found.append((time.perf_counter() - began) * 1_000)
        pusher.read_response()
    return found


def cpu_percent(nodes: list[NodeProcess], seconds: float) -> list[float]:
    """Returns the share of a core that each node uses. `cpu_seconds` would count only in steps of 10 ms."""

    def used(node: NodeProcess) -> float:
        threads = Path(f"/proc/{node.process.pid}/task").glob("*/schedstat")
        return sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9

    before = [used(node) for node in nodes]
    time.sleep(seconds)
    return [(used(node) - earlier) / seconds * 100 for node, earlier in zip(nodes, before, strict=True)]


def cpu_percent_with_waiters(nodes: list[NodeProcess], waiters: int, seconds: float) -> list[float]:
    """The waiters are all at the last node, each with a key of its own."""
    url = nodes[-1].redis_url
    with ExitStack() as stack, redis.from_url(url) as client:
        for number in range(waiters):
            waiter = stack.enter_context(socket.create_connection(("127.0.0.1", urlsplit(url).port)))
            waiter.sendall(b"SELECT 15\r\nBRPOP jobs%d 0\r\n" % number)
        wait_until(lambda: client.info("clients")["blocked_clients"] == waiters, "all clients wait")
        time.sleep(1)
        return cpu_percent(nodes, seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--pushes", type=int, default=1_000)
    parser.add_argument("--waiters", type=int, default=1_000)
    parser.add_argument("--seconds", type=float, default=2, help="of each measurement of CPU time")
    options = parser.parse_args()
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    with ProcessCluster(3, redis_listen="127.0.0.1:0", namespaces={"@db15": {"colocate": True}}) as cluster:
        nodes = [cluster[name] for name in ring_of(cluster.nodes[0].topology()).owners("@db15:", 3)]
        latencies(nodes, 60)
        percentiles = quantiles(latencies(nodes, options.pushes), n=100)
        print(f"from push to waiter: p50 {percentiles[49]:.2f} ms, p99 {percentiles[98]:.2f} ms")
        idle = cpu_percent(nodes, options.seconds)
        waiting = cpu_percent_with_waiters(nodes, options.waiters, options.seconds)
    for role, without, with_them in zip(("primary", "replica", "waiters' node"), idle, waiting, strict=True):
        print(f"{role}: {without:.1f} % of a core idle, {with_them:.1f} % with {options.waiters:,} waiters")


if __name__ == "__main__":
    main()
