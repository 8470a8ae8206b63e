"""A social network's feeds on one node beside a redis-server, each with its Python client.

    python -m benchmarks feed [--users 100000] [--seconds 5] [--rounds 3]

Everybody follows 500 others, a few of whom nearly everybody follows. A post is written to the feed of each
follower, which is a sorted set. Readers get the 20 newest posts with their texts.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack
from itertools import accumulate, count
from operator import truediv
from random import Random
from statistics import median

import redis.asyncio
import uvloop

from benchmarks.demos.feed_clients import SHOWN, Feeds, FeedsInRedis, OurFeeds
from benchmarks.harness import servers as peer_servers
from cacheservice import Client

FOLLOWED = 500
"""Number of users whom each one follows."""
SKEW = 0.8
"""Exponent of the power law by which some are followed more than others."""
POSTS = 200_000
FIRST_POSTS = 50
"""Number of posts that each feed has at first."""
TEXT = b"It was seen by many, and some have even read it to the end. " * 3
READERS, AUTHORS = 100, 10
GOAL = 3.0
"""Least ratio of feeds that are read in a second."""


class Network:
    """Who writes, and who reads it. Drawn anew for each post, which makes no difference to the load."""

    def __init__(self, users: int, random: Random) -> None:
        self.users = users
        self._random = random
        weights = [rank**-SKEW for rank in range(1, users + 1)]
        total = sum(weights)
        self._share = [weight / total for weight in weights]
        self._bounds = list(accumulate(self._share))

    def posts(self) -> list[int]:
        """Returns some posts of those whom a user follows."""
        authors = self._random.choices(range(self.users), cum_weights=self._bounds, k=FIRST_POSTS)
        return [(author + self.users * self._random.randrange(POSTS)) % POSTS for author in authors]

    def followers(self) -> list[int]:
        """Returns those of some author."""
        expected = self._share[self._random.randrange(self.users)] * self.users * FOLLOWED
        return self._random.sample(range(self.users), min(self.users, round(expected)))


async def fill(feeds: Feeds, network: Network) -> None:
    for first in range(0, POSTS, 1_000):
        await feeds.publish(dict.fromkeys(range(first, first + 1_000), TEXT))
    for first in range(0, network.users, 200):
        await feeds.fill({user: network.posts() for user in range(first, min(network.users, first + 200))})


async def rate(callers: int, seconds: float, work: Callable[[], Awaitable[int]]) -> float:
    """Returns what the callers have done in a second."""
    began = time.perf_counter()

    async def repeat() -> int:
        done = 0
        while time.perf_counter() < began + seconds:
            done += await work()
        return done

    done = sum(await asyncio.gather(*(repeat() for _ in range(callers))))
    return done / (time.perf_counter() - began)


async def measure(feeds: Feeds, network: Network, seconds: float, posts: Iterator[int]) -> dict[str, float]:
    random = Random(1)

    async def read() -> int:
        assert await feeds.read(random.randrange(network.users)) == SHOWN
        return 1

    async def write() -> int:
        followers, post = network.followers(), next(posts)
        await feeds.publish({post: TEXT})
        await feeds.deliver(post, followers)
        return len(followers)

    return {
        "feeds read": await rate(READERS, seconds, read),
        "deliveries": await rate(AUTHORS, seconds, write),
    }


async def run(users: int, seconds: float, rounds: int) -> None:
    with ExitStack() as servers:
        [ours] = servers.enter_context(peer_servers.cacheservice(max_memory="8GiB"))
        host, _, port = servers.enter_context(peer_servers.redis()).rpartition(":")
        async with AsyncExitStack() as stack:
            client = await stack.enter_async_context(Client(ours, timeout=30))
            peer = await stack.enter_async_context(redis.asyncio.Redis(host=host, port=int(port)))
            in_redis = FeedsInRedis(peer, in_one_command=False)
            systems: dict[str, Feeds] = {
                "cacheservice": OurFeeds(client),
                "Redis": in_redis,
                "Redis, by SORT": FeedsInRedis(peer, in_one_command=True),
            }
            for name in ("cacheservice", "Redis"):
                began = time.perf_counter()
                await fill(systems[name], Network(users, Random(0)))
                print(f"{name}: {users:,} feeds filled in {time.perf_counter() - began:.0f} s", flush=True)
            found: dict[str, list[dict[str, float]]] = {name: [] for name in systems}
            posts = count(POSTS)
            for _ in range(rounds):
                for name, feeds in systems.items():
                    found[name].append(await measure(feeds, Network(users, Random(2)), seconds, posts))
    print_rates(found)


def print_rates(found: dict[str, list[dict[str, float]]]) -> None:
    """`found`: the figures of each round, by system."""
    for row in ("feeds read", "deliveries"):
        print(f"{row} a second")
        rates = {name: [figures[row] for figures in rounds] for name, rounds in found.items()}
        for name, theirs in rates.items():
            ratio = median(map(truediv, rates["cacheservice"], theirs))
            verdict = ""
            if row == "feeds read" and name != "cacheservice":
                verdict = f"  {'PASS' if ratio >= GOAL else 'FAIL'} (goal {GOAL})"
            print(f"  {name:15}{median(theirs):10,.0f}  ours: {ratio:.2f} times{verdict}")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--users", type=int, default=100_000)
    parser.add_argument("--seconds", type=float, default=5.0, help="for each figure")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    uvloop.run(run(options.users, options.seconds, options.rounds))


if __name__ == "__main__":
    main()
