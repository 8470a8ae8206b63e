"""Listing by stripes, while segments are split and merged."""

from random import Random

import pytest

from cacheservice.store.entry import pack_plain
from cacheservice.store.store import Store
from cacheservice.store.stripes import STEP_ENTRIES, next_stripes

ENTRY = pack_plain(b"", 1, 0, 0)


def store_of(keys: list[str]) -> Store:
    store = Store(1 << 30)
    store.set_many([(key, ENTRY) for key in keys])
    return store


def steps_from(stores: list[Store], cursor: int) -> list[list[str]]:
    steps: list[list[str]] = []
    while cursor or not steps:
        cursor, found = next_stripes(stores, "k:", cursor)
        steps.append([key for key, _ in found])
    return steps


def test_each_key_with_the_prefix_comes_once_in_small_steps() -> None:
    keys = [f"k:{number}é" for number in range(1_500)]
    steps = steps_from([store_of([*keys[:3], "other"]), store_of([]), store_of(keys[3:])], 0)
    assert sorted(key for step in steps for key in step) == sorted(keys)
    assert max(map(len, steps)) < 4 * STEP_ENTRIES


@pytest.mark.parametrize("calls", [1, 2, 4, 5])
def test_each_key_comes_once_after_segments_were_merged(calls: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.store.store.MAX_ENTRIES", 128)
    keys = [f"k:{number}" for number in range(640)]
    store, cursor, listed = store_of(keys), 0, []
    for _ in range(calls):
        cursor, found = next_stripes([store], "k:", cursor)
        listed += [key for key, _ in found]
    store.pop_many(keys[40:])
    while len(list(store.keys_from())) > 1:
        store.maintain(0)
    listed += [key for step in steps_from([store], cursor) for key in step]
    assert sorted(key for key in listed if key in keys[:40]) == sorted(keys[:40])


@pytest.mark.parametrize(("added", "repeats"), [(200, False), (2_000, True)])
def test_no_key_is_skipped_after_segments_were_split(
    added: int, repeats: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.store.store.MAX_ENTRIES", 128)
    keys = [f"k:{number}" for number in range(100)]
    store = store_of(keys)
    cursor, found = next_stripes([store], "k:", 0)
    store.set_many([(f"other:{number}", ENTRY) for number in range(added)])
    assert len(list(store.keys_from())) > 1
    listed = [key for key, _ in found] + [key for step in steps_from([store], cursor) for key in step]
    assert set(listed) == set(keys)
    assert (len(listed) > len(keys)) is repeats


def test_stores_without_the_prefix_are_skipped() -> None:
    stores = [store_of(["k:1"]), store_of(["k:2"]), store_of(["k:3"])]
    cursor, before = next_stripes(stores, "k:", 0, stores[1])
    cursor, within = next_stripes(stores, "k:", cursor, stores[1])
    assert (before, within, next_stripes(stores, "k:", cursor, stores[1])) == ([], [("k:2", ENTRY)], (0, []))


def test_any_cursor_leads_to_the_end() -> None:
    stores, random = [store_of([f"k:{number}" for number in range(50)])], Random(1)
    for cursor in [*range(70), 1 << 22, 1 << 80, *(random.randrange(1 << 22) for _ in range(10))]:
        assert len(steps_from(stores, cursor)) < 25


def test_a_prefix_does_not_match_beyond_the_end_of_a_key() -> None:
    store = Store(1 << 30)
    store.set("k", pack_plain(b"", 1, 0, 1_000))  # The entry follows its key, and begins with a zero.
    assert len(next_stripes([store], "k", 0)[1]) == 1
    assert next_stripes([store], "k\0", 0) == (0, [])
