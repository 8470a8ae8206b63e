"""Removals on all nodes, of which some may not be there at the time."""

import asyncio
from typing import Any

import pytest

from cacheservice.clock import LOGICAL_BITS, MAX_AHEAD_MS, MAX_FOLLOWED_MS
from cacheservice.errors import DeadlineExceeded, NoOwnerReachable, NotReady, ResourceExhausted
from cacheservice.key_filters import Field, with_shapes
from cacheservice.node.changes import Change
from cacheservice.node.invalidation import coordination
from cacheservice.node.invalidation import sender as sending
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import Set
from cacheservice.node.shard import merging
from cacheservice.node.tombstones.tombstones import (
    RANGE_TOMBSTONE_BYTES,
    Applied,
    InvalidationResult,
    RangeKind,
    RangeTombstone,
)
from cacheservice.store import Entry
from tests.unit.node.nodes import RING, TIMEOUT_MS, Cluster, key_owned_by, keys_owned_by

pytestmark = pytest.mark.usefixtures("virtual_time")

KEYS = [f"user:{number}" for number in range(40)]


@pytest.fixture
async def cluster(cluster: Cluster) -> Cluster:
    """Four nodes that hold `KEYS`, tagged "t"."""
    await cluster.execute("n1", *(Set(key, b"v", tags=("t",)) for key in KEYS))
    cluster.requests.clear()
    return cluster


async def invalidate(cluster: Cluster, via: str, kind: RangeKind, pattern: str) -> InvalidationResult:
    return await cluster.nodes[via].invalidations.invalidate(kind, pattern, TIMEOUT_MS)


def tombstones_sent(cluster: Cluster) -> list[tuple[str, str, int]]:
    return [
        (each.source, each.target, len(each.items))
        for each in cluster.requests
        if each[:2] == ("invalidate", "n1")
    ]


def fetched(cluster: Cluster) -> list[tuple[str, int]]:
    return [(each.source, len(each.items)) for each in cluster.requests if each.name == "missed"]


def held(cluster: Cluster) -> set[str]:
    return {key for key in KEYS if cluster.holders(key)}


async def test_the_filters_of_a_prefix_are_bounded(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(coordination, "MAX_FILTERS", 2)
    patterns = [with_shapes("user:", [[Field([], [word], "")]]) for word in "123"]
    for pattern, removed in ((patterns[0], 1), (patterns[1], 1), (patterns[0], 0)):
        assert (await invalidate(cluster, "n1", RangeKind.PREFIX, pattern)).removed == removed
    with pytest.raises(ResourceExhausted, match="at most 2 different filters"):
        await invalidate(cluster, "n2", RangeKind.PREFIX, patterns[2])
    assert held(cluster) == set(KEYS) - {"user:1", "user:2"}


@pytest.mark.parametrize(
    ("kind", "pattern"), [(RangeKind.TAG, "t"), (RangeKind.PREFIX, "user:"), (RangeKind.PREFIX, "")]
)
async def test_each_entry_is_removed_everywhere_and_counted_once(
    cluster: Cluster, kind: RangeKind, pattern: str
) -> None:
    assert await invalidate(cluster, "n3", kind, pattern) == InvalidationResult(len(KEYS), ())
    assert held(cluster) == set()
    assert await invalidate(cluster, "n3", kind, pattern) == InvalidationResult(0, ())


async def test_many_tags_take_as_many_calls_as_one(cluster: Cluster) -> None:
    await cluster.execute("n1", *(Set(key, b"v", tags=(key, key[:6])) for key in KEYS))
    calls = []
    for tags, removed in ((["unused"], 0), (KEYS[1:], len(KEYS) - 1)):
        cluster.requests.clear()
        done = await cluster.nodes["n1"].invalidations.invalidate(RangeKind.TAG, tags, TIMEOUT_MS)
        assert done == InvalidationResult(removed, ())
        calls.append(len(cluster.requests))
    assert calls[0] == calls[1]
    assert held(cluster) == {KEYS[0]}


async def test_entries_outside_the_pattern_stay(cluster: Cluster) -> None:
    await cluster.execute("n1", Set("user:1x", b"v", tags=("other",)), Set("other", b"v", tags=("t",)))
    assert (await invalidate(cluster, "n2", RangeKind.PREFIX, "user:1x")).removed == 1
    assert held(cluster) == set(KEYS)
    assert (await invalidate(cluster, "n2", RangeKind.TAG, "t")).removed == len(KEYS) + 1


async def test_entries_written_after_an_invalidation_stay(cluster: Cluster) -> None:
    await invalidate(cluster, "n1", RangeKind.PREFIX, "")
    await cluster.execute("n4", *(Set(key, b"w", tags=("t",)) for key in KEYS))
    await asyncio.sleep(1)
    assert held(cluster) == set(KEYS)


async def test_writes_of_a_node_whose_clock_is_ahead_are_removed_too(cluster: Cluster) -> None:
    key = key_owned_by("n3", "n4")
    ahead = cluster.clock.wall_ms() + MAX_AHEAD_MS // 2 << LOGICAL_BITS
    merging.merge(cluster.nodes["n3"].shard, Change.of(key, Entry(b"v", ahead, 0)))
    assert (await invalidate(cluster, "n1", RangeKind.PREFIX, key)).removed == 1
    assert cluster.holders(key) == set()


async def test_an_older_write_that_was_in_flight_is_not_taken_in(cluster: Cluster) -> None:
    changes = {name: cluster.nodes[name].shard.change(KEYS[0]) for name in cluster.holders(KEYS[0])}
    await invalidate(cluster, "n1", RangeKind.TAG, "t")
    for name, change in changes.items():
        assert change is not None
        assert merging.merge(cluster.nodes[name].shard, change) == 0
    assert held(cluster) == set()


async def test_a_silent_node_is_named_and_gets_the_invalidation_later(cluster: Cluster) -> None:
    cluster.cut_off.add("n4")
    there = {key for key in KEYS if "n4" in cluster.holders(key)}
    done = await invalidate(cluster, "n1", RangeKind.TAG, "t")
    assert done.unreachable == ("n4",)
    assert done.removed == len(KEYS)
    assert held(cluster) == there
    await asyncio.sleep(1)
    assert held(cluster) == there
    cluster.cut_off.clear()
    await asyncio.sleep(1)
    assert held(cluster) == set()
    cluster.requests.clear()
    await asyncio.sleep(1)
    assert tombstones_sent(cluster) == []


async def test_a_node_whose_responses_were_lost_is_told_later(cluster: Cluster) -> None:
    cluster.mute.add("n4")
    assert (await invalidate(cluster, "n1", RangeKind.TAG, "t")).unreachable == ("n4",)
    cluster.mute.clear()
    cluster.requests.clear()
    await asyncio.sleep(1)
    assert fetched(cluster) == [("n4", 1)]
    assert held(cluster) == set()


async def test_each_node_gets_only_the_invalidations_that_it_lacks(cluster: Cluster) -> None:
    await invalidate(cluster, "n1", RangeKind.TAG, "one")
    await asyncio.sleep(0.3)
    cluster.cut_off = {"n3"}
    await invalidate(cluster, "n1", RangeKind.TAG, "two")
    await asyncio.sleep(0.3)
    cluster.cut_off = {"n3", "n4"}
    for tag in ("three", "four"):
        with pytest.raises(NoOwnerReachable, match="not invalidated everywhere"):
            await invalidate(cluster, "n1", RangeKind.TAG, tag)
    cluster.cut_off = set()
    cluster.requests.clear()
    await asyncio.sleep(1)
    assert (sorted(fetched(cluster)), tombstones_sent(cluster)) == ([("n3", 3), ("n4", 2)], [])


async def test_a_returning_node_gets_all_remembered_invalidations(cluster: Cluster) -> None:
    for tag in ("one", "two", "three"):
        await invalidate(cluster, "n1", RangeKind.TAG, tag)
    cluster.crash("n4")
    cluster.add("n4")
    cluster.requests.clear()
    await asyncio.sleep(1)
    assert (fetched(cluster), tombstones_sent(cluster)) == ([("n4", 3)], [])
    assert len(cluster.nodes["n4"].shard.range_tombstones) == 3


async def test_many_invalidations_are_sent_in_bounded_batches(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sending, "TOMBSTONES_PER_REQUEST", 2)
    cluster.cut_off.add("n4")
    for number in range(5):
        await invalidate(cluster, "n1", RangeKind.TAG, str(number))
    cluster.cut_off.clear()
    cluster.requests.clear()
    await asyncio.sleep(1)
    assert fetched(cluster) == [("n4", 2), ("n4", 2), ("n4", 1)]


@pytest.mark.parametrize(("via", "timeout_ms"), [("n1", 20_000), ("n4", 20_000), ("n1", 1_000)])
async def test_a_handoff_ends_although_sweeps_always_outlast_the_timeout(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, via: str, timeout_ms: int
) -> None:
    async def remove_slowly(*arguments: Any) -> None:
        await asyncio.sleep(4)
        await remove(*arguments)

    await invalidate(cluster, "n1", RangeKind.PREFIX, "")
    cluster.travel_ms["invalidate"] = 1
    cluster.crash("n4")
    restarted = cluster.add("n4")
    remove = restarted.sweeps.remove
    monkeypatch.setattr(restarted.sweeps, "remove", remove_slowly)
    calls = []
    for _ in range(20):
        await asyncio.sleep(0.5)
        call = cluster.nodes[via].invalidations.invalidate(RangeKind.PREFIX, "", timeout_ms)
        calls.append(asyncio.create_task(call))
    was_balanced = restarted.is_balanced
    lacking = [name for name, node in cluster.nodes.items() if node.invalidations.sender.has_backlog]
    await asyncio.gather(*calls)
    assert lacking == []
    assert was_balanced
    await asyncio.sleep(30)
    assert restarted.is_balanced


async def test_prefixes_that_arrive_during_a_walk_share_the_next(cluster: Cluster) -> None:
    node = cluster.nodes["n1"]
    shard, keys = node.shard, keys_owned_by("n1", prefix="a:1")[-20:]
    for key in (*(f"ballast:{number}" for number in range(2_000)), *keys):
        merging.merge(shard, Change.of(key, Entry(b"v", shard.next_version(), 0)))

    def sweep(prefix: str, version: int) -> asyncio.Task[Applied]:
        return asyncio.create_task(
            node.invalidations.apply([RangeTombstone(RangeKind.PREFIX, prefix, version)])
        )

    await sweep("a:none", shard.next_version())
    stats = shard.scheduler.stats["invalidation"]
    steps_per_walk = stats.steps
    calls = [sweep("a:none", shard.next_version())]
    while stats.steps == steps_per_walk:
        await asyncio.sleep(0)
    calls.append(sweep(keys[0], shard.version(keys[0]) - 1))
    calls += [sweep(key, shard.next_version()) for key in keys[1:]]
    removed = [each.removed for each in await asyncio.gather(*calls)]
    assert removed == [{}, {}, *({key: 1} for key in keys[1:])]
    assert list(filter(shard.holds, keys)) == keys[:1]
    assert stats.steps <= 3 * steps_per_walk + len(keys)


async def test_a_node_that_died_recently_is_named(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(coordination, "RANGE_TOMBSTONE_MS", 3_000)
    for _ in range(2):
        cluster.crash("n4")
        cluster.gossip()
        for unreachable in (("n4",), ("n4",), ()):
            assert (await invalidate(cluster, "n1", RangeKind.TAG, "t")).unreachable == unreachable
            await asyncio.sleep(2)
        cluster.add("n4")
        await asyncio.sleep(1)


@pytest.mark.parametrize("is_declared_dead", [False, True])
async def test_an_older_entry_under_another_tag_does_not_return(
    cluster: Cluster, is_declared_dead: bool
) -> None:
    await cluster.exclude("n2")
    if is_declared_dead:
        cluster.gossip()
    await cluster.execute("n1", *(Set(key, b"w", tags=("other",)) for key in KEYS))
    await invalidate(cluster, "n1", RangeKind.TAG, "other")
    await asyncio.sleep(1)
    await cluster.heal()
    assert held(cluster) == set()


async def test_a_newer_entry_under_another_tag_that_was_missed_stays(cluster: Cluster) -> None:
    shard = cluster.nodes["n1"].shard
    key = next(key for key in KEYS if shard.holds(key))
    newer = Entry(b"newer", shard.version(key) + 1, 0, tags=("other",))
    await invalidate(cluster, "n1", RangeKind.TAG, "t")
    merging.merge(shard, Change.of(key, newer))
    assert shard.change(key) == Change.of(key, newer)


@pytest.mark.parametrize("told", [False, True], ids=["asked", "told"])
async def test_an_invalidation_completes_after_its_caller_is_cancelled(cluster: Cluster, told: bool) -> None:
    invalidations = cluster.nodes["n1"].invalidations
    tombstone = RangeTombstone(RangeKind.TAG, "t", cluster.nodes["n1"].shard.next_version())
    work = (
        invalidations.apply([tombstone]) if told else invalidations.invalidate(RangeKind.TAG, "t", TIMEOUT_MS)
    )
    caller = asyncio.create_task(work)
    while not len(cluster.nodes["n1"].shard.range_tombstones):
        await asyncio.sleep(0)
    caller.cancel()
    while not cluster.nodes["n1"].shard.unswept.is_empty:
        await asyncio.sleep(0)
    assert caller.cancelled()
    assert len(cluster.nodes["n1"].shard.store) == 0


async def test_the_same_range_tombstone_removes_nothing_twice(cluster: Cluster) -> None:
    tombstone = RangeTombstone(RangeKind.TAG, "t", cluster.nodes["n1"].shard.next_version())
    here = sum(RING.owners(key, 1) == ("n1",) for key in KEYS)
    assert (await cluster.nodes["n1"].invalidations.apply([tombstone])).removed == {tombstone.pattern: here}
    assert (await cluster.nodes["n1"].invalidations.apply([tombstone])).removed == {}


async def test_the_response_comes_in_time_though_others_hang(cluster: Cluster) -> None:
    cluster.mute = {"n2", "n3", "n4"}
    async with asyncio.timeout(1):
        with pytest.raises(NotReady):
            await cluster.nodes["n1"].invalidations.invalidate(RangeKind.TAG, "t", 1_000)


@pytest.mark.slow
async def test_an_isolated_node_acknowledges_no_invalidation(cluster: Cluster) -> None:
    await cluster.exclude("n1")
    with pytest.raises(NotReady, match="n2, n3, n4 did not confirm"):
        await invalidate(cluster, "n1", RangeKind.TAG, "t")


@pytest.mark.slow
async def test_an_invalidation_holds_after_a_partition_that_outlasts_its_range_tombstone(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster.split("n1", "n2")
    await invalidate(cluster, "n1", RangeKind.TAG, "t")
    for name in ("n1", "n2"):
        budgets = cluster.nodes[name].shard.budgets
        budgets.by_resource["fences"].limit = 0
        budgets.trim(budgets.by_resource["fences"])
    assert [*cluster.nodes["n1"].shard.range_tombstones, *cluster.nodes["n2"].shard.range_tombstones] == []
    monkeypatch.setattr("cacheservice.node.succession.flushes.MERGE_FLUSH_MS", 5_000)
    # Forgetting the invalidation ends their list of written keys, which takes a term.
    await cluster.until(lambda: cluster.nodes["n1"].ownership.configuration.given_up is None)
    await cluster.overtake("n1", "n2")
    await cluster.heal()
    assert held(cluster)
    await asyncio.sleep(5)
    assert held(cluster) == set()


@pytest.mark.parametrize("ahead", [0, 1], ids=["repeated", "overtaken"])
async def test_a_known_range_tombstone_is_confirmed_only_once_published(cluster: Cluster, ahead: int) -> None:
    node = cluster.nodes["n1"]
    tombstone = RangeTombstone(RangeKind.TAG, "t", node.shard.next_version())
    known = tombstone._replace(version=tombstone.version + ahead)
    first = asyncio.create_task(node.invalidations.apply([known]))
    await asyncio.sleep(0)
    await node.invalidations.apply([tombstone])
    assert not any(map(node.shard.holds, KEYS))
    assert not node.shard.unswept.unpublished
    await first


async def test_a_late_range_tombstone_spares_later_writes_on_a_node_whose_clock_is_behind(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.clocks["n1"].skew_ms = 30_000
    key, invalidations = key_owned_by("n2", "n3"), cluster.nodes["n1"].invalidations
    with monkeypatch.context() as patch:
        patch.setattr(invalidations.sender, "_request", lambda *_: asyncio.sleep(0))
        with pytest.raises(NotReady):
            await invalidate(cluster, "n1", RangeKind.TAG, "t")
        await cluster.write("n2", key, b"later", tags=("t",))
    await cluster.until(lambda: not held(cluster))
    assert await cluster.values("n2", [key]) == [b"later"]


async def test_a_strict_read_succeeds_while_only_a_replica_has_the_range_tombstone() -> None:
    cluster = await Cluster(namespaces=Namespaces(NamespacePolicy(is_strict=True))).start()
    written = await cluster.write("n1", key := key_owned_by("n1", "n2"), b"v", tags=("t",))
    await cluster.nodes["n2"].invalidations.apply([RangeTombstone(RangeKind.TAG, "t", written.version)])
    assert await cluster.values("n1", [key]) == [b"v"]


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_node_catches_up_while_invalidations_overlap(cluster: Cluster, restarts: bool) -> None:
    await cluster.exclude("n2")
    await invalidate(cluster, "n1", RangeKind.TAG, "t")
    cluster.response_ms = 50
    if restarts:
        cluster.crash("n2")
        cluster.add("n2")
    async with asyncio.TaskGroup() as group, asyncio.timeout(5):
        healing = group.create_task(cluster.heal())
        while not healing.done():
            group.create_task(invalidate(cluster, "n1", RangeKind.TAG, "other"))
            await asyncio.sleep(0.03)
    assert held(cluster) == set()


async def test_concurrent_invalidations_send_a_backlog_once(cluster: Cluster) -> None:
    for number in range(100):
        cluster.nodes["n1"].invalidations.record(RangeTombstone(RangeKind.TAG, f"old{number}", 1))
    cluster.response_ms = 50
    await asyncio.gather(*(invalidate(cluster, "n1", RangeKind.TAG, tag) for tag in "abct"))
    await asyncio.sleep(1)
    targets = [target for _, target, count in tombstones_sent(cluster) if count >= 100]
    assert sorted(targets) == ["n2", "n3", "n4"]
    assert held(cluster) == set()


async def test_concurrent_invalidations_count_their_own_entries(cluster: Cluster) -> None:
    await cluster.execute("n1", *(Set(key, b"v", tags=("few",)) for key in KEYS[:10]))
    cluster.nodes["n1"].invalidations.record(
        RangeTombstone(RangeKind.PREFIX, "user:39", cluster.nodes["n1"].shard.next_version())
    )
    done = await asyncio.gather(*(invalidate(cluster, "n1", RangeKind.TAG, tag) for tag in ("none", "few")))
    assert [each.removed for each in done] == [0, 10]


async def test_tags_that_meet_share_their_calls_and_keep_their_counts(cluster: Cluster) -> None:
    await cluster.execute("n1", *(Set(f"page:{number}", b"v", tags=("x", "few")) for number in range(3)))
    first = asyncio.create_task(invalidate(cluster, "n1", RangeKind.TAG, "first"))
    await asyncio.sleep(0)
    later = []
    for tag in ("t", "none", "few", "t"):
        await asyncio.sleep(0)
        later.append(asyncio.create_task(invalidate(cluster, "n1", RangeKind.TAG, tag)))
    assert [each.removed for each in await asyncio.gather(first, *later)] == [0, len(KEYS), 0, 3, 0]
    assert [size for _, target, size in tombstones_sent(cluster) if target == "n2"] == [1, 3]


async def test_prefixes_that_meet_share_one_walk_and_keep_their_counts(cluster: Cluster) -> None:
    await cluster.execute("n1", *(Set(key, b"v") for key in ("page:a1", "page:a2", "page:\xe4", "page:c")))
    stats = cluster.nodes["n2"].shard.scheduler.stats
    await invalidate(cluster, "n1", RangeKind.PREFIX, "page:none")
    steps_of_one = stats["invalidation"].steps
    prefixes = ("page:a", "page:b", "page:a1", "page:\xe4")
    done = await asyncio.gather(*(invalidate(cluster, "n1", RangeKind.PREFIX, each) for each in prefixes))
    assert [each.removed for each in done] == [2, 0, 0, 1]
    assert stats["invalidation"].steps == 2 * steps_of_one
    assert (await invalidate(cluster, "n1", RangeKind.PREFIX, "page:")).removed == 1


@pytest.mark.parametrize("other", ["user:", "page:a", "us"])
async def test_a_large_or_foreign_prefix_travels_alone(cluster: Cluster, other: str) -> None:
    prefixes = ("user:a", other, "user:b")
    await asyncio.gather(*(invalidate(cluster, "n1", RangeKind.PREFIX, each) for each in prefixes))
    assert sorted(size for _, target, size in tombstones_sent(cluster) if target == "n2") == [1, 2]


async def test_a_cancelled_invalidation_leaves_its_batch_to_the_others(cluster: Cluster) -> None:
    await cluster.execute("n1", Set("page:1", b"v", tags=("page",)))
    gone, stays = (
        asyncio.create_task(invalidate(cluster, "n1", RangeKind.TAG, tag)) for tag in ("page", "t")
    )
    await asyncio.sleep(0)
    gone.cancel()
    assert (await stays).removed == len(KEYS)


async def test_a_hurried_invalidation_does_not_fail_a_patient_one(cluster: Cluster) -> None:
    invalidations = cluster.nodes["n1"].invalidations
    calls = (invalidations.invalidate(RangeKind.TAG, tag, ms) for tag, ms in (("x", 0), ("t", TIMEOUT_MS)))
    hurried, patient = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(hurried, DeadlineExceeded)
    assert patient == InvalidationResult(len(KEYS), ())


async def test_a_large_tag_travels_alone(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.node.invalidation.sweeps.FEW_TAGGED", 5)
    await asyncio.gather(*(invalidate(cluster, "n1", RangeKind.TAG, tag) for tag in ("a", "t", "b")))
    assert sorted(size for _, target, size in tombstones_sent(cluster) if target == "n2") == [1, 2]


async def test_the_callers_of_a_failed_batch_go_on_alone(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    invalidations = cluster.nodes["n1"].invalidations
    next_version = invalidations.next_version

    def refuse_one(above: int, within_ms: int, tombstones: list[RangeTombstone]) -> int:
        if any(each.pattern == "refused" for each in tombstones):
            raise NotReady("no room")
        return next_version(above, within_ms, tombstones)

    monkeypatch.setattr(invalidations, "next_version", refuse_one)
    calls = (invalidate(cluster, "n1", RangeKind.TAG, tag) for tag in ("refused", "t"))
    refused, done = await asyncio.gather(*calls, return_exceptions=True)
    assert (type(refused), done) == (NotReady, InvalidationResult(len(KEYS), ()))


async def test_a_tag_that_no_entry_has_needs_no_sweep(cluster: Cluster) -> None:
    await invalidate(cluster, "n1", RangeKind.TAG, "t")
    steps = [node.shard.scheduler.stats["invalidation"].steps for node in cluster.nodes.values()]
    await invalidate(cluster, "n1", RangeKind.TAG, "t")
    assert [node.shard.scheduler.stats["invalidation"].steps for node in cluster.nodes.values()] == steps


async def test_a_tag_does_not_wait_for_the_sweep_of_a_prefix(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster.nodes["n2"].sweeps, "remove", lambda *_: asyncio.sleep(0.2, {}))
    slow = asyncio.create_task(invalidate(cluster, "n1", RangeKind.PREFIX, "other:"))
    await asyncio.sleep(0.05)
    monkeypatch.undo()
    async with asyncio.timeout(0.05):
        await invalidate(cluster, "n1", RangeKind.TAG, "t")
    await slow


@pytest.mark.parametrize("later", [5, 20])
async def test_an_excluded_node_misses_more_range_tombstones_than_the_table_holds(
    monkeypatch: pytest.MonkeyPatch, later: int
) -> None:
    monkeypatch.setattr("cacheservice.node.memory.budgets.MAX_TABLE_BYTES", 4 * RANGE_TOMBSTONE_BYTES)
    monkeypatch.setattr(sending, "TOMBSTONES_PER_REQUEST", 2)
    cluster = await Cluster().start()
    await cluster.execute("n1", *(Set(key, b"v", tags=("t",)) for key in KEYS))
    await cluster.exclude("n2")
    for tag in ("t", *map(str, range(later))):
        await invalidate(cluster, "n1", RangeKind.TAG, tag)
    await cluster.heal()
    assert held(cluster) == set()


async def test_a_drained_node_acknowledges_no_range_tombstone_that_only_its_backlog_would_deliver(
    cluster: Cluster,
) -> None:
    cluster.gossip(leaving={"n1"})
    await cluster.nodes["n1"].drained()
    await invalidate(cluster, "n1", RangeKind.TAG, "all confirm")
    cluster.cut_off.add("n2")
    await asyncio.sleep(2)
    try:
        await invalidate(cluster, "n1", RangeKind.TAG, "t")
    except NotReady:
        await invalidate(cluster, "n3", RangeKind.TAG, "t")
    cluster.crash("n1")
    await cluster.heal()
    assert held(cluster) == set()


@pytest.mark.parametrize("is_announced", [False, True])
async def test_a_node_is_excluded_and_back_while_a_range_tombstone_is_in_flight(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, is_announced: bool
) -> None:
    invalidations, is_back = cluster.nodes["n1"].invalidations, asyncio.Event()
    request = invalidations.sender._request

    async def miss_n2(
        node_id: str, tombstones: list[RangeTombstone], timeout_ms: int, origin: Any
    ) -> Applied | None:
        if timeout_ms < 5_000 or is_back.is_set():
            return await request(node_id, tombstones, timeout_ms, origin)
        await is_back.wait()
        return None if node_id == "n2" else await request(node_id, tombstones, timeout_ms, origin)

    monkeypatch.setattr(invalidations.sender, "_request", miss_n2)
    if not is_announced:
        await cluster.exclude("n2")
    call = asyncio.create_task(invalidations.invalidate(RangeKind.TAG, "t", 20_000))
    await asyncio.sleep(0.1)
    await cluster.exclude("n2")
    await cluster.heal()
    is_back.set()
    await call
    assert held(cluster) == set()


async def test_a_coordinator_dies_with_the_backlog_of_an_excluded_node(cluster: Cluster) -> None:
    await cluster.exclude("n2")
    await invalidate(cluster, "n1", RangeKind.TAG, "t")
    cluster.crash("n1")
    await cluster.heal()
    assert held(cluster) == set()


@pytest.mark.parametrize("ahead", ["n1", "n2"])
async def test_no_range_tombstone_is_made_while_a_clock_is_too_far_ahead(
    cluster: Cluster, ahead: str
) -> None:
    cluster.clocks[ahead].skew_ms = 2 * MAX_FOLLOWED_MS
    with pytest.raises(NotReady, match="clock") as raised:
        await invalidate(cluster, "n1", RangeKind.TAG, "t")
    assert raised.value.metadata == {"invalidation": "refused"}
    assert not any(len(node.shard.range_tombstones) for node in cluster.nodes.values())


async def test_a_backlog_is_bounded_in_bytes(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sending, "TOMBSTONES_PER_REQUEST", 2)
    invalidations, long = cluster.nodes["n1"].invalidations, "é" + "x" * 1_000
    for version, prefix in enumerate([*map(str, range(20)), *[long] * 20], 1):
        invalidations.record(RangeTombstone(RangeKind.PREFIX, prefix, version))
    await asyncio.sleep(1)
    assert 21 <= sum(count for _, target, count in tombstones_sent(cluster) if target == "n2") <= 25


@pytest.mark.slow
async def test_a_flush_of_database_0_on_the_losing_side_is_repeated(cluster: Cluster) -> None:
    await cluster.write("n1", "@db1:a", b"v")
    await cluster.split("n3", "n4")
    await invalidate(cluster, "n3", RangeKind.DATABASE_0, "")
    await asyncio.sleep(1)
    await cluster.execute("n1", *(Set(key, b"w") for key in [*KEYS, "@db1:a"]))
    await cluster.heal()
    assert await cluster.values("n1", [*KEYS, "@db1:a"]) == [None] * len(KEYS) + [b"w"]


async def test_an_invalidation_fails_if_a_member_does_not_know_its_kind(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    older = cluster.nodes["n2"].invalidations
    next_version = older.next_version

    def refuse(*_: object) -> int:
        raise NotReady("unknown kind")

    monkeypatch.setattr(older, "apply", refuse)
    monkeypatch.setattr(older, "next_version", lambda *args: refuse() if args[2] else next_version(*args))
    with pytest.raises(NotReady, match="n2 did not confirm") as refusal:
        await invalidate(cluster, "n1", RangeKind.DATABASE_0, "")
    assert refusal.value.metadata["invalidation"] == "refused"
    assert await cluster.values("n2", KEYS) == [b"v"] * len(KEYS)
