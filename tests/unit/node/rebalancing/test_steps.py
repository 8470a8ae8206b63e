"""A handoff in steps: how much one step does, and what happens between two."""

import asyncio
from dataclasses import replace

import pytest

from cacheservice.errors import NotReady
from cacheservice.node.changes import ABSENCE, Change
from cacheservice.node.cluster.configuration import AbsentNode, RebalancingDelay
from cacheservice.node.node import Node
from cacheservice.node.operations import Set
from cacheservice.node.rebalancing.plan import MAX_BATCH_KEYS, MESSAGE_WEIGHT, batches
from cacheservice.node.rebalancing.spare_replicas import MAX_SEGMENTS
from cacheservice.node.shard import writing
from cacheservice.store import Entry
from cacheservice.util.steps import KEYS_PER_STEP
from tests.unit.node.nodes import RING, TIMEOUT_MS, Cluster

pytestmark = pytest.mark.usefixtures("virtual_time")

KEYS = [f"k{number}" for number in range(3 * KEYS_PER_STEP)]


async def half_stored(node: Node) -> asyncio.Task[list[int]]:
    """Hands KEYS to the node, and returns when it has taken its first step."""
    version = node.shard.next_version()
    changes = [Change.of(key, Entry(b"old", version, node.now_ms())) for key in KEYS]
    batch = asyncio.create_task(
        node.receiver.accept_handoff(
            changes, "n2", node.ownership.term, if_room=False, sender_entries=0, timeout_ms=TIMEOUT_MS
        )
    )
    while not len(node.shard.store):
        await asyncio.sleep(0)
    assert len(node.shard.store) == KEYS_PER_STEP
    return batch


async def test_a_deletion_between_two_steps_of_a_batch_stays() -> None:
    node = (await Cluster(max_bytes=1 << 24).start("n1", "n2")).nodes["n1"]
    batch = await half_stored(node)
    deletion = Change(KEYS[-1], node.shard.next_version(), None)
    node.replica.apply_replicated([deletion], "n2", node.ownership.term, TIMEOUT_MS)
    versions = await batch
    assert (len(versions), versions[-1]) == (len(KEYS), deletion.version)
    assert set(node.shard.store) == set(KEYS[:-1])


async def test_a_late_absence_spares_the_entry_that_it_stood_for() -> None:
    node = (await Cluster().start("n1", "n2")).nodes["n1"]
    version = node.ownership.first_version - 1
    entry = Change.of("k", Entry(b"v", version, node.now_ms()))
    for change in entry, Change("k", version, None, kind=ABSENCE):
        node.replica.apply_replicated([change], "n2", node.ownership.term, TIMEOUT_MS)
        assert node.shard.holds("k")


async def test_the_rest_of_a_batch_is_refused_in_another_term() -> None:
    node = (await Cluster(max_bytes=1 << 24).start("n1", "n2")).nodes["n1"]
    batch = await half_stored(node)
    node.ownership.term += 1
    with pytest.raises(NotReady):
        await batch
    assert len(node.shard.store) == KEYS_PER_STEP


@pytest.mark.parametrize("has_spare", [False, True])
async def test_a_full_replica_searches_for_room_once_for_a_batch(has_spare, monkeypatch):
    node = (await Cluster(max_bytes=1_000_000).start("n1", "n2")).nodes["n1"]
    writing.apply_plain(node.shard, [Set(f"old{number}", bytes(1_000)) for number in range(1_000)])
    held, evictions, asked = len(node.shard.store), node.shard.store.stats.evictions, []
    monkeypatch.setattr(node._spare_replicas, "_is_spare", lambda key: asked.append(key) or has_spare)
    node.ownership.configuration = replace(node.ownership.configuration, is_moving=True)
    node.ownership.is_stable = False
    changes = [
        Change.of(f"new{number}", Entry(bytes(2_000), node.shard.next_version(), node.now_ms()))
        for number in range(150)
    ]

    versions = node.replica.apply_replicated(changes, "n2", node.ownership.term, TIMEOUT_MS)

    assert versions == [change.version for change in changes]
    assert 0 < len(asked) <= MAX_SEGMENTS * held
    assert (node.shard.store.stats.evictions == evictions) == has_spare


async def test_a_restarted_node_keeps_its_entries_by_the_reserved_ring() -> None:
    node = (await Cluster(max_bytes=1 << 24).start("n1", "n2", "n3")).nodes["n1"]
    before = node.ownership.configuration
    own = {key for key in KEYS if "n1" in node.ownership.holders(key).targets}
    writing.apply_plain(node.shard, [Set(key, b"v") for key in KEYS])
    others = tuple(each for each in before.target if each.node_id != "n1")
    after_loss = replace(
        before,
        placements={kind: replace(each, ring=others) for kind, each in before.placements.items()},
        rebalancing_delay=RebalancingDelay(
            before.term, before.target, dict.fromkeys(["n1", "n2"], AbsentNode(1, 1))
        ),
    )
    await node.handoff.resume(after_loss)
    assert set() < set(node.shard.store) == own < set(KEYS)


def test_entries_that_cost_more_to_decode_make_smaller_batches() -> None:
    for tags, size in ((), MAX_BATCH_KEYS), (("tag",), MAX_BATCH_KEYS // MESSAGE_WEIGHT):
        changes = [Change.of("k", Entry(b"", 1, 0, tags=tags))] * MAX_BATCH_KEYS
        assert {len(batch) for batch, _ in batches(changes)} == {size}


@pytest.mark.slow
async def test_a_fallback_drops_its_copies_in_steps() -> None:
    cluster = await Cluster(max_bytes=1 << 24).start("n1", "n2", "n3")
    ring, fallback = RING.among(cluster.nodes), cluster.nodes["n2"]
    keys = [key for number in range(1_800) if "n2" not in ring.owners(key := f"k{number}", 2)]
    await cluster.exclude("n3")
    await cluster.execute("n1", *(Set(key, b"") for key in keys))
    assert len(fallback.shard.store) == len(keys) > 3 * KEYS_PER_STEP
    left: list[int] = []
    fallback.on_term = lambda: left.append(len(fallback.shard.store))
    await cluster.heal()
    await cluster.until(lambda: not len(fallback.shard.store))
    assert left[-1] == len(keys) - KEYS_PER_STEP
