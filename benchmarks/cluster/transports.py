"""Calls a second of a node with the builtin gRPC server, beside one with grpcio's.

    python -m benchmarks transports [--rounds 5] [--seconds 1.5]

Both nodes are processes, and take turns under load. "unary Set" keeps 80 calls open on ten connections, as
generated stubs would. "client get" has 64 tasks on one Python client, which batches their reads on a stream.
Each figure is the median of the rounds.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from statistics import median

import uvloop

from benchmarks.cluster.overload import SINGLE, connected, peak
from cacheservice import Client
from cacheservice.testing import ProcessCluster

READERS = 64


async def unary_sets(address: str, seconds: float) -> float:
    senders = await connected(address, SINGLE)
    rate = await peak(senders, seconds)
    for sender in senders:
        sender.close()
    return rate


async def client_gets(address: str, seconds: float) -> float:
    keys = [f"key:{number}" for number in range(READERS)]
    async with Client(address, timeout=20) as cache:
        await cache.set_many(dict.fromkeys(keys, bytes(100)))
        until = time.monotonic() + seconds

        async def read(key: str) -> int:
            count = 0
            while time.monotonic() < until:
                await cache.get(key)
                count += 1
            return count

        return sum(await asyncio.gather(*map(read, keys))) / seconds


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.5)
    options = parser.parse_args()
    with ProcessCluster(1) as builtin, ProcessCluster(1, "--transport", "grpcio") as grpcio:
        for name, load in (("unary Set", unary_sets), ("client get", client_gets)):
            rounds = [
                [uvloop.run(load(each.addresses[0], options.seconds)) for each in (builtin, grpcio)]
                for _ in range(options.rounds)
            ]
            ours, theirs = map(median, zip(*rounds, strict=True))
            ratio = median(first / second for first, second in rounds)
            print(f"{name}: builtin {ours:,.0f}/s, grpcio {theirs:,.0f}/s, ratio {ratio:.1f}", flush=True)


if __name__ == "__main__":
    main()
