"""Room in a full store, made by dropping copies that others have."""

from collections import Counter
from random import Random

import pytest

from cacheservice.node.namespaces import Namespaces
from cacheservice.node.operations import Set
from cacheservice.node.rebalancing.spare_replicas import (
    BYTES_PER_ENTRY,
    MAX_SEGMENTS,
    SCANNED_PER_ENTRY,
    SpareReplicas,
)
from cacheservice.node.shard import writing
from cacheservice.node.shard.shard import Shard
from cacheservice.store import PartitionedStore, Store
from cacheservice.store.segment import MAX_ENTRIES
from tests.simulation.virtual_time import LoopClock


class Clock(LoopClock):
    def now_ms(self) -> int:
        return 1_000


def full(store: Store | PartitionedStore, *namespaces: str) -> Shard:
    """Holds `spare` and other entries, as many of both, until one was evicted."""
    shard = Shard("n1", store, Clock(), Namespaces(), Random(1))
    for namespace in namespaces:
        number = 0
        while not store.parts.get(namespace.rstrip(":"), store.parts[""]).stats.evictions:
            number += 1
            writing.apply(shard, Set(f"{namespace}{'spare' if number % 2 else 'only'}{number}", bytes(1_000)))
    return shard


def test_the_coldest_spare_replicas_go_and_nothing_else() -> None:
    shard = full(Store(200_000), "")
    [(_, hottest)] = shard.store.walk()
    before = [key for key, _ in reversed(hottest)]
    spare_replicas = SpareReplicas(shard, lambda key: "spare" in key)
    spare_replicas.make_room("new", 1_000)
    assert shard.store.has_room("new", 1_000)
    gone = set(before) - set(shard.store)
    spare = [key for key in before if "spare" in key]
    assert gone == set(spare[: len(gone)])
    assert 0 < spare_replicas.dropped == len(gone) < len(spare) / 2


def test_without_spare_replicas_nothing_goes() -> None:
    shard = full(Store(200_000), "")
    before = list(shard.store)
    SpareReplicas(shard, lambda _: False).make_room("new", 1_000)
    assert list(shard.store) == before


def test_new_spare_replicas_are_refused_only_until_the_node_has_left() -> None:
    spare_replicas = SpareReplicas(full(Store(200_000), ""), lambda _: False)
    for is_moving in (True, False):
        spare_replicas.term_began(is_moving=is_moving)
        assert not spare_replicas.are_refused("new")
        spare_replicas.make_room("new", 1_000)
        assert spare_replicas.are_refused("new") == is_moving


def test_a_namespace_with_memory_of_its_own_makes_its_own_room() -> None:
    store = PartitionedStore(Store(100_000), {"a": Store(100_000)})
    shard = full(store, "a:", "")
    others = [key for key in store if not key.startswith("a:")]
    SpareReplicas(shard, lambda key: "spare" in key).make_room("a:new", 1_000)
    assert store.has_room("a:new", 1_000)
    assert [key for key in store if not key.startswith("a:")] == others


@pytest.mark.slow
def test_few_entries_are_scanned_if_spare_replicas_are_rare() -> None:
    """Each entry that needs room takes some, as those do that are handed over to a full node."""
    shard = full(Store(20_000_000), "")
    asked: Counter[bool] = Counter()

    def is_spare(key: str) -> bool:
        is_rare = key.endswith("77")
        asked[is_rare] += 1
        return is_rare

    spare_replicas = SpareReplicas(shard, is_spare)
    for number in range(5_000):
        spare_replicas.make_room(f"new{number}", 1_000)
        if shard.store.has_room(f"new{number}", 1_000):
            writing.apply(shard, Set(f"new{number}", bytes(1_000)))
    assert spare_replicas.dropped > 0
    assert asked.total() < 5_000 * SCANNED_PER_ENTRY + MAX_SEGMENTS * MAX_ENTRIES


def test_large_entries_do_not_search_again_and_again_for_what_is_not_there() -> None:
    """That stalled a full node for each batch of a handoff, so that it was excluded and never got them."""
    shard = full(Store(1_000_000), "")
    asked: list[str] = []

    def is_spare(key: str) -> bool:
        asked.append(key)
        return False

    spare_replicas = SpareReplicas(shard, is_spare)
    entries, size = 100, 16_000
    for number in range(entries):
        spare_replicas.make_room(f"new{number}", size)
    allowed = entries * (1 + size // BYTES_PER_ENTRY) * SCANNED_PER_ENTRY
    assert 0 < len(asked) <= allowed + MAX_SEGMENTS * len(shard.store)
