"""Clusters whose nodes are all gone at once, and come back from their snapshots."""

import asyncio
from collections.abc import Sequence
from itertools import compress

import pytest

from cacheservice.clock import Clock
from cacheservice.node.node import Node
from cacheservice.node.operations import Delete, Increment, Set, SetResult
from cacheservice.node.tombstones.tombstones import RangeKind
from tests.simulation.marks import in_simulation
from tests.simulation.restarts import (
    KEYS,
    TIMEOUT_MS,
    crash_all,
    read,
    simulate,
    snapshot_all,
    start_all,
    stop_all,
    write,
)
from tests.simulation.scenarios import heal, isolate
from tests.simulation.virtual_time import VirtualTimeLoop
from tests.simulation.world import SimNode, World

SEEDS = [0, *in_simulation(range(1, 3))]
HOUR = 3_600.0


async def pass_time(seconds: float) -> None:
    """As if all machines had been suspended, because hours of gossip would take minutes to simulate."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualTimeLoop)
    loop.jump(seconds)
    await asyncio.sleep(15)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))  # Odd seeds compress.
@pytest.mark.parametrize("away", [1, 100 * HOUR])
def test_entries_survive_a_stop_of_all_nodes(seed: int, away: float) -> None:
    async def story(world: World) -> None:
        await write(world, KEYS[:100], b"old")
        await write(world, KEYS, b"new")
        names = list(world.nodes)
        await stop_all(world, pause=0)
        await asyncio.sleep(away)
        await start_all(world, names, pause=2)
        for node in world.nodes.values():
            assert await read(node) == [b"new"] * len(KEYS)
        await world.until_whole(30)
        for node in world.nodes.values():
            assert await read(node) == [b"new"] * len(KEYS)

    simulate(seed, 4, story)


@pytest.mark.slow
@pytest.mark.parametrize("returning", [("n1", "n2"), ("n1", "n3"), ("n2", "n3")])
def test_the_last_node_to_stop_does_not_outdate_the_snapshots_of_the_others(
    returning: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(world: World) -> None:
        write_snapshot = world.disks.write

        async def write_slowly(node: Node, clock: Clock) -> None:
            await asyncio.sleep(int(node.node_id.removeprefix("n")))
            await write_snapshot(node, clock)

        await write(world, KEYS, b"v")
        monkeypatch.setattr(world.disks, "write", write_slowly)
        await stop_all(world, pause=0)
        await start_all(world, returning, pause=0)
        assert await read(world.nodes[returning[0]]) == [b"v"] * len(KEYS)

    simulate(0, 3, story)


def test_a_replica_confirms_no_write_once_its_final_snapshot_may_have_begun() -> None:
    async def story(world: World) -> None:
        primary, replica = world.nodes.values()
        key = next(filter(primary.node.ownership.is_primary, KEYS))
        # The replica is the first to hear that all nodes are stopping.
        replica.node.set_view(replica.views.view_of([]))
        assert replica.node.is_drained
        [result] = await primary.serve(Set(key, b"v"), 100)
        assert not isinstance(result, SetResult) or result.replicas == 1
        assert not replica.node.shard.holds(key)

    simulate(0, 2, story)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_pods_that_are_deleted_together_and_return_one_by_one_lose_nothing(seed: int) -> None:
    async def story(world: World) -> None:
        await write(world, KEYS, b"v")
        await pass_time(HOUR)

        async def replace(node: SimNode) -> None:
            await asyncio.sleep(world.rng.uniform(0, 1))
            await world.drain(node)
            await asyncio.sleep(world.rng.uniform(0.5, 3))
            world.start(node.node_id)

        await asyncio.gather(*map(replace, list(world.nodes.values())))
        await world.until_whole(60)
        for node in world.nodes.values():
            assert await read(node) == [b"v"] * len(KEYS)

    simulate(seed, 3, story)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_nodes_with_snapshots_of_different_times_agree_before_they_answer(seed: int) -> None:
    """After a power cut: what was written, deleted or invalidated before the last snapshot of either owner
    counts, although that of the other one is older."""

    async def story(world: World) -> None:
        await write(world, KEYS, b"old")
        await write(world, KEYS[150:], b"old", tags=("red",))
        await snapshot_all(world)
        await asyncio.sleep(60)
        via = world.nodes["n1"].node
        await write(world, KEYS[:50], b"new")
        await via.forwarder.execute([Delete(key) for key in KEYS[50:100]], timeout_ms=TIMEOUT_MS)
        await via.invalidations.invalidate(RangeKind.TAG, "red", TIMEOUT_MS)
        # All but one of the nodes, so that at least one owner of each key has the latest.
        for name in ("n1", "n2", "n3"):
            await world.disks.write(world.nodes[name].node, world.nodes[name].clock)
        names = crash_all(world)
        world.rng.shuffle(names)
        await start_all(world, names, pause=0.5)
        expected = [b"new"] * 50 + [None] * 50 + [b"old"] * 50 + [None] * 50
        for node in world.nodes.values():
            assert await read(node) == expected
        await world.until_whole(30)
        for node in world.nodes.values():
            assert await read(node) == expected

    simulate(seed, 4, story)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("prefix", "when_settled"), [("key:1", False), ("", True)])
def test_an_invalidation_during_a_restart_covers_nodes_that_return_later(
    seed: int, prefix: str, when_settled: bool
) -> None:
    """Neither what was invalidated itself, nor what it had replaced."""

    async def story(world: World) -> None:
        await write(world, KEYS, b"old")
        await snapshot_all(world)
        *others, first, second = crash_all(world)
        await start_all(world, [first, second], pause=0)
        await world.until_whole(30)
        via = world.nodes[first].node
        await write(world, KEYS[:50], b"new", tags=("red",))
        await via.invalidations.invalidate(RangeKind.TAG, "red", TIMEOUT_MS)
        await via.invalidations.invalidate(RangeKind.PREFIX, prefix, TIMEOUT_MS)
        gone = [number < 50 or key.startswith(prefix) for number, key in enumerate(KEYS)]
        # Until the first two have nothing to do, so that they confirm to the others at once.
        await asyncio.sleep(5)
        for some in [[name] for name in others] if when_settled else [others]:
            await start_all(world, some, pause=0.25 if when_settled else 0)
            for node in map(world.nodes.__getitem__, some):
                while when_settled and not node.node.is_balanced:
                    await asyncio.sleep(0.001)
                assert not any(compress(await read(node), gone))
        await world.until_whole(30)
        # The first two may have become a majority before the last node was back with its entries.
        for node in world.nodes.values():
            for key, is_gone, value in zip(KEYS, gone, await read(node), strict=True):
                may_miss = when_settled and set(via.ring.owners(key, 2)) <= set(others)
                assert value == (None if is_gone else b"old") or (may_miss and value is None)

    simulate(seed, 4, story)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("away", [60, 10 * HOUR])
def test_a_node_that_returns_to_a_living_cluster_brings_nothing_back(seed: int, away: float) -> None:
    """Not even what left no tombstone: newer values that have expired, and removals of long ago."""

    async def story(world: World) -> None:
        await write(world, KEYS, b"old")
        await pass_time(HOUR)
        await snapshot_all(world)
        world.crash("n2")
        await world.until_whole(30)
        via = world.nodes["n1"].node
        await via.forwarder.execute(
            [Set(key, b"brief", ttl_ms=1_000) for key in KEYS[:50]], timeout_ms=TIMEOUT_MS
        )
        await via.forwarder.execute([Delete(key) for key in KEYS[50:100]], timeout_ms=TIMEOUT_MS)
        await write(world, KEYS[100:150], b"new", tags=("red",))
        await via.invalidations.invalidate(RangeKind.TAG, "red", TIMEOUT_MS)
        await pass_time(away)
        world.start("n2")
        await world.until_whole(30)
        for node in world.nodes.values():
            assert await read(node) == [None] * 150 + [b"old"] * 50

    simulate(seed, 4, story)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_an_old_snapshot_among_later_ones_brings_nothing_back(seed: int) -> None:
    """A volume of a node that was removed long ago is found again when all nodes start."""

    async def story(world: World) -> None:
        await write(world, KEYS, b"old")
        await world.drain(world.nodes["n4"])
        await world.until_whole(30)
        via = world.nodes["n1"].node
        await via.forwarder.execute([Delete(key) for key in KEYS[:100]], timeout_ms=TIMEOUT_MS)
        await pass_time(10 * HOUR)
        await snapshot_all(world)
        # It is the first by far.
        names = ["n4", *crash_all(world)]
        world.start("n4")
        await asyncio.sleep(20)
        await start_all(world, names[1:], pause=0.5)
        await world.until_whole(30)
        for node in world.nodes.values():
            assert await read(node) == [None] * 100 + [b"old"] * 100

    simulate(seed, 4, story)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_node_that_lost_its_disk_gets_everything_from_the_others(seed: int) -> None:
    async def story(world: World) -> None:
        await write(world, KEYS, b"v")
        names = list(world.nodes)
        await stop_all(world, pause=0)
        del world.disks.snapshots["n2"]
        await start_all(world, names, pause=0.5)
        await world.until_whole(30)
        for key in KEYS:
            owners = world.nodes["n1"].ring.owners(key, 2)
            assert all(world.nodes[owner].node.shard.holds(key) for owner in owners), key

    simulate(seed, 4, story)


async def come_back(world: World, names: list[str]) -> None:
    world.rng.shuffle(names)
    await start_all(world, names, pause=9)
    await world.until_whole(30)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("crashes", [False, True])
def test_nodes_that_went_one_after_the_other_bring_nothing_back(
    seed: int, crashes: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither what was replaced by values that have expired, nor what was deleted if tombstones were many."""
    monkeypatch.setattr("cacheservice.node.memory.budgets.MAX_TABLE_BYTES", 1_000)

    async def story(world: World) -> None:
        await write(world, KEYS, b"old")
        await snapshot_all(world)
        names = list(world.nodes)
        for name, first in (("n3", 0), ("n2", 50)):
            if crashes:
                world.crash(name)
            else:
                await world.drain(world.nodes[name])
            await world.until_whole(30)
            brief = [Set(key, b"brief", ttl_ms=1_000) for key in KEYS[first : first + 25]]
            deleted = map(Delete, KEYS[first + 25 : first + 50])
            await world.nodes["n1"].node.forwarder.execute([*brief, *deleted], timeout_ms=TIMEOUT_MS)
            await asyncio.sleep(2)
        await stop_all(world, pause=0)
        await come_back(world, names)
        for node in world.nodes.values():
            assert await read(node) == [None] * 100 + [b"old"] * 100

    simulate(seed, 3, story)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_entries_that_the_last_node_has_evicted_stay_missing(seed: int) -> None:
    """The nodes that left before it cannot know whether these keys were written since."""

    async def story(world: World) -> None:
        await write(world, KEYS, b"v")
        await asyncio.sleep(3)
        names = list(world.nodes)
        for name in names[:-1]:
            await world.drain(world.nodes[name])
            await world.until_whole(30)
        for key in KEYS[::2]:
            world.nodes[names[-1]].node.shard.store.drop(key)
        await stop_all(world, pause=0)
        await come_back(world, names)
        assert await read(world.nodes["n1"]) == [None, b"v"] * (len(KEYS) // 2)

    simulate(seed, 3, story)


async def drain_with_writes(world: World, names: Sequence[str]) -> None:
    """The nodes go one after the other, and after each, other keys are written."""
    for name in names:
        await world.drain(world.nodes[name])
        if world.nodes:
            await write(world, [f"{name}:{number}" for number in range(20)], b"")
            await asyncio.sleep(2)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS[::2])
def test_a_node_that_starts_empty_waits_for_the_one_that_knows_better(seed: int) -> None:
    async def story(world: World) -> None:
        await write(world, KEYS, b"41")
        names = list(world.nodes)
        await drain_with_writes(world, names)
        world.disks.recent_seconds = 1
        for name in names:
            world.start(name)
        while not (serving := [node for node in world.nodes.values() if node.is_open]):
            await asyncio.sleep(0.01)
        await serving[0].node.forwarder.execute([Increment(key, 1) for key in KEYS], timeout_ms=TIMEOUT_MS)
        await world.until_whole(60)
        assert await read(serving[0]) == [b"42"] * len(KEYS)

    simulate(seed, 3, story)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("seconds", "found"), [(0, None), (35, b"old")])
def test_a_node_writes_a_snapshot_soon_after_a_handoff(
    seed: int, seconds: float, found: bytes | None
) -> None:
    """Until then, a power cut loses the entries that it took over, but brings no replaced value back."""

    async def story(world: World) -> None:
        await snapshot_all(world)
        await write(world, KEYS, b"old")
        names = list(world.nodes)
        await drain_with_writes(world, names[1:])
        brief = [Set(key, b"brief", ttl_ms=1) for key in KEYS[:100]]
        await world.nodes["n1"].node.forwarder.execute(brief, timeout_ms=TIMEOUT_MS)
        await asyncio.sleep(2 + seconds)
        crash_all(world)
        await come_back(world, names)
        assert await read(world.nodes["n1"]) == [None] * 100 + [found] * 100

    simulate(seed, 3, story)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS[::2])
def test_full_nodes_that_are_stopped_together_all_restore_their_snapshots(seed: int) -> None:
    async def story(world: World) -> None:
        keys, value = [f"large:{number}" for number in range(900)], bytes(1_000)
        await write(world, keys, value)
        for node in world.nodes.values():
            [store] = node.node.shard.store.parts.values()
            store.limit = store.bytes + 10_000
        names = list(world.nodes)
        await stop_all(world, pause=0.4)
        await come_back(world, names)
        assert await read(world.nodes["n1"], keys) == [value] * len(keys)

    simulate(seed, 3, story)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_node_that_crashed_before_its_first_snapshot_does_not_restore_the_one_before(seed: int) -> None:
    async def story(world: World) -> None:
        await write(world, KEYS, b"old")
        names = list(world.nodes)
        await drain_with_writes(world, ["n3"])
        await world.nodes["n1"].node.forwarder.execute(
            [Set(key, b"", ttl_ms=1) for key in KEYS], timeout_ms=TIMEOUT_MS
        )
        await come_back(world, ["n3"])
        await asyncio.sleep(3)
        world.crash("n3")
        await world.until_whole(60)
        await stop_all(world, pause=0)
        await come_back(world, names)
        assert await read(world.nodes["n1"]) == [None] * len(KEYS)

    simulate(seed, 3, story)


@pytest.mark.slow
def test_the_workers_of_a_crashed_host_bring_nothing_back() -> None:
    """They are two, but shared no keys."""

    async def story(world: World) -> None:
        await write(world, KEYS, b"old")
        await snapshot_all(world)
        names = list(world.nodes)
        world.crash("n5")
        world.crash("n6")
        await world.until_whole(60)
        await world.nodes["n1"].node.forwarder.execute(
            [Set(key, b"", ttl_ms=1) for key in KEYS], timeout_ms=TIMEOUT_MS
        )
        await stop_all(world, pause=0)
        for name in names:
            world.start(name)
        await world.until_whole(60)
        assert await read(world.nodes["n1"]) == [None] * len(KEYS)

    simulate(0, 6, story, workers=2)


@pytest.mark.slow
@pytest.mark.parametrize("pause", [0, 5])
def test_snapshots_without_a_vote_are_restored_on_all_nodes(pause: float) -> None:
    async def story(world: World) -> None:
        await write(world, KEYS, b"v")
        await snapshot_all(world)
        names = crash_all(world)
        world.disks.votes.clear()
        await asyncio.sleep(2)
        await start_all(world, names, pause)
        await world.until_whole(30)
        assert await read(world.nodes["n1"]) == [b"v"] * len(KEYS)
        assert sum(len(node.node.shard.store) for node in world.nodes.values()) == 2 * len(KEYS)

    simulate(0, 3, story)


@pytest.mark.slow
def test_a_survivors_writes_replace_the_snapshots_of_a_majority_that_restarted_apart() -> None:
    async def story(world: World) -> None:
        await write(world, KEYS, b"old")
        await snapshot_all(world)
        for name in ("n2", "n3"):
            world.crash(name)
        await asyncio.sleep(3)
        await write(world, KEYS, b"new")
        for name in ("n2", "n3"):
            world.start(name)
        isolate(world, "n1")
        await asyncio.sleep(55)
        await heal(world)
        assert b"old" not in await read(world.nodes["n2"])

    simulate(0, 3, story)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_flush_of_database_0_in_one_snapshot_counts_for_all_nodes(seed: int) -> None:
    async def story(world: World) -> None:
        keys = [*KEYS, *(f"@db1:{key}" for key in KEYS)]
        await write(world, keys, b"old")
        await snapshot_all(world)
        await world.nodes["n2"].node.invalidations.invalidate(RangeKind.DATABASE_0, "", TIMEOUT_MS)
        await world.disks.write(world.nodes["n1"].node, world.nodes["n1"].clock)
        await start_all(world, crash_all(world), pause=0.5)
        await world.until_whole(30)
        for node in world.nodes.values():
            assert await read(node, keys) == [None] * len(KEYS) + [b"old"] * len(KEYS)

    simulate(seed, 3, story)
