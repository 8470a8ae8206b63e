"""What grows with the number of nodes and of clients: near caches, invalidations and connections.

near    the nodes' CPU time at 1,000 writes a second, beside near caches that hold other keys (goal: 1.5)
hits    a near cache's hits beside ten unrelated tag invalidations a second (goal: 0.95)
tags    1,000 tag invalidations a second from many clients
prefix  invalidations of prefixes that match none of 300,000 keys: one at a time, and 50 that meet
reads   a hot key, and get_many of one and two keys, beside lone gets
worker  the connections of one client

Without a name: all. Nodes have TLS and rights unless --plain is given.
`fleet members` simulates up to 200 nodes instead, and has a --help of its own.
"""

import argparse
import asyncio
import itertools
import multiprocessing
import os
import resource
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import uvloop

from benchmarks.harness.production import (
    Ours,
    Setting,
    in_thread,
    make_credentials,
    measure,
    measure_idle,
    medians,
)
from cacheservice import Client, NearCache, SyncClient

RATE = 1_000
SECONDS = 3
ROUNDS = 3
INVALIDATORS = 50
CALLS_EACH = 20
"""Invalidations that each of these clients may have in flight, so that slow ones do not lower the rate."""


def sleep_until(moment: float) -> None:
    time.sleep(max(0.0, moment - time.monotonic()))


def copies_held(cache: Any, keys: list[str]) -> int:
    return sum(cache._copies.find(key) is not None for key in keys)


async def fill(cache: Client, keys: list[str]) -> None:
    async with asyncio.timeout(30):
        while copies_held(cache, keys) < len(keys):
            await cache.get_many(keys)


def hold(targets: list[str], options: dict[str, Any], pages: list[list[str]], parent: Connection) -> None:
    """Keeps each page in a near cache. Tells the parent when it does, and at its word the share left."""

    async def run() -> None:
        async with AsyncExitStack() as stack:
            caches = [
                Client(each, near_cache=NearCache(), **options)
                for each, _ in zip(itertools.cycle(targets), pages)
            ]
            for cache, page in zip(caches, pages, strict=True):
                await fill(await stack.enter_async_context(cache), page)
            parent.send(None)
            await asyncio.to_thread(parent.recv)
            parent.send(sum(map(copies_held, caches, pages)) / sum(map(len, pages)))

    uvloop.run(run())


def near(ours: Ours, arguments: argparse.Namespace) -> None:
    def percent() -> float:
        before, began = sum(ours.cpu_seconds()), time.monotonic()
        for number in range(RATE * SECONDS):
            sleep_until(began + number / RATE)
            writer.set(f"user:{number % 1_000}", ours.work.value)
        if (took := time.monotonic() - began) > 1.1 * SECONDS:
            print(f"  the writes of {SECONDS} s took {took:.1f} s")
        return 100 * (sum(ours.cpu_seconds()) - before) / SECONDS / len(ours.pids)

    pages = list(itertools.islice(ours.work.pages, arguments.clients))
    options, spawn = ours.options | {"routing": arguments.routing}, multiprocessing.get_context("spawn")
    pipe, theirs = spawn.Pipe()
    fleet = spawn.Process(target=hold, args=(ours.targets, options, pages, theirs), daemon=True)
    with SyncClient(ours.targets, **ours.options) as writer:
        before = [percent() for _ in range(ROUNDS - 1)]
        fleet.start()
        theirs.close()
        pipe.recv()
        beside = median(percent() for _ in range(ROUNDS))
        pipe.send(None)
        kept = pipe.recv()
        fleet.join()
        alone = median([*before, percent(), percent()])
    print(
        f"{RATE:,} writes a second: {alone:.1f} % of a core per node; {beside:.1f} % beside {len(pages)} "
        f"near caches, which keep {kept:.0%} of their copies; ratio {beside / alone:.2f}"
    )


async def hits(ours: Ours, arguments: argparse.Namespace) -> None:
    keys, tags = ours.work.keys[:1_000], (f"user:{number}" for number in itertools.count())

    async def hit_ratio(invalidate: Callable[[str], Awaitable[object]] | None) -> float:
        await fill(cache, keys)
        found, began = 0, time.monotonic()
        for number, key in enumerate(keys * SECONDS):
            await asyncio.sleep(began + number / len(keys) - time.monotonic())
            if invalidate and number % (len(keys) // 10) == 0:
                await invalidate(next(tags))
            found += copies_held(cache, [key])
            await cache.get(key)
        return found / len(keys) / SECONDS

    async with (
        Client(ours.targets, **ours.options) as other,
        Client(ours.targets, near_cache=NearCache(), routing=arguments.routing, **ours.options) as cache,
    ):
        await asyncio.gather(*(other.set(key, ours.work.value, tags=[key]) for key in keys))
        quiet = await hit_ratio(None)
        for name, client in (("another client", other), ("the same client", cache)):
            ratio = await hit_ratio(client.invalidate_tag) / quiet
            print(f"hits beside ten tag invalidations a second by {name}: ratio {ratio:.2f}")


async def tags(ours: Ours, _: argparse.Namespace) -> None:
    numbers = itertools.count()

    async def invalidate(cache: Client) -> int:
        done = 0
        while time.monotonic() < began + SECONDS and (number := next(numbers)) < RATE * SECONDS:
            await asyncio.sleep(began + number / RATE - time.monotonic())
            await cache.invalidate_tag(f"user:{number}")
            done += 1
        return done

    async with AsyncExitStack() as stack:
        caches = [
            await stack.enter_async_context(Client(target, routing="proxy", **ours.options))
            for target in itertools.islice(itertools.cycle(ours.targets), INVALIDATORS)
        ]
        for cache in caches:
            await cache.invalidate_tag("user:first")
        before, began = sum(ours.cpu_seconds()), time.monotonic()
        count = sum(await asyncio.gather(*map(invalidate, caches * CALLS_EACH)))
        took = time.monotonic() - began
        spent = (sum(ours.cpu_seconds()) - before - ours.idle_cores * took) / len(ours.pids)
    print(
        f"{count / took:,.0f} of {RATE:,} tag invalidations a second from {len(caches)} clients: each of "
        f"{len(ours.pids)} nodes takes {spent / took:.1%} of a core, and {1e6 * spent / count:.0f} µs for one"
    )


async def prefix(ours: Ours, _: argparse.Namespace) -> None:
    prefixes = (f"user:{number}:" for number in itertools.count())

    async def cost_ms(together: int) -> float:
        before = sum(ours.cpu_seconds())
        await asyncio.gather(*map(cache.invalidate_prefix, itertools.islice(prefixes, together)))
        return 1e3 * (sum(ours.cpu_seconds()) - before) / together / len(ours.pids)

    async with Client(ours.targets, **ours.options) as cache:
        for page in range(300):
            await cache.set_many({f"user:p{page}:{number}": b"v" for number in range(1_000)})
        rounds = [(await cost_ms(1), await cost_ms(INVALIDATORS)) for _ in range(ROUNDS)]
    alone, met = map(median, zip(*rounds, strict=True))
    print(
        f"a prefix costs each node {alone:.1f} ms alone, {met:.1f} ms among others; ratio {met / alone:.2f}"
    )


def reads(ours: Ours, _: argparse.Namespace) -> None:
    keys = itertools.cycle(ours.work.keys)
    with SyncClient(ours.targets, **ours.options) as cache:
        calls: dict[str, tuple[int, Callable[[], object]]] = {
            "get": (1, lambda: cache.get(next(keys))),
            "get of a hot key": (1, lambda: cache.get(ours.work.keys[0])),
            "get_many of 1 key": (1, lambda: cache.get_many([next(keys)])),
            "get_many of 2 keys": (2, lambda: cache.get_many([next(keys), next(keys)])),
        }
        rounds = [
            {name: measure(ours, in_thread(call), 1) for name, (_, call) in calls.items()}
            for _ in range(ROUNDS)
        ]
    for name, (count, _call) in calls.items():
        cost = medians([each[name] for each in rounds])
        ratio = median(each[name]["total"] / each["get"]["total"] / count for each in rounds)
        print(f"{name}: nodes {cost['servers']:.0f} µs, client {cost['client']:.0f} µs; {ratio:.2f} of gets")


def connections() -> int:
    """Returns the number of this process's TCP connections."""
    rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
    established, count = {f"socket:[{row[9]}]" for row in rows if row[3] == "01"}, 0
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            count += os.readlink(link) in established
    return count


def worker(ours: Ours, _: argparse.Namespace) -> None:
    def load(_: str) -> bytes:
        time.sleep(0.8)  # Long enough for a renewal of the lease.
        return ours.work.value

    for name, near_cache in (("a SyncClient", None), ("one with a near cache", NearCache())):
        before = connections()
        with SyncClient(ours.targets[0], near_cache=near_cache, **ours.options) as cache:
            counts = []
            for keys in (ours.work.keys[:1], ours.work.keys[:300]):
                cache.get_many(keys)
                time.sleep(0.5)
                counts.append(connections() - before)
            cache.get_or_load(next(ours.work.new_keys), load)
            print(
                f"connections of {name}: {counts[0]} after one key, {counts[1]} after "
                f"300, {connections() - before} after a slow load"
            )


PARTS: dict[str, Callable[[Ours, argparse.Namespace], Any]] = {
    part.__name__: part for part in (near, hits, tags, reads, worker, prefix)
}


def main() -> None:
    if sys.argv[1:2] == ["members"]:
        os.execv(sys.executable, [sys.executable, "-m", "tests.simulation.measure_fleet", *sys.argv[2:]])
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="part")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--clients", type=int, default=500, help="with a near cache")
    parser.add_argument("--routing", choices=("direct", "proxy"), default="direct", help="of these clients")
    parser.add_argument("--plain", action="store_true")
    parser.add_argument("--port", type=int, default=23300, help="the first of 150 ports")
    arguments = parser.parse_args()
    if not set(arguments.parts) <= set(PARTS):
        parser.error(f"the parts are: {', '.join(PARTS)}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    setting = Setting(
        2048, zipf=True, nodes=arguments.nodes, tls=not arguments.plain, rules=not arguments.plain
    )
    with TemporaryDirectory() as folder, Ours(setting, Path(folder), arguments.port) as ours:
        make_credentials(Path(folder))
        ours.start()
        ours.wait()
        ours.fill()
        measure_idle([ours], SECONDS)
        for name in arguments.parts or PARTS:
            if coroutine := PARTS[name](ours, arguments):
                uvloop.run(coroutine)


if __name__ == "__main__":
    main()
