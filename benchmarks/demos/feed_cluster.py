"""A social network's feeds on three nodes, as docs/guides/social-feed.md builds them.

    python -m benchmarks feed_cluster [--users 5000] [--seconds 2] [--rounds 5]

The network is that of benchmarks.demos.feed, and one process has all callers. They read feeds, alone and with
the newest posts of authors whom too many follow, and write posts to the feeds of followers. Then many clients
ask at once for what nobody has cached, and a node is killed while feeds are read.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import AsyncExitStack
from itertools import count
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory

import uvloop

from benchmarks.demos.feed import POSTS, READERS, TEXT, Network, fill, measure, rate
from benchmarks.demos.feed_clients import SHOWN, OurFeeds, feed_of
from benchmarks.harness.nodes import Nodes
from benchmarks.harness.steady_load import Load, figure_rows
from cacheservice import Client, NearCache

NODES = 3
CELEBRITIES = 5
"""Number of authors whose posts a reader gets from them, and not from the own feed."""
CLIENTS, CALLERS = 10, 100
"""Of the stampede: each client stands for a process."""
QUERY_SECONDS = 0.05
READS_A_SECOND = 500
"""While a node is killed."""
KILL_AFTER_SECONDS, WATCH_SECONDS = 2.0, 15.0


class WholeFeeds:
    """Feeds as the load of a failover reads them: by the number of posts that have their texts."""

    def __init__(self, client: Client[bytes]) -> None:
        self._client = client

    async def read(self, key: str) -> int | None:
        posts = await self._client.sorted_set(key, member=int).entries("post:", count=SHOWN)
        return sum(text is not None for _, text in posts) or None

    async def write(self, key: str, counter: int) -> bool:
        raise NotImplementedError("this load only reads")


async def read_with_celebrities(client: Client[bytes], users: int, seconds: float) -> float:
    """Returns how many feeds are read in a second, each together with the posts of some celebrities."""
    feeds, random = OurFeeds(client), Random(1)
    authors = [f"latest:{author}" for author in range(100)]

    async def load(keys: list[str]) -> dict[str, bytes]:
        return dict.fromkeys(keys, TEXT * SHOWN)

    async def read() -> int:
        latest = client.get_or_load_many(random.sample(authors, CELEBRITIES), load, ttl=10, stale=60)
        found = await asyncio.gather(feeds.read(random.randrange(users)), latest)
        assert (found[0], len(found[1])) == (SHOWN, CELEBRITIES)
        return 1

    return await rate(READERS, seconds, read)


async def stampede(addresses: Sequence[str]) -> tuple[int, float]:
    """Returns how often a missing value is loaded for all callers, and after how many seconds all have it."""
    loads = 0

    async def load(_: str) -> bytes:
        nonlocal loads
        loads += 1
        await asyncio.sleep(QUERY_SECONDS)
        return TEXT

    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(Client(addresses)) for _ in range(CLIENTS)]
        await asyncio.gather(*(client.get("post:0") for client in clients))
        began = time.perf_counter()
        calls = [client.get_or_load("post:new", load, ttl=60) for client in clients for _ in range(CALLERS)]
        assert set(await asyncio.gather(*calls)) == {TEXT}
        return loads, time.perf_counter() - began


async def rates(addresses: Sequence[str], users: int, seconds: float, rounds: int) -> dict[str, float]:
    """Returns what is done in a second: medians of rounds in which all take turns."""
    found: dict[str, list[float]] = defaultdict(list)
    near_cache = NearCache(max_bytes=64 << 20, prefixes=("latest:",))
    posts = count(POSTS)
    async with (
        Client(addresses, timeout=30) as client,
        Client(addresses, timeout=30, near_cache=near_cache) as near,
    ):
        await fill(OurFeeds(client), Network(users, Random(0)))
        for _ in range(rounds):
            figures = await measure(OurFeeds(client), Network(users, Random(2)), seconds, posts)
            figures["with celebrities"] = await read_with_celebrities(client, users, seconds)
            figures["with celebrities in a near cache"] = await read_with_celebrities(near, users, seconds)
            for name, figure in figures.items():
                found[name].append(figure)
    return {name: median(figures) for name, figures in found.items()}


async def kill_one(nodes: Nodes, users: int) -> dict[str, str]:
    """Kills a node while feeds are read. Returns what their readers notice."""

    async def kill() -> None:
        await asyncio.sleep(KILL_AFTER_SECONDS)
        await nodes.kill(0)
        await asyncio.sleep(WATCH_SECONDS)

    async with Client(nodes.addresses) as client:
        load = Load(
            WholeFeeds(client),
            [feed_of(user) for user in range(users)],
            rate=READS_A_SECOND,
            writes=0,
            in_flight=READS_A_SECOND,
            seed=1,
            counter=SHOWN,
        )
        seen = await load.during(kill())
    return {**figure_rows(seen), "feeds that lacked posts or texts": f"{seen.lost:,}"}


async def run(users: int, seconds: float, rounds: int, folder: Path) -> None:
    async with Nodes(folder) as nodes:
        await nodes.form(NODES)
        found = await rates(nodes.addresses, users, seconds, rounds)
        print("a second")
        for name, figure in found.items():
            print(f"  {name:34}{figure:10,.0f}")
        print(f"  a million deliveries take {1e6 / found['deliveries']:.0f} s", flush=True)
        loads, waited = await stampede(nodes.addresses)
        print(f"{CLIENTS * CALLERS:,} callers in {CLIENTS} clients want a new post")
        print(
            f"  loaded {loads} time(s), in {QUERY_SECONDS:.2f} s; all have it after {waited:.2f} s",
            flush=True,
        )
        print(f"a node is killed while {READS_A_SECOND} feeds are read a second")
        for name, text in (await kill_one(nodes, users)).items():
            print(f"  {name:34}{text:>10}")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--users", type=int, default=5_000)
    parser.add_argument("--seconds", type=float, default=2.0, help="for each rate")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with TemporaryDirectory() as folder:
        uvloop.run(run(options.users, options.seconds, options.rounds, Path(folder)))


if __name__ == "__main__":
    main()
