"""Keys with `journal = "write"` keep their promises when a disk fills up and its node then crashes."""

import asyncio
from contextlib import suppress

import pytest

from cacheservice.errors import NotOnDisk, NotReady
from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.operations import Delete, Get, Operation, Set
from cacheservice.node.tombstones.tombstones import RangeKind
from tests.simulation.journaled import JOURNALED
from tests.simulation.scenarios import MIXED_KEYS, call, invalidate_tag, key_of, simulate
from tests.simulation.world import World

pytestmark = pytest.mark.slow

STRICT_CARTS = Namespaces(
    NamespacePolicy(), {"cart": NamespacePolicy(is_strict=True, journal=JournalMode.WRITE)}
)
HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def short_tombstones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.node.tombstones.tombstones.TOMBSTONE_MS", 1_000)


async def restart(world: World, *node_ids: str) -> None:
    """Crashes all nodes, and starts the given ones with working disks."""
    for node_id in list(world.nodes):
        world.crash(node_id)
    world.disks.full.clear()
    for node_id in node_ids:
        world.start(node_id)
    await world.until_whole(120)


async def snapshot(world: World, *node_ids: str) -> None:
    """Replaces the nodes' journals, once the tombstones have expired."""
    await asyncio.sleep(2)
    for host in (world.nodes[node_id] for node_id in node_ids):
        await host.spawn(world.disks.write(host.node, host.clock))


def removal(key: str, kind: str) -> Operation:
    return Delete(key) if kind == "delete" else Set(key, b"new", ttl_ms=10)


@pytest.mark.parametrize("kind", ["delete", "overwrite"])
@pytest.mark.parametrize("recovers", [False, True])
def test_a_full_replica_undoes_no_acknowledged_write(kind: str, recovers: bool) -> None:
    async def story(world: World) -> None:
        key, primary = key_of(world, "n1", "n2"), world.nodes["n1"]
        await call(world, "n1", Set(key, b"old"))
        world.disks.full.add("n2")
        [result] = await primary.spawn(primary.serve(removal(key, kind), 2_000))
        if recovers:
            world.disks.full.clear()
            result = await call(world, "n1", removal(key, kind))
        await snapshot(world, "n1")
        world.crash("n1")
        await asyncio.sleep(2)
        await restart(world, "n1", "n2", "n3")
        assert isinstance(result, NotOnDisk) or not (await call(world, "n1", Get(key))).value

    simulate(3, story, JOURNALED)


@pytest.mark.parametrize("kind", ["delete", "overwrite"])
def test_the_last_holder_stays_up_to_date_when_its_disk_fills(kind: str) -> None:
    async def story(world: World) -> None:
        key = key_of(world, "n1", "n2")
        await call(world, "n1", Set(key, b"old"))
        world.crash("n1")
        await call(world, "n2", removal(key, kind))
        await snapshot(world, "n2", "n3")
        world.disks.full.add("n2")
        await asyncio.sleep(1)
        await restart(world, "n1", "n2", "n3")
        assert not (await call(world, "n1", Get(key))).value

    simulate(3, story, JOURNALED)


def test_a_restarted_node_acknowledges_no_invalidation_before_it_knows_the_members() -> None:
    async def story(world: World) -> None:
        world.stop()
        host = world.start("n1")
        with pytest.raises(NotReady, match="not joined"):
            await host.node.invalidations.invalidate(RangeKind.TAG, "t", 1_000)

    simulate(3, story, JOURNALED)


def test_a_node_with_a_full_disk_can_be_drained() -> None:
    async def story(world: World) -> None:
        key = key_of(world, "n2", "n1")
        await call(world, "n1", Set(key, b"old"))
        world.disks.full.add("n2")
        host = world.nodes["n1"]
        [result] = await host.spawn(host.serve(Set(key_of(world, "n1", "n2"), b"v"), 2_000))
        assert isinstance(result, NotOnDisk)
        async with asyncio.timeout(20):
            await world.drain(world.nodes["n2"])
        assert (await call(world, "n1", Get(key))).value == b"old"
        await call(world, "n1", Delete(key))

    simulate(3, story, JOURNALED)


def test_the_last_holder_hands_its_keys_over_despite_a_full_disk() -> None:
    async def story(world: World) -> None:
        key = key_of(world, "n1", "n2")
        await call(world, "n1", Set(key, b"old"))
        world.crash("n1")
        await call(world, "n2", Set(key, b"new"))
        world.disks.full.add("n2")
        world.start("n1")
        await asyncio.sleep(5)
        await writable(world)
        async with asyncio.timeout(10):
            await world.drain(world.nodes["n2"])
        assert (await call(world, "n1", Get(key))).value == b"new"

    simulate(3, story, JOURNALED)


async def writable(world: World) -> list[str]:
    """Returns the keys that each node writes at the first attempt."""
    results = [
        (key, await host.spawn(host.serve(Set(key, b"v", tags=("t",)), 2_000)))
        for host in world.nodes.values()
        for key in MIXED_KEYS
    ]
    failed = {key for key, [result] in results if isinstance(result, Exception)}
    return [key for key in MIXED_KEYS if key not in failed]


@pytest.mark.parametrize("namespaces", [JOURNALED, STRICT_CARTS], ids=["journaled", "strict"])
@pytest.mark.parametrize("seconds", [2, 20])
def test_the_majority_goes_on_without_a_full_disk(namespaces: Namespaces, seconds: float) -> None:
    async def story(world: World) -> None:
        await writable(world)
        world.disks.full.add("n2")
        await asyncio.sleep(seconds)
        assert await writable(world) == MIXED_KEYS
        await invalidate_tag(world, "t")
        world.disks.full.clear()
        await world.until_whole(10)
        await restart(world, "n1", "n2", "n3")
        assert not any(len(host.node.shard.store) for host in world.nodes.values())

    simulate(3, story, namespaces)


@pytest.mark.parametrize("namespaces", [JOURNALED, STRICT_CARTS], ids=["journaled", "strict"])
@pytest.mark.parametrize("restarted", [("n1", "n3"), ("n1", "n2", "n3")], ids=["others", "all"])
@pytest.mark.parametrize("position", [0, pytest.param(1, marks=pytest.mark.soak)])
def test_the_majority_takes_over_from_a_last_holder_whose_disk_fills(
    namespaces: Namespaces, restarted: tuple[str, ...], position: int
) -> None:
    async def story(world: World) -> None:
        await writable(world)
        await invalidate_tag(world, "t")
        await writable(world)
        kept = [f"cart:kept{number}" for number in range(10)]
        for key in kept:
            await call(world, "n1", Set(key, b"kept"))
        for node_id in restarted:
            world.crash(node_id)
        for node_id in restarted:
            world.start(node_id)
        ownership = world.nodes["n1"].node.ownership
        while len(ownership.configuration.members) < 3 or not ownership.joined:
            await asyncio.sleep(0.001)
        ranks = ownership.configuration.placements[max(namespaces.guarantees)].ranks
        world.disks.full.add(sorted(ranks, key=ranks.__getitem__)[position])
        await writable(world)
        with suppress(NotOnDisk):
            await invalidate_tag(world, "t")
        await asyncio.sleep(5)
        assert await writable(world) == MIXED_KEYS
        await asyncio.sleep(15)
        term = ownership.term
        await asyncio.sleep(10)
        assert ownership.term == term
        await call(world, "n1", Delete(kept[0]))
        await restart(world, "n1", "n2", "n3")
        assert [key for key in kept if (await call(world, "n1", Get(key))).value] == kept[1:]

    simulate(3, story, namespaces)


@pytest.mark.parametrize(
    "namespaces", [JOURNALED, pytest.param(STRICT_CARTS, marks=pytest.mark.soak)], ids=["journaled", "strict"]
)
@pytest.mark.parametrize("fails_after", [0, 3_600], ids=["errors", "hangs"])
@pytest.mark.parametrize("is_orderly", [False, True])
def test_a_node_restarts_while_another_cannot_save_its_vote(
    namespaces: Namespaces, fails_after: float, is_orderly: bool
) -> None:
    async def story(world: World) -> None:
        world.disks.full.add("n2")
        world.disks.broken["n2"] = fails_after
        await asyncio.sleep(20)
        if is_orderly:
            await world.drain(world.nodes["n1"])
        else:
            world.crash("n1")
        await asyncio.sleep(20)
        world.start("n1")
        await asyncio.sleep(10)
        assert await writable(world) == MIXED_KEYS

    simulate(3, story, namespaces)


def test_a_node_with_a_slow_disk_coordinates_but_lags_until_it_has_saved_its_range_tombstones() -> None:
    async def story(world: World) -> None:
        await writable(world)
        node = world.nodes["n1"].node
        assert node.shard.disk.journal is not None
        node.shard.disk.journal.is_slow = True
        world.disks.hung.add("n1")
        await asyncio.sleep(2)
        assert (await node.listing.configuration(node.now_ms())).members == {"n2", "n3"}
        assert world.nodes["n2"].node.agreement.reports.failing_disks == {"n1"}
        await node.invalidations.invalidate(RangeKind.TAG, "t", 1_000)
        node.shard.disk.journal.is_slow = False
        await asyncio.sleep(2)
        assert node.ownership.joined
        assert node.node_id in node.progress().hint_recipients
        world.disks.hung.clear()
        await world.until_whole(10)

    simulate(3, story, STRICT_CARTS)


def test_proposers_do_not_interrupt_each_other_on_slow_disks() -> None:
    async def story(world: World) -> None:
        world.disks.vote_seconds = 0.9
        await world.stand_still(world.nodes["n1"], 2)
        await world.until_whole(15)
        assert await writable(world) == MIXED_KEYS

    simulate(3, story, STRICT_CARTS)


def test_volatile_keys_are_served_while_one_disk_after_the_other_fills() -> None:
    async def story(world: World) -> None:
        for node_id in world.nodes:
            world.disks.full.add(node_id)
            await asyncio.sleep(20)
            assert await writable(world) == (MIXED_KEYS if node_id == "n1" else MIXED_KEYS[10:])
        world.disks.full = {"n2"}
        await asyncio.sleep(3)
        assert await writable(world) == MIXED_KEYS

    simulate(3, story, STRICT_CARTS)


@pytest.mark.parametrize("old_tag", ["t", "other"])
def test_a_range_tombstone_that_most_disks_lack_removes_no_later_write(old_tag: str) -> None:
    async def story(world: World) -> None:
        key = key_of(world, "n2", "n3")
        await call(world, "n1", Set(key, b"old", tags=(old_tag,)))
        world.disks.full.update(("n2", "n3"))
        await asyncio.sleep(2)
        with suppress(NotOnDisk):
            await invalidate_tag(world, "t")
        world.clock_steps_ms.update(n2=-HOUR_MS, n3=-HOUR_MS)
        await restart(world, "n2", "n3")
        await call(world, "n2", Set(key, b"new", tags=("t",)))
        world.start("n1")
        await world.until_whole(60)
        assert (await call(world, "n2", Get(key))).value == b"new"

    simulate(3, story, JOURNALED)


@pytest.mark.parametrize("is_stale_kept", [False, True])
def test_forgetting_the_last_holder_serves_the_newest_remaining_copy(is_stale_kept: bool) -> None:
    async def story(world: World) -> None:
        key = key_of(world, "n1", "n2")
        await call(world, "n1", Set(key, b"old"))
        world.crash("n1")
        await call(world, "n2", Delete(key))
        await snapshot(world, "n3")
        lost = ["n2"] if is_stale_kept else ["n1", "n2"]
        for node_id in lost:
            world.disks.lose(node_id)
        await restart(world, "n1", "n2", "n3")
        host = world.nodes["n3"]
        assert isinstance((await host.spawn(host.serve(Get(key), 1_000)))[0], Exception)
        assert await host.spawn(host.node.proposer.forget(lost))
        assert bool((await call(world, "n3", Get(key))).value) == is_stale_kept

    simulate(3, story, JOURNALED)
