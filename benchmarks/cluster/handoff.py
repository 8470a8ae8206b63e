"""How fast a node hands small entries to one that joins, in several builds.

    python -m benchmarks handoff BUILD... [--entries 1000000] [--rounds 3]

A BUILD is a folder with the package: a checkout, or its build/compiled. The builds take turns, and each is
compared with the first. The time runs from the second node's entry into the ring until it has all entries.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import grpc

from benchmarks.cluster.failover import FILL_TIMEOUT_SECONDS, HANDOFF_MEMORY, fill_many
from cacheservice.client import Client
from cacheservice.testing import NodeProcess, free_port, wait_until
from cacheservice.v1.admin_pb2 import StatsRequest
from cacheservice.v1.admin_pb2_grpc import AdminServiceStub

PAUSE_SECONDS = 0.1
"""Between two requests for statistics, each of which takes some milliseconds from the handoff."""


async def entries_a_second(build: Path, entries: int) -> float:
    with TemporaryDirectory() as folder, ExitStack() as stack:
        flags = ("--max-memory", HANDOFF_MEMORY)
        giver = NodeProcess(Path(folder), "n1", *flags, source=build)
        stack.callback(giver.kill)
        async with Client(giver.address, timeout=FILL_TIMEOUT_SECONDS) as client:
            await fill_many(client, entries)
        listen = f"127.0.0.1:{free_port()}"
        taker = NodeProcess(Path(folder), "n2", *flags, "--seeds", giver.address, listen=listen, source=build)
        stack.callback(taker.kill)
        # Early builds say "ready" at this moment, later ones only when they have the entries.
        wait_until(lambda: ": n1, n2" in taker.log.read_text(), "n2 is in the ring")
        began = time.perf_counter()
        admin = AdminServiceStub(stack.enter_context(grpc.insecure_channel(listen)))

        def has_everything() -> bool:
            time.sleep(PAUSE_SECONDS)
            return admin.Stats(StatsRequest(), timeout=10).entries >= entries

        wait_until(has_everything, "n2 has everything")
        return entries / (time.perf_counter() - began)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("builds", type=Path, nargs="+")
    parser.add_argument("--entries", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    rates: dict[Path, list[float]] = {build: [] for build in options.builds}
    for _ in range(options.rounds):
        for build, seen in rates.items():
            seen.append(asyncio.run(entries_a_second(build.resolve(), options.entries)))
    first = median(rates[options.builds[0]])
    for build, seen in rates.items():
        spread = f"{min(seen):,.0f} to {max(seen):,.0f}"
        print(
            f"{build}: {median(seen):,.0f} entries/s ({spread}), {median(seen) / first:.2f} times the first"
        )


if __name__ == "__main__":
    main()
