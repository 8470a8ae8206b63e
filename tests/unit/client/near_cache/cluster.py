"""In-process nodes, and clients with a near cache."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from itertools import count
from typing import Any, Literal

from cacheservice.client import Client, NearCache, SyncClient
from cacheservice.server.app import NodeServer
from cacheservice.testing import LocalCluster
from cacheservice.v1.admin_pb2 import StatsRequest

DEADLINE_SECONDS = 20
_numbers = count()
Routing = Literal["direct", "proxy"]


class Cluster:
    """Real nodes in this process, and clients of them."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self._stack = stack
        self.servers: dict[str, NodeServer] = {}

    async def start(self, *names: str) -> None:
        local = await self._stack.enter_async_context(LocalCluster(0))
        for name in names:
            await local.add(name, seeds=tuple(map(self.address, self.servers)), zone=name)
            self.servers[name] = local.servers[name]
        nodes = [server._node.ownership for server in self.servers.values()]
        await until(lambda: all(each.is_stable and each.term == nodes[0].term for each in nodes))

    def address(self, name: str) -> str:
        return f"127.0.0.1:{self.servers[name].port}"

    async def client(self, **options: Any) -> Client:
        return await self._stack.enter_async_context(Client(self.address("n1"), timeout=10, **options))

    async def near(self, routing: Routing = "direct", **options: Any) -> Client:
        """A client with a near cache that hears all nodes."""
        near_cache = NearCache(prefixes=("near:",))
        cache = await self.client(routing=routing, near_cache=near_cache, **options)
        await hears(cache)
        return cache

    async def asked(self, cache: Client) -> int:
        """How often nodes have looked for an entry."""
        stats = [
            await cache.nodes.at(self.address(name)).admin.Stats(StatsRequest()) for name in self.servers
        ]
        return sum(answer.hits + answer.misses for answer in stats)


def copies_of(cache: Client) -> Any:
    return cache._copies


def tracked_store(cache: Client) -> Any:
    assert cache._tracked is not None
    return cache._tracked.store


@contextmanager
def only_in_this_thread(cache: SyncClient) -> Iterator[None]:
    """Makes each call fail that would go to the client's background thread."""
    cache._run = None
    try:
        yield
    finally:
        del cache._run


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(DEADLINE_SECONDS):
        while not condition():
            await asyncio.sleep(0.01)


async def hears(cache: Client) -> None:
    async with asyncio.timeout(DEADLINE_SECONDS):
        while not (cache.placement or (cache._tracked and tracked_store(cache).live_until)):
            await cache.get(f"near:none{next(_numbers)}")
