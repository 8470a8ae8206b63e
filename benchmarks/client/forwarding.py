"""One redis-py thread through a node of three, which forwards two of three commands, beside Redis itself.

    python -m benchmarks forwarding [OTHER_BUILD]

With the folder build/compiled of another checkout, a second table compares the nodes of both builds.
"""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import redis

from benchmarks.harness import servers, turns
from benchmarks.harness.go import ROOT
from benchmarks.harness.turns import Call, System
from cacheservice.testing import ProcessCluster

VALUE = bytes(100)
COMMANDS: dict[str, Call] = {
    "GET": lambda client, key: client.get(key),
    "SET": lambda client, key: client.set(key, VALUE, ex=600),
}
Server = tuple[redis.Redis, Sequence[int]]
"""A client, and the ids of its servers' processes."""


def nodes_of(build: Path, stack: ExitStack) -> Server:
    cluster = stack.enter_context(ProcessCluster(3, "--redis-listen", "127.0.0.1:0", source=build))
    client = stack.enter_context(redis.from_url(cluster.nodes[0].redis_url))
    return client, [node.process.pid for node in cluster.nodes]


def system(call: Call, server: Server) -> System:
    client, processes = server

    async def prepare(keys: Sequence[str]) -> None:
        for key in keys:
            client.set(key, VALUE)

    return System(turns.threads(1, call, client), prepare, bool, processes)


async def table(title: str, ours: Server, theirs: Server, options: argparse.Namespace) -> None:
    turns.print_header(title, "command", *turns.COLUMNS)
    for name, call in COMMANDS.items():
        systems = [system(call, ours), system(call, theirs)]
        seen = await turns.take_turns(systems, options.rounds, options.seconds, is_repeatable=True)
        turns.print_row(name, *turns.cells(*seen))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("other", type=Path, nargs="?")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--seconds", type=float, default=0.1, help="of each turn")
    options = parser.parse_args()
    with ExitStack() as stack:
        ours, address = nodes_of(ROOT, stack), stack.enter_context(servers.redis())
        client = stack.enter_context(redis.from_url(f"redis://{address}"))
        asyncio.run(table("Beside one Redis", ours, (client, [servers.redis_process(address)]), options))
        if options.other:
            asyncio.run(table("Beside the other build", ours, nodes_of(options.other, stack), options))


if __name__ == "__main__":
    main()
