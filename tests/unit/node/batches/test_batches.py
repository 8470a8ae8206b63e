"""Columns of reads, and the loop for plain writes, must have the outcomes of the general code."""

import asyncio
from random import Random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.clock import LOGICAL_BITS, MAX_AHEAD_MS, ManualClock
from cacheservice.errors import EntryTooLarge, NoOwnerReachable
from cacheservice.node.batches.columns import Reads
from cacheservice.node.changes import Change
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import (
    Delete,
    DeleteResult,
    Get,
    GetOutcome,
    Operation,
    Result,
    Set,
    SetResult,
)
from cacheservice.node.requests.coordinator import Coordinator
from cacheservice.node.shard import merging, writing
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tasks import resolve
from cacheservice.store import Entry, Store
from tests.simulation.virtual_time import run
from tests.unit.node.nodes import NAMES, RING, TIMEOUT_MS, Cluster, key_owned_by, outsider

KEYS = [key_owned_by(first, second) for first in NAMES for second in NAMES if first != second]

operations = st.lists(
    st.tuples(st.sampled_from(["get", "near", "set", "delete"]), st.lists(st.sampled_from(KEYS), min_size=1)),
    max_size=12,
)


async def set_all(coordinator: Coordinator, keys: list[str], value: bytes = b"v") -> list[Any]:
    return await resolve(coordinator.execute([Set(key, value) for key in keys], TIMEOUT_MS))


def replicas_of(results: list[Result]) -> list[object]:
    """Returns the number of copies of each write, or the type of its error."""
    return [each.replicas if isinstance(each, SetResult) else type(each) for each in results]


def operation_of(kind: str, key: str, value: bytes) -> Operation:
    match kind:
        case "get":
            return Get(key)
        case "near":
            return Get(key, nearest=True)
        case "set":
            return Set(key, value, 60_000)
        case _:
            return Delete(key)


@pytest.mark.slow
@given(steps=operations, names=st.sampled_from([NAMES[:1], NAMES[:2], NAMES]))
def test_a_batch_has_the_same_results_as_single_operations(
    steps: list[tuple[str, list[str]]], names: tuple[str, ...]
) -> None:
    run(compare(steps, names))


async def compare(steps: list[tuple[str, list[str]]], names: tuple[str, ...]) -> None:
    batched, singly = await Cluster().start(*names), await Cluster().start(*names)
    coordinator, general = batched.nodes[names[0]].coordinator, singly.nodes[names[0]].coordinator
    for number, (kind, keys) in enumerate(steps):
        batch = [operation_of(kind, key, str(number).encode()) for key in keys]
        # The read beside it keeps a write out of the loop.
        answers = [(await resolve(general.execute([each, Get(each.key)], TIMEOUT_MS)))[0] for each in batch]
        # Both give versions in the order of the writes, but not the same ones.
        if kind in ("get", "near"):
            reads = await resolve(coordinator.get_many(keys, TIMEOUT_MS, nearest=kind == "near"))
            expected = Reads.of(answers)
            reads.versions = expected.versions = None
            assert reads == expected
        else:
            results = await resolve(coordinator.execute(batch, TIMEOUT_MS))
            for result in results + answers:
                assert isinstance(result, SetResult | DeleteResult)
                result.version = 0
            assert results == answers
        assert [batched.holders(key) for key in keys] == [singly.holders(key) for key in keys]


POLICIES = {"brief": NamespacePolicy(default_ttl_ms=5, stale_ms=5), "settling": NamespacePolicy(settle_ms=20)}
SHARD_KEYS = st.lists(st.sampled_from(["a", "b", "brief:a", "settling:a"]), min_size=1, max_size=4)


@given(st.lists(st.tuples(st.sampled_from([None, 0, 3]), SHARD_KEYS, st.integers(0, 6)), max_size=12))
def test_the_loop_leaves_a_shard_as_the_general_code_does(
    steps: list[tuple[int | None, list[str], int]],
) -> None:
    """Each step is a time to live, or None for deletions; the keys; and a pause in milliseconds."""
    clock = ManualClock()
    looped, general = (
        Shard("n1", Store(1 << 20), clock, Namespaces(by_name=POLICIES), Random(0)) for _ in "12"
    )
    for ttl_ms, keys, pause_ms in steps:
        batch = [Delete(key) if ttl_ms is None else Set(key, b"v", ttl_ms) for key in keys]
        expected = [writing.apply(general, each) for each in batch]
        assert writing.are_plain(looped, batch) == ("settling:a" not in keys)
        if writing.are_plain(looped, batch):
            for result, _ in expected:
                if isinstance(result, SetResult):
                    result.replicas = 1  # The general code leaves that to the commit.
            assert list(zip(*writing.apply_plain(looped, batch), strict=True)) == expected
        else:
            assert [writing.apply(looped, each) for each in batch] == expected
        assert [looped.change(key) for key in keys] == [general.change(key) for key in keys]
        assert looped.memory.tables == general.memory.tables
        clock.advance(pause_ms)


async def test_own_keys_are_done_before_the_method_returns(cluster: Cluster) -> None:
    coordinator = cluster.nodes["n1"].coordinator
    own = [key_owned_by("n1", other) for other in ("n2", "n3")]
    write: Any = coordinator.execute([Set(own[0], b"1"), Set(own[1], b"2")], TIMEOUT_MS)
    reading = coordinator.get_many(own, TIMEOUT_MS, values_only=True)
    assert reading == Reads([GetOutcome.HIT] * 2, [b"1", b"2"])
    written = await resolve(write)
    assert replicas_of(written) == [2, 2]
    removing: Any = coordinator.execute(list(map(Delete, own)), TIMEOUT_MS)
    gone = coordinator.get_many(own, TIMEOUT_MS)
    assert gone == Reads([GetOutcome.MISS] * 2, [b""] * 2, [0, 0], [0, 0])
    assert min(each.version for each in await resolve(removing)) > max(each.version for each in written)


@pytest.mark.usefixtures("virtual_time")
async def test_a_key_that_is_written_twice_has_two_versions_even_after_a_clock_far_ahead() -> None:
    cluster = await Cluster().start("n1")
    shard = cluster.nodes["n1"].shard
    ahead = cluster.clock.wall_ms() + 10 * MAX_AHEAD_MS << LOGICAL_BITS
    merging.merge(shard, Change.of("k", Entry(b"v", ahead, 0)))
    written = await set_all(cluster.nodes["n1"].coordinator, ["k", "k"])
    assert [each.version for each in written] == [ahead + 1, ahead + 2]


async def test_replicas_that_are_down_are_hinted(cluster: Cluster) -> None:
    cluster.cut_off.add("n2")
    key = key_owned_by("n1", "n2")
    written = await set_all(cluster.nodes["n1"].coordinator, [key])
    assert replicas_of(written) == [2], "another node stands in"
    assert len(cluster.nodes["n1"].replicator.hints) == 1


async def test_each_key_has_its_own_error(cluster: Cluster) -> None:
    coordinator = cluster.nodes["n1"].coordinator
    small, large = key_owned_by("n1", "n2"), key_owned_by("n1", "n3")
    written = await resolve(coordinator.execute([Set(large, bytes(1 << 17)), Set(small, b"v")], TIMEOUT_MS))
    assert replicas_of(written) == [EntryTooLarge, 2]
    cluster.cut_off.update(("n2", "n3"))
    await asyncio.sleep(2)
    lost = key_owned_by("n2", "n3")
    reads = await resolve(coordinator.get_many([small, lost], TIMEOUT_MS))
    assert {row: type(error) for row, error in reads.errors.items()} == {1: NoOwnerReachable}
    stored, failed = await set_all(coordinator, [small, lost])
    assert (type(stored), type(failed)) == (SetResult, NoOwnerReachable)


@pytest.mark.parametrize("refused", [{0}, {1, 2}, {0, 3}, {3, 4}])
def test_refused_rows_come_back_to_their_places(refused: set[int]) -> None:
    error, other = EntryTooLarge("refused"), EntryTooLarge("failed")
    rows = iter(range(1, 4))
    places = [None if row in refused else next(rows, None) for row in range(3 + len(refused))]
    columns = [b"1", b"2", b"3"], [1, 2, 3], [1, 2, 3]
    reads = Reads([1, 2, 3], *columns, {1: other}, [True] * 3).with_refused(dict.fromkeys(refused, error))
    assert reads.outcomes == reads.versions == reads.ttl_ms == [place or 0 for place in places]
    assert reads.values == [str(place).encode() if place else b"" for place in places]
    assert reads.from_replica == [bool(place) for place in places]
    assert reads.errors == dict.fromkeys(refused, error) | {places.index(2): other}


async def test_keys_of_others_are_forwarded(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    coordinator = cluster.nodes[outsider(key)].coordinator
    assert replicas_of(await set_all(coordinator, [key])) == [2]
    assert (await resolve(coordinator.get_many([key], TIMEOUT_MS, values_only=True))) == Reads(
        [GetOutcome.HIT], [b"v"]
    )


async def test_a_batch_goes_out_in_one_call_to_each_owner(cluster: Cluster) -> None:
    coordinator = cluster.nodes["n1"].coordinator
    keys = [f"k{number}" for number in range(100)]
    written = await resolve(coordinator.execute([Set(key, key.encode()) for key in keys], TIMEOUT_MS))
    assert replicas_of(written) == [2] * 100
    assert sorted(each.target for each in cluster.requests if each.name == "forward") == ["n2", "n3", "n4"]
    cluster.requests.clear()
    found = await resolve(coordinator.get_many(keys, TIMEOUT_MS))
    assert found.values == [key.encode() for key in keys]
    assert found.versions == [each.version for each in written if isinstance(each, SetResult)]
    assert sorted(target for _, target, _ in cluster.calls) == ["n2", "n3", "n4"]
    others = sum(RING.owners(key, 1) != ("n1",) for key in keys)
    assert cluster.nodes["n1"].stats.forwarded == 2 * others


@pytest.mark.parametrize("fault", ["cut_off", "mute"])
async def test_the_next_owner_does_what_the_first_one_does_not_respond(cluster: Cluster, fault: str) -> None:
    coordinator = cluster.nodes["n1"].coordinator
    keys = [key_owned_by("n2", "n3"), key_owned_by("n1", "n2"), key_owned_by("n3", "n4")]
    await set_all(coordinator, keys, b"1")
    getattr(cluster, fault).add("n2")
    assert (await resolve(coordinator.get_many(keys, TIMEOUT_MS, values_only=True))).values == [b"1"] * 3
    written = await set_all(coordinator, keys, b"2")
    assert min(each.replicas for each in written) > 0
    assert (await resolve(coordinator.get_many(keys, TIMEOUT_MS, values_only=True))).values == [b"2"] * 3
    assert "n2" in cluster.reported


@pytest.mark.parametrize("fault", ["cut_off", "mute"])
@pytest.mark.parametrize("writes", [False, True])
async def test_a_lone_key_needs_a_task_only_after_a_failure(
    cluster: Cluster, fault: str, writes: bool
) -> None:
    coordinator, key = cluster.nodes["n1"].coordinator, key_owned_by("n2", "n3")
    write = coordinator.execute([Set(key, b"1")], TIMEOUT_MS)
    reading = coordinator.get_value(key, TIMEOUT_MS, False, 0)
    assert not coordinator.tasks
    assert replicas_of(await resolve(write)) == [2]
    assert await resolve(reading) == Reads([GetOutcome.HIT], [b"1"])
    getattr(cluster, fault).add("n2")
    if writes:
        assert (await set_all(coordinator, [key], b"2"))[0].stored
    reading = coordinator.get_value(key, TIMEOUT_MS, False, 0)
    assert await resolve(reading) == Reads([GetOutcome.HIT], [b"2" if writes else b"1"])
    assert "n2" in cluster.reported


@pytest.mark.parametrize("count", [1, 2])
async def test_an_excluded_node_sends_no_write_to_a_primary_that_it_has_not_heard_from(
    cluster: Cluster, count: int
) -> None:
    node, key = cluster.nodes["n1"], key_owned_by("n2", "n3")
    await cluster.exclude("n1")
    node.agreement.learn("n3", cluster.nodes["n3"].agreement.status(), cluster.clock.now_ms())
    node.agreement.unreachable.clear()  # As after a stall.
    cluster.requests.clear()
    await resolve(node.coordinator.execute([Set(key, b"v") for _ in range(count)], 10))
    assert ("n1", "n2", count) not in cluster.calls


async def test_a_node_refuses_columns_of_another_primary(cluster: Cluster) -> None:
    key, replica = key_owned_by("n2", "n3"), cluster.nodes["n3"].primary
    assert replica.get_many([key]) is None
    assert replica.get_value(key) is None
