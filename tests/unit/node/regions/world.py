"""Regions of real nodes in virtual time."""

import asyncio
from collections.abc import Iterable
from typing import Self

from cacheservice.errors import CacheServiceError
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import TO_LOAD, Operation, Result, Set
from cacheservice.node.regions.messages import PeerStatus, RegionsConfig, Request, Response
from cacheservice.node.regions.modes import RegionMode, with_mode
from cacheservice.node.regions.regions import regions_of
from cacheservice.server.codecs import regions as codec
from cacheservice.server.codecs.decode import Bounds
from tests.unit.node.nodes import Cluster

COPY = with_mode(NamespacePolicy(), RegionMode.COPY)
INVALIDATE = with_mode(NamespacePolicy(), RegionMode.INVALIDATE)
NAMESPACES = Namespaces(by_name={"c": COPY, "i": INVALIDATE, "@db1": COPY})
BOUNDS = Bounds(1_000, 2)


class World:
    def __init__(self, names: Iterable[str] = ("eu", "us"), queue_bytes: int = 1 << 20) -> None:
        self.clusters: dict[str, Cluster] = {}
        self.cut: set[str] = set()
        """Cut links, as "eu-us"."""
        self.requests: list[Request] = []
        self._names, self._queue_bytes = list(names), queue_bytes

    async def start(self) -> Self:
        for name in self._names:
            await self.add(name)
        await self.quiet()
        return self

    async def add(self, name: str, namespaces: Namespaces = NAMESPACES) -> None:
        config = RegionsConfig(name, tuple(each for each in self._names if each != name), self._queue_bytes)
        cluster = self.clusters[name] = Cluster(namespaces=namespaces)
        cluster.region = config, self
        await cluster.start("n1", "n2")

    async def call(self, region: str, request: Request, *, timeout_ms: int) -> Response:
        if region not in self.clusters or "-".join(sorted((region, request.region))) in self.cut:
            raise PeerUnreachable(region, "cut", maybe_executed=False)
        self.requests.append(request)
        now, nodes = self.clusters[region].clock.now_ms, self.clusters[region].nodes
        sent = codec.request_to_proto(request, now())
        await asyncio.sleep(0.08)
        regions = regions_of(list(nodes.values())[len(self.requests) % len(nodes)])
        assert regions is not None
        try:
            response = await regions.handle(codec.request_from_proto(sent, now(), BOUNDS), timeout_ms)
        except CacheServiceError as error:
            raise PeerUnreachable(region, error.message, maybe_executed=True) from None
        returned = codec.response_to_proto(response, now())
        await asyncio.sleep(0.08)
        return codec.response_from_proto(returned, now(), BOUNDS)

    def statuses(self) -> list[PeerStatus]:
        nodes = [node for cluster in self.clusters.values() for node in cluster.nodes.values()]
        return [status for node in nodes if (regions := regions_of(node)) for status in regions.status()]

    async def quiet(self) -> None:
        """Heals all links, and waits until nothing is left to send."""
        self.cut.clear()
        async with asyncio.timeout(60):
            while any(each.records or each.has_gap or each.is_warming for each in self.statuses()):
                await asyncio.sleep(0.25)

    async def do(self, region: str, *operations: Operation) -> list[Result]:
        return await self.clusters[region].execute(min(self.clusters[region].nodes), *operations)

    async def load(self, region: str, key: str, value: bytes) -> None:
        lease = (await self.clusters[region].read("n1", key, lease=TO_LOAD)).lease
        assert lease is not None
        await self.do(region, Set(key, value, lease_token=lease.token))

    async def values(self, *keys: str) -> list[bytes | None]:
        """Returns the values in the first region, then those in the second, and so on."""
        clusters = self.clusters.values()
        return [value for each in clusters for value in await each.values(min(each.nodes), keys)]
