"""Sequences of events that are too rare in the random stories of test_consistency.py."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from cacheservice.clock import LOGICAL_BITS
from cacheservice.errors import NotOnDisk, Unavailable
from cacheservice.node.changes import Change
from cacheservice.node.cluster.messages import Message
from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.operations import TO_LOAD, Delete, Get, Operation, Set
from cacheservice.node.shard import merging
from cacheservice.node.tombstones.tombstones import RangeKind
from cacheservice.store import Entry
from tests.simulation.scenarios import MIXED_KEYS, call, heal, invalidate_tag, isolate, key_of, simulate
from tests.simulation.virtual_time import run
from tests.simulation.world import World

CARTS = Namespaces(NamespacePolicy(), {"cart": NamespacePolicy(journal=JournalMode.WRITE)})


def test_the_survivor_of_two_crashes_keeps_its_entries() -> None:
    async def story(world: World) -> None:
        key = key_of(world, "n2", "n1")
        await call(world, "n1", Set(key, b"value"))
        world.crash("n2")
        world.crash("n3")
        assert (await call(world, "n1", Get(key))).value == b"value"

    simulate(3, story)


@pytest.mark.slow
def test_a_minority_that_grows_into_the_majority_resurrects_nothing() -> None:
    async def story(world: World) -> None:
        key = key_of(world, "n1", "n2")
        await call(world, "n1", Set(key, b"old"))
        isolate(world, "n2", "n3")
        await call(world, "n2", Delete(key))
        world.has_complete_seeds = False
        world.start("n4")
        await call(world, "n1", Set("other", b""))
        await asyncio.sleep(10)
        for _ in range(3):  # The side with the higher term wins.
            world.nodes["n1"].node.agreement.end_term(world.nodes["n1"].node.ownership.term, "n4")
            await asyncio.sleep(0.1)
        await heal(world)
        assert not (await call(world, "n1", Get(key))).value

    simulate(3, story)


@pytest.mark.slow
def test_a_minority_that_grows_into_a_majority_and_loses_resurrects_nothing() -> None:
    async def story(world: World) -> None:
        key, winner = key_of(world, "n1", "n2"), world.nodes["n2"].node
        await call(world, "n1", Set(key, b"old"))
        isolate(world, "n2", "n3")
        world.has_complete_seeds = False
        world.start("n4")
        await call(world, "n1", Set(key, b"new", ttl_ms=1))
        await asyncio.sleep(10)
        for _ in range(10):
            winner.agreement.end_term(winner.ownership.term, "n3")
            await asyncio.sleep(0.1)
        await heal(world)
        assert not (await call(world, "n2", Get(key))).value

    simulate(3, story)


@pytest.mark.slow
@pytest.mark.parametrize("write", [Delete, lambda key: Set(key, b"new", ttl_ms=1)])
def test_a_write_in_one_half_outlives_its_primary(write: Callable[[str], Operation]) -> None:
    async def story(world: World) -> None:
        key = key_of(world, "n1", "n3")
        await call(world, "n1", Set(key, b"old"))
        isolate(world, "n1", "n2")
        await call(world, "n1", write(key))
        world.crash("n1")
        await heal(world)
        assert not (await call(world, "n3", Get(key))).value

    simulate(4, story)


@pytest.mark.parametrize(("loader", "writer"), [("n1", "n3"), ("n3", "n1")])
@pytest.mark.slow
def test_a_load_loses_against_a_write_during_it_on_the_other_side(loader: str, writer: str) -> None:
    async def story(world: World) -> None:
        key = key_of(world, "n1", "n3")
        isolate(world, "n1", "n2")
        await call(world, "n1", Delete(key_of(world, "n3", "n4")))
        await call(world, "n3", Delete(key_of(world, "n1", "n2")))
        await asyncio.sleep(3)
        token = (await call(world, loader, Get(key, lease=TO_LOAD))).lease.token
        await asyncio.sleep(0.5)
        await call(world, writer, Set(key, b"new"))
        await asyncio.sleep(0.5)
        assert (await call(world, loader, Set(key, b"old", lease_token=token))).stored
        await heal(world)
        assert (await call(world, "n3", Get(key))).value == b"new"

    simulate(4, story)


@pytest.mark.parametrize(("writer", "invalidator"), [("n1", "n3"), ("n3", "n1")])
@pytest.mark.slow
def test_an_invalidation_covers_the_other_side_whose_clock_is_ahead(writer: str, invalidator: str) -> None:
    async def story(world: World) -> None:
        key = key_of(world, "n1", "n3")
        await call(world, "n1", Set(key, b"untagged"))
        isolate(world, "n1", "n2")
        await call(world, "n1", Delete(key_of(world, "n3", "n4")))
        await call(world, "n3", Delete(key_of(world, "n1", "n2")))
        await asyncio.sleep(5)
        shard = world.nodes[writer].node.shard
        shard.term_began(0, shard.next_version() + (3_600_000 << LOGICAL_BITS))
        await call(world, writer, Set(key, b"old", tags=("tag",)))
        await asyncio.sleep(0.5)
        await world.nodes[invalidator].node.invalidations.invalidate(RangeKind.TAG, "tag", 3_000)
        await heal(world)
        assert not (await call(world, "n3", Get(key))).value

    simulate(4, story)


def test_a_deposed_primary_loses_a_write_that_has_the_version_of_its_successors() -> None:
    async def story(world: World) -> None:
        key, deposed = key_of(world, "n1", "n2"), world.nodes["n1"]
        isolate(world, "n1")
        version = (await call(world, "n2", Set(key, b"acknowledged"))).version
        merging.merge(
            deposed.node.shard, Change.of(key, Entry(b"unacknowledged", version, deposed.clock.now_ms()))
        )
        await heal(world)
        assert (await call(world, "n1", Get(key))).value == b"acknowledged"

    simulate(3, story)


def test_a_lost_ping_does_not_count_against_a_node_that_has_responded_since() -> None:
    async def story(world: World) -> None:
        agreement = world.nodes["n1"].node.agreement
        isolate(world, "n2")
        lost = asyncio.create_task(agreement.links.call("n2", Message(0), 1_000))
        await asyncio.sleep(0.01)
        world.network.cut.clear()
        assert await lost is None
        assert not agreement.unreachable

    simulate(3, story)


def test_a_strict_key_can_be_read_after_its_deletion_and_an_invalidation() -> None:
    async def story(world: World) -> None:
        await call(world, "n1", Delete("key"))
        await world.nodes["n1"].node.invalidations.invalidate(RangeKind.PREFIX, "k", 1_000)
        assert not (await call(world, "n1", Get("key"))).value

    simulate(3, story, namespaces=Namespaces(NamespacePolicy(is_strict=True)))


@pytest.mark.slow
def test_nodes_that_become_slow_do_not_exclude_each_other() -> None:
    async def story(world: World) -> None:
        term = world.nodes["n1"].node.ownership.term
        for delay_ms in (100, 200, 400, 400):
            world.network.max_delay_ms = delay_ms
            await asyncio.sleep(4)
        assert world.nodes["n1"].node.ownership.term == term

    simulate(3, story)


@pytest.mark.slow
def test_nodes_that_start_together_found_one_cluster() -> None:
    async def start(seed: int) -> None:
        world = World(seed, 2, virtual_nodes=8)
        world.network.max_delay_ms = 20
        await world.until_whole(30)
        world.stop()
        assert sum(f"{each}: term 1 ['{each}']" in "".join(world.trace) for each in ("n1", "n2")) < 2

    for seed in range(10):
        run(start(seed))


@pytest.mark.slow
def test_a_lease_ends_with_a_term_in_which_its_key_has_no_primary() -> None:
    async def story(world: World) -> None:
        key, ownership = key_of(world, "n3"), world.nodes["n3"].node.ownership
        isolate(world, "n4", "n5")
        await asyncio.sleep(20)
        lease = (await call(world, "n3", Get(key, lease=TO_LOAD))).lease
        await world.stand_still(world.nodes["n1"], 3)
        assert ownership.joined
        assert "no majority" in ownership.holders(key).refusal
        again = (await call(world, "n3", Get(key, lease=TO_LOAD))).lease
        assert not (await call(world, "n3", Set(key, b"old", lease_token=lease.token))).stored
        assert (await call(world, "n3", Set(key, b"loaded", lease_token=again.token))).stored

    simulate(5, story, Namespaces(NamespacePolicy(is_strict=True)))


@pytest.mark.slow
@pytest.mark.parametrize("timeout_ms", [1_000, 60_000], ids=["unconfirmed", "alone in its term"])
@pytest.mark.parametrize(("kind", "pattern"), [(RangeKind.TAG, "t"), (RangeKind.DATABASE_0, "")])
def test_a_repeated_invalidation_leaves_nothing_to_the_range_tombstone_of_a_failed_one(
    monkeypatch: pytest.MonkeyPatch, timeout_ms: int, kind: RangeKind, pattern: str
) -> None:
    async def story(world: World) -> None:
        key, failing, other = key_of(world, "n2", "n3"), world.nodes["n1"], world.nodes["n2"]
        await call(world, "n2", Set(key, b"old", tags=("t",)))
        execute = failing.node.invalidations._execute

        async def execute_alone(*arguments: Any) -> object:
            isolate(world, "n1")
            return await execute(*arguments)

        monkeypatch.setattr(failing.node.invalidations, "_execute", execute_alone)
        with pytest.raises(Unavailable) as midway:
            await failing.spawn(failing.node.invalidations.invalidate(kind, pattern, timeout_ms))
        assert "invalidation" not in midway.value.metadata
        with pytest.raises(Unavailable) as at_once:
            await failing.spawn(failing.node.invalidations.invalidate(RangeKind.TAG, "other", 1_000))
        assert at_once.value.metadata["invalidation"] == "refused"
        assert len(failing.node.shard.range_tombstones) == 1
        await call(world, "n2", Set("untagged", b"v"))
        await other.spawn(other.node.invalidations.invalidate(kind, pattern, 9_000))
        assert (await call(world, "n2", Set(key, b"new", tags=("t",), if_absent=True))).stored
        await heal(world)
        assert (await call(world, "n1", Get(key))).value == b"new"

    simulate(5, story, Namespaces(NamespacePolicy(is_strict=True)))


@pytest.mark.slow
@pytest.mark.parametrize("full", [{"n1"}, {"n2"}, {"n1", "n2", "n3"}])
def test_an_invalidation_needs_only_the_disks_that_may_have_its_entries(full: set[str]) -> None:
    async def story(world: World) -> None:
        for key in MIXED_KEYS:
            await call(world, "n1", Set(key, b"old", tags=(key[:4],)))
        world.disks.full.update(full)
        await invalidate_tag(world, "page")
        with pytest.raises(NotOnDisk, match=min(full)) as raised:
            await invalidate_tag(world, "cart")
        assert raised.value.metadata["invalidation"] == "applied"
        assert not any(len(host.node.shard.store) for host in world.nodes.values())
        with pytest.raises(NotOnDisk):
            await invalidate_tag(world, "cart")
        world.disks.full.clear()
        await asyncio.sleep(1)
        await invalidate_tag(world, "cart")

    simulate(3, story, CARTS, has_disks=True)


@pytest.mark.slow
@pytest.mark.parametrize("node_id", ["n1", "n2"])
def test_the_outcome_of_an_invalidation_is_unknown_while_a_disk_is_slow(node_id: str) -> None:
    async def story(world: World) -> None:
        world.disks.hung.add(node_id)
        with pytest.raises(Unavailable, match=node_id) as raised:
            await invalidate_tag(world, "t")
        assert "invalidation" not in raised.value.metadata

    simulate(3, story, CARTS, has_disks=True)


@pytest.mark.slow
def test_a_refused_tag_is_still_removed_from_volatile_entries() -> None:
    async def story(world: World) -> None:
        for key in MIXED_KEYS:
            await call(world, "n1", Set(key, b"old", tags=("t",)))
        isolate(world, "n2", "n3")
        await asyncio.sleep(3)
        with pytest.raises(Unavailable) as raised:
            await invalidate_tag(world, "t")
        assert raised.value.metadata["invalidation"] == "refused"
        await heal(world)
        for key in MIXED_KEYS:
            assert bool((await call(world, "n1", Get(key))).value) == key.startswith("cart:")

    simulate(5, story, CARTS, has_disks=True)


@pytest.mark.slow
@pytest.mark.parametrize("is_midway", [False, True])
def test_an_invalidation_is_not_applied_without_the_holders_of_journaled_keys(is_midway: bool) -> None:
    async def story(world: World) -> None:
        key, coordinator = key_of(world, "n2", "n3"), world.nodes["n1"]
        await call(world, "n2", Set(key, b"old", tags=("t",)))
        sender: Any = coordinator.node.invalidations.sender
        send = sender.send_now

        def lose_holders() -> None:
            isolate(world, "n2")
            isolate(world, "n3")

        def send_without_holders(*arguments: Any) -> Any:
            lose_holders()
            return send(*arguments[:3], 1_000)

        if is_midway:
            sender.send_now = send_without_holders
        else:
            lose_holders()
        with pytest.raises(Unavailable, match="start the missing nodes") as raised:
            await coordinator.spawn(coordinator.node.invalidations.invalidate(RangeKind.TAG, "t", 60_000))
        assert raised.value.metadata.get("invalidation") == (None if is_midway else "refused")
        await heal(world)
        assert bool((await call(world, "n2", Get(key))).value) is not is_midway

    simulate(5, story, Namespaces(NamespacePolicy(journal=JournalMode.WRITE)), has_disks=True)
