"""Entries that refer to large contents, and memory that is set aside for them."""

import pytest

from cacheservice.store import Entry, LargeEntry, Store, pack, pack_plain

MAX_BYTES = 2_000_000
SMALL = pack_plain(bytes(50), 1, 0, 0)


def large(size: int) -> LargeEntry:
    entry = LargeEntry(pack(Entry(bytes(600), 1, 0, collection=True)))
    entry.contents, entry.contents_bytes = object(), size
    return entry


def fill(store: Store, prefix: str, count: int = 20_000) -> None:
    for number in range(count):
        store.set(f"{prefix}{number}", SMALL)
        if number % 2_000 == 0:
            store.get("large", 0)


@pytest.mark.slow
def test_a_large_entry_that_is_read_outlives_the_entries_of_its_segment() -> None:
    store, entry = Store(MAX_BYTES), large(MAX_BYTES // 2)
    store.set("large", entry)
    fill(store, "key")
    assert store.stats.evictions > 10_000
    assert store.get("large", 0) is entry
    store.delete("large")
    assert store.bytes < MAX_BYTES // 2


def test_a_transaction_makes_room_only_for_its_growth() -> None:
    store = Store(MAX_BYTES)
    store.set("large", large(1_500_000))
    store.make_room_for([("large", large(1_500_100)), ("other", SMALL)])
    assert store.stats.evictions == 0


@pytest.mark.slow
def test_memory_that_is_set_aside_evicts_and_has_a_bound() -> None:
    store = Store(MAX_BYTES)
    fill(store, "key")
    while store.set_aside(50_000):
        pass
    assert len(store) == 0
    assert MAX_BYTES <= store.bytes <= MAX_BYTES * 9 // 8
    assert not all(store.maintain(0) for _ in range(1_000)), "the empty segments are merged, and that ends"
    assert store.set_aside(-store.bytes)
    assert store.bytes == 0
