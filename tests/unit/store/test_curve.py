"""The estimate for other amounts of memory, beside stores that really have them."""

from random import Random

import pytest

from cacheservice.store import FACTORS, Entry, Store, pack
from cacheservice.store.curve import MAX_SAMPLED
from tests.unit.store.sweeping import invalidate_tag

ENTRY = pack(Entry(bytes(100), 1, 0))


def zipf_requests(count: int, keys: int, seed: int) -> list[str]:
    random = Random(seed)
    places = random.choices(range(keys), [1 / (rank + 1) ** 0.8 for rank in range(keys)], k=count)
    spread = list(range(keys))
    random.shuffle(spread)
    return [f"key{spread[place]}" for place in places]


def run(store: Store, requests: list[str]) -> float:
    for key in requests:
        if store.get(key, 0) is None:
            store.set(key, ENTRY)
    return store.stats.hits / len(requests)


@pytest.mark.slow
@pytest.mark.parametrize("policy", [pytest.param("lru", marks=pytest.mark.soak), "adaptive"])
def test_the_estimate_is_what_such_a_store_would_do(policy: str) -> None:
    requests = zipf_requests(150_000, keys=60_000, seed=1)
    max_bytes = 3_000_000
    store = Store(max_bytes, policy, curve_rate=1 / 32)
    hit_ratio = run(store, requests)
    for factor in FACTORS:
        true = run(Store(int(max_bytes * factor), policy), requests)
        assert store.curve.estimate(factor, hit_ratio) == pytest.approx(true, abs=0.04)


def test_without_reads_nothing_is_gained() -> None:
    assert Store(1 << 20).curve.estimate(2.0, 0.5) == 0.5


@pytest.mark.slow
def test_more_memory_than_all_entries_need_gains_nothing() -> None:
    store = Store(1 << 30)
    hit_ratio = run(store, zipf_requests(50_000, keys=5_000, seed=2))
    assert store.curve.estimate(2.0, hit_ratio) == pytest.approx(hit_ratio, abs=0.001)


@pytest.mark.slow
def test_the_sample_stays_small_however_large_the_store() -> None:
    store = Store(1 << 40)
    for number in range(100_000):
        store.set(f"key{number}", ENTRY)
    sizes = [size.entries.count for size in store.curve._miniatures.values()]
    assert MAX_SAMPLED / 3 < sizes[1] <= MAX_SAMPLED
    assert max(sizes) <= 2 * MAX_SAMPLED


@pytest.mark.slow
def test_the_sample_grows_back_when_the_entries_are_few_again() -> None:
    store = Store(1 << 30, curve_rate=1 / 2)
    first = store.curve.below
    keys = [f"key{number}" for number in range(5_000)]
    store.set_many([(key, ENTRY) for key in keys])
    store.maintain(0)
    assert store.curve.below < first
    store.pop_many(keys[500:])
    for _ in range(10):
        store.maintain(0)
    store.get_many(keys[:500], 0)
    assert store.curve.below == first
    assert store.curve.sampled_keys == pytest.approx(250, abs=50)


@pytest.mark.parametrize("gone", ["deleted", "expired", "invalidated"])
def test_a_removed_entry_leaves_the_sample(gone: str) -> None:
    store = Store(1 << 30, curve_rate=1 / 4)
    keys = [f"key{number}" for number in range(2_000)]
    for key in keys:
        store.set(key, pack(Entry(b"", 1, 0, expires=1_000, tags=("t",))))
    now = 0
    match gone:
        case "deleted":
            assert all(store.pop_many(keys))
        case "expired":
            now = 5_000
        case _:
            assert sum(map(len, invalidate_tag(store, ["t"], 2**64 - 1))) == len(keys)
    assert store.get_many(keys, now) == [None] * len(keys)
    assert store.curve.estimate(2.0, 0.0) == 0.0
    assert [size.hits for size in store.curve._miniatures.values()] == [0, 0, 0]
