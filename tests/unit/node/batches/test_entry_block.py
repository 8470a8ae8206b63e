"""A block of entries is stored as its changes would be."""

import pytest

from cacheservice.clock import LOGICAL_BITS, MAX_FOLLOWED_MS
from cacheservice.node.batches.entry_block import EntryBlock
from cacheservice.node.collections.encoding import LIST
from cacheservice.node.collections.large import Large
from cacheservice.node.collections.stored import NO_IDS
from cacheservice.node.operations import Delete
from cacheservice.node.shard import merging
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone
from cacheservice.store import Entry, pack
from tests.unit.node.shard.plain import Fixture

KEYS = ["new", "stored", "deleted", "evicted", "invalidated", "too large"]


def shard_with_history() -> Shard:
    at = Fixture()
    at.set("stored")
    at.do(Delete("deleted"))
    version = at.shard.next_version()
    at.shard.completions.add("evicted", 1, b"", version, at.clock.now_ms())
    at.shard.completions.record_version("evicted", version)
    at.shard.add_range_tombstone(RangeTombstone(RangeKind.PREFIX, "invalidated", at.shard.next_version()))
    return at.shard


@pytest.mark.parametrize(
    ("ahead_ms", "unknown"), [(-1, ["new"]), (1, ["new", "invalidated"]), (2 * MAX_FOLLOWED_MS, [])]
)
def test_only_entries_that_need_no_decision_are_added(ahead_ms: int, unknown: list[str]) -> None:
    shard, model = shard_with_history(), shard_with_history()
    version = shard.clock.wall_ms() + ahead_ms << LOGICAL_BITS
    entries = [pack(Entry(bytes(2 << 20 if key == "too large" else 2), version, 0)) for key in KEYS]
    block = EntryBlock(KEYS, [version] * len(KEYS), entries)
    added = merging.add_unknown(shard, block, cold=False)
    assert [key for key, each in zip(KEYS, added, strict=True) if each] == unknown
    held = [each or merging.merge(shard, block[row]) for row, each in enumerate(added)]
    assert held == merging.merge_many(model, list(block))
    assert list(map(shard.change, KEYS)) == list(map(model.change, KEYS))
    assert shard.latest_version == model.latest_version


def test_a_large_collection_is_not_added_without_its_contents() -> None:
    packed = pack(Entry(NO_IDS + Large(LIST).summary(), 1, 0, collection=True))
    assert merging.add_unknown(Fixture().shard, EntryBlock(["list"], [1], [packed]), cold=False) == [0]
