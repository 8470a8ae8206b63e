"""The index of an export, against sorting all keys."""

from itertools import count

import pytest

from cacheservice.node.export.index import MAX_LEAF_KEYS, KeyIndex, bound_at, sort_key
from cacheservice.node.export.sections import Sections
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.shard.colocation import Colocation
from cacheservice.store.entry import pack_plain
from cacheservice.store.locators import Locators
from cacheservice.store.store import Store
from cacheservice.store.table import FINGERPRINT_BITS

START, END = bound_at(0), bound_at(1 << 64)
ENTRY = pack_plain(b"", 1, 0, 0)


def store_of(keys: list[str]) -> Store:
    store = Store(1 << 30)
    store.set_many([(key, ENTRY) for key in keys])
    return store


def index_of(*stores: Store, start: bytes = START) -> KeyIndex:
    sections = Sections(Namespaces(), Colocation(Namespaces()))
    return KeyIndex("k:", start, END, Locators(list(stores)), sections, lambda _: (True, 1 << 64), 2_000)


def built(index: KeyIndex, max_bytes: int = 1 << 20) -> KeyIndex:
    while not index.is_built:
        index.build_step()
        while index.size > max_bytes:
            index.shrink()
    return index


def read(index: KeyIndex) -> list[bytes]:
    start, found = index.start, []
    while start < index.end:
        some, start = index.entries_from(start, END)
        assert len(some) <= MAX_LEAF_KEYS
        found += sorted(sort_key(0, key) for key in some)
    return found


def in_order(keys: list[str]) -> list[bytes]:
    return sorted(sort_key(0, key.encode()) for key in keys)


@pytest.mark.parametrize("max_bytes", [12_000, 1 << 20])
def test_passes_cover_a_hash_tag_whose_keys_do_not_fit(max_bytes: int) -> None:
    keys = [f"k:{{hot}}{number}é" for number in range(2_000)] + [f"k:{number}" for number in range(60)]
    stores = [store_of([*keys[first::5], "other"]) for first in range(5)]
    start, found = START, []
    while start < END:
        index = built(index_of(*stores, start=start), max_bytes)
        assert start < index.end
        found += read(index)
        start = index.end
    assert found == in_order(keys)


@pytest.mark.parametrize("steps", [2, 3])
def test_entries_are_found_after_their_segments_were_split_and_compacted(steps: int) -> None:
    keys = [f"k:{number}" for number in range(1_400)]
    store = store_of(keys)
    index = index_of(store)
    for _ in range(steps):
        index.build_step()
    store.pop_many(keys[::2])
    store.reserve(10_000)
    store.set_many([(f"other:{number}", ENTRY) for number in range(2_000)])
    list(store.compact())
    assert len(list(store.keys_from())) > 4
    assert read(built(index)) == in_order(keys[1::2])


@pytest.mark.parametrize("steps", [2, 4, 7])
def test_entries_are_found_after_their_segments_were_merged(
    steps: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.store.store.MAX_ENTRIES", 64)
    keys = [f"k:{number}" for number in range(600)]
    stores = [store_of(keys[:500]), store_of(keys[500:])]
    index = index_of(*stores)
    for _ in range(steps):
        index.build_step()
    stores[0].pop_many(keys[30:500])
    while len(list(stores[0].keys_from())) > 1:
        stores[0].maintain(0)
    stores[0].set_many([(f"other:{number}", ENTRY) for number in range(steps * 20)])
    assert read(built(index)) == in_order(keys[:30] + keys[500:])


def test_keys_with_the_same_locator_come_once_and_only_under_their_prefix() -> None:
    def colliding(prefix: str) -> str:
        return next(key for number in count() if hash(key := f"{prefix}{number}") % 2**FINGERPRINT_BITS == 0)

    keys = [colliding(prefix) for prefix in ("k:{a}", "k:{a}-", "k:{b}")]
    assert read(built(index_of(store_of([*keys, colliding("secret:{a}")])))) == in_order(keys)


@pytest.mark.parametrize("steps", [3, 6, 8])
def test_a_leaf_may_lose_its_entries_before_it_is_split(steps: int) -> None:
    keys = [f"k:{{hot}}{number}" for number in range(MAX_LEAF_KEYS + 1)]
    store = store_of(keys)
    index = index_of(store)
    for _ in range(steps):
        index.build_step()
    assert not index.is_built
    store.pop_many(keys[1:])
    assert read(built(index)) == in_order(keys[:1])
