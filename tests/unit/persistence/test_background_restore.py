"""What keeps an entry out that is read from a snapshot while the node serves."""

from collections.abc import AsyncIterator, Callable
from random import Random

import pytest

from cacheservice.clock import LOGICAL_BITS, ManualClock
from cacheservice.node.changes import ABSENCE, Change
from cacheservice.node.cluster.peers import ClusterView
from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.node import Node, NodeConfig
from cacheservice.node.operations import TO_LOAD, Delete, Get, Set
from cacheservice.node.shard import merging, reading, writing
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone
from cacheservice.persistence.blocks import (
    ENTRIES,
    JOURNALED,
    OLDER,
    TOMBSTONES,
    JournalBlock,
    SnapshotBlock,
    SnapshotTime,
    tombstone_row,
)
from cacheservice.persistence.recovery import MAX_BACKGROUND_MS, BackgroundRestore, restore
from cacheservice.ring import Ring, RingMember
from cacheservice.store import Entry, Store, pack
from tests.unit.node.no_transport import NoTransport

NAMESPACES = Namespaces(by_name={"cart": NamespacePolicy(journal=JournalMode.SECOND)})
KEYS = [f"key:{number}" for number in range(100)]
MAX_BYTES = 1 << 18


def view_of(*names: str) -> ClusterView:
    return ClusterView(Ring([RingMember(name) for name in names]), active=frozenset(names))


class Starting:
    """n1, whose snapshot has the KEYS."""

    def __init__(self) -> None:
        self.clock = clock = ManualClock()
        self.store = Store(MAX_BYTES)
        self.shard = Shard("n1", self.store, clock, NAMESPACES, Random(1))
        self.node = Node(NodeConfig("n1"), self.shard, clock, NoTransport(), view_of())
        self.version = (clock.wall_ms() - 1_000) << LOGICAL_BITS
        self.blocks = [self.block(KEYS, self.version)]
        self.journal: list[SnapshotBlock] = []

    def block(self, keys: list[str], version: int) -> SnapshotBlock:
        packed = pack(Entry(b"old", version, self.clock.now_ms()))
        return SnapshotBlock(ENTRIES, OLDER, [(key, packed) for key in keys])

    async def serve(self) -> BackgroundRestore:
        taken = SnapshotTime.of(self.clock)

        async def blocks() -> AsyncIterator[SnapshotBlock]:
            for block in self.blocks:
                yield block

        async def journal() -> AsyncIterator[JournalBlock]:
            for block in self.journal:
                yield taken, block

        self.clock.advance(10)
        late = await restore(self.node, self.clock, taken, blocks(), 0, journal())
        assert late is not None
        self.node.set_view(view_of("n1", "n2"))
        return late

    def copy(self, value: bytes = b"new", tags: tuple[str, ...] = ()) -> Change:
        """A write of the first key on another node."""
        return Change.of(KEYS[0], Entry(value, self.shard.next_version(), self.clock.now_ms(), tags=tags))


def copy_is_invalid(at: Starting) -> None:
    change = at.copy(tags=("red",))
    at.shard.add_range_tombstone(RangeTombstone(RangeKind.TAG, "red", at.shard.next_version()))
    merging.merge(at.shard, change)


@pytest.mark.parametrize(
    "happen",
    [
        copy_is_invalid,
        lambda at: merging.merge(at.shard, at.copy(bytes(MAX_BYTES))),
        lambda at: at.node.replica.restore([at.copy(bytes(MAX_BYTES))]),
        lambda at: reading.get(at.shard, Get(KEYS[0], lease=TO_LOAD)),
        lambda at: merging.merge(at.shard, Change(KEYS[0], at.shard.next_version(), None, kind=ABSENCE)),
    ],
    ids=["invalid copy", "large copy", "no room in a handoff", "lease", "absence"],
)
async def test_a_later_value_counts_that_is_not_stored(happen: Callable[[Starting], object]) -> None:
    at = Starting()
    late = await at.serve()
    happen(at)
    await late.run()
    assert set(at.shard.store) == set(KEYS[1:])
    assert late.count == len(KEYS) - 1


async def test_a_background_restore_stops_at_its_time_limit() -> None:
    at = Starting()
    late = await at.serve()
    at.clock.advance(MAX_BACKGROUND_MS)
    await late.run()
    assert late.stop_reason
    assert not len(at.shard.store)
    assert not at.node.is_restoring


async def test_a_tombstone_of_the_snapshot_outlasts_later_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.node.memory.budgets.MAX_TABLE_BYTES", 1_000)
    at = Starting()
    at.blocks.insert(0, SnapshotBlock(TOMBSTONES, JOURNALED, [tombstone_row(KEYS[0], at.version + 1)]))
    late = await at.serve()
    for number in range(10):
        writing.apply(at.shard, Delete(f"other:{number}"))
    await late.run()
    assert set(at.shard.store) == set(KEYS[1:])


async def test_an_entry_from_a_clock_that_was_ahead_replaces_no_write() -> None:
    at = Starting()
    at.blocks = [at.block(KEYS, at.version + (30_000 << LOGICAL_BITS))]
    late = await at.serve()
    writing.apply(at.shard, Set(KEYS[0], b"new"))
    await late.run()
    assert reading.get(at.shard, Get(KEYS[0])).value == b"new"


async def test_a_journaled_key_does_not_revert_to_its_older_snapshot() -> None:
    at = Starting()
    at.blocks.append(at.block(["cart:1"], at.version))
    at.journal = [at.block(["cart:1"], at.version + 1)]
    late = await at.serve()
    assert at.shard.store.drop("cart:1")
    await late.run()
    assert set(at.shard.store) == set(KEYS)


async def test_late_entries_evict_nothing() -> None:
    at = Starting()
    at.blocks = [at.block([f"cold:{number}" for number in range(1_000)], at.version)]
    late = await at.serve()
    while not at.store.stats.evictions:
        writing.apply(at.shard, Set(f"new:{at.shard.next_version()}", bytes(100)))
    evictions = at.store.stats.evictions
    await late.run()
    assert at.store.stats.evictions == evictions
