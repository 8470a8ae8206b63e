"""Tables that overflow may cost misses, but bring no old value back, and lose no entry that must be kept."""

import asyncio
from collections.abc import Coroutine, Sequence
from dataclasses import replace
from typing import Any

import pytest

from cacheservice.node.changes import Change
from cacheservice.node.cluster.availability import Cause
from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.operations import Delete, Set, Touch
from cacheservice.node.replication.replica import Replica
from cacheservice.node.shard import writing
from cacheservice.node.tombstones.source_versions import JOIN_MS
from cacheservice.node.tombstones.tombstones import DOUBT_MS, RangeKind, RangeTombstone
from cacheservice.server.diagnostics.outages import assess
from cacheservice.server.diagnostics.status import facts_of
from tests.simulation.history import TwoLoaders
from tests.simulation.marks import in_simulation
from tests.simulation.stories import KINDS, tell
from tests.simulation.virtual_time import run
from tests.simulation.workload import CACHED, Workload
from tests.unit.node.nodes import TIMEOUT_MS, Cluster, keys_owned_by

KEY, *OTHERS = keys_owned_by("n2", "n3")
DEFAULT, STRICT = NamespacePolicy(), NamespacePolicy(is_strict=True)
JOURNALED = NamespacePolicy(journal=JournalMode.WRITE)
POLICIES = {"default": DEFAULT, "strict": STRICT, "journaled": JOURNALED}


@pytest.fixture(autouse=True)
def tiny_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    """Room for one lease, or five tombstones."""
    monkeypatch.setattr("cacheservice.node.memory.budgets.MAX_TABLE_BYTES", 900)


async def invalidate(cluster: Cluster, kind: RangeKind, *patterns: str) -> None:
    await cluster.nodes["n1"].invalidations.invalidate(kind, patterns, TIMEOUT_MS)


async def flood(cluster: Cluster) -> None:
    for kind in (RangeKind.TAG, RangeKind.PREFIX):
        await invalidate(cluster, kind, *"uvwxyz")
    await cluster.execute("n2", *map(Delete, OTHERS[:6]))


async def send_late(cluster: Cluster, carrier: str) -> asyncio.Task[Any]:
    """Has n2 send KEY to n3 on a slow lane."""
    write, primary = Set(KEY, b"old", tags=("t",)), cluster.nodes["n2"]
    sending: Coroutine[Any, Any, Any]
    if carrier == "hand_over":
        _, change = writing.apply(primary.shard, write)
        assert change is not None
        sending = primary.handoff._transfer.send("n3", [change.key], primary.ownership.term, if_room=False)
    else:
        sending = cluster.one("n2", write)
    cluster.delays_ms = {carrier: 200}
    task = asyncio.create_task(sending)
    task.add_done_callback(lambda task: task.cancelled() or task.exception())
    await cluster.until(lambda: not cluster.delays_ms)
    return task


@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("carrier", ["replicate", "hand_over"])
@pytest.mark.parametrize("removal", ["key", "tag", "prefix"])
def test_a_late_copy_does_not_outlive_its_tombstone(policy: str, carrier: str, removal: str) -> None:
    async def story() -> None:
        cluster = await Cluster(namespaces=Namespaces(POLICIES[policy])).start()
        sending = await send_late(cluster, carrier)
        removing = asyncio.create_task(
            cluster.one("n2", Delete(KEY))
            if removal == "key"
            else invalidate(cluster, RangeKind[removal.upper()], "t" if removal == "tag" else KEY)
        )
        await asyncio.sleep(0.02)
        await flood(cluster)
        replica = cluster.nodes["n3"].shard
        assert not any((sending.done(), replica.knows(KEY), replica.range_tombstones.above(KEY, ["t"])))
        await asyncio.wait([sending, removing])
        removing.result()
        assert cluster.holders(KEY) == set()

    run(story())


@pytest.mark.slow
def test_default_entries_that_arrive_in_doubt_are_sent_again() -> None:
    async def story() -> None:
        cluster = await Cluster(max_bytes=1 << 24, handoff_bytes_per_second=4_000).start("n1")
        keys = [f"k{number}" for number in range(100)]
        await cluster.execute("n1", *(Set(key, bytes(1_000)) for key in keys))
        cluster.add("n2")
        await asyncio.sleep(0.2)
        await flood(cluster)
        await asyncio.sleep(60)
        assert cluster.nodes["n2"].shard.copies_dropped
        assert None not in await cluster.values("n1", keys)

    run(story())


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["strict", "journaled"])
def test_entries_that_must_be_kept_move_during_a_flood_and_none_is_lost(policy: str) -> None:
    async def story() -> None:
        cluster = await Cluster(namespaces=Namespaces(DEFAULT, {"s": POLICIES[policy]})).start(
            "n1", "n2", "n3"
        )
        keys = [f"s:{number}" for number in range(20)]
        await cluster.execute("n1", *(Set(key, b"v", tags=("t",)) for key in keys))
        cluster.add("n4")
        for _ in range(5):
            await asyncio.sleep(0.3)
            await invalidate(cluster, RangeKind.PREFIX, *(f"s:t{number}" for number in range(12)))
        assert assess(facts_of(cluster.nodes["n4"])).warns_of(Cause.INVALIDATIONS)
        await asyncio.sleep(DOUBT_MS / 1_000)
        await cluster.settle()
        assert not assess(facts_of(cluster.nodes["n4"])).warns_of(Cause.INVALIDATIONS)
        assert await cluster.values("n4", keys) == [b"v"] * len(keys)
        assert min(len(cluster.holders(key)) for key in keys) >= 2

    run(story())


@pytest.mark.slow
def test_a_new_node_gets_its_entries_although_old_range_tombstones_overflow_its_table() -> None:
    async def story() -> None:
        cluster = await Cluster().start("n1", "n2", "n3")
        keys = keys_owned_by("n4")[:10]
        await cluster.execute("n1", *(Set(key, b"v", tags=("t",)) for key in keys))
        for tag in "wxyz":
            await invalidate(cluster, RangeKind.TAG, tag)
            await asyncio.sleep(DOUBT_MS / 1_000 + 1)
        cluster.add("n4").shard.budgets.by_resource["fences"].limit = 200
        await cluster.settle()
        assert cluster.nodes["n4"].shard.range_tombstones.forgotten
        assert await cluster.values("n4", keys) == [b"v"] * len(keys)

    run(story())


def test_an_edit_does_not_escape_a_sweep_whose_range_tombstone_was_evicted() -> None:
    async def story() -> None:
        cluster = await Cluster().start()
        await asyncio.sleep(JOIN_MS / 1_000)  # Until then, all edits keep their source version.
        await cluster.write("n2", KEY, b"old", tags=("t",))
        node = cluster.nodes["n2"]
        version = node.shard.next_version()
        applying = node.invalidations.apply(
            [RangeTombstone(RangeKind.TAG, tag, version) for tag in "tuvwxyz"]
        )
        task = asyncio.create_task(applying)
        await asyncio.sleep(0)
        assert node.shard.store.peek(KEY, -1)
        writing.apply(node.shard, Touch(KEY, 60_000))
        await task
        assert not node.shard.holds(KEY)

    run(story())


def test_other_deletions_do_not_put_a_journaled_write_of_the_other_side_in_doubt() -> None:
    async def story() -> None:
        cluster = await Cluster(namespaces=Namespaces(DEFAULT, {"s": JOURNALED})).start()
        shard, began = cluster.nodes["n2"].shard, cluster.nodes["n2"].now_ms()
        for key in ("s:deleted", *OTHERS[:6]):
            writing.apply(shard, Delete(key))
        assert shard.tombstones.may_be_deleted_since("s:deleted", began)
        assert not shard.tombstones.may_be_deleted_since("s:written", began)

    run(story())


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["ring", "overlap", "split", "strict", "disks", "large"])
@pytest.mark.parametrize("seed", in_simulation(range(10)))
def test_promises_hold(kind: str, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The story decides which entries may be dropped in doubt, and no drop excuses anything.

    A prefix casts doubt on all default entries, and a tag only on those that have it. So where default
    counters and queues must be exact, the story invalidates only by tags, which these do not have.
    It also has one fault at a time: if all owners of a key miss too many invalidations, they drop it.
    """
    story, dropped, without_doubts = KINDS[kind], set[str](), Replica._without_doubts
    is_kept = story.is_strict or bool(story.journal)
    if story.is_exact and not is_kept:
        monkeypatch.setattr(Workload, "unused_patterns", "stuvwxyz")  # Each invalidation fills the table.
        monkeypatch.setattr(Workload, "invalidates_by", (RangeKind.TAG,))
        monkeypatch.setitem(KINDS, kind, replace(story, max_faults=1))

    def note_dropped(replica: Replica, changes: Sequence[Change]) -> Sequence[Change]:
        certain = without_doubts(replica, changes)
        dropped.update(sent.key for sent, kept in zip(changes, certain, strict=True) if sent is not kept)
        return certain

    monkeypatch.setattr(Replica, "_without_doubts", note_dropped)
    _, violations = run(tell(kind, seed))
    if story.is_exact:
        assert dropped <= set(() if is_kept else CACHED), f"dropped without a doubt: {dropped}"
    for violation in violations:
        if not isinstance(violation, TwoLoaders):  # There is room for only one lease.
            raise violation


@pytest.mark.parametrize("policy", ["strict", "journaled"])
@pytest.mark.parametrize("kind", [RangeKind.TAG, RangeKind.PREFIX])
def test_a_restarted_node_gets_its_entries_while_other_keys_are_invalidated(
    policy: str, kind: RangeKind
) -> None:
    async def story() -> None:
        cluster = await Cluster(namespaces=Namespaces(DEFAULT, {"s": POLICIES[policy]})).start()
        keys = keys_owned_by("n3", prefix="s:")[:5]
        await cluster.execute("n1", *(Set(key, b"v", tags=("page:1",)) for key in keys))
        cluster.crash("n3")
        node = cluster.add("n3")
        for turn in range(100):
            await invalidate(cluster, kind, *(f"page:{turn}-{each}" for each in range(8)))
            await asyncio.sleep(0.1)
            if node.is_balanced:
                break
        assert node.is_balanced
        assert node.shard.range_tombstones.has_doubts()
        assert await cluster.values("n3", keys) == [b"v"] * len(keys)

    run(story())
