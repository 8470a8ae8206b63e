"""How much memory an application may hold."""

from __future__ import annotations

from collections import Counter

import pytest

from cacheservice.clock import ManualClock
from cacheservice.node.shard.quotas import RECOUNT_PAUSE_FACTOR, Quota, Quotas
from cacheservice.store import Entry, PartitionedStore, Store, pack
from cacheservice.store.entry import cost_in_bytes
from cacheservice.store.store import POLICIES

PACKED = pack(Entry(bytes(100), 1, 0))
COST = cost_in_bytes("lru")("a:0000", PACKED)


def fill(store: Store | PartitionedStore, prefix: str, count: int) -> None:
    for number in range(count):
        store.set(f"{prefix}{number:04}", PACKED)


@pytest.mark.parametrize("policy", POLICIES)
def test_only_the_excess_over_a_quota_is_evicted(policy: str) -> None:
    store = PartitionedStore(Store(1 << 24, policy), {"b": Store(1 << 24, policy)})
    for prefix in ("a:", "b:", "c:"):
        fill(store, prefix, 1_500)
    quota = Quota("shop", ("a:", "b:"), 1_000 * cost_in_bytes(policy)("a:0000", PACKED))
    evicted: Counter[str] = Counter()
    list(Quotas(store, ManualClock(), lambda: [quota], evicted).enforce())
    assert Counter(key[0] for key in store) == {"a": 500, "b": 500, "c": 1_500}
    assert evicted == {"shop": 2_000}


def test_entries_in_use_are_not_evicted() -> None:
    store = Store(1 << 24)
    fill(store, "a:", 10)
    store.get("a:0000", 0)
    list(Quotas(store, ManualClock(), lambda: [Quota("shop", ("a:",), 2 * COST)], Counter()).enforce())
    assert set(store) == {"a:0000", "a:0009"}


def test_entries_are_counted_rarely_unless_much_is_written() -> None:
    store, clock = Store(800 * COST), ManualClock()
    quotas = Quotas(store, clock, lambda: [Quota("shop", ("a",), 10 * COST)], Counter())

    def counts() -> bool:
        began = clock.now_ms()
        for _ in quotas.enforce():
            clock.advance(1)
        return clock.now_ms() > began

    fill(store, "a1", 5)
    assert counts()
    clock.advance(2 * RECOUNT_PAUSE_FACTOR)
    fill(store, "a2", 5)
    assert not counts(), "the quota cannot have been exceeded"
    fill(store, "a3", 1)
    assert counts()
    fill(store, "a4", 100)
    assert not counts(), "it has just been done"
    fill(store, "a5", 1)
    assert counts()
    assert len(store) == 10
