"""Large collections on three nodes beside Redis: a leaderboard's calls, their cost by size, and memory.

    python -m benchmarks leaderboard [--players 10000000] [--other OTHER_BUILD]

One redis-py thread calls one node. With the folder build/compiled of another checkout, a last table compares
both builds at 30,000 members. Ten million players take over ten minutes to load, and 3 GB of memory.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from random import Random
from statistics import median
from typing import Any, NamedTuple

import redis

from benchmarks.harness import servers, turns
from benchmarks.harness.go import ROOT
from benchmarks.harness.turns import System, Turn
from cacheservice.testing import ProcessCluster

TAG = "{board}"
"""Gives all keys one primary, so that their calls take the same way."""
SMALL = 100
BATCH = 1_000
PROGRESS = 250 * BATCH
"""Number of loaded members between two lines of progress."""
PIPELINE = 100
RANDOM = Random(1)

Call = Callable[[Any, str, bytes], Any]
"""Takes a client, a key and one of its members."""


class Server(NamedTuple):
    name: str
    client: redis.Redis
    processes: Sequence[int]


def neighbours(client: Any, key: str, player: bytes) -> Any:
    rank = client.zrevrank(key, player)
    return client.zrevrange(key, max(0, rank - 5), rank + 5, withscores=True)


def pipelined(client: Any, key: str, _: bytes) -> Any:
    pipeline = client.pipeline(transaction=False)
    for number in range(PIPELINE):
        pipeline.zincrby(key, RANDOM.randrange(1_000), name(number))
    return pipeline.execute()


LOADS: dict[str, Callable[[Any, str, list[bytes]], Any]] = {
    "sorted set": lambda client, key, names: client.zadd(
        key, {each: RANDOM.randrange(10**6) for each in names}
    ),
    "hash": lambda client, key, names: client.hset(key, mapping=dict.fromkeys(names, b"value-0000000")),
    "set": lambda client, key, names: client.sadd(key, *names),
    "list": lambda client, key, names: client.rpush(key, *names),
}
CALLS: dict[str, tuple[str, Call]] = {
    "ZINCRBY": (
        "sorted set",
        lambda client, key, member: client.zincrby(key, RANDOM.randrange(10**5), member),
    ),
    "ZREVRANK": ("sorted set", lambda client, key, member: client.zrevrank(key, member)),
    "ZSCORE": ("sorted set", lambda client, key, member: client.zscore(key, member)),
    "top 100": ("sorted set", lambda client, key, _: client.zrevrange(key, 0, 99, withscores=True)),
    "rank and neighbours": ("sorted set", neighbours),
    "HSET": ("hash", lambda client, key, member: client.hset(key, member, RANDOM.randbytes(13))),
    "HGET": ("hash", lambda client, key, member: client.hget(key, member)),
    "SREM and SADD": ("set", lambda client, key, member: client.srem(key, member) + client.sadd(key, member)),
    "SISMEMBER": ("set", lambda client, key, member: client.sismember(key, member)),
    "LPOP and RPUSH": ("list", lambda client, key, _: client.rpush(key, client.lpop(key))),
}


def name(number: int) -> bytes:
    return b"p:%011d" % (number * 7_919_000_003 % 10**11)


def key_of(kind: str, size: int) -> str:
    return f"{TAG}:{kind}:{size}"


def load(server: Server, kind: str, size: int) -> None:
    began = time.monotonic()
    for start in range(0, size, BATCH):
        stop = min(size, start + BATCH)
        LOADS[kind](server.client, key_of(kind, size), [name(n) for n in range(start, stop)])
        if stop % PROGRESS == 0:
            seconds = time.monotonic() - began
            print(f"{server.name}, {kind}: loaded {stop:,} of {size:,} in {seconds:.0f} s", file=sys.stderr)


def system(server: Server, kind: str, size: int, call: Call) -> System:
    async def prepare(_: Sequence[str]) -> None:
        pass

    key = key_of(kind, size)
    callers = turns.threads(
        1, lambda client, _: call(client, key, name(RANDOM.randrange(size))), server.client
    )
    return System(callers, prepare, lambda result: result is not None, server.processes)


def cpu(seen: Sequence[Turn]) -> float:
    return median(turn.server_cpu for turn in seen)


async def by_size(ours: Server, theirs: Server, sizes: dict[str, int], options: argparse.Namespace) -> None:
    columns = (
        "members",
        f"CPU at {SMALL}, µs",
        "CPU, µs",
        "ratio",
        "Redis's CPU, µs",
        "calls a second / Redis's",
    )
    turns.print_header("The CPU of all nodes for a call, by the size of the collection", "call", *columns)
    for title, (kind, call) in CALLS.items():
        sides = [(ours, SMALL), (ours, sizes[kind]), (theirs, sizes[kind])]
        systems = [system(server, kind, size, call) for server, size in sides]
        small, large, peer = await turns.take_turns(
            systems, options.rounds, options.seconds, is_repeatable=True
        )
        figures = (
            f"{cpu(small):.0f}",
            f"{cpu(large):.0f}",
            f"{cpu(large) / cpu(small):.2f}",
            f"{cpu(peer):.0f}",
        )
        turns.print_row(title, f"{sizes[kind]:,}", *figures, turns.cells(large, peer)[1])


def memory(ours: Server, theirs: Server, sizes: dict[str, int], grown: dict[str, float]) -> None:
    turns.print_header(
        "Bytes for a member of 13 bytes, in one copy", "kind", "counted", "resident", "Redis", "ratio"
    )
    for kind, size in sizes.items():
        counted, peer = (each.client.memory_usage(key_of(kind, size), 0) / size for each in (ours, theirs))
        resident = grown[kind] / 2 / size
        turns.print_row(kind, f"{counted:.1f}", f"{resident:.1f}", f"{peer:.1f}", f"{counted / peer:.2f}")


async def beside_other(ours: Server, other: Server, options: argparse.Namespace) -> None:
    turns.print_header("Beside the other build", "call", "members", *turns.COLUMNS)
    for title, size, call in (
        ("ZINCRBY", 30_000, CALLS["ZINCRBY"][1]),
        ("ZINCRBY", 200, CALLS["ZINCRBY"][1]),
        (f"pipelines of {PIPELINE} ZINCRBY", 300, pipelined),
    ):
        for server in (ours, other):
            load(server, "sorted set", size)
        systems = [system(server, "sorted set", size, call) for server in (ours, other)]
        seen = await turns.take_turns(
            systems, 3 if call is pipelined else options.rounds, 0.1, is_repeatable=True
        )
        turns.print_row(title, f"{size:,}", *turns.cells(*seen))


def nodes_of(build: Path, stack: ExitStack) -> Server:
    flags = ("--redis-listen", "127.0.0.1:0", "--max-memory", "2GiB")
    cluster = stack.enter_context(ProcessCluster(3, *flags, source=build))
    client = stack.enter_context(redis.from_url(cluster.nodes[0].redis_url))
    return Server("cacheservice", client, [node.process.pid for node in cluster.nodes])


def resident_bytes(server: Server) -> float:
    return sum(map(servers.reset_peak, server.processes)) * 2**20


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--players", type=int, default=10_000_000, help="members of the sorted set")
    parser.add_argument("--members", type=int, default=1_000_000, help="of the other kinds")
    parser.add_argument("--other", type=Path)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--seconds", type=float, default=0.1, help="of each turn")
    options = parser.parse_args()
    sizes = dict.fromkeys(LOADS, options.members) | {"sorted set": options.players}
    with ExitStack() as stack:
        ours, address = nodes_of(ROOT, stack), stack.enter_context(servers.redis())
        theirs = Server(
            "Redis",
            stack.enter_context(redis.from_url(f"redis://{address}")),
            [servers.redis_process(address)],
        )
        grown: dict[str, float] = {}
        for kind, size in sizes.items():
            before = resident_bytes(ours)
            for server, members in ((ours, SMALL), (ours, size), (theirs, size)):
                load(server, kind, members)
            grown[kind] = resident_bytes(ours) - before
        memory(ours, theirs, sizes, grown)
        asyncio.run(by_size(ours, theirs, sizes, options))
        if options.other:
            asyncio.run(beside_other(ours, nodes_of(options.other, stack), options))


if __name__ == "__main__":
    main()
