"""Nodes that start while others are out of reach; see node/cluster/joining.py."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from cacheservice.node.operations import Get, Set
from tests.simulation.test_partitions import call, heal, isolate, key_of, simulate
from tests.simulation.test_repair import STRICT
from tests.simulation.world import World

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("loses_starters", [False, True])
@pytest.mark.parametrize(
    ("nodes", "crashed", "cut_off", "starters", "rejects"),
    [
        pytest.param(3, "", "n2 n3", "n4", False, id="newcomer beside a minority"),
        pytest.param(3, "", "n2 n3", "n4", True, id="the same behind a firewall"),
        pytest.param(2, "", "n2", "n3", False, id="newcomer beside a half"),
        pytest.param(3, "n2 n3", "n1", "n2 n3", False, id="crashed majority"),
        pytest.param(2, "n2", "n1", "n2", False, id="crashed half"),
    ],
)
def test_no_value_returns_if_nodes_start_behind_a_partition_and_a_side_is_lost(
    nodes: int, crashed: str, cut_off: str, starters: str, rejects: bool, loses_starters: bool
) -> None:
    async def story(world: World) -> None:
        for node_id in crashed.split():
            world.crash(node_id)
        await asyncio.sleep(1)
        far = [world.nodes[node_id].address for node_id in cut_off.split()]
        world.network.rejects = rejects
        world.network.part(far, [each for each in world.addresses(spare=2) if each not in far])
        for node_id in starters.split():
            world.start(node_id)
        await asyncio.sleep(20)
        near = sorted(world.nodes.keys() - cut_off.split())
        kept, lost = (cut_off.split(), near) if loses_starters else (near, cut_off.split())
        latest = b""
        for side, value in ((kept, b"old"), (lost, b"new")):
            with suppress(TimeoutError):
                await asyncio.wait_for(call(world, side[0], Set("key", value)), 3)
                latest = value
        assert latest
        for node_id in lost:
            world.crash(node_id)
        await heal(world)
        for node_id in lost:
            world.start(node_id)
        await world.until_whole(30)
        assert (await call(world, kept[0], Get("key"))).value in (latest, b"", None)

    simulate(nodes, story)


@pytest.mark.parametrize("replacements", ["n2 n3", "n4 n5"])
def test_replacements_enter_once_the_seeds_no_longer_name_the_lost_machines(replacements: str) -> None:
    async def story(world: World) -> None:
        for node_id in ("n2", "n3"):
            world.network.hung.add(world.nodes[node_id].address)
        await asyncio.sleep(10)
        for node_id in ("n2", "n3"):
            world.crash(node_id)
        for node_id in replacements.split():
            world.start(node_id)
        await world.until_whole(30)

    simulate(3, story)


@pytest.mark.parametrize("nodes", [2, 3])
def test_a_node_joins_beside_a_silent_seed_that_is_outvoted_or_forgotten(nodes: int) -> None:
    async def story(world: World) -> None:
        key, first = key_of(world, "n1", "n2"), world.nodes["n1"]
        world.network.hung.add(world.nodes["n2"].address)
        newcomer = world.start("n4")
        await asyncio.sleep(12)
        assert newcomer.is_open == (nodes == 3)
        assert await first.spawn(first.node.agreement.forget(("n2",)))
        await asyncio.sleep(3)
        assert newcomer.is_open
        await call(world, "n4", Set(key, b"value"))

    simulate(nodes, story)


@pytest.mark.parametrize("has_disks", [False, True])
@pytest.mark.parametrize(("seconds", "drains"), [(2, False), (12, False), (12, True)])
def test_a_node_that_restarts_on_the_smaller_side_does_not_let_it_serve(
    seconds: int, drains: bool, has_disks: bool
) -> None:
    async def story(world: World) -> None:
        isolate(world, "n2", "n3")
        await asyncio.sleep(seconds)
        if drains:
            await world.drain(world.nodes["n2"])
        else:
            world.crash("n2")
        world.start("n2")
        await asyncio.sleep(20)
        assert [each.node_id for each in world.nodes.values() if each.node.ownership.is_serving()] == ["n3"]
        await heal(world)
        await world.until_whole(30)

    simulate(3, story, has_disks=has_disks)


def test_a_restarted_majority_serves_strict_keys_beside_a_silent_seed() -> None:
    async def story(world: World) -> None:
        await call(world, "n1", Set("key", b"value"))
        world.network.hung.add(world.nodes["n1"].address)
        for node_id in ("n2", "n3"):
            world.crash(node_id)
            world.start(node_id)
        await call(world, "n2", Set("key", b"later"))

    simulate(3, story, STRICT, has_disks=True)
