"""No way of reading a store returns an entry that awaits its sweep."""

from collections.abc import Callable

import pytest

from cacheservice.store import Entry, Store, pack
from cacheservice.store.locators import Locators
from cacheservice.store.stripes import next_stripes

KEYS = ["invalid", "valid", "invalid"]


def located(store: Store) -> list[str]:
    locators = Locators([store])
    return sorted({key.decode() for key in locators.find(locators.next_segment()[1])[0]})


READS: dict[str, Callable[[Store], list[str]]] = {
    "get": lambda store: [key for key in KEYS if store.get(key, 0)],
    "get_many": lambda store: [KEYS[row] for row, each in enumerate(store.get_many(KEYS, 0)) if each],
    "peek": lambda store: [key for key in KEYS if store.peek(key, 0)],
    "pop": lambda store: [key for key in KEYS if store.pop(key)],
    "scan": lambda store: [key for _, found in store.scan("", 0) for _, key, _ in found],
    "walk": lambda store: [key for _, found in store.walk() for key, _ in found],
    "batches": lambda store: [key for found in store.batches(10) for key, _ in found],
    "sample": lambda store: [key for _, found in store.sample() for key, _ in found],
    "stripes": lambda store: [key for key, _ in next_stripes([store], "", 0)[1]],
    "locators": located,
}


@pytest.mark.parametrize("name", READS)
def test_an_invalid_entry_is_hidden_and_reported_once(name: str) -> None:
    store, removed = Store(1 << 20), []
    for key in KEYS:
        store.set(key, pack(Entry(b"v", 1, 0)))
    store.is_invalid = lambda key, _: key == "invalid"
    store.on_invalid = lambda key, _: removed.append(key)
    assert READS[name](store) == ["valid"]
    list(store.sweep_prefixes([""]))
    assert (removed, store.stats.invalidated) == (["invalid"], 1)
