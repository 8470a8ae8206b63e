"""The handoff: which entries new owners get, in which order, and which the former owners drop."""

import asyncio
from random import Random

import pytest

from cacheservice.node.batches.entry_block import EntryBlock
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.operations import Delete, Set
from cacheservice.node.rebalancing.handoff import HOT_QUARTERS, QUARTERS
from cacheservice.node.rebalancing.plan import MAX_BATCH_BYTES
from cacheservice.ring import Ring, RingMember
from tests.unit.node.nodes import NAMES, Cluster

pytestmark = pytest.mark.usefixtures("virtual_time")


KEYS = [f"k{number}" for number in range(200)]


@pytest.fixture
def _small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.store.store.MAX_ENTRIES", 16)
    monkeypatch.setattr("cacheservice.node.rebalancing.handoff.KEYS_PER_ROUND", 16)


async def filled(*names: str, copies: int = 1, size: int = 1, rate: int = 1 << 40) -> Cluster:
    ring = Ring(RingMember(name, virtual_nodes=16, replication_factor=copies) for name in NAMES)
    cluster = await Cluster(ring, max_bytes=1 << 30, handoff_bytes_per_second=rate).start(*names)
    await cluster.execute("n1", *(Set(key, bytes(size)) for key in KEYS))
    return cluster


def owned(cluster: Cluster, name: str) -> list[str]:
    return [key for key in KEYS if name in cluster.nodes[name].peers.view.owners(key)]


def sent(
    cluster: Cluster, target: str, names: tuple[str, ...] = ("hand_over", "hand_over_if_room")
) -> list[str]:
    requests = [each for each in cluster.requests if each.target == target and each.name in names]
    return [change.key for each in requests for change in each.items]


async def check_placement(cluster: Cluster) -> None:
    await cluster.settle()
    for name, node in cluster.nodes.items():
        assert set(node.shard.store) == set(owned(cluster, name))
        assert (node.left_behind(), node.shard.tombstones.keys()) == (0, [])


@pytest.mark.parametrize("copies", [1, 2])
async def test_each_entry_is_sent_once_and_dropped_by_its_former_owner(copies: int) -> None:
    cluster = await filled("n1", "n2", copies=copies)
    cluster.add("n3")
    await check_placement(cluster)
    moved, handoffs = owned(cluster, "n3"), [node.handoff for node in cluster.nodes.values()]
    assert sorted(sent(cluster, "n3")) == sorted(moved)
    assert (
        sum(each.handed_off for each in handoffs)
        == sum(each.dropped_unowned for each in handoffs)
        == len(moved)
    )


@pytest.mark.slow
async def test_the_handoff_ends_although_terms_are_shorter_than_its_rounds() -> None:
    cluster = await filled("n1", size=MAX_BATCH_BYTES // 2, rate=4 * MAX_BATCH_BYTES)
    giver, taker = cluster.nodes["n1"], cluster.add("n2")
    async with asyncio.timeout(120):
        while not taker.is_balanced:
            await asyncio.sleep(1.5)
            giver.agreement.end_term(giver.ownership.term, "n2")
    await check_placement(cluster)


async def test_writes_during_the_handoff_reach_the_new_owner() -> None:
    cluster = await filled("n1", rate=5_000)
    cluster.add("n2")
    await cluster.until(lambda: sent(cluster, "n2"))
    keys = sent(cluster, "n2")[:2] + owned(cluster, "n2")[:2]
    await cluster.execute("n2", *(Set(key, b"new") for key in keys[::2]), *map(Delete, keys[1::2]))
    await cluster.settle()
    assert await cluster.values("n2", keys) == [b"new", None] * 2


@pytest.mark.usefixtures("_small_segments")
async def test_entries_that_reads_reorder_between_the_passes_are_sent_once() -> None:
    cluster, random = await filled("n1", rate=2_000), Random(1)
    taker = cluster.add("n2")
    while not taker.is_balanced:
        await cluster.values("n1", random.sample(KEYS, 20))
        await asyncio.sleep(0.05)
    assert sorted(sent(cluster, "n2")) == sorted(owned(cluster, "n2"))


async def test_whole_entries_move_without_a_change_for_each(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = await filled("n1")
    blocks: list[object] = []
    monkeypatch.setattr(
        cluster.nodes["n1"].handoff._transfer._transport, "_record", lambda *sent: blocks.append(sent[2])
    )
    monkeypatch.delattr("cacheservice.node.batches.entry_block.Change")
    cluster.add("n2")
    await check_placement(cluster)
    assert sum(len(each) for each in blocks if isinstance(each, EntryBlock)) == len(owned(cluster, "n2"))


async def test_only_samples_and_the_hottest_quarter_are_compared(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.node.rebalancing.transfer.SAMPLED_KEYS", 2)
    cluster = await filled("n1")
    cluster.add("n2")
    await check_placement(cluster)
    compared = [key for each in cluster.requests if each.name == "held" for key in each.items]
    assert len(compared) < len(owned(cluster, "n2")) / 2


@pytest.mark.parametrize("is_new", [False, True])
async def test_a_hot_entry_that_the_new_owner_has_evicted_is_sent_again(is_new: bool) -> None:
    cluster = await filled("n1", rate=2_000)
    store = cluster.add("n2").shard.store
    await cluster.until(lambda: len(store))
    key = sent(cluster, "n2")[0]
    if is_new:
        await cluster.one("n1", Delete(key))
        await cluster.write("n1", key, b"new")
    assert store.drop(key)
    await check_placement(cluster)


async def test_the_hottest_go_first() -> None:
    cluster, used = await filled("n1", size=MAX_BATCH_BYTES // 10), KEYS[::5]
    await cluster.values("n1", used)
    cluster.add("n2")
    await cluster.settle()
    order, moved = [*(key for key in KEYS if key not in used), *used][::-1], owned(cluster, "n2")
    assert sent(cluster, "n2") == [key for key in order if key in moved]
    hot = order[: len(KEYS) * HOT_QUARTERS // QUARTERS]
    assert sent(cluster, "n2", ("hand_over",)) == [key for key in hot if key in moved]
    assert 1 < max(len(each.items) for each in cluster.requests if each.name == "hand_over") <= 10


@pytest.mark.parametrize("is_durable", [False, True])
async def test_a_hot_entry_stays_hot_when_its_replica_takes_over(
    is_durable: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_durable:  # Cold entries then get a second visit too.
        monkeypatch.setattr(
            "cacheservice.node.rebalancing.handoff.evictable_and_durable", lambda _, keys: keys
        )
    cluster = await filled("n1", "n2", copies=2)
    view = cluster.nodes["n1"].peers.view
    used = [key for key in KEYS if view.owners(key)[0] == "n1"][:10]
    await cluster.values("n1", used)
    cluster.gossip(leaving=["n1"])
    await cluster.until(lambda: cluster.nodes["n1"].is_drained)
    part = cluster.nodes["n2"].shard.store.parts[""]
    assert max(part.ranks(used).values()) < 1 / QUARTERS


async def test_only_the_hottest_evict_others_from_a_full_store() -> None:
    cluster = await filled("n1", size=1_000)
    small = cluster.add("n2", 30_000)
    await cluster.settle()
    assert set() < set(small.shard.store) < set(sent(cluster, "n2", ("hand_over",)))


@pytest.mark.usefixtures("_small_segments")
@pytest.mark.parametrize("progress", [1, 60])
@pytest.mark.parametrize("interruption", ["outage", "join"])
async def test_an_interrupted_handoff_drops_nothing_and_does_not_start_over(
    interruption: str, progress: int
) -> None:
    cluster = await filled("n1", rate=10_000)
    cluster.add("n2")
    await cluster.until(lambda: len(sent(cluster, "n2")) >= progress)
    if interruption == "join":
        cluster.add("n3")
    else:
        delivered = len(cluster.requests)
        await cluster.exclude("n2")
        await asyncio.sleep(2)
        del cluster.requests[delivered:]  # These attempts have not reached n2.
    assert len(cluster.nodes["n1"].shard.store) == len(KEYS)
    await cluster.heal()
    await check_placement(cluster)
    assert len(sent(cluster, "n2")) <= len(set(sent(cluster, "n2"))) + 32


async def test_a_node_that_was_declared_dead_gets_the_writes_that_it_missed() -> None:
    cluster = await filled("n1", "n2", "n3", copies=2)
    missed = owned(cluster, "n2")[0]
    await cluster.exclude("n2")
    cluster.gossip()
    await asyncio.sleep(2)
    await cluster.write("n1", missed, b"new")
    await cluster.heal()
    await check_placement(cluster)
    assert (await cluster.read("n2", missed, nearest=True)).value == b"new"


@pytest.mark.parametrize(("room", "is_enough"), [(60_000, False), (1 << 20, True)])
async def test_entries_that_no_node_has_room_for_are_counted(room: int, is_enough: bool) -> None:
    cluster = await filled("n1", copies=2, size=1_000)
    heirs, leaving = [cluster.add("n2", 60_000), cluster.add("n3", room)], cluster.nodes["n1"]
    cluster.gossip(leaving=["n1"])
    await cluster.until(lambda: leaving.is_drained)
    lost = set(KEYS).difference(*(node.shard.store for node in heirs))
    evicted = sum(node.shard.store.parts[""].stats.evictions for node in heirs)
    assert len(lost) - evicted <= leaving.handoff.refused <= len(lost)
    assert (not leaving.handoff.refused) == (not lost) == is_enough


@pytest.mark.usefixtures("_small_segments")
async def test_a_drain_keeps_to_its_rate_and_counts_down() -> None:
    cluster = await filled("n1", size=5_000, rate=200_000)
    heir, leaving, left = cluster.add("n2"), cluster.nodes["n1"], []
    cluster.gossip(leaving=["n1"])
    while not leaving.is_drained:
        await asyncio.sleep(0.05)
        left.append(leaving.left_behind())
    assert 4.5 < len(left) * 0.05 < 6
    assert (left[0], left[-1], left) == (len(KEYS), 0, sorted(left, reverse=True))
    assert set(heir.shard.store) == set(leaving.shard.store) == set(KEYS)


async def test_without_replicas_a_drain_that_times_out_keeps_the_entries_already_sent() -> None:
    cluster = await filled("n1", "n2", rate=2_000)
    before, store = len(owned(cluster, "n2")), cluster.nodes["n2"].shard.store
    cluster.gossip(leaving=["n1"])
    await cluster.until(lambda: len(store) > before)
    kept = set(store)
    cluster.crash("n1")
    cluster.gossip()
    await cluster.settle()
    assert len(kept) < len(KEYS)
    assert await cluster.values("n2", KEYS) == [bytes(1) if key in kept else None for key in KEYS]


async def test_an_empty_cluster_grows_at_once() -> None:
    cluster = await Cluster().start("n1")
    cluster.add("n2")
    async with asyncio.timeout(0.1):
        await cluster.settle()


async def test_refused_batches_count_towards_the_rate() -> None:
    cluster = await filled("n1", "n2", copies=2, size=1_000, rate=1_000)
    node, began = cluster.nodes["n1"], cluster.clock.now_ms()
    for _ in range(5):
        with pytest.raises(PeerUnreachable):
            await node.handoff._transfer.send("n2", KEYS[:1], 0, if_room=True)
    assert cluster.clock.now_ms() - began >= 4_000
