"""An accident in one region, under steady writes, does not empty another."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import count, permutations

import pytest

from cacheservice.client.keys.tenants import Scope
from cacheservice.errors import ResourceExhausted
from cacheservice.node.invalidation import older_nodes
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import Set, Touch
from cacheservice.node.regions.messages import RegionsConfig
from cacheservice.node.regions.modes import RegionMode, with_mode
from cacheservice.node.regions.older_regions import ASK_EVERY_MS
from cacheservice.node.tombstones.tombstones import RangeKind
from tests.simulation.pages import KEYS, hits, write
from tests.simulation.regions.history import History
from tests.simulation.regions.region import Region
from tests.simulation.virtual_time import run
from tests.simulation.world import SimNode

pytestmark = pytest.mark.slow


async def keep_writing(host: SimNode) -> None:
    for number in count():
        host.spawn(host.serve(Set(f"page:{host.node_id}:{number % 20}", b"1"), 1_000))
        await asyncio.sleep(0.05)


async def in_two_regions(mode: RegionMode, story: Callable[[Region, Region], Awaitable[None]]) -> None:
    namespaces = Namespaces(by_name={"page": with_mode(NamespacePolicy(), mode)})
    regions: dict[str, Region] = {}
    for seed, (name, peer, size) in enumerate((("eu", "us", 3), ("us", "eu", 1))):
        config = RegionsConfig(name, (peer,), 1 << 20, lingering_bytes=1 << 20, backup_bytes=1 << 20)
        regions[name] = Region(seed, config, regions, History(0), namespaces=namespaces)
        for number in range(size):
            regions[name].start(f"n{number + 1}")
    try:
        await story(*regions.values())
        assert not any(region.bugs for region in regions.values())
    finally:
        for region in regions.values():
            region.stop()


@pytest.mark.parametrize("accident", ["two vanish", "switch fails"])
def test_the_other_region_keeps_its_entries(accident: str) -> None:
    async def story(eu: Region, us: Region) -> None:
        await asyncio.gather(eu.until_whole(30), us.until_whole(30))
        await asyncio.sleep(6)
        await write(us, KEYS)
        for host in eu.nodes.values():
            host.spawn(keep_writing(host))
        await asyncio.sleep(2)
        if accident == "two vanish":
            for node_id in ("n2", "n3"):
                eu.network.hung.add(eu.nodes[node_id].address)
                eu.kill(node_id, loses_power=True)
        else:
            eu.network.cut.update(permutations((host.address for host in eu.nodes.values()), 2))
        await asyncio.sleep(22)
        assert all(host.node.ownership.is_serving() for host in eu.nodes.values())
        eu.network.cut.clear()
        for node_id in sorted({"n2", "n3"} - eu.nodes.keys()):
            eu.start(node_id)
        await eu.until_whole(60)
        await asyncio.sleep(5)
        assert len(await hits(us)) == len(KEYS)

    run(in_two_regions(RegionMode.INVALIDATE, story))


def test_a_key_that_is_touched_all_the_time_keeps_its_value_in_the_other_region() -> None:
    async def story(eu: Region, us: Region) -> None:
        await asyncio.gather(eu.until_whole(30), us.until_whole(30))
        await asyncio.sleep(6)
        host, value, seen = eu.nodes["n1"], bytes(2_000), set()
        await host.serve(Set("page:1", value), 1_000)
        for _ in range(600):
            host.spawn(host.serve(Touch("page:1", 60_000), 1_000))
            await asyncio.sleep(0.001)
            if (copy := us.nodes["n1"].node.shard.change("page:1")) and copy.entry:
                seen.add(copy.entry.value)
        assert seen == {value}

    run(in_two_regions(RegionMode.COPY, story))


def test_a_region_with_older_nodes_gets_no_more_removed_tenants_than_it_can_hold(monkeypatch):
    async def story(eu, us):
        async def remove(tenant):
            host = eu.nodes[f"n{tenant % 3 + 1}"]
            await host.spawn(
                host.node.invalidations.invalidate(RangeKind.PREFIX, Scope(tenant).everything(), 4_000)
            )

        await asyncio.gather(eu.until_whole(30), us.until_whole(30))
        await asyncio.sleep(6)
        await write(us, keys := [Scope(each).key("page:1") for each in range(8)])
        far, view = us.nodes["n1"].node, us.nodes["n1"].node.peers.view
        far.set_view(replace(view, protocols={"n1": older_nodes.TENANT_PROTOCOL - 1}))
        for tenant in range(3):
            await remove(tenant)
        with pytest.raises(ResourceExhausted, match="the version of region us"):
            await remove(3)
        far.set_view(view)
        await asyncio.sleep(ASK_EVERY_MS / 1_000)
        await asyncio.gather(*map(remove, range(3, 7)))
        await asyncio.sleep(2)
        assert list(far.shard.store) == keys[7:]

    monkeypatch.setattr(older_nodes, "MAX_TENANTS", 3)
    run(in_two_regions(RegionMode.INVALIDATE, story))
