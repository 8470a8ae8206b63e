"""Eviction keeps its order, and refuses no write, when the sizes of values change."""

from itertools import count

import pytest

from cacheservice.errors import Overloaded
from cacheservice.store import POLICIES, Entry, Store, pack
from tests.unit.store.books import check_books, maintain

SIZE = 3 << 20
SMALL, LARGE = 20, SIZE // 40


class Writer:
    """Writes new keys that are never read, and knows how many bytes were written after each evicted one."""

    def __init__(self, policy: str = "lru") -> None:
        self.store = Store(SIZE, policy)
        self.store.recall = self._before_eviction
        self.youngest = SIZE
        self._written = 0
        self._written_at: dict[str, int] = {}
        self._numbers = count(1)

    def write(self, size: int, prefix: str = "", expires: int = 10**9) -> str:
        number = next(self._numbers)
        key, packed = f"{prefix}{number}", pack(Entry(bytes(size), number, 0, expires))
        self.store.set(key, packed)
        self._written += self.store.cost(key, packed)
        self._written_at[key] = self._written
        return key

    def fill(self, size: int) -> None:
        while not self.store.stats.evictions:
            self.write(size)

    def _before_eviction(self, key: str) -> bool:
        self.youngest = min(self.youngest, self._written - self._written_at[key])
        return False


@pytest.mark.slow
@pytest.mark.parametrize("policy", sorted(POLICIES))
@pytest.mark.parametrize("is_maintained", [True, False])
def test_large_values_that_follow_small_ones_evict_the_oldest(policy: str, is_maintained: bool) -> None:
    writer = Writer(policy)
    writer.fill(SMALL)
    for _ in range(60):
        writer.write(LARGE)
        for _ in range(20):
            writer.write(SMALL)
        while is_maintained and writer.store.bytes > SIZE:
            writer.store.maintain(0)
        assert writer.store.bytes <= SIZE + SIZE // 8 + LARGE + 1_000
    # A merge takes an entry's rank for its age. Among a dozen newer ones, chance may double or treble that.
    assert writer.youngest > SIZE // 8
    check_books(writer.store)


@pytest.mark.slow
@pytest.mark.parametrize("policy", sorted(POLICIES))
def test_small_values_that_follow_large_ones_evict_the_oldest(policy: str) -> None:
    writer = Writer(policy)
    writer.fill(LARGE)
    while len(writer.store) < SIZE // 120:
        writer.write(SMALL)
    assert writer.youngest > SIZE * 3 // 4


@pytest.mark.slow
def test_a_few_large_values_keep_their_order_among_many_protected_entries() -> None:
    writer = Writer()
    while writer.store.bytes < SIZE // 3:
        writer.write(SMALL, "@db1:", expires=0)
    popular = writer.write(LARGE)
    for _ in range(200):
        writer.write(LARGE)
        writer.write(SMALL)
        assert writer.store.get(popular, 0)
    assert writer.youngest > SIZE // 2
    check_books(writer.store)


@pytest.mark.slow
def test_transactions_and_uploads_are_not_refused_for_the_evictions_that_they_need() -> None:
    writer = Writer()
    writer.fill(SMALL)
    store, large = writer.store, pack(Entry(bytes(SIZE // 8), 1, 0))
    store.make_room_for([("a", large), ("b", large)])
    assert store.set_aside(SIZE // 4)
    assert store.set_aside(SIZE // 4)
    assert store.bytes <= SIZE + SIZE // 8
    maintain(store, 0)
    entries = len(store)
    assert not store.set_aside(SIZE)
    with pytest.raises(Overloaded):
        store.make_room_for([(name, large) for name in "abcdef"])
    assert len(store) == entries > 0, "nothing is evicted in vain"
