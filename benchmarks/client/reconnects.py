"""How soon each method of the client works again after a fault of the network. The goal is 2 seconds.

    python -m benchmarks reconnects

Each method has a client of its own, with the default timeout, and a load balancer as its only target. It is
called again and again from the moment of the fault, until a call succeeds. The faults:

- moved: all nodes are gone, and the balancer leads to new ones at other addresses.
- swallowed: the open connections lose all that is sent, as if a firewall had forgotten them. New ones work.
- cut: the balancer cuts the connection in the midst of the next call.

Exits with 1 if a method misses the goal.
"""

from __future__ import annotations

import asyncio
import math
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from typing import NamedTuple

from benchmarks.harness import servers
from cacheservice.client import Client
from cacheservice.client.client import Routing
from cacheservice.client.commands import MAX_ON_STREAM
from cacheservice.errors import CacheServiceError
from cacheservice.testing import wait_until
from cacheservice.testing.relay import Relay
from cacheservice.util.address import split_address

GOAL_SECONDS = 2.0
GIVE_UP_SECONDS = 10.0
PAUSE_SECONDS = 0.02
"""After a call that has failed."""
NODES = 2
PREFIX = "reconnects:"
"""Is in every request, so that the balancer can tell calls from the rest."""

Method = Callable[[Client, str], Awaitable[object]]


async def scan(cache: Client, key: str) -> object:
    return [entry async for entry in cache.scan(key)]


async def subscribe(cache: Client, key: str) -> None:
    async with cache.subscribe(key):
        pass


METHODS: dict[str, Method] = {
    "get": lambda cache, key: cache.get(key),
    "get_many": lambda cache, key: cache.get_many([f"{key}:{number}" for number in range(10)]),
    "lookup": lambda cache, key: cache.lookup(key),
    "set": lambda cache, key: cache.set(key, b"v"),
    "set, large": lambda cache, key: cache.set(key, bytes(MAX_ON_STREAM + 1)),
    "set, if_absent": lambda cache, key: cache.set(key, b"v", if_absent=True),
    "delete": lambda cache, key: cache.delete(key),
    "incr": lambda cache, key: cache.incr(key),
    "sorted_set.add": lambda cache, key: cache.sorted_set(key).add({"ada": 1}),
    "invalidate_tag": lambda cache, key: cache.invalidate_tag(key),
    "scan": scan,
    "publish": lambda cache, key: cache.publish(key, b"v"),
    "subscribe": subscribe,
}


class Recovery(NamedTuple):
    seconds: float
    """Until a call succeeded; infinite if none did."""
    failed: int
    """Number of calls before it."""

    @property
    def passes(self) -> bool:
        return self.seconds <= GOAL_SECONDS

    def __str__(self) -> str:
        return f"{self.seconds:.2f} s ({self.failed}) {'PASS' if self.passes else 'FAIL'}"


class Caller(NamedTuple):
    name: str
    cache: Client
    balancer: Relay

    async def until_it_works(self) -> Recovery:
        began, failed = time.monotonic(), 0
        while time.monotonic() - began < GIVE_UP_SECONDS:
            try:
                await METHODS[self.name](self.cache, PREFIX + self.name)
            except CacheServiceError:
                failed += 1
                await asyncio.sleep(PAUSE_SECONDS)
            else:
                return Recovery(time.monotonic() - began, failed)
        return Recovery(math.inf, failed)


async def recoveries(callers: Sequence[Caller]) -> list[Recovery]:
    return await asyncio.gather(*(caller.until_it_works() for caller in callers))


@asynccontextmanager
async def connected(address: str, routing: Routing) -> AsyncIterator[list[Caller]]:
    """A caller for each method, whose connections are open."""
    async with AsyncExitStack() as stack:
        callers = []
        for name in METHODS:
            balancer = await Relay.start(split_address(address)[1], stack)
            cache = await stack.enter_async_context(Client(f"127.0.0.1:{balancer.port}", routing=routing))
            callers.append(Caller(name, cache, balancer))
        await recoveries(callers)
        if routing == "direct":
            await asyncio.to_thread(
                wait_until,
                lambda: all(len(each.cache.nodes.addresses) > NODES for each in callers),
                "all clients know the nodes",
            )
        if not all(math.isfinite(each.seconds) for each in await recoveries(callers)):
            raise RuntimeError("calls fail before any fault")
        yield callers


async def moved(old: str, new: str, stop_old: Callable[[], object]) -> list[Recovery]:
    async with connected(old, "direct") as callers:
        for caller in callers:
            caller.balancer.to = split_address(new)[1]
        stop_old()  # It blocks, so the clients have had no time to notice.
        return await recoveries(callers)


async def swallowed(address: str) -> list[Recovery]:
    async with connected(address, "proxy") as callers:
        for caller in callers:
            caller.balancer.forget()
        return await recoveries(callers)


async def cut(address: str) -> list[Recovery]:
    async with connected(address, "proxy") as callers:
        for caller in callers:
            caller.balancer.cuts, caller.balancer.cuts_at = 1, PREFIX.encode()
        return await recoveries(callers)


def main() -> None:
    with servers.cacheservice(NODES) as new, ExitStack() as old_nodes:
        old = old_nodes.enter_context(servers.cacheservice(NODES))
        columns = {
            "moved": asyncio.run(moved(old[0], new[0], old_nodes.close)),
            "swallowed": asyncio.run(swallowed(new[0])),
            "cut": asyncio.run(cut(new[0])),
        }
    print("Seconds until a call succeeds (calls that failed before it)")
    print(" " * 16 + "".join(f"{fault:>20}" for fault in columns))
    for name, *row in zip(METHODS, *columns.values(), strict=True):
        print(f"{name:16}" + "".join(f"{each!s:>20}" for each in row))
    sys.exit(not all(each.passes for column in columns.values() for each in column))


if __name__ == "__main__":
    main()
