"""A StatefulSet with volumes: n1 is pod 0, and the seeds omit absent pods; see node/cluster/joining.py."""

from __future__ import annotations

import asyncio
import os
from random import Random

import pytest

from cacheservice.node.operations import Get, GetResult, Set, SetResult
from cacheservice.node.shard.namespaces import JournalMode, NamespacePolicy, Namespaces
from tests.simulation.test_lost_voters import is_written, lose
from tests.simulation.test_partitions import call, simulate
from tests.simulation.test_snapshots import snapshot_all, stop_all
from tests.simulation.world import NO_NAMESPACES, World

pytestmark = pytest.mark.slow

KEYS = [f"key{number}" for number in range(8)]
JOURNALED = "cart:1"
MIXED = Namespaces(NamespacePolicy(), {"cart": NamespacePolicy(journal=JournalMode.WRITE)})


@pytest.fixture(autouse=True)
def initial_pods(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(World, "initial_pods", ("n1", "n2"))


async def write(world: World, node_id: str, value: bytes, keys: list[str] = KEYS) -> None:
    for key in keys:
        await call(world, node_id, Set(key, value))


async def stop_in_turn(world: World, *node_ids: str) -> None:
    for node_id in node_ids:
        await world.drain(world.nodes[node_id])


async def values_with(world: World, *node_ids: str) -> set[bytes]:
    """Starts those of the nodes that are down, and returns the values of `KEYS`."""
    for node_id in node_ids:
        if node_id not in world.nodes:
            world.start(node_id)
    await world.until_whole(90)
    results = [await call(world, node_ids[0], Get(key)) for key in KEYS]
    return {bytes(each.value or b"") for each in results}


@pytest.mark.parametrize("new_entries", [0, 1, 20])
def test_a_value_stays_replaced_when_the_founder_has_served_alone_and_lost_its_disk(new_entries: int) -> None:
    async def story(world: World) -> None:
        await write(world, "n1", b"old")
        await stop_in_turn(world, "n1", "n2")
        world.start("n1")
        await write(world, "n1", b"new")
        lose(world, "n1")
        world.start("n1")
        await write(world, "n1", b"other", [f"other{number}" for number in range(new_entries)])
        assert await values_with(world, "n1", "n2") == {b""}

    simulate(2, story, has_disks=True)


@pytest.mark.parametrize("namespaces", [NO_NAMESPACES, MIXED], ids=["volatile", "mixed"])
@pytest.mark.parametrize("is_erased", [False, True])
def test_pods_that_start_in_turn_restore_no_replaced_value(is_erased: bool, namespaces: Namespaces) -> None:
    async def story(world: World) -> None:
        await stop_in_turn(world, "n1", "n2")
        if is_erased:
            world.disks.lose("n1")
            world.initial_pods = ("n1",)
        world.start("n1")
        await write(world, "n1", b"old")
        await stop_in_turn(world, "n1")
        world.start("n2")
        await asyncio.sleep(60)
        is_replaced = await is_written(world, "n2", KEYS[0])
        world.crash("n2")
        world.start("n1")
        assert (await call(world, "n1", Get(KEYS[0]))).value != b"old" or not is_replaced
        await values_with(world, "n1", "n2")
        assert await is_written(world, "n2", KEYS[0])

    simulate(2, story, namespaces, has_disks=True)


@pytest.mark.parametrize("starters", ["n1", "n1 n4 n5"])
def test_pods_with_empty_disks_do_not_begin_a_journaled_key_anew(starters: str) -> None:
    async def story(world: World) -> None:
        await write(world, "n1", b"kept", [JOURNALED])
        await stop_all(world, pause=0)
        world.disks.lose("n1")
        for node_id in starters.split():
            world.start(node_id)
        assert not await is_written(world, "n1", JOURNALED)
        world.start("n2")
        world.start("n3")
        assert (await call(world, "n1", Get(JOURNALED))).value == b"kept"

    simulate(3, story, MIXED, has_disks=True)


def test_without_the_founder_a_restarted_majority_writes_only_journaled_keys(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def story(world: World) -> None:
        await stop_all(world, pause=0)
        world.start("n2")
        world.start("n3")
        assert await is_written(world, "n2", JOURNALED)
        assert not await is_written(world, "n2", "key")
        assert "until n1 and all seeds respond" in caplog.text
        world.start("n1")
        assert await is_written(world, "n2", "key")

    simulate(3, story, MIXED, has_disks=True)


def test_a_pod_rejoins_a_survivor_without_the_founder() -> None:
    async def story(world: World) -> None:
        world.crash("n1")
        world.crash("n2")
        world.start("n2")
        assert await is_written(world, "n2", "key")

    simulate(3, story, has_disks=True)


def test_snapshots_count_if_the_founder_has_stopped_first_and_returns_last() -> None:
    async def story(world: World) -> None:
        await write(world, "n1", b"value")
        await stop_in_turn(world, "n1", "n2")
        world.start("n2")
        await asyncio.sleep(30)
        assert await values_with(world, "n1", "n2") == {b"value"}

    simulate(2, story, has_disks=True)


def test_a_minority_waits_for_the_founder_whose_disk_may_be_empty() -> None:
    async def story(world: World) -> None:
        await stop_all(world, pause=0)
        world.start("n3")
        assert not await is_written(world, "n3", "key")
        world.disks.lose("n1")
        world.start("n1")
        await world.until_whole(90)
        assert await is_written(world, "n3", "key")

    simulate(3, story, has_disks=True)


async def start_or_stop(world: World, node_id: str, rng: Random) -> None:
    if node_id not in world.nodes:
        if rng.random() < 0.25:
            world.note(f"{node_id} is erased")
            world.disks.lose(node_id)
        world.note(f"{node_id} starts")
        world.start(node_id)
    elif (node := world.nodes[node_id]).is_open and rng.random() < 0.6:
        await world.drain(node)
    else:
        if node.is_open:
            world.disks.outdate(node_id, lambda key, version: node.node.shard.version(key) == version)
        world.crash(node_id)


async def check_and_replace(world: World, acknowledged: dict[str, int], step: int, rng: Random) -> None:
    """Reads all keys through one node, if any serves, and sets some to the number of the step."""
    for node in [each for each in world.nodes.values() if each.is_open][-1:]:
        for key in KEYS:
            [read] = await node.spawn(node.serve(Get(key), 100))
            if isinstance(read, GetResult) and read.value:
                assert int(read.value) >= acknowledged.get(key, 0), f"{key} on {node.node_id}"
        for key in rng.sample(KEYS, 3):
            [written] = await node.spawn(node.serve(Set(key, b"%d" % step), 100))
            if isinstance(written, SetResult):
                world.note(f"{node.node_id} sets {key} to {step}")
                acknowledged[key] = step


@pytest.mark.parametrize("seed", range(150) if os.environ.get("SOAK") else (2, 7, 18))
def test_no_value_returns_whichever_pods_stop_start_and_lose_their_disks(seed: int) -> None:
    async def story(world: World) -> None:
        rng, pods = Random(seed), list(world.nodes)
        acknowledged: dict[str, int] = {}
        await write(world, "n1", b"0")
        await snapshot_all(world)
        for step in range(1, 15):
            candidates = [*pods, *world.nodes]  # Most pods are down most of the time.
            await start_or_stop(world, rng.choice(candidates), rng)
            if pause := rng.choice((0, 7, 20, 70 if len(world.nodes) < 3 else 7)):
                await asyncio.sleep(pause)
                await check_and_replace(world, acknowledged, step, rng)
        await values_with(world, *pods)
        await check_and_replace(world, acknowledged, 15, rng)
        assert not world.bugs

    simulate(2 + seed % 3, story, has_disks=True)
