"""Batches as columns must have the outcomes of the same operations one by one."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.clock import LOGICAL_BITS, MAX_AHEAD_MS
from cacheservice.errors import EntryTooLarge, NoOwnerReachable
from cacheservice.node.coordinator import Coordinator
from cacheservice.node.operations import Change, Delete, Get, GetOutcome, Operation, Set
from cacheservice.node.shard import merging
from cacheservice.node.shard.columns import Reads, Writes, rows_of
from cacheservice.node.tasks import resolve
from cacheservice.store import Entry
from tests.simulation.virtual_time import run
from tests.unit.node.cluster import NAMES, RING, TIMEOUT_MS, Cluster, key_owned_by, outsider

KEYS = [key_owned_by(first, second) for first in NAMES for second in NAMES if first != second]

operations = st.lists(
    st.tuples(st.sampled_from(["get", "near", "set", "delete"]), st.lists(st.sampled_from(KEYS), min_size=1)),
    max_size=12,
)


async def by_columns(coordinator: Coordinator, kind: str, keys: list[str], value: bytes) -> Any:
    match kind:
        case "get":
            return await resolve(coordinator.get_many(keys, TIMEOUT_MS))
        case "near":
            return await resolve(coordinator.get_many(keys, TIMEOUT_MS, nearest=True))
        case "set":
            return await resolve(
                coordinator.set_many(rows_of(keys, [value] * len(keys), [60_000], []), TIMEOUT_MS)
            )
        case _:
            return await resolve(coordinator.execute(list(map(Delete, keys)), TIMEOUT_MS))


def one_by_one(kind: str, key: str, value: bytes) -> Operation:
    match kind:
        case "get":
            return Get(key)
        case "near":
            return Get(key, nearest=True)
        case "set":
            return Set(key, value, 60_000)
        case _:
            return Delete(key)


@given(steps=operations, names=st.sampled_from([NAMES[:1], NAMES[:2], NAMES]))
def test_as_one_by_one(steps: list[tuple[str, list[str]]], names: tuple[str, ...]) -> None:
    run(compare(steps, names))


async def compare(steps: list[tuple[str, list[str]]], names: tuple[str, ...]) -> None:
    in_columns, singly = await Cluster().start(*names), await Cluster().start(*names)
    coordinator = in_columns.nodes[names[0]].coordinator
    for number, (kind, keys) in enumerate(steps):
        value = str(number).encode()
        got = await by_columns(coordinator, kind, keys, value)
        answers = [await singly.one(names[0], one_by_one(kind, key, value)) for key in keys]
        if kind == "delete":
            assert [each.outcome for each in got] == [each.outcome for each in answers]  # type: ignore[union-attr]
            continue
        expected = Writes.of(answers) if kind == "set" else Reads.of(answers)
        # Both give versions in the order of the writes, but not the same ones.
        if not isinstance(got, Reads):
            got.versions = expected.versions = []
        else:
            got.versions = expected.versions = None
        assert got == expected
        assert [in_columns.holders(key) for key in keys] == [singly.holders(key) for key in keys]


async def test_own_keys_are_done_before_the_method_returns(cluster: Cluster) -> None:
    coordinator = cluster.nodes["n1"].coordinator
    own = [key_owned_by("n1", other) for other in ("n2", "n3")]
    writing: Any = coordinator.set_many(rows_of(own, [b"1", b"2"], [], []), TIMEOUT_MS)
    reading = coordinator.get_many(own, TIMEOUT_MS, values_only=True)
    assert reading == Reads([GetOutcome.HIT] * 2, [b"1", b"2"])
    written = await resolve(writing)
    assert written.replicas == [2, 2]
    removing: Any = coordinator.execute(list(map(Delete, own)), TIMEOUT_MS)
    gone = coordinator.get_many(own, TIMEOUT_MS)
    assert gone == Reads([GetOutcome.MISS] * 2, [b""] * 2, [0, 0], [0, 0])
    assert min(each.version for each in await resolve(removing)) > max(written.versions)


@pytest.mark.usefixtures("virtual_time")
async def test_a_key_that_is_written_twice_has_two_versions_even_after_a_clock_far_ahead() -> None:
    cluster = await Cluster().start("n1")
    shard = cluster.nodes["n1"].shard
    ahead = cluster.clock.wall_ms() + 10 * MAX_AHEAD_MS << LOGICAL_BITS
    merging.merge(shard, Change.of("k", Entry(b"v", ahead, 0)))
    written = await resolve(
        cluster.nodes["n1"].coordinator.set_many(rows_of(["k", "k"], [b"1", b"2"], [], []), TIMEOUT_MS)
    )
    assert written.versions == [ahead + 1, ahead + 2]


async def test_replicas_that_are_down_are_hinted(cluster: Cluster) -> None:
    cluster.cut_off.add("n2")
    key = key_owned_by("n1", "n2")
    written = await resolve(
        cluster.nodes["n1"].coordinator.set_many(rows_of([key], [b"v"], [], []), TIMEOUT_MS)
    )
    assert written.replicas == [2], "another node stands in"
    assert len(cluster.nodes["n1"].replicator.hints) == 1


async def test_each_key_has_its_own_error(cluster: Cluster) -> None:
    coordinator = cluster.nodes["n1"].coordinator
    small, large = key_owned_by("n1", "n2"), key_owned_by("n1", "n3")
    written = await resolve(
        coordinator.set_many(rows_of([small, large], [b"v", bytes(1 << 17)], [], []), TIMEOUT_MS)
    )
    assert (written.replicas, written.versions[1]) == ([2, 0], 0)
    assert {row: type(error) for row, error in written.errors.items()} == {1: EntryTooLarge}
    cluster.cut_off.update(("n2", "n3"))
    await asyncio.sleep(2)
    lost = key_owned_by("n2", "n3")
    for result in (
        await resolve(coordinator.get_many([small, lost], TIMEOUT_MS)),
        await resolve(coordinator.set_many(rows_of([small, lost], [b"v", b"v"], [], []), TIMEOUT_MS)),
    ):
        assert {row: type(error) for row, error in result.errors.items()} == {1: NoOwnerReachable}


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
    writes = Writes([1, 2, 3], [1, 2, 3]).with_refused(dict.fromkeys(refused, error))
    assert writes.versions == writes.replicas == reads.outcomes


async def test_keys_of_others_are_forwarded(cluster: Cluster) -> None:
    key = key_owned_by("n2", "n3")
    coordinator = cluster.nodes[outsider(key)].coordinator
    assert (await resolve(coordinator.set_many(rows_of([key], [b"v"], [], []), TIMEOUT_MS))).replicas == [2]
    assert (await resolve(coordinator.get_many([key], TIMEOUT_MS, values_only=True))) == Reads(
        [GetOutcome.HIT], [b"v"]
    )


async def test_a_batch_goes_out_in_one_call_to_each_owner(cluster: Cluster) -> None:
    coordinator = cluster.nodes["n1"].coordinator
    keys = [f"k{number}" for number in range(100)]
    written = await resolve(
        coordinator.set_many(rows_of(keys, [key.encode() for key in keys], [], []), TIMEOUT_MS)
    )
    assert written.replicas == [2] * 100
    cluster.requests.clear()
    found = await resolve(coordinator.get_many(keys, TIMEOUT_MS))
    assert found.values == [key.encode() for key in keys]
    assert found.versions == written.versions
    assert sorted(target for _, target, _ in cluster.calls) == ["n2", "n3", "n4"]
    others = sum(RING.owners(key, 1) != ("n1",) for key in keys)
    assert cluster.nodes["n1"].stats.forwarded == 2 * others


@pytest.mark.parametrize("fault", ["cut_off", "mute"])
async def test_the_next_owner_does_what_the_first_one_does_not_respond(cluster: Cluster, fault: str) -> None:
    coordinator = cluster.nodes["n1"].coordinator
    keys = [key_owned_by("n2", "n3"), key_owned_by("n1", "n2"), key_owned_by("n3", "n4")]
    await resolve(coordinator.set_many(rows_of(keys, [b"1"] * 3, [], []), TIMEOUT_MS))
    getattr(cluster, fault).add("n2")
    assert (await resolve(coordinator.get_many(keys, TIMEOUT_MS, values_only=True))).values == [b"1"] * 3
    written = await resolve(coordinator.set_many(rows_of(keys, [b"2"] * 3, [], []), TIMEOUT_MS))
    assert (written.errors, min(written.replicas) > 0) == ({}, True)
    assert (await resolve(coordinator.get_many(keys, TIMEOUT_MS, values_only=True))).values == [b"2"] * 3
    assert "n2" in cluster.reported


@pytest.mark.parametrize("fault", ["cut_off", "mute"])
@pytest.mark.parametrize("writes", [False, True])
async def test_a_lone_key_needs_a_task_only_after_a_failure(
    cluster: Cluster, fault: str, writes: bool
) -> None:
    coordinator, key = cluster.nodes["n1"].coordinator, key_owned_by("n2", "n3")
    writing = coordinator.set_many([(key, b"1", 0, 0)], TIMEOUT_MS)
    reading = coordinator.get_value(key, TIMEOUT_MS, False, 0, False)
    assert not coordinator.tasks
    assert (await resolve(writing)).replicas == [2]
    assert await resolve(reading) == Reads([GetOutcome.HIT], [b"1"])
    getattr(cluster, fault).add("n2")
    if writes:
        assert not (await resolve(coordinator.set_many([(key, b"2", 0, 0)], TIMEOUT_MS, [7]))).errors
    reading = coordinator.get_value(key, TIMEOUT_MS, False, 0, False)
    assert await resolve(reading) == Reads([GetOutcome.HIT], [b"2" if writes else b"1"])
    assert "n2" in cluster.reported


async def test_a_node_refuses_columns_of_another_primary(cluster: Cluster) -> None:
    key, replica = key_owned_by("n2", "n3"), cluster.nodes["n3"].primary
    assert replica.set_many(rows_of([key], [b"v"], [], []), TIMEOUT_MS) is None
    assert replica.get_many([key]) is None
    assert replica.get_value(key) is None
