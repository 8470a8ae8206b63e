"""Read-through with a near cache or from the nearest replica, as docs/operations/monitoring.md recommends."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest

from cacheservice import Client, NearCache
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.node.near_cache.copies import REFRESH_LOADS, read_copy
from cacheservice.node.operations import Get
from cacheservice.ring import Ring, RingMember
from cacheservice.testing import LocalCluster
from cacheservice.v1.admin_pb2 import StatsRequest
from tests.unit.contracts.clients import Clients
from tests.unit.server.internals import node_of

RING = Ring([RingMember("n1", "a"), RingMember("n2", "b"), RingMember("n3", "c")])
KEY, STRICT = (
    next(key for number in range(99) if RING.owners(key := f"{name}:{number}", 2) == ("n1", "n2"))
    for name in ("hot", "strict")
)
NEAREST: dict[str, Any] = {"zone": "b", "read_preference": "nearest"}
NEAR: dict[str, Any] = {"near_cache": NearCache()}
NO_NODE, PRIMARY, REPLICA = [0, 0], [1, 0], [0, 1]


class Zones:
    """The keys' primary and their replica, which is the clients' target."""

    def __init__(self, cluster: LocalCluster, other: Client, clients: Clients) -> None:
        self.cluster, self.clients, self.other = cluster, clients, other
        self.nodes = [other.nodes.at(address) for address in cluster.addresses]

    async def reader(self, is_batch: bool, loaded: Any, key: str = KEY, **options: Any) -> Any:
        call = await self.clients.open(**options)
        loader = self.clients.loader(lambda _: {key: loaded} if is_batch else loaded)

        async def read() -> Any:
            if is_batch:
                return (await call("get_or_load_many", [key], loader, ttl=600, absent_ttl=600)).get(key)
            return await call("get_or_load", key, loader, ttl=600, absent_ttl=600)

        return read

    async def served(self, read: Callable[[], Awaitable[Any]]) -> tuple[Any, list[int]]:
        """Returns the read's result, and how often each node has looked for an entry."""

        async def lookups() -> list[int]:
            stats = [await node.admin.Stats(StatsRequest()) for node in self.nodes]
            return [each.hits + each.misses for each in stats]

        before, value = await lookups(), await read()
        return value, [after - was for after, was in zip(await lookups(), before, strict=True)]

    async def until_served(self, read: Callable[[], Awaitable[Any]], value: Any, by: list[int]) -> None:
        async with asyncio.timeout(20):
            while await self.served(read) != (value, by):
                pass


@pytest.fixture(params=["Client", "SyncClient"])
async def zones(stack: AsyncExitStack, request: pytest.FixtureRequest) -> Zones:
    namespaces = {"strict": {"consistency": "strict"}}
    cluster = await stack.enter_async_context(LocalCluster(0, namespaces=namespaces))
    await cluster.add("n1", zone="a")
    replica = await cluster.add("n2", zone="b")
    await cluster.wait_converged()
    other = await stack.enter_async_context(Client(cluster.addresses, timeout=20))
    return Zones(cluster, other, Clients(request.param, stack, replica))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "by"),
    [
        (NEAR | NEAREST | {"routing": "proxy"}, NO_NODE),
        (NEAREST, REPLICA),
        (NEAREST | {"near_cache": NearCache(prefixes=("other:",))}, REPLICA),
    ],
    ids=["near cache through a proxy", "nearest", "nearest beside a near cache"],
)
async def test_hits_spare_the_primary_and_are_refreshed_early(
    zones: Zones, options: dict[str, Any], by: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    for is_batch in (False, True):
        await zones.nodes[0].driver.Set(pb.SetRequest(key=KEY, value=b"1", ttl_seconds=900, load_seconds=50))
        read = await zones.reader(is_batch, 2, **options)
        await zones.until_served(read, 1, by)
        with monkeypatch.context() as patch:  # The draw is due, but that of the primary is not.
            patch.setattr("cacheservice.client.near_cache.copies._random", first_time(0.0, 1.0))
            if by == REPLICA:
                patch.setattr(node_of(zones.cluster.servers["n2"]).shard.random, "random", lambda: 1 - 1e-15)
            assert await zones.served(read) == (2, PRIMARY)
        await zones.until_served(read, 2, by)


@pytest.mark.parametrize("is_batch", [False, True])
async def test_a_copy_ends_in_time_for_an_early_refresh(zones: Zones, is_batch: bool) -> None:
    await zones.nodes[0].driver.Set(pb.SetRequest(key=KEY, value=b"1", ttl_seconds=900, load_seconds=1))
    await zones.until_served(await zones.reader(is_batch, 2, **NEAR), 1, NO_NODE)
    shard = node_of(zones.cluster.servers["n1"]).shard
    now = shard.clock.now_ms()
    policy = shard.namespaces.of(KEY)
    copy = read_copy(shard, Get(KEY), policy, now)
    assert copy.keep_ms == pytest.approx(copy.result.ttl_ms - REFRESH_LOADS * 1_000, abs=100)
    assert read_copy(shard, Get(KEY), policy, now + copy.keep_ms) is None


def first_time(first: object, later: object) -> Callable[..., object]:
    results = iter([first])
    return lambda *_: next(results, later)


@pytest.mark.parametrize(("options", "by"), [(NEAR, NO_NODE), (NEAREST, REPLICA)], ids=["near", "nearest"])
async def test_an_absence_spares_the_primary_until_it_ends(
    zones: Zones, options: dict[str, Any], by: list[int]
) -> None:
    reads = [await zones.reader(is_batch, None, **options) for is_batch in (False, True)]
    for read in reads:
        await zones.until_served(read, None, by)
    call = await zones.clients.open(**options)
    await zones.until_served(lambda: call("get", KEY, "default"), "default", by)
    assert await zones.served(lambda: call("get_many", [KEY])) == ({}, by)
    await zones.other.set(KEY, b"1")
    for read in reads:
        await zones.until_served(read, 1, by)


async def test_an_empty_collection_is_kept_until_it_is_written(zones: Zones) -> None:
    group, loader = (
        (await zones.clients.open(**NEAR))("unsorted_set", KEY),
        zones.clients.loader(lambda _: []),
    )
    await zones.until_served(lambda: group.get_or_load(loader, ttl=600), set(), NO_NODE)
    await zones.other.unsorted_set(KEY).add("a")
    await zones.until_served(lambda: group.get_or_load(loader, ttl=600), {"a"}, NO_NODE)


@pytest.mark.slow
async def test_the_primary_serves_misses_and_strict_keys(zones: Zones) -> None:
    assert await zones.served(await zones.reader(False, 1, **NEAREST)) == (1, PRIMARY)
    assert await zones.other.get(KEY) == b"1"
    await zones.cluster.add("n3", zone="c")
    await zones.cluster.wait_converged()
    await zones.other.set(STRICT, b"1")
    assert await zones.served(await zones.reader(False, 2, STRICT, **NEAREST)) == (1, PRIMARY)


@pytest.mark.parametrize("zones", ["Client"], indirect=True)
async def test_the_primary_serves_loaders(zones: Zones) -> None:
    read = await zones.reader(False, 1, **NEAREST)
    await zones.until_served(read, 1, REPLICA)

    async def load(_: str) -> bytes:
        assert await zones.served(read) == (1, PRIMARY)
        return b""

    await zones.other.get_or_load("outer", load)
