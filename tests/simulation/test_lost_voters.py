"""A voter whose disk is lost unheard may have written; see rule 5 in node/cluster/succession.py."""

from __future__ import annotations

import asyncio

import pytest

from cacheservice.node.operations import Get, Set
from cacheservice.node.shard.namespaces import NamespacePolicy, Namespaces
from tests.simulation.test_partitions import call, heal, key_of, simulate
from tests.simulation.test_snapshots import crash_all, snapshot_all, stop_all
from tests.simulation.world import NO_NAMESPACES, World

pytestmark = pytest.mark.slow

MIXED = Namespaces(NamespacePolicy(), {"lock": NamespacePolicy(is_strict=True)})


async def saved_key(world: World, *owners: str) -> str:
    key = key_of(world, *owners)
    await call(world, "n1", Set(key, b"old"))
    await snapshot_all(world)
    return key


@pytest.mark.parametrize("namespaces", [NO_NAMESPACES, MIXED], ids=["volatile", "mixed"])
@pytest.mark.parametrize("starters", ["n1 n2 n3", "n2 n3", "n2 n3 n4", "n2"])
def test_snapshots_are_not_served_if_the_survivor_is_lost(starters: str, namespaces: Namespaces) -> None:
    async def story(world: World) -> None:
        key = await saved_key(world, "n2", "n3")
        world.crash("n2")
        world.crash("n3")
        await call(world, "n1", Set(key, b"new"))
        world.crash("n1")
        world.disks.lose("n1")
        for node_id in starters.split():
            world.start(node_id)
        assert not (await call(world, "n2", Get(key, nearest=True))).value

    simulate(3, story, namespaces, has_disks=True)


@pytest.mark.parametrize(
    ("namespaces", "pauses"), [(NO_NAMESPACES, (0, 42)), (NO_NAMESPACES, (38, 5)), (MIXED, (0, 17))]
)
def test_a_staggered_restart_after_a_crash_is_warm(namespaces: Namespaces, pauses: tuple[int, int]) -> None:
    async def story(world: World) -> None:
        keys = [await saved_key(world, *owners) for owners in (("n1", "n2"), ("n2", "n3"), ("n3", "n1"))]
        for node_id, pause in zip(crash_all(world), (0, *pauses), strict=True):
            await asyncio.sleep(pause)
            world.start(node_id)
        await world.until_whole(30)
        assert [(await call(world, "n1", Get(key))).value for key in keys] == [b"old"] * 3

    simulate(3, story, namespaces, has_disks=True)


@pytest.mark.parametrize("namespaces", [NO_NAMESPACES, MIXED], ids=["volatile", "mixed"])
@pytest.mark.parametrize("crashes", [False, True])
def test_trusted_snapshots_are_served_without_a_lost_disk(crashes: bool, namespaces: Namespaces) -> None:
    async def story(world: World) -> None:
        key = await saved_key(world, "n2", "n3")
        world.disks.restores_after_crash = crashes
        if not crashes:
            await stop_all(world, pause=0)
        crash_all(world)
        world.disks.lose("n1")
        for node_id in ("n1", "n2", "n3"):
            world.start(node_id)
        assert (await call(world, "n2", Get(key))).value == b"old"

    simulate(3, story, namespaces, has_disks=True)


@pytest.mark.parametrize("pause", [0, 12])
@pytest.mark.parametrize("replacements", ["", "n2 n3", "n4 n5"])
def test_a_survivor_drops_its_entries_if_a_majority_of_disks_is_lost(replacements: str, pause: int) -> None:
    async def story(world: World) -> None:
        key, survivor = key_of(world, "n1", "n2"), world.nodes["n1"].address
        world.crash("n3")
        await asyncio.sleep(pause)
        world.crash("n2")
        await call(world, "n1", Set(key, b"old"))
        if replacements:
            world.network.part([survivor], world.addresses(spare=2)[-2:])
            world.start("n2")
            world.start("n3")
            await call(world, "n2", Set(key, b"new"))
            for node_id in ("n2", "n3"):
                world.crash(node_id)
                world.disks.lose(node_id)
        for node_id in (replacements or "n2 n3").split():
            world.start(node_id)
        await heal(world)
        assert ((await call(world, "n1", Get(key))).value == b"old") == (not replacements)

    simulate(3, story, MIXED, has_disks=True)
