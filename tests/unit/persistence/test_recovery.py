"""What a node writes down, and what another process on another machine makes of it."""

import asyncio
from collections.abc import AsyncIterator
from math import inf
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.clock import ManualClock
from cacheservice.node.batches.rows import pack_rows, unpack_rows
from cacheservice.node.changes import Change
from cacheservice.node.cluster.messages import Status
from cacheservice.node.cluster.peers import ClusterView
from cacheservice.node.node import Node, NodeConfig
from cacheservice.node.shard import merging
from cacheservice.node.shard.shard import Shard
from cacheservice.node.succession.succession import Survey, successor
from cacheservice.node.tombstones.tombstones import RANGE_TOMBSTONE_MS, RangeKind, RangeTombstone
from cacheservice.persistence.blocks import ENTRIES as ENTRIES_KIND
from cacheservice.persistence.blocks import (
    ENTRIES_PER_GROUP,
    GROUP_BYTES,
    GROUP_ROWS,
    STORE_BYTES_PER_GROUP,
    TOMBSTONES,
    Regrouping,
    SnapshotBlock,
    SnapshotTime,
)
from cacheservice.persistence.recovery import missing_nodes, regrouped, restore
from cacheservice.persistence.snapshot import capture
from cacheservice.ring import Ring, RingMember
from cacheservice.store import Entry, Store
from cacheservice.util.scheduler import Scheduler
from tests.unit.node.no_transport import NoTransport
from tests.unit.node.nodes import NO_NAMESPACES
from tests.unit.store.entries import entry_with

NOW = 1_000_000
KEYS = st.sampled_from(["a", "b", "grün:1", "grün:2", "c" * 300])
ENTRIES = st.builds(
    Entry,
    value=st.binary(max_size=30),
    version=st.integers(1, 1_000),
    created=st.integers(NOW - 5_000, NOW),
    expires=st.sampled_from([0, NOW + 10, NOW + 2_000, NOW + 100_000]),
    stale_ms=st.sampled_from([0, 500, 5_000]),
    load_ms=st.integers(0, 9),
    tags=st.sampled_from([(), ("red",), ("red", "grün")]),
    stale_if_error_ms=st.sampled_from([0, 900]),
)
REMOVALS = st.integers(1, 1_000)
RANGE_TOMBSTONES = st.builds(
    RangeTombstone,
    st.sampled_from([RangeKind.TAG, RangeKind.PREFIX]),
    st.sampled_from(["red", "gr", "b"]),
    st.integers(1, 1_000),
)


def node_with(clock: ManualClock) -> Node:
    store = Store(1 << 24)
    shard = Shard("n1", store, clock, NO_NAMESPACES, Random(1))
    return Node(NodeConfig("n1"), shard, clock, NoTransport(), ClusterView(Ring(())))


async def blocks_of(node: Node, clock: ManualClock) -> list[SnapshotBlock]:
    """What a file would have: bytes, in the order of their places."""
    blocks = [block async for block in capture(node.shard, node.scheduler, node.namespaces, clock)]
    return [
        SnapshotBlock(block.kind, block.warmth, unpack_rows(pack_rows(block.rows)))
        for block in sorted(blocks, key=lambda block: block.restore_order)
    ]


async def restored(blocks: list[SnapshotBlock], taken: SnapshotTime, clock: ManualClock) -> Node:
    async def read() -> AsyncIterator[SnapshotBlock]:
        for block in blocks:
            yield block

    node = node_with(clock)
    await restore(node, clock, taken, read(), inf)
    return node


@given(
    st.dictionaries(KEYS, ENTRIES),
    st.dictionaries(KEYS, REMOVALS),
    st.lists(RANGE_TOMBSTONES, max_size=3),
    st.sampled_from([0, 10, 2_200, 200_000]),
    st.sampled_from([5, 10**9]),
)
def test_another_process_has_the_same_entries_after_the_time_in_between(
    entries: dict[str, Entry],
    removals: dict[str, int],
    range_tombstones: list[RangeTombstone],
    away_ms: int,
    began: int,
) -> None:
    async def story() -> None:
        clock = ManualClock(NOW)
        node = node_with(clock)
        for key, entry in entries.items():
            merging.merge(node.shard, Change.of(key, entry))
        for key, version in removals.items():
            merging.merge(node.shard, Change(key, version, None))
        await node.invalidations.apply(range_tombstones)
        held = [change for key in {*entries, *removals} if (change := node.shard.change(key))]
        expected = {change.key: moved(change.entry, began - NOW - away_ms) for change in held if change.entry}
        taken = SnapshotTime.of(clock)
        later = ManualClock(began, clock.wall_ms() + away_ms)
        again = await restored(await blocks_of(node, clock), taken, later)
        alive = {
            key: entry
            for key, entry in expected.items()
            if not entry.expires or entry.expires + entry.kept_ms > began
        }
        changes = merging.changes_in(
            again.shard, [row for _, found in again.shard.store.walk() for row in found]
        )
        assert {change.key: change.entry for change in changes} == alive
        for change in held:
            if change.entry is None:
                merging.merge(again.shard, Change.of(change.key, Entry(b"late", change.version, began)))
                assert not again.shard.holds(change.key)
        assert set(again.shard.range_tombstones) == set(node.shard.range_tombstones)
        assert again.shard.next_version() > max([0, *(entry.version for entry in entries.values())])

    asyncio.run(story())


def moved(entry: Entry, ms: int) -> Entry:
    return entry_with(entry, created=entry.created + ms, expires=entry.expires and entry.expires + ms)


async def regrouped_from(
    blocks: list[SnapshotBlock], entries: int, room: int = 1 << 40
) -> list[SnapshotBlock]:
    async def read() -> AsyncIterator[SnapshotBlock]:
        for block in blocks:
            yield block

    return [block async for block in regrouped(read(), entries, room, Scheduler(ManualClock().cpu_ns))]


async def test_the_rows_of_a_large_snapshot_are_regrouped_by_hash_in_restore_order() -> None:
    places = [(TOMBSTONES, 0), *[(ENTRIES_KIND, warmth) for warmth in (0, 1, 1, 1, 4)]]
    written = [
        SnapshotBlock(kind, warmth, [(f"{first}:{row}", b"%d" % row) for row in range(1_500)])
        for first, (kind, warmth) in enumerate(places)
    ]
    assert await regrouped_from(written, 2 * ENTRIES_PER_GROUP - 1) == written
    blocks = await regrouped_from(written, 4 * ENTRIES_PER_GROUP)
    assert blocks[0] == written[0]
    assert [block.restore_order for block in blocks] == sorted(block.restore_order for block in blocks)
    before, after = (
        sorted((one.restore_order, row) for one in some for row in one.rows) for some in (written, blocks)
    )
    assert after == before
    for block in blocks[1:]:
        assert len({hash(key) >> 62 for key, _ in block.rows}) == 1
        assert len(block.rows) <= GROUP_ROWS


@pytest.mark.parametrize("size", [GROUP_BYTES // 10, 4 * GROUP_BYTES])
def test_the_regrouping_buffer_is_a_small_part_of_the_store_for_any_entry_size(size: int) -> None:
    room, packed = 4 * STORE_BYTES_PER_GROUP, bytes(size)
    regrouping = Regrouping(entries=10**12, store_bytes=room)
    waiting = 0
    for number in range(300):
        blocks = list(regrouping.add(SnapshotBlock(ENTRIES_KIND, 1, [(str(number), packed)])))
        assert all(len(block.rows) * size < GROUP_BYTES + size for block in blocks)
        waiting += 1 - sum(len(block.rows) for block in blocks)
        assert waiting * size <= room / 64
    assert sum(len(block.rows) for block in regrouping.flush()) == waiting


@pytest.mark.slow
async def test_the_hottest_come_first_and_every_entry_once() -> None:
    clock = ManualClock(NOW)
    node = node_with(clock)
    keys = [f"{number}" for number in range(8_000)]
    for key in keys:
        merging.merge(node.shard, Change.of(key, Entry(b"", 1, NOW)))
    for key in keys[:1_000]:
        node.shard.store.get(key, NOW)
    found = [key for block in await blocks_of(node, clock) for key, _ in block.rows]
    assert sorted(found) == sorted(keys)
    assert len(set(found[:1_100]) & set(keys[:1_000])) > 900


@pytest.mark.slow
async def test_a_capture_tolerates_concurrent_writes_and_removals() -> None:
    clock = ManualClock(NOW)
    node = node_with(clock)
    for number in range(5_000):
        merging.merge(node.shard, Change.of(f"{number}", Entry(b"old", 1, NOW)))
    blocks = []
    async for block in capture(node.shard, node.scheduler, node.namespaces, clock):
        blocks.append(block)
        if len(blocks) == 1:
            merging.merge(node.shard, Change("7", 2, None))
            for number in range(5_000, 9_000):
                merging.merge(node.shard, Change.of(f"{number}", Entry(b"new", 1, NOW)))
    again = await restored(
        sorted(blocks, key=lambda block: block.restore_order), SnapshotTime.of(clock), clock
    )
    assert not again.shard.holds("7")
    assert all(again.shard.holds(f"{number}") for number in range(5_000) if number != 7)


@pytest.mark.parametrize(
    ("before", "back", "awaited"),
    [
        *[("a", "a", ""), ("ab", "a", "b"), ("ab", "ax", "b"), ("ab", "ab", "")],
        *[("abcd", "ab", "cd"), ("abcd", "abd", ""), ("abcde", "abc", "de")],
        *[("aAbBcC", "aA", "BCbc"), ("aAbBcC", "aAb", "BCc"), ("aAbBcC", "aAbB", "")],
    ],
)
def test_a_node_waits_for_a_majority_and_one_owner_of_each_key(before: str, back: str, awaited: str) -> None:
    """Nodes with the same letter share a host."""
    places = [
        RingMember(each, failure_domain=each.lower(), virtual_nodes=16, replication_factor=2)
        for each in before
    ]
    last = successor(Survey({each.node_id: Status(1, 2, each) for each in places}), frozenset(before), 1)
    assert last is not None
    assert missing_nodes(last, set(back)) == list(awaited)


async def test_a_snapshot_lacks_the_entries_of_a_running_sweep_whose_range_tombstone_is_forgotten(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = ManualClock(NOW)
    node, is_captured = node_with(clock), asyncio.Future[dict[str, int]]()
    merging.merge(node.shard, Change.of("key", Entry(b"old", 1, NOW)))
    monkeypatch.setattr(node.sweeps, "remove", lambda *_: is_captured)
    applying = asyncio.create_task(node.invalidations.apply([RangeTombstone(RangeKind.PREFIX, "k", 2)]))
    await asyncio.sleep(0)
    clock.advance(RANGE_TOMBSTONE_MS)
    node.shard.range_tombstones.expire()
    blocks = [block async for block in capture(node.shard, node.scheduler, node.namespaces, clock)]
    is_captured.set_result({})
    await applying
    blocks.sort(key=lambda block: block.restore_order)
    assert not (await restored(blocks, SnapshotTime.of(clock), clock)).shard.holds("key")
