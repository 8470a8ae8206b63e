"""Invalidations while nodes are away or lost: who is sent them again, and that no removed value returns."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from typing import Any

import pytest

from cacheservice.clock import LOGICAL_BITS
from cacheservice.errors import Unavailable
from cacheservice.node.cluster.transport import Missed, PeerUnreachable
from cacheservice.node.operations import Get, Set
from cacheservice.node.tombstones.tombstones import RANGE_TOMBSTONE_BYTES, Applied, RangeKind, RangeTombstone
from tests.simulation.scenarios import call, invalidate_tag, isolate, key_of, simulate, until
from tests.simulation.virtual_time import run
from tests.simulation.world import SimNode, World

pytestmark = pytest.mark.slow


class Traffic:
    def __init__(self) -> None:
        self.received = Counter[str]()
        """The number of range tombstones that each node was sent, or has fetched."""
        self.lost: set[tuple[str, str]] = set()
        """The senders and receivers between which none is sent."""
        self.fetch_seconds: dict[str, float] = {}


@pytest.fixture
def traffic(monkeypatch: pytest.MonkeyPatch) -> Traffic:
    traffic = Traffic()

    class Counting(SimNode):
        async def invalidate(
            self, node_id: str, range_tombstones: Sequence[RangeTombstone], **options: Any
        ) -> Applied:
            if (self.node_id, node_id) in traffic.lost:
                raise PeerUnreachable(node_id, "lost", maybe_executed=True)
            traffic.received[node_id] += len(range_tombstones)
            return await super().invalidate(node_id, range_tombstones, **options)

        async def missed(self, *arguments: Any, **options: Any) -> Missed:
            await asyncio.sleep(traffic.fetch_seconds.get(self.node_id, 0))
            page = await super().missed(*arguments, **options)
            traffic.received[self.node_id] += len(page.tombstones)
            return page

    monkeypatch.setattr(World, "node_kind", Counting)
    return traffic


def invalidate(world: World, via: str, *tags: str, timeout_ms: int = 4_000) -> asyncio.Task[Any]:
    host = world.nodes[via]
    return host.spawn(host.node.invalidations.invalidate(RangeKind.TAG, tags, timeout_ms))


def knowing(world: World) -> set[str]:
    return {name for name, each in world.nodes.items() if each.node.shard.range_tombstones.above("", ["t"])}


def serving(world: World, key: str) -> list[str]:
    """Returns the nodes that would answer a `nearest` read with a value."""
    nodes = (each.node for each in world.nodes.values())
    return [each.node_id for each in nodes if each.router.can_read_locally([key]) and each.shard.holds(key)]


async def stays_gone(world: World, key: str, seconds: float) -> None:
    for _ in range(int(seconds * 200)):
        assert serving(world, key) == []
        await asyncio.sleep(0.005)


def test_only_a_node_that_lacks_invalidations_gets_them_and_only_once(traffic: Traffic) -> None:
    async def story(world: World) -> None:
        for name in world.nodes:
            await invalidate(world, name, f"{name}a", f"{name}b")
        await asyncio.sleep(0.5)
        isolate(world, "n3")
        await invalidate_tag(world, "t")
        traffic.received.clear()
        world.network.cut.clear()
        await world.until_whole(30)
        assert +traffic.received == {"n3": 1}
        traffic.received.clear()
        world.crash("n1")
        world.start("n1")
        await world.until_whole(30)
        assert +traffic.received == {"n1": 13}

    simulate(6, story)


@pytest.mark.parametrize("loses_relay", [False, True])
def test_an_invalidation_reaches_all_if_its_coordinator_dies_halfway(
    traffic: Traffic, loses_relay: bool
) -> None:
    async def story(world: World) -> None:
        await invalidate(world, "n7", "settled")
        await asyncio.sleep(0.5)
        await call(world, "n1", Set(key := key_of(world, "n2", "n3"), b"old", tags=("t",)))
        traffic.lost = {("n7", each) for each in ("n1", "n3", "n4")}
        traffic.lost |= {("n1", each) for each in world.nodes if loses_relay}
        invalidate(world, "n7", "t")
        await until(lambda: len(knowing(world)) == 4)
        traffic.received.clear()
        world.crash("n7")
        await until(lambda: "n1" in knowing(world))
        await asyncio.sleep(1)
        if loses_relay:
            world.crash("n1")
            await asyncio.sleep(2)
        else:
            assert traffic.received.pop("n1") == 3
            assert set(traffic.received.values()) == {1}
        assert knowing(world) == world.nodes.keys()
        assert not world.nodes["n3"].node.shard.holds(key)

    simulate(7, story)


@pytest.mark.parametrize("trouble", ["none", "clock", "overflow", "coordinator"])
@pytest.mark.parametrize("first", ["n2", "n3"])
def test_an_invalidation_holds_for_a_key_whose_owners_are_both_away(
    traffic: Traffic, monkeypatch: pytest.MonkeyPatch, trouble: str, first: str
) -> None:
    async def story(world: World) -> None:
        ring, shard = world.nodes["n1"].ring, world.nodes["n2"].node.shard
        key, other, *_ = (each for each in map(str, range(999)) if ring.owners(each, 2) == ("n2", "n3"))
        if trouble == "clock":
            shard.version_above(shard.latest_version + (30_000 << LOGICAL_BITS))
        await call(world, "n2", Set(key, b"old", tags=("t",)))
        await call(world, "n2", Set(other, b"kept", tags=("other",)))
        isolate(world, "n2", "n3")
        assert (await invalidate(world, "n1", "t")).unreachable == ("n2", "n3")
        if trouble == "overflow":
            await invalidate(world, "n1", *map(str, range(20)))
        elif trouble == "coordinator":
            world.crash("n1")
        await stays_gone(world, key, 0.3)
        traffic.fetch_seconds = {"n2": 0.3, "n3": 0.3}
        world.network.cut.clear()
        isolate(world, "n3" if first == "n2" else "n2")
        await stays_gone(world, key, 2)
        world.network.cut.clear()
        await stays_gone(world, key, 3)
        await world.until_whole(60)
        assert not any(each.node.shard.holds(key) for each in world.nodes.values())
        assert bool((await call(world, "n4", Get(other))).value) is (trouble != "overflow")

    if trouble == "overflow":
        monkeypatch.setattr("cacheservice.node.memory.budgets.MAX_TABLE_BYTES", 8 * RANGE_TOMBSTONE_BYTES)
    simulate(7 if trouble == "coordinator" else 5, story)


def test_an_invalidation_holds_if_the_only_owner_that_has_caught_up_stalls(traffic: Traffic) -> None:
    async def story(world: World) -> None:
        await call(world, "n2", Set(key := key_of(world, "n2", "n3"), b"old", tags=("t",)))
        traffic.fetch_seconds = {"n3": 6, "n2": 0.3}
        await world.stand_still(world.nodes["n3"], 2)
        await asyncio.sleep(1)
        stall = asyncio.create_task(world.stand_still(world.nodes["n2"], 2))
        await invalidate(world, "n1", "t", timeout_ms=1_000)
        assert not world.nodes["n1"].node.ownership.holders(key).primary
        await stall
        await stays_gone(world, key, 2)

    simulate(5, story)


def test_the_other_owner_recovers_only_after_the_primary_has_fetched(traffic: Traffic) -> None:
    async def story(world: World) -> None:
        shard = world.nodes["n2"].node.shard
        shard.version_above(shard.latest_version + (30_000 << LOGICAL_BITS))
        await call(world, "n2", Set(key := key_of(world, "n2", "n3"), b"old", tags=("t",)))
        isolate(world, "n2", "n3")
        await invalidate(world, "n1", "t")
        traffic.fetch_seconds = {"n2": 4}
        world.network.cut.clear()
        isolate(world, "n3")
        await stays_gone(world, key, 2)
        world.network.cut.clear()
        await stays_gone(world, key, 5)

    simulate(5, story)


def test_no_lease_is_awaited_of_nodes_that_know_of_their_exclusion(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(world: World) -> None:
        isolate(world, "n2", "n3")
        invalidation = invalidate(world, "n1", "t")
        await until(lambda: len(knowing(world)) == 3)
        own = world.nodes["n1"].address
        world.network.cut = {link for link in world.network.cut if own not in link}
        assert (await invalidation).unreachable == ("n2", "n3")

    monkeypatch.setattr("cacheservice.node.invalidation.coordination.LAPSE_MS", 60_000)
    simulate(5, story)


def test_half_of_the_nodes_acknowledge_no_invalidation_of_keys_that_they_lack() -> None:
    async def story(world: World) -> None:
        isolate(world, "n2", "n3")
        with pytest.raises(Unavailable, match="some keys are unavailable"):
            await invalidate(world, "n1", "t")

    simulate(4, story)


@pytest.mark.parametrize("workers", [3, pytest.param(16, marks=pytest.mark.soak)])
def test_a_machine_and_another_node_are_away(traffic: Traffic, workers: int) -> None:
    async def story() -> None:
        world = World(0, 3 * workers, virtual_nodes=8, workers=workers)
        try:
            await world.until_whole(60)
            away, ring = [f"n{workers + each}" for each in range(workers + 1)], world.nodes["n1"].ring
            key = next(each for each in map(str, range(9_999)) if set(ring.owners(each, 2)) <= set(away))
            await call(world, "n1", Set(key, b"old", tags=("t",)))
            isolate(world, *away)
            assert set((await invalidate(world, "n1", "t")).unreachable) == set(away)
            traffic.received.clear()
            world.network.cut.clear()
            await stays_gone(world, key, 3)
            assert +traffic.received == dict.fromkeys(away, 1)
        finally:
            world.stop()

    run(story())
