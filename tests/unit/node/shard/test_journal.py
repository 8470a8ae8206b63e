"""What a node puts into its journal, and when callers are told that it is there."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext
from math import inf
from random import Random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from cacheservice.clock import ManualClock
from cacheservice.errors import NotOnDisk, OutcomeUnknown
from cacheservice.node.changes import Change
from cacheservice.node.cluster.peers import ClusterView
from cacheservice.node.collections.staging import STAGED_MS
from cacheservice.node.deferred import Deferred, T
from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.node import Node, NodeConfig
from cacheservice.node.operations import (
    Delete,
    DeleteResult,
    Get,
    GetResult,
    Increment,
    IncrementResult,
    Operation,
    Result,
    Set,
    SetResult,
    Touch,
    Upload,
)
from cacheservice.node.shard import merging, uploads
from cacheservice.node.shard.disk.disk import NOT_DURABLE
from cacheservice.node.shard.disk.journal import MIN_PENDING_BYTES, Journal, PendingRecords
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tasks import resolve
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone
from cacheservice.persistence.assembly import Assembly
from cacheservice.persistence.blocks import (
    RANGE_TOMBSTONES,
    JournalBlock,
    SnapshotBlock,
    SnapshotTime,
    blocks_of,
)
from cacheservice.persistence.recovery import restore
from cacheservice.persistence.snapshot import capture
from cacheservice.ring import Ring, RingMember
from cacheservice.store import Entry, Store
from cacheservice.tools.importers.packing import packed_list
from tests.unit.node.no_transport import NoTransport, found_cluster
from tests.unit.store.entries import entry_with

NAMESPACES = Namespaces(
    by_name={
        "cart": NamespacePolicy(journal=JournalMode.WRITE),
        "seen": NamespacePolicy(journal=JournalMode.SECOND),
    }
)
TIMEOUT_MS = 4_000
KEYS = ["cart:1", "cart:2", "seen:1", "seen:2", "page:1", "page:2"]


def node_at(clock: ManualClock) -> Node:
    """A node that owns every key, and has no journal yet."""
    shard = Shard("n1", Store(1 << 24), clock, NAMESPACES, Random(1))
    view = ClusterView(Ring([RingMember("n1")]), active=frozenset({"n1"}))
    return Node(NodeConfig("n1"), shard, clock, NoTransport(), view)


async def with_journal(clock: ManualClock) -> tuple[Node, Journal]:
    node = await found_cluster(node_at(clock))
    node.shard.disk.journal = Journal(
        "n1", NAMESPACES, node.shard.disk.durable_tags, node.shard.store.max_bytes
    )
    return node, node.shard.disk.journal


async def one(node: Node, operation: Operation) -> Result:
    [answer] = await node.forwarder.execute((operation,), timeout_ms=TIMEOUT_MS)
    return answer


async def later(done: Deferred[T]) -> T:
    await done.future
    return done.result()


# The node beside a model: photographs of what it held.

key = st.sampled_from(KEYS)
steps = st.lists(
    st.one_of(
        st.builds(
            Set,
            key,
            st.binary(max_size=5),
            ttl_ms=st.sampled_from([0, 50, 10_000]),
            stale_ms=st.sampled_from([0, 100]),
            tags=st.sampled_from([(), ("red",)]),
        ),
        st.builds(Delete, key),
        st.builds(Touch, key, ttl_ms=st.sampled_from([0, 70])),
        st.builds(Increment, key, st.integers(1, 9)),
        st.builds(RangeTombstone, st.just(RangeKind.TAG), st.just("red"), st.just(0)),
        st.builds(
            RangeTombstone, st.just(RangeKind.PREFIX), st.sampled_from(["cart:", "seen:1", "p"]), st.just(0)
        ),
        st.integers(1, 90),
        st.sampled_from(["flush", "snapshot"]),
    ),
    max_size=30,
)
Photograph = dict[str, Entry]


class Disk:
    """What would be in the files, and what the node held when that was written."""

    def __init__(self, clock: ManualClock) -> None:
        self.taken = SnapshotTime.of(clock)
        self.snapshot: list[SnapshotBlock] = []
        self.journal: list[JournalBlock] = []
        self.expected: Photograph = {}

    def flush(self, notes: PendingRecords, held: Photograph) -> None:
        self.journal += [(self.taken, block) for block in blocks_of(notes)]
        kept = {name: entry for name, entry in held.items() if not name.startswith("page:")}
        # Without a journal, an entry is as it was; but it is known that it was invalidated.
        others = {name: entry for name, entry in self.expected.items() if name.startswith("page:")}
        for tombstone in notes.range_tombstones:
            others = {name: entry for name, entry in others.items() if not covers(tombstone, name, entry)}
        self.expected = {**kept, **others}

    async def write(self, node: Node, clock: ManualClock, held: Photograph) -> None:
        self.taken = SnapshotTime.of(clock)
        blocks = [block async for block in capture(node.shard, node.scheduler, node.namespaces, clock)]
        self.snapshot = sorted(blocks, key=lambda block: block.restore_order)
        self.journal = []
        self.expected = held

    async def blocks(self) -> AsyncIterator[SnapshotBlock]:
        for _, block in self.journal:
            if block.kind == RANGE_TOMBSTONES:
                yield block
        for block in self.snapshot:
            yield block

    async def changes(self) -> AsyncIterator[JournalBlock]:
        for item in self.journal:
            yield item


def covers(tombstone: RangeTombstone, name: str, entry: Entry) -> bool:
    is_hit = (
        tombstone.pattern in entry.tags
        if tombstone.kind is RangeKind.TAG
        else name.startswith(tombstone.pattern)
    )
    return is_hit and entry.version <= tombstone.version


def later_on(entry: Entry, ms: int) -> Entry:
    return entry_with(entry, created=entry.created + ms, expires=entry.expires and entry.expires + ms)


def photograph(node: Node) -> Photograph:
    held = ((name, node.shard.change(name)) for name in KEYS)
    return {name: change.entry for name, change in held if change is not None and change.entry is not None}


@example([Set("cart:1", b"long"), "flush", Set("cart:1", b"brief", ttl_ms=50), "flush"], 60, 5)
@given(steps, st.sampled_from([0, 60, 200_000]), st.sampled_from([5, 10**9]))
def test_another_process_has_what_was_flushed_last(
    some: list[Operation | RangeTombstone | int | str], away_ms: int, began: int
) -> None:
    async def story() -> None:
        clock = ManualClock()
        node, journal = await with_journal(clock)
        disk = Disk(clock)
        in_flight = set()
        for step in some:
            match step:
                case "flush":
                    disk.flush(journal.take(), photograph(node))
                case "snapshot":
                    await disk.write(node, clock, photograph(node))
                    journal.take()
                case int():
                    clock.advance(step)
                case RangeTombstone():
                    tombstone = step._replace(version=node.shard.next_version())
                    # Its end waits for the disk.
                    in_flight.add(asyncio.create_task(node.invalidations.apply([tombstone])))
                    for _ in range(10):
                        await asyncio.sleep(0)
                case str():
                    raise AssertionError(step)
                case _:
                    node.primary.apply(node.router.new_budget(TIMEOUT_MS, 0), (step,))
        ends = clock.now_ms()
        later = ManualClock(began, clock.wall_ms() + away_ms)
        again = node_at(later)
        await restore(again, later, disk.taken, disk.blocks(), inf, disk.changes())
        moved = {name: later_on(entry, began - ends - away_ms) for name, entry in disk.expected.items()}
        assert photograph(again) == {
            name: entry
            for name, entry in moved.items()
            if not entry.expires or entry.expires + entry.kept_ms > began
        }
        assert again.shard.next_version() > max([0, *(entry.version for entry in disk.expected.values())])

    asyncio.run(story())


# What callers are told.


async def test_a_write_is_acknowledged_when_it_is_on_the_disk() -> None:
    node, journal = await with_journal(ManualClock())
    written = node.coordinator.execute([Set("cart:1", b"v"), Set("page:1", b"v")], TIMEOUT_MS)
    removed = node.coordinator.execute([Delete("cart:2")], TIMEOUT_MS)
    counted = node.coordinator.execute([Increment("cart:3")], TIMEOUT_MS)
    assert isinstance(written, Deferred)
    assert isinstance(removed, Deferred)
    assert isinstance(counted, Deferred)
    await asyncio.sleep(0)
    assert journal.sync_requested.is_set()
    assert not written.future.done()
    journal.take().complete()
    assert [each.replicas for each in await later(written) if isinstance(each, SetResult)] == [1, 1]
    assert isinstance((await later(removed))[0], DeleteResult)
    assert [type(answer) for answer in await later(counted)] == [IncrementResult]
    assert not journal.sync_requested.is_set()


async def test_writes_to_other_namespaces_do_not_wait_for_the_journal() -> None:
    node, journal = await with_journal(ManualClock())
    sets = [Set("seen:1", b"v"), Set("page:1", b"v")]
    assert not isinstance(node.coordinator.execute(sets, TIMEOUT_MS), Deferred)
    assert not isinstance(node.coordinator.execute([Delete("seen:1"), Get("cart:1")], TIMEOUT_MS), Deferred)
    assert not journal.sync_requested.is_set()
    notes = journal.take()
    assert list(notes.entries) == ["seen:1"]
    assert list(notes.removals) == ["seen:1"]


async def test_a_disk_that_is_left_behind_is_waited_for_in_any_case() -> None:
    node, journal = await with_journal(ManualClock())
    value = bytes(MIN_PENDING_BYTES // 4)
    done = [node.coordinator.execute([Set(f"seen:{number}", value)], TIMEOUT_MS) for number in range(4)]
    assert [isinstance(each, Deferred) for each in done] == [False, False, False, True]
    journal.take().complete("full")
    assert isinstance((await resolve(done[-1]))[0], SetResult)


async def test_writes_that_a_full_disk_could_not_take_are_errors_and_others_are_not() -> None:
    node, journal = await with_journal(ManualClock())
    keys = ["page:1", "cart:1", "seen:1"]
    written = node.coordinator.execute([Set(key, b"v") for key in keys], TIMEOUT_MS)
    removed = node.coordinator.execute([Delete(key) for key in keys], TIMEOUT_MS)
    answered = node.coordinator.execute([Set("page:1", b"v"), Set("cart:1", b"v"), Get("cart:2")], TIMEOUT_MS)
    assert removed is not None
    assert answered is not None
    journal.take().complete("no space left")
    writes = await resolve(written)
    assert [type(each) for each in writes] == [SetResult, NotOnDisk, SetResult]
    assert "written, but not to the disk of n1: no space left" in str(writes[1])
    assert [isinstance(each, NotOnDisk) for each in await resolve(removed)] == [False, True, False]
    assert [type(answer) for answer in await resolve(answered)] == [SetResult, NotOnDisk, GetResult]


async def test_a_write_that_missed_the_disk_is_not_safe_to_repeat() -> None:
    """If the caller repeated an increment as one that was refused, it would count twice."""
    node, journal = await with_journal(ManualClock())
    some = (Increment("cart:1"), Set("cart:2", b"v", if_absent=True), Touch("cart:2"))
    answered = node.coordinator.execute(some, TIMEOUT_MS)
    assert answered is not None
    journal.take().complete("no space left")
    answers = await resolve(answered)
    assert [type(answer) for answer in answers] == [OutcomeUnknown, OutcomeUnknown, NotOnDisk]
    assert "written, but not to the disk of n1: no space left" in str(answers[0])


async def test_while_the_disk_fails_nothing_changes_that_has_to_be_on_it() -> None:
    node, journal = await with_journal(ManualClock())
    held = node.coordinator.execute([Set(name, b"1") for name in ("cart:1", "page:1", "seen:1")], TIMEOUT_MS)
    assert held is not None
    journal.take().complete()
    await resolve(held)
    journal.failure = "no space left"
    for operation in (Set("cart:1", b"2"), Delete("cart:1"), Increment("cart:1"), Touch("cart:1")):
        refused = await one(node, operation)
        assert isinstance(refused, NotOnDisk)
        assert "not written, because the disk of n1 fails: no space left" in str(refused)
    mixed = await resolve(node.coordinator.execute([Set("page:1", b"2"), Set("cart:1", b"2")], TIMEOUT_MS))
    assert [type(each) for each in mixed] == [SetResult, NotOnDisk]
    assert isinstance(await one(node, Delete("cart:1")), NotOnDisk)
    for name in ("page:1", "seen:1"):
        assert isinstance(await one(node, Set(name, b"2")), SetResult)
    found = [await one(node, Get(name)) for name in ("cart:1", "page:1", "seen:1")]
    assert [answer.value for answer in found if isinstance(answer, GetResult)] == [b"1", b"2", b"2"]


async def test_a_node_journals_nothing_that_may_build_on_a_lost_transaction() -> None:
    clock = ManualClock()
    node, journal = await with_journal(clock)
    journal.failure, term = "no space left", node.ownership.term
    changes = [Change.of(key, Entry(b"v", 7, clock.now_ms())) for key in ("cart:1", "page:1", "cart:2")]
    replicated = node.replica.apply_replicated(changes, "n2", term, TIMEOUT_MS)
    handed_off = node.replica.accept_handoff(
        changes, "n2", term, if_room=False, sender_entries=0, timeout_ms=TIMEOUT_MS
    )
    merging.state_of(node.shard, "cart:3")
    records = journal.take()
    assert not records.entries
    assert not records.dropped
    records.complete()  # The disk has recovered meanwhile.
    assert await resolve(replicated) == [NOT_DURABLE, 7, NOT_DURABLE]
    assert await resolve(handed_off) == [NOT_DURABLE] * 3


async def test_a_write_to_a_hung_disk_fails_in_time() -> None:
    node, _ = await with_journal(ManualClock())
    written = node.coordinator.execute([Set("cart:1", b"v")], 40)
    assert "no answer within 30 ms" in str((await resolve(written))[0])


async def test_a_copy_counts_once_it_is_on_the_disk() -> None:
    clock = ManualClock()
    node, journal = await with_journal(clock)
    keys = ["page:1", "cart:1"]
    changes = [Change.of(name, Entry(b"v", 7, clock.now_ms())) for name in keys]
    taken = node.replica.apply_replicated(changes, "n2", node.ownership.term, TIMEOUT_MS)
    known = node.replica.versions(keys, "n2", node.ownership.term, are_used=False, timeout_ms=TIMEOUT_MS)
    assert isinstance(taken, Deferred)
    assert isinstance(known, Deferred)
    journal.take().complete("full")
    assert await later(taken) == await later(known) == [7, NOT_DURABLE]
    assert node.replica.versions(
        ["page:1"], "n2", node.ownership.term, are_used=False, timeout_ms=TIMEOUT_MS
    ) == [7]


@pytest.mark.parametrize(
    ("pattern", "waits"), [("cart:", True), ("", True), ("page:", False), ("seen:", False)]
)
async def test_an_invalidation_is_on_the_disk_if_what_it_covers_has_to_be(pattern: str, waits: bool) -> None:
    node, journal = await with_journal(ManualClock())
    invalidating = asyncio.create_task(node.invalidations.invalidate(RangeKind.PREFIX, pattern, TIMEOUT_MS))
    for _ in range(20):
        await asyncio.sleep(0)
    assert invalidating.done() is not waits
    notes = journal.take()
    assert bool(notes.range_tombstones) is (pattern != "page:")
    journal.failure = "full"
    notes.complete("full")
    with pytest.raises(NotOnDisk, match="not on the disk of n1: full") if waits else nullcontext():
        await invalidating


async def test_a_replay_frees_the_uploads_that_were_given_up() -> None:
    node, journal = await with_journal(clock := ManualClock())
    shard, assembly, [piece] = node.shard, Assembly(bool), packed_list([b"x" * 20_000])

    def upload(key: str, number: int) -> None:
        uploads.stage(shard, key, Upload(bytes([number]) * 16, 0, False, 0), piece)

    for number in range(3):
        upload("seen:abandoned", number)
    clock.advance(STAGED_MS)
    upload("seen:going on", 0)
    shard.staging.expire()
    shard.disk.keep_staged(shard.staging.has)
    assembly.add_parts(journal.take().parts)
    assert list(assembly._staged) == ["seen:going on"]
