"""A voter whose disk is lost unheard may have written; see rule 5 in node/cluster/succession.py."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from cacheservice.errors import NoOwnerReachable
from cacheservice.node.operations import Get, Set
from cacheservice.node.shard.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.shard.tombstones import FenceKind
from tests.simulation.test_partitions import call, heal, isolate, key_of, simulate
from tests.simulation.test_snapshots import crash_all, snapshot_all, stop_all
from tests.simulation.world import NO_NAMESPACES, World

pytestmark = pytest.mark.slow

MIXED = Namespaces(NamespacePolicy(), {"lock": NamespacePolicy(is_strict=True)})


async def saved_key(world: World, *owners: str) -> str:
    key = key_of(world, *owners)
    await call(world, "n1", Set(key, b"old"))
    await snapshot_all(world)
    return key


async def is_written(world: World, node_id: str, key: str, value: bytes = b"new") -> bool:
    with suppress(TimeoutError):
        return bool(await call(world, node_id, Set(key, value)))
    return False


def lose(world: World, *node_ids: str) -> None:
    for node_id in node_ids:
        world.crash(node_id)
        world.disks.lose(node_id)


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
def test_an_operator_can_ask_for_snapshots_without_a_lost_disk(namespaces: Namespaces) -> None:
    async def story(world: World) -> None:
        key = await saved_key(world, "n2", "n3")
        world.disks.restores_after_crash = True
        crash_all(world)
        world.disks.lose("n1")
        for node_id in ("n1", "n2", "n3"):
            world.start(node_id)
        assert (await call(world, "n2", Get(key))).value == b"old"

    simulate(3, story, namespaces, has_disks=True)


@pytest.mark.parametrize("starters", ["n1 n2 n3", "n2 n3"])
def test_final_snapshots_are_not_served_if_a_voter_has_served_since_and_is_lost(
    starters: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def story(world: World) -> None:
        key = await saved_key(world, "n2", "n3")
        await stop_all(world, pause=0)
        world.start("n1")
        await call(world, "n1", Set(key, b"new"))
        lose(world, "n1")
        caplog.clear()
        for node_id in starters.split():
            world.start(node_id)
        assert not (await call(world, "n2", Get(key))).value
        assert "dropping any entries" in caplog.text

    simulate(3, story, has_disks=True)


@pytest.mark.parametrize("past", ["crashed", "left", "erased", "cut off"])
def test_a_node_without_a_vote_does_not_write_while_the_voters_are_down(past: str) -> None:
    async def story(world: World) -> None:
        world.has_fixed_seeds = True
        key = await saved_key(world, "n1", "n2")
        if past == "left":
            await world.drain(world.nodes["n3"])
        elif past == "crashed":
            world.crash("n3")
        else:
            (lose if past == "erased" else isolate)(world, "n3")
        await asyncio.sleep(20)
        await snapshot_all(world)
        world.network.cut.clear()
        for node_id in ("n1", "n2"):
            world.crash(node_id)
        if "n3" not in world.nodes:
            world.start("n3")
        is_replaced = await is_written(world, "n3", key)
        lose(world, "n3")
        for node_id in ("n1", "n2"):
            world.start(node_id)
        assert ((await call(world, "n1", Get(key))).value == b"old") != is_replaced

    simulate(3, story, has_disks=True)


async def restart_apart(world: World, node_ids: list[str], pause: float) -> None:
    """The nodes crash in turn, and restart behind a partition as the majority for strict keys."""
    for node_id in node_ids:
        world.crash(node_id)
        await asyncio.sleep(pause)
    survivors = [node.address for node in world.nodes.values()]
    world.network.part(survivors, [world.start(node_id).address for node_id in node_ids])
    await call(world, node_ids[0], Set("lock:1", b"held"))


@pytest.mark.parametrize("loses_starters", [False, True])
@pytest.mark.parametrize(("nodes", "pause"), [(3, 0), (3, 12), (5, 12)])
def test_no_value_returns_if_a_strict_majority_restarts_apart_and_a_side_is_lost(
    nodes: int, pause: int, loses_starters: bool
) -> None:
    async def story(world: World) -> None:
        survivors, starters = [*world.nodes][: nodes // 2], [*world.nodes][nodes // 2 :]
        await restart_apart(world, starters, pause)
        kept, lost = (survivors, starters) if loses_starters else (starters, survivors)
        writes = (kept[0], b"old"), (lost[0], b"new")
        written = [value for node_id, value in writes if await is_written(world, node_id, "key", value)]
        lose(world, *lost)
        await heal(world)
        assert (await call(world, kept[0], Get("key"))).value in (written[-1], b"", None)

    simulate(nodes, story, MIXED, has_disks=True)


@pytest.mark.parametrize("remedy", ["heal", "close the port", "forget"])
def test_a_strict_majority_changes_other_keys_only_once_the_silent_seed_is_accounted_for(remedy: str) -> None:
    async def story(world: World) -> None:
        world.has_fixed_seeds = True
        await restart_apart(world, ["n2", "n3"], 0)
        await asyncio.sleep(20)
        node = world.nodes["n2"]
        [result] = await node.spawn(node.serve(Set("key", b"value"), 5_000))
        assert isinstance(result, Exception)
        assert "seed" in str(result)
        with pytest.raises(NoOwnerReachable):
            await node.spawn(node.node.invalidations.invalidate(FenceKind.TAG, "tag", 5_000))
        if remedy == "close the port":
            world.crash("n1")
        if remedy == "forget":
            assert await node.spawn(node.node.agreement.forget(("n1",)))
        else:
            await heal(world)
        assert await is_written(world, "n2", "key")

    simulate(3, story, MIXED, has_disks=True)


@pytest.mark.parametrize("has_accepted", [False, True])
@pytest.mark.parametrize(("starter", "side"), [("n3", "n3"), ("n4", "n3 n4")])
def test_no_value_returns_if_a_partition_begins_as_a_node_enters(
    starter: str, side: str, has_accepted: bool
) -> None:
    async def story(world: World) -> None:
        key = await saved_key(world, "n1", "n2")
        if starter in world.nodes:
            world.crash(starter)
            await asyncio.sleep(12)
        node = world.start(starter)
        own = node.node.agreement
        while not (own.vote.accepted.joined(starter, own.process) if has_accepted else node.is_open):
            await asyncio.sleep(0.0001)
        isolate(world, *side.split())
        is_replaced = await is_written(world, starter, key)
        lose(world, *side.split())
        await heal(world)
        for node_id in side.split():
            world.start(node_id)
        await world.until_whole(30)
        assert not (is_replaced and (await call(world, "n1", Get(key))).value == b"old")

    simulate(3, story, has_disks=True)
