from sys import getrefcount

import pytest

from cacheservice.store import Entry, LargeEntry, Store, pack
from cacheservice.store.evacuation import BLOCK_SHIFT, MAX_MOVED_BYTES, MIN_MOVED_BYTES, STRIPES, Evacuation
from cacheservice.store.table import PADDING
from tests.unit.store.books import check_books


def turn_of(item: bytes) -> int:
    return (id(item) >> BLOCK_SHIFT) % STRIPES


def test_objects_leave_the_stripe_and_others_stay() -> None:
    objects = [bytes([number % 256]) * 2_000 for number in range(8_000)]
    before, turn = list(objects), turn_of(objects[4_000])
    evacuation = Evacuation(STRIPES + turn)
    evacuation.move(objects)
    moved = [(old, new) for old, new in zip(before, objects, strict=True) if old is not new]
    assert objects == before
    assert evacuation.moved_bytes == 2_000 * len(moved) > 0
    assert all(turn_of(old) == turn != turn_of(new) for old, new in moved)


def test_an_original_is_kept_until_the_release() -> None:
    objects = [bytes(1_000) for _ in range(8_000)]
    before = list(objects)
    evacuation = Evacuation(turn_of(objects[4_000]))
    evacuation.move(objects)
    original = next(old for old, new in zip(before, objects, strict=True) if old is not new)
    references = getrefcount(original)
    list(evacuation.release())
    assert getrefcount(original) == references - 1


def test_what_would_free_no_page_or_lose_its_contents_is_not_moved() -> None:
    objects = [bytes(MIN_MOVED_BYTES - 1), bytes(MAX_MOVED_BYTES + 1), LargeEntry(bytes(1_000))]
    before = list(objects)
    for turn in range(STRIPES):
        Evacuation(turn).move(objects)
    assert all(old is new for old, new in zip(before, objects, strict=True))


def evacuate_all(store: Store) -> int:
    """Returns the bytes that were moved."""
    evacuations = [Evacuation(turn) for turn in range(STRIPES)]
    for evacuation in evacuations:
        list(store.evacuate(evacuation))
    return sum(evacuation.moved_bytes for evacuation in evacuations)


def test_a_store_keeps_its_entries_and_their_order() -> None:
    store = Store(2_000_000)
    for number in range(3_000):
        store.set(f"{number}", pack(Entry(bytes([number % 256]) * (number % 1_500), 1, 0, tags=("red",))))
    before = [(key, store.peek(key, 0)) for key in store]
    assert evacuate_all(store) > 0
    assert [(key, store.peek(key, 0)) for key in store] == before
    check_books(store)


@pytest.mark.parametrize("is_padded", [True, False])
def test_the_pages_of_counters_can_be_moved_if_they_are_padded(
    monkeypatch: pytest.MonkeyPatch, is_padded: bool
) -> None:
    monkeypatch.setattr(PADDING, "is_on", is_padded)
    store = Store(2_000_000)
    for number in range(3_000):
        store.set(f"count:{number}", pack(Entry(b"1", 1, 0)))
    assert (evacuate_all(store) > 0) == is_padded
