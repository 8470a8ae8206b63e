"""Samples of a store's entries, and the walk in small batches."""

import pytest

from cacheservice.store import Entry, Store, pack
from cacheservice.store.stats import SAMPLED_ENTRIES

SMALL = pack(Entry(b"", 1, 0))


@pytest.mark.slow
def test_a_sample_is_bounded_and_neither_misses_nor_multiplies_a_huge_value() -> None:
    store, count = Store(1 << 30), 3 * SAMPLED_ENTRIES
    store.reserve(count)
    for number in range(count):
        store.set(f"{'many' if number % 4 else 'few'}:{number}", SMALL)
    for number in range(4):
        store.set(f"huge:{number}", pack(Entry(bytes(4_000_000), 1, 0)))
    steps = [len(entries) for _, entries in store.sample()]
    assert max(steps) <= 32
    assert sum(steps) < 1.5 * SAMPLED_ENTRIES

    def total(name: str, column: int) -> float:
        return sum(step[name][column] for step in usage if name in step)

    usage = list(store.usage())
    assert total("few", 0) == pytest.approx(count / 4, rel=0.05)
    assert total("few", 0) + total("many", 0) == pytest.approx(count)
    assert total("huge", 0) == 4
    assert total("huge", 1) == pytest.approx(16_000_000, rel=0.001)


@pytest.mark.parametrize("grows", [True, False])
def test_batches_find_what_stays_while_segments_split_or_merge(
    grows: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.store.store.MAX_ENTRIES", 32)
    store = Store(1 << 30)
    staying, others = (
        {f"stays:{number}" for number in range(100)},
        [f"other:{number}" for number in range(600)],
    )
    for key in [*([] if grows else others), *sorted(staying)]:
        store.set(key, SMALL)
    segments, found = len(list(store.keys_from())), set[str]()
    for step, entries in enumerate(store.batches(4)):
        assert len(entries) <= 4
        found.update(key for key, _ in entries)
        for key in others[20 * step : 20 * step + 20]:
            if grows:
                store.set(key, SMALL)
            else:
                store.delete(key)
        store.maintain(1_000 * step)
    assert len(list(store.keys_from())) != segments
    assert staying <= found
