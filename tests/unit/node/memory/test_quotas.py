"""How much memory an application may hold."""

from collections import Counter

import pytest

from cacheservice.clock import ManualClock
from cacheservice.node.memory.quotas import PAUSE_FACTOR, URGENT_PAUSE_FACTOR, Quota, Quotas
from cacheservice.store import Entry, PartitionedStore, Store, pack
from cacheservice.store.entry import cost_in_bytes
from cacheservice.store.meter import Meter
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


@pytest.mark.parametrize("policy", sorted(POLICIES.keys() - {"fifo"}))
def test_popular_entries_stay_in_a_store_that_is_nearly_empty(policy: str) -> None:
    store = Store(1 << 24, policy)
    quota = Quota("shop", ("",), 30 * store.cost("a:0000", PACKED))
    quotas = Quotas(store, ManualClock(), lambda: [quota], Counter())
    list(quotas.enforce())
    fill(store, "a:", 10)
    popular = list(store)
    for name in "bcdefg":
        fill(store, f"{name}:", 10)
        assert all(store.get_many(popular, 0))
        list(quotas.enforce())
    assert len(store) == 30


def test_small_excesses_are_not_all_taken_from_one_segment() -> None:
    store = Store(1 << 24)
    fill(store, "a:", 2_500)
    first = set(next(store.ranked_keys()))
    quotas = Quotas(store, ManualClock(), lambda: [Quota("shop", ("",), 2_500 * COST)], Counter())
    for number in range(10):
        store.set(f"b:{number:04}", PACKED)
        list(quotas.enforce())
    assert len(store) == 2_500
    assert len(first - set(store)) < 10


def test_a_large_entry_in_use_outlasts_the_cold_ones_of_other_segments() -> None:
    store = Store(1 << 24)
    fill(store, "a:", 3_000)
    key = next(store.ranked_keys())[0]
    store.set(key, pack(Entry(bytes(2_500 * COST), 1, 0)))
    quotas = Quotas(store, ManualClock(), lambda: [Quota("shop", ("a:",), 3_000 * COST)], Counter())
    for _ in range(20):
        list(quotas.enforce())
    assert store.peek(key, 0)
    assert store.bytes < 3_050 * COST


def test_a_small_application_loses_its_expired_and_coldest_entries_in_whichever_segments() -> None:
    store, clock = Store(1 << 24), ManualClock()
    fill(store, "a:", 10)
    fill(store, "c:", 6_000)
    fill(store, "b:", 20)
    for number in range(10, 20):
        store.set(f"b:{number:04}", pack(Entry(bytes(100), 1, 0, clock.now_ms() + 1)))
    clock.advance(2)
    list(Quotas(store, clock, lambda: [Quota("shop", ("a:", "b:"), 10 * COST)], Counter()).enforce())
    assert {key for key in store if key < "c"} == {f"b:{number:04}" for number in range(10)}


def test_the_store_is_walked_rarely_unless_the_excess_is_large() -> None:
    store, clock = Store(800 * COST), ManualClock()
    quotas = Quotas(store, clock, lambda: [Quota("shop", ("",), 10 * COST)], Counter())

    list(quotas.enforce())

    def left_after(prefix: str, count: int, pause_factor: int) -> int:
        fill(store, prefix, count)
        clock.advance(pause_factor)
        for step, _ in enumerate(quotas.enforce()):
            clock.advance(0 if step else 1)
        return len(store)

    assert left_after("a:", 11, 0) == 10
    assert left_after("b:", 1, URGENT_PAUSE_FACTOR) == 11
    assert left_after("c:", 1, 0) == 10
    assert left_after("d:", 1, PAUSE_FACTOR) == 10


def test_a_meter_is_exact_whatever_happens_while_it_is_attached() -> None:
    store, meter = Store(3_000 * COST), Meter(lambda key: key.startswith("a"))
    fill(store, "a:", 2_900)
    for step, _ in enumerate(store.attach(meter)):
        fill(store, f"b{step}", 100)
        for number in range(1_000 + 50 * step, 1_050 + 50 * step):
            store.set(f"a:{number}", pack(Entry(bytes(number % 300), 1, 0, number % 2)))
            store.delete(f"a:{number + 500}")
            store.rewrite(f"a:{number + 1_000}", lambda packed: packed + b"more")
        while store.maintain(100_000 * step):
            pass
    assert store.stats.evictions
    assert store.stats.expired_unseen
    entries = [each for batch in store.batches(100) for each in batch]
    assert meter.bytes == sum(store.cost(key, packed) for key, packed in entries if meter.covers(key))
