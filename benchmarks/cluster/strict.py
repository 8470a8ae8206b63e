"""What strict consistency costs: increments on three nodes, beside the default and beside etcd.

    python -m benchmarks strict [--rounds 5] [--seconds 3] [--callers 100]

Each caller increments its own counter: through the Python client, or by compare-and-swap through etcd's Go
client. The nodes have no data directory, and etcd's three members keep theirs in /dev/shm. The clusters take
turns; each ratio is the median of the rounds' ratios. Needs Go. Unless etcd is on the PATH, micromamba
installs it from conda-forge under build/.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import uvloop

from benchmarks.harness.go import ROOT
from benchmarks.harness.servers import free_ports, program, running
from cacheservice import Client
from cacheservice.testing import ProcessCluster

NODES = 3
WARM_UP_SECONDS = 1.0
GOALS = {"default": 0.5, "etcd": 2.0}
"""The least ratio of the strict rate to each other rate."""

Load = Callable[[float], float]
"""Runs the callers for a number of seconds, and returns their increments a second."""


def start_nodes(stack: ExitStack, callers: int, *flags: str) -> Load:
    cluster = stack.enter_context(ProcessCluster(NODES, *flags))
    return lambda seconds: uvloop.run(_increment(cluster.addresses, callers, seconds))


async def _increment(addresses: list[str], callers: int, seconds: float) -> float:
    async def count_up(key: str) -> int:
        count = 0
        while time.perf_counter() < began + seconds:
            count += 1
            if await client.incr(key) != count:
                raise AssertionError(f"an increment of {key} was lost or repeated")
        return count

    async with Client(addresses, timeout=10) as client:
        keys = [f"counter:{number}" for number in range(callers)]
        await asyncio.gather(*map(client.delete, keys))
        began = time.perf_counter()
        return sum(await asyncio.gather(*map(count_up, keys))) / (time.perf_counter() - began)


def start_etcd(stack: ExitStack, callers: int) -> Load:
    etcd, loader = _installed_etcd(), ROOT / "build" / "etcd_load"
    print(subprocess.check_output((etcd, "--version"), text=True).splitlines()[0])
    build = (program("go"), "build", "-buildvcs=false", "-o", loader)
    subprocess.run(build, cwd=Path(__file__).with_name("etcd_load"), check=True)
    folder = stack.enter_context(TemporaryDirectory(dir="/dev/shm"))
    addresses = [f"127.0.0.1:{port}" for port in free_ports(2 * NODES)]
    for_clients = addresses[:NODES]
    peers = {f"e{number}": f"http://{address}" for number, address in enumerate(addresses[NODES:])}
    for (name, peer), address in zip(peers.items(), for_clients, strict=True):
        command = (
            *(etcd, "--name", name, "--data-dir", f"{folder}/{name}"),
            *("--listen-client-urls", f"http://{address}", "--advertise-client-urls", f"http://{address}"),
            *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
            *("--initial-cluster", ",".join(map("=".join, peers.items()))),
        )
        stack.enter_context(running(command, address))
    load = (loader, ",".join(for_clients), str(callers))
    return lambda seconds: float(subprocess.check_output((*load, str(seconds))))


def _installed_etcd() -> str:
    prefix = ROOT / "build" / "etcd"
    path = Path(shutil.which("etcd") or prefix / "bin" / "etcd")
    if not path.exists():
        install = (program("micromamba"), "create", "-q", "-y", "-p", prefix, "-c", "conda-forge", "etcd")
        subprocess.run(install, check=True)
    return str(path)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--callers", type=int, default=100)
    options = parser.parse_args()
    with ExitStack() as stack:
        loads = {
            "etcd": start_etcd(stack, options.callers),
            "default": start_nodes(stack, options.callers),
            "strict": start_nodes(stack, options.callers, "--consistency", "strict"),
        }
        for load in loads.values():
            load(WARM_UP_SECONDS)
        rounds = [
            {name: load(options.seconds) for name, load in loads.items()} for _ in range(options.rounds)
        ]
    for name in loads:
        print(f"{name:8} {median(rates[name] for rates in rounds):10,.0f}/s")
    for name, goal in GOALS.items():
        ratios = [rates["strict"] / rates[name] for rates in rounds]
        print(f"strict / {name:8} {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}), goal {goal}")


if __name__ == "__main__":
    main()
