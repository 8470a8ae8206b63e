"""The store: limits, eviction, expiry, scans and invalidation."""

from collections.abc import Iterator
from itertools import count, islice
from random import Random

import pytest

from cacheservice.errors import EntryTooLarge
from cacheservice.store import POLICIES, Entry, Packed, Store, cost_of_one, pack, unpack
from cacheservice.store import store as store_module
from cacheservice.store.bounds import (
    BATCHES_PER_USE,
    BYTES_PER_STEP,
    EVICTIONS_PER_STEP,
    EXPIRATIONS_PER_STEP,
    MAX_EVICTIONS,
    REMOVALS_PER_STEP,
    SLOTS_PER_STEP,
    TAG_LOOKUPS_PER_STEP,
)
from cacheservice.store.entry import cost_in_bytes
from cacheservice.store.expiry import TICK_MS
from cacheservice.store.segment import HASH_BITS, MAX_ENTRIES
from cacheservice.store.slots import MAX_SLOTS
from cacheservice.store.table import LONGEST_KEY_BYTES
from tests.unit.store.books import SMALL_SEGMENT, check_books, maintain, places
from tests.unit.store.naive import key_at
from tests.unit.store.sweeping import invalidate_prefix, invalidate_tag

PLAIN = pack(Entry(b"", 1, 0))


@pytest.fixture
def most_in_a_segment(monkeypatch: pytest.MonkeyPatch) -> int:
    """Makes segments small."""
    monkeypatch.setattr(store_module, "MAX_ENTRIES", 64)
    return 64


@pytest.mark.parametrize("policy", sorted(POLICIES))
def test_an_entry_that_does_not_fit_is_refused_and_evicts_nothing(policy: str) -> None:
    store = Store(2_000, policy)
    store.set("small", pack(Entry(b"x", 1, 0)))
    with pytest.raises(EntryTooLarge, match="does not fit") as caught:
        store.set("large", pack(Entry(bytes(2_000), 2, 0)))
    assert caught.value.metadata["field"] == "value"
    assert store.peek("small", 0) is not None
    assert store.stats.evictions == store.stats.expirations == 0
    assert store.stats.sets == 1


def test_a_key_that_is_too_long_for_a_page_is_refused_and_evicts_nothing() -> None:
    store, longest = Store(1, cost=cost_of_one), "🔑" * (LONGEST_KEY_BYTES // 4)
    store.set(longest, PLAIN)
    with pytest.raises(EntryTooLarge) as caught:
        store.set(longest + "k", PLAIN)
    assert caught.value.metadata["field"] == "key"
    assert list(store) == [longest]


@pytest.mark.parametrize("policy", sorted(POLICIES))
def test_an_entry_that_fills_the_whole_store_is_accepted(policy: str) -> None:
    largest = pack(Entry(bytes(1_000), 1, 0))
    store = Store(cost_in_bytes(policy)("a", largest), policy)
    for key in "bab":
        store.set(key, largest)
        assert list(store) == [key]
    assert store.bytes == store.max_bytes


@pytest.mark.parametrize("policy", sorted(POLICIES))
def test_the_store_has_room_until_it_would_have_to_evict(policy: str) -> None:
    store = Store(100_000, policy)
    packed = pack(Entry(bytes(500), 1, 0))
    for number in count():
        if not store.has_room(f"key{number}", 500):
            break
        store.set(f"key{number}", packed)
        assert store.stats.evictions == 0
    assert store.bytes > 0.97 * store.max_bytes
    for number in range(20):
        store.set(f"more{number}", packed)
    assert store.stats.evictions > 0


def test_the_store_has_less_room_while_the_process_is_too_large() -> None:
    store = Store(100_000)
    assert store.has_room("key", 50_000)
    store.limit = 50_000
    assert not store.has_room("key", 50_000)


@pytest.mark.parametrize("policy", sorted(POLICIES))
@pytest.mark.usefixtures("most_in_a_segment")
def test_a_walk_gives_what_is_there_all_the_time_once(policy: str) -> None:
    """Segments are split, and entries come and go, while it is in flight."""
    random = Random(policy)
    store = Store(1 << 20, policy)
    keys = [f"key{number}" for number in range(3_000)]
    for key in keys[:1_000]:
        store.set(key, PLAIN)
    found: list[str] = []
    stay = set(keys[:500])
    for _, some in store.walk():
        found += [key for key, _ in some]
        for key in random.sample(keys[500:], 100):
            if random.random() < 0.3:
                store.delete(key)
            else:
                store.set(key, PLAIN)
    assert len(found) == len(set(found))
    assert stay <= set(found)


def weight(_key: str, packed: bytes) -> int:
    return len(unpack(Packed(packed)).value)


@pytest.mark.parametrize("policy", sorted(POLICIES))
def test_a_larger_value_for_the_entry_whose_turn_it_is_does_not_exceed_the_bound(policy: str) -> None:
    store = Store(1_000, policy, cost=weight)
    for key, size in (("a", 400), ("b", 400), ("a", 700)):
        store.set(key, pack(Entry(bytes(size), 1, 0)))
    assert store.peek("a", 0) is not None
    assert store.bytes <= store.max_bytes
    check_books(store)


@pytest.mark.parametrize("policy", sorted(POLICIES))
def test_a_new_value_of_the_same_size_evicts_nothing(policy: str) -> None:
    store = Store(3, policy, cost=cost_of_one)
    for key in "abcabcabc":
        store.set(key, PLAIN)
    assert sorted(store) == ["a", "b", "c"]
    assert store.stats.evictions == 0


def test_writes_and_deletions_of_many_are_those_of_each_in_order() -> None:
    store = Store(1_000, cost=weight)
    sizes = [("a", 10), ("b", 1_001), ("c", 10), ("a", 20)]
    refused = store.set_many([(key, pack(Entry(bytes(size), 1, 0))) for key, size in sizes])
    assert [type(each) for each in refused] == [type(None), EntryTooLarge, type(None), type(None)]
    assert store.bytes == 30
    assert list(map(bool, store.pop_many(["a", "b", "c", "a"]))) == [True, False, True, False]
    assert (store.stats.sets, store.stats.deletes) == (3, 2)


@pytest.mark.parametrize(("held", "batches"), [(600, 1), (400, BATCHES_PER_USE)])
def test_lru_evicts_last_what_batches_read(held: int, batches: int) -> None:
    """Below half of the limit, one of several batches is enough."""
    store = Store(1_000, "lru", cost=cost_of_one)
    for number in range(held):
        store.set(str(number), PLAIN)
    hot = [str(number) for number in range(0, held, 10)]
    for _ in range(batches):
        store.get_many(hot, 0)
    assert {key for _, found in store.walk(end=0.1) for key, _ in found} == set(hot)
    for number in range(held, 1_000 + held // 2):
        store.set(str(number), PLAIN)
    assert store.stats.evictions >= held // 2
    assert all(store.peek(key, 0) for key in hot)


def test_maintenance_evicts_down_to_a_lowered_limit() -> None:
    store = Store(3_000, cost=cost_of_one)
    for number in range(3_000):
        store.set(str(number), PLAIN)
    store.limit = 500
    for _ in range(2_500 // EVICTIONS_PER_STEP):
        assert len(store) > 500
        assert store.maintain(0)
    assert len(store) == 500
    store.set("new", PLAIN)
    assert len(store) == 500
    check_books(store)


@pytest.mark.usefixtures("most_in_a_segment")
@pytest.mark.parametrize("policy", sorted(POLICIES))
def test_compacting_changes_nothing(policy: str) -> None:
    store = Store(100_000, policy)
    for number in range(1_000):
        store.set(f"{number}", pack(Entry(bytes(number), 1, 0, 500 * (number % 9), tags=("red",))))
    held = {key: store.peek(key, 0) for key in store}
    assert sum(1 for _ in store.compact()) == len(list(places(store)))
    assert {key: store.peek(key, 0) for key in store} == held
    check_books(store)
    maintain(store, 6_000)
    assert sum(map(len, invalidate_tag(store, ["red"], 1))) == len(held) - store.stats.expired_unseen > 0
    assert store.bytes == len(store) == 0


@pytest.mark.parametrize("policy", sorted(POLICIES))
def test_no_more_entries_than_allowed(policy: str) -> None:
    store = Store(100, policy, cost=cost_of_one)
    random = Random(4)
    for _ in range(2_000):
        store.set(f"key{random.randrange(300)}", PLAIN)
        assert store.bytes == len(store) <= 100
    assert len(store) == 100
    assert store.stats.evictions > 100


def test_stale_entries_are_kept_until_their_window_closes() -> None:
    store = Store(1 << 20)
    store.set("a", pack(Entry(b"v", 1, 0, expires=1_000, stale_ms=5_000)))
    maintain(store, 5_999)
    assert store.get("a", 5_999) is not None
    assert store.get("a", 6_000) is None
    assert store.stats.expired_on_access == 1


@pytest.mark.parametrize(("first", "second"), [(60_000, 1_000), (600_000, 1_000), (0, 1_000)])
def test_a_shorter_time_to_live_takes_effect(first: int, second: int) -> None:
    store = Store(1 << 20)
    store.set("a", pack(Entry(b"", 1, 0, expires=first)))
    store.set("a", pack(Entry(b"", 2, 0, expires=second)))
    maintain(store, second + TICK_MS)
    assert len(store) == 0
    assert store.stats.expired_unseen == 1


@pytest.mark.parametrize(("first", "second"), [(1_000, 60_000), (1_000, 600_000), (1_000, 0)])
def test_a_longer_time_to_live_takes_effect(first: int, second: int) -> None:
    store = Store(1 << 20)
    store.set("a", pack(Entry(b"", 1, 0, expires=first)))
    store.set("a", pack(Entry(b"", 2, 0, expires=second)))
    maintain(store, 59_999)
    assert store.get("a", 59_999) is not None


@pytest.mark.slow
def test_entries_that_expire_at_once_are_removed_in_slices() -> None:
    store = Store(1 << 30)
    for number in range(20_000):
        store.set(f"short{number}", pack(Entry(b"", 1, 0, expires=500)))
        store.set(f"long{number}", PLAIN)
    maintain(store, 0)  # Splits the segments that are nearly full.
    assert maintain(store, TICK_MS - 1) == 0
    segments = len(store._segments)
    assert store.get("short7", TICK_MS - 1) is None
    left = len(store)
    slices = 0
    while store.maintain(TICK_MS):
        slices += left > len(store)
        assert left - len(store) <= EXPIRATIONS_PER_STEP
        left = len(store)
    assert all(key.startswith("long") for key in store)
    assert len(store) == 20_000
    assert store.stats.expired_unseen == 19_999
    least = 20_000 // EXPIRATIONS_PER_STEP
    assert least <= slices <= least + segments
    check_books(store)


@pytest.mark.slow
@pytest.mark.usefixtures("most_in_a_segment")
def test_every_entry_goes_soon_after_its_death_however_far_off_that_was() -> None:
    random = Random(11)
    store = Store(1 << 30)
    dies: dict[str, int] = {}
    for now in range(0, 600_000, 1_000):
        for _ in range(5):
            key = f"key{random.randrange(4_000)}"
            dies[key] = now + random.choice([random.randrange(1, 600_000), random.randrange(1, 20_000)])
            store.set(key, pack(Entry(b"", 1, now, dies[key])))
        maintain(store, now)
        held = set(store)
        assert {key for key, end in dies.items() if end > now} <= held
        assert [key for key in held if dies[key] <= now - 5_000] == []
        dies = {key: dies[key] for key in held}
    assert len(store._segments) > 8
    assert store.stats.expired_unseen > 1_000
    check_books(store)


def test_overdue_maintenance_removes_all_expired_entries() -> None:
    store = Store(1 << 30)
    for number in range(3_000):
        store.set(str(number), pack(Entry(b"", 1, 0, expires=1 + number * 1_000)))
    maintain(store, 3_000_000)
    assert len(store) == 0


def test_an_idle_store_needs_no_maintenance_until_an_entry_expires() -> None:
    store = Store(1 << 20)
    store.set("a", PLAIN)
    store.set("b", pack(Entry(b"", 1, 0, expires=300_000)))
    busy = []
    for now in range(0, 600_000, 1_000):
        while store.maintain(now):
            busy.append(now)
    assert busy == [300_000 + TICK_MS]


@pytest.mark.slow
def test_maintenance_looks_at_so_many_segments_at_a_time_and_then_goes_on(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(store_module, "SEGMENTS_PER_STEP", 3)
    store = Store(1 << 30)
    for number in range(20_000):
        store.set(str(number), PLAIN)
    segments = len(store._segments)
    maintain(store, 0)
    assert [store.maintain(0) for _ in range(2 * (segments // 3 + 1))] == 2 * (
        [True] * (segments // 3) + [False]
    )


@pytest.mark.slow
def test_a_huge_entry_evicts_some_at_once_and_maintenance_the_rest() -> None:
    store = Store(10 << 20)
    number = 0
    while not store.stats.evictions:
        store.set(str(number), PLAIN)
        number += 1
    before = store.stats.evictions
    store.set("huge", pack(Entry(bytes(4 << 20), 1, 0)))
    assert store.stats.evictions - before == MAX_EVICTIONS
    overdraft = store.bytes - store.max_bytes
    assert overdraft > 3 << 20
    slices = 0
    while store.bytes > store.max_bytes:
        evictions = store.stats.evictions
        assert store.maintain(0)
        assert store.stats.evictions - evictions <= EVICTIONS_PER_STEP
        slices += 1
    assert slices > 2
    assert not all(store.maintain(0) for _ in range(1_000)), "segments are merged, and that ends"
    assert store.peek("huge", 0) is not None
    assert store.bytes > store.max_bytes - 200
    check_books(store)


@pytest.mark.slow
def test_small_writes_after_a_huge_one_share_what_it_left_to_evict() -> None:
    store = Store(10 << 20)
    for number in range(150_000):
        store.set(str(number), PLAIN)
    for number in range(2):
        store.set(f"huge{number}", pack(Entry(bytes(600_000), 1, 0)))
    before, overdraft = store.stats.evictions, store.bytes - store.max_bytes
    assert store.set_many([(f"small{number}", PLAIN) for number in range(100)]) == [None] * 100
    assert 200 < store.stats.evictions - before < 1_000
    assert store.bytes - store.max_bytes < overdraft


@pytest.mark.usefixtures("most_in_a_segment")
@pytest.mark.parametrize("policy", sorted(POLICIES))
def test_the_overdraft_is_bounded_and_no_huge_entry_is_refused(
    monkeypatch: pytest.MonkeyPatch, policy: str
) -> None:
    monkeypatch.setattr(store_module, "MAX_EVICTIONS", 20)
    monkeypatch.setattr(store_module, "MAX_OVERDRAFT", 100_000)
    store = Store(400_000, policy)
    random = Random(8)
    most = 0
    for number in range(3_000):
        key, evictions = f"key{random.randrange(4_000)}", store.stats.evictions
        size = random.randrange(200_000) if number % 100 > 95 else random.randrange(100)
        packed = pack(Entry(bytes(size), 1, 0))
        before = store.bytes
        store.set(key, packed)
        assert store.peek(key, 0) == packed
        if before <= store.max_bytes + 50_000:
            assert store.stats.evictions - evictions <= 20
        most = max(most, store.bytes - store.max_bytes)
        if number % 500 == 499:
            check_books(store)
            maintain(store, 0)
            assert store.bytes <= store.max_bytes
    assert 0 < most <= 50_000 + 200_000, "an eighth of the bound, and the largest entry"


@pytest.mark.slow
def test_no_segment_outgrows_its_bound_and_each_is_some_use() -> None:
    store = Store(1 << 30)
    for number in range(50_000):
        store.set(str(number), PLAIN)
    counts = [segment.count for _, segment in places(store)]
    assert max(counts) <= MAX_ENTRIES < MAX_SLOTS // 2
    assert min(counts) > MAX_ENTRIES // 4
    check_books(store)


@pytest.mark.parametrize("policy", sorted(POLICIES))
def test_keys_whose_hashes_begin_alike_are_found_all_the_same(
    monkeypatch: pytest.MonkeyPatch, policy: str
) -> None:
    monkeypatch.setattr(store_module, "MAX_ENTRIES", SMALL_SEGMENT)
    store = Store(1 << 20, policy)
    ends = [key_at(0, 12), key_at(0xFFF, 12)]
    crowd = [key_at(0xAB << 4 | number, 12) for number in range(16)]
    for key in ends + crowd:
        store.set(key, pack(Entry(key.encode(), 1, 0, expires=1_000, tags=("all",))))
        check_books(store)
    found = store.get_many(ends + crowd, 0)
    assert [unpack(Packed(packed)).value.decode() for packed in found if packed] == ends + crowd
    assert [key for _, step in store.scan("", 0) for _, key, _ in step] == [ends[0], *crowd, ends[1]]
    depths = [segment.depth for _, segment in places(store)]
    assert (min(depths), max(depths)) == (1, 10)
    assert sum(map(len, invalidate_tag(store, ["all"], 1))) == 18
    check_books(store)


@pytest.mark.slow
@pytest.mark.usefixtures("most_in_a_segment")
@pytest.mark.parametrize("policy", sorted(POLICIES))
@pytest.mark.parametrize("page", [pytest.param(1, marks=pytest.mark.soak), 7, None])
def test_a_scan_finds_once_what_is_there_all_the_time(policy: str, page: int | None) -> None:
    """While it goes on, entries are added, renewed, evicted and deleted, and segments split."""
    random = Random(21)
    store = Store(1_300, policy, cost=cost_of_one)
    for number in range(1_000):
        store.set(f"p:{number}", PLAIN)
    there = set(store)
    segments = len(list(places(store)))
    found: list[str] = []
    for keys in scanned(store, "p:", page):
        found += keys
        for _ in range(len(keys)):
            store.set(f"{random.choice('pq')}:new{random.randrange(10_000)}", PLAIN)
            store.get(f"p:{random.randrange(500, 1_000)}", 0)
        store.delete(f"p:{random.randrange(500)}")
        store.set(f"p:{random.randrange(900, 1_000)}", PLAIN)
        there &= set(store)
    assert len(list(places(store))) > segments
    assert store.stats.evictions > 0
    assert len(there) > 100
    assert len(found) == len(set(found))
    assert there <= set(found)


def scanned(store: Store, prefix: str, page: int | None) -> Iterator[list[str]]:
    """The keys in pages of a scan of its own each, or by the steps of one scan."""
    if page is None:
        for _, found in store.scan(prefix, 0):
            yield [key for _, key, _ in found]
        return
    start = 0
    while True:
        everything = (each for _, step in store.scan(prefix, 0, start) for each in step)
        found = list(islice(everything, page))
        if not found:
            return
        yield [key for _, key, _ in found]
        start = found[-1][0] + 1


@pytest.mark.slow
@pytest.mark.usefixtures("most_in_a_segment")
@pytest.mark.parametrize("by", ["tag", "prefix"])
def test_an_invalidation_finds_what_was_there_when_it_began_although_segments_split(by: str) -> None:
    store = Store(1 << 30)
    for number in range(1_500):
        store.set(f"p:{number}", pack(Entry(b"", 1, 0, tags=("red",))))
    segments = len(list(places(store)))
    removed = 0
    others = count()
    for step in invalidate_tag(store, ["red"], 1) if by == "tag" else invalidate_prefix(store, ["p:"], 1):
        removed += len(step)
        for number in islice(others, 2 * len(step)):
            store.set(f"q:{number}", PLAIN)
    assert len(list(places(store))) > segments
    assert removed == store.stats.invalidated == 1_500
    assert all(key.startswith("q:") for key in store)
    check_books(store)


def test_a_page_makes_its_own_room_in_a_store_whose_limit_has_fallen() -> None:
    store = Store(400_000)
    store.set_many([(str(number), PLAIN) for number in range(5_000)])
    store.limit = 150_000
    before = store.bytes
    store.set("page", pack(Entry(bytes(60_000), 1, 0)))
    assert store.bytes <= before


def shrinking_store(policy: str = "lru") -> tuple[Store, list[str]]:
    """Returns a store whose segments are about to be merged, and its keys."""
    store = Store(1 << 30, policy)
    keys = [f"p:{number}" for number in range(800)]
    store.set_many([(key, pack(Entry(b"", 1, 0, expires=9_000, tags=("red",)))) for key in keys])
    store.pop_many(keys[50:])
    return store, keys[:50]


@pytest.mark.usefixtures("most_in_a_segment")
@pytest.mark.parametrize("policy", sorted(POLICIES))
def test_small_segments_are_merged_and_keep_their_hot_entries(policy: str) -> None:
    store, keys = shrinking_store(policy)
    store.pop_many(keys[30:])
    for _ in range(3):
        store.get_many(keys[:10], 0)
    before = list(store.ranked_keys())
    for _ in before:
        maintain(store, 0)
    check_books(store)
    [after] = store.ranked_keys()
    assert len(store._segments) == 1 < len(before)
    for ranked in before:
        assert [key for key in after if key in ranked] == ranked
    assert store.get_many(keys[:30], 0).count(None) == 0
    store.limit = 0
    maintain(store, 0)
    assert (len(store), store.bytes) == (0, 0)


@pytest.mark.usefixtures("most_in_a_segment")
@pytest.mark.parametrize("steps", [1, 3, 6])
@pytest.mark.parametrize("kind", ["scan", "walk", "ranked_keys", "invalidation"])
def test_a_pass_finds_each_entry_once_although_segments_merge(kind: str, steps: int) -> None:
    store, keys = shrinking_store()
    passes: dict[str, Iterator[list[str]]] = {
        "scan": ([key for _, key, _ in found] for _, found in store.scan("", 0)),
        "walk": ([key for key, _ in found] for _, found in store.walk()),
        "ranked_keys": store.ranked_keys(),
        "invalidation": ([key for key, _ in found] for found in invalidate_prefix(store, ["p:"], 1)),
    }
    first = list(islice(passes[kind], steps))
    maintain(store, 0)
    assert len(list(places(store))) <= 4
    assert sorted(key for step in [*first, *passes[kind]] for key in step) == sorted(keys)


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["lru", "adaptive"])
def test_large_values_evict_no_hot_entries_where_there_were_small_ones(
    policy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_module, "MAX_ENTRIES", 256)
    store, page = Store(1 << 20, policy), pack(Entry(bytes(15_000), 1, 0))
    store.reserve(20_000)
    store.set_many([(f"small:{number}", PLAIN) for number in range(16_000)])
    hot = [f"hot:{number}" for number in range(200)]
    store.set_many([(key, PLAIN) for key in hot])
    for number in range(200):
        if number % 8 == 0:
            store.get_many(hot, 0)
        store.set(f"page:{number}", page)
        maintain(store, 0)
    # By the seed of the hashes, up to a tenth go. Without the merging of segments, it is half or more.
    assert store.get_many(hot, 0).count(None) < len(hot) // 4


def test_a_store_that_has_reserved_for_its_entries_is_split_by_the_first_of_them() -> None:
    store = Store(1 << 30)
    store.reserve(10 * MAX_ENTRIES)
    keys = [f"p:{number}" for number in range(MAX_ENTRIES)]
    for key in keys:
        store.set(key, PLAIN)
    assert len(list(store.keys_from())) == 16
    assert sorted(store) == sorted(keys)
    assert store.get_many(list(keys), 0) == [PLAIN] * len(keys)
    check_books(store)


def test_a_batch_does_not_split_all_large_segments_of_a_store_that_has_reserved_for_more() -> None:
    store = Store(1 << 30)
    store.set_many([(f"old:{number}", PLAIN) for number in range(6 * MAX_ENTRIES)])
    before = len(list(store.keys_from()))
    store.reserve(100 * MAX_ENTRIES)
    store.set_many([(f"new:{number}", PLAIN) for number in range(100)])
    assert len(list(store.keys_from())) <= before + 1


def test_a_store_does_not_reserve_for_more_entries_than_fit() -> None:
    store = Store(1_000)
    store.reserve(1_000_000)
    store.set("a", PLAIN)
    assert len(list(store.keys_from())) == 1


@pytest.mark.usefixtures("most_in_a_segment")
def test_the_steps_of_an_invalidation_by_tag_are_bounded_by_work_and_not_by_segments() -> None:
    store = Store(1 << 30)
    for number in range(1_000):
        store.set(f"p:{number}", pack(Entry(b"", 1, 0, tags=("red", str(number)))))
    assert list(map(len, invalidate_tag(store, ["1"], 1))) == [1]
    assert len(list(invalidate_tag(store, ["2"] * TAG_LOOKUPS_PER_STEP, 0))) >= len(list(places(store))) > 1
    assert max(map(len, invalidate_tag(store, ["red"], 1))) == REMOVALS_PER_STEP
    assert not len(store)


@pytest.mark.parametrize("by", ["expiry", "eviction", "tag", "prefix"])
def test_a_step_removes_few_large_entries(by: str) -> None:
    store = Store(1 << 30)
    for number in range(10):
        store.set(f"p:{number}", pack(Entry(bytes(BYTES_PER_STEP // 2), 1, 0, 500, tags=("red",))))
    store.limit = 0 if by == "eviction" else store.limit
    steps: dict[str, Iterator[object]] = {
        "expiry": iter(lambda: store.maintain(TICK_MS), False),
        "eviction": iter(lambda: store.maintain(0), False),
        "tag": invalidate_tag(store, ["red"], 1),
        "prefix": invalidate_prefix(store, ["p:"], 1),
    }
    assert [len(store) for _ in steps[by]][:5] == [8, 6, 4, 2, 0]


def nearly_full(policy: str = "lru") -> tuple[Store, list[str]]:
    """Returns a store with a single segment that is about to be split, and its keys."""
    store = Store(1 << 30, policy)
    keys = [f"p:{number}" for number in range(MAX_ENTRIES - 10)]
    store.set_many([(key, pack(Entry(b"", 1, 0, expires=9_000, tags=("red",)))) for key in keys])
    return store, keys


def test_a_nearly_full_segment_is_split_in_steps_and_keeps_the_reads_between_them() -> None:
    store, keys = nearly_full()
    read: list[str] = []
    while len(list(store.keys_from())) == 1:
        read.append(keys[len(read)])
        store.get(read[-1], 0)
        assert store.maintain(0)
    assert len(read) > MAX_ENTRIES // SLOTS_PER_STEP + 2
    for ranked in store.ranked_keys():
        own = [key for key in reversed(read) if key in ranked]
        assert ranked[: len(own)] == own
    assert sorted(store) == sorted(keys)
    check_books(store)


@pytest.mark.parametrize("steps", [2, 7])
@pytest.mark.parametrize("change", ["add", "replace", "delete", "compact", "split"])
def test_a_change_between_the_steps_of_a_split_is_kept(change: str, steps: int) -> None:
    store, keys = nearly_full()
    store.delete(keys[0])  # So that a compaction gives the entries other slots.
    for _ in range(steps):
        store.maintain(0)
    assert len(list(store.keys_from())) == 1
    if change == "delete":
        store.delete(keys[1])
    elif change == "compact":
        list(store.compact())
    else:
        written = {"add": ["new"], "replace": [keys[1]], "split": [f"new{number}" for number in range(20)]}
        store.set_many([(key, PLAIN) for key in written[change]])
    held = {key: store.peek(key, 0) for key in store}
    maintain(store, 0)
    assert len(list(store.keys_from())) == 2
    assert {key: store.peek(key, 0) for key in store} == held
    check_books(store)


@pytest.mark.parametrize("change", ["compact", "split"])
def test_a_walk_within_a_segment_finds_all_keys_although_they_move(change: str) -> None:
    store, keys = nearly_full()
    store.pop_many(keys[:10])
    steps = store.keys_with("p:")
    first = next(steps)
    list(store.compact()) if change == "compact" else maintain(store, 0)
    found = [first, *steps]
    assert max(map(len, found)) == SLOTS_PER_STEP
    assert sorted(key for step in found for key in step) == sorted(keys[10:])


def test_sampled_keys_are_of_any_age() -> None:
    store = Store(1 << 30)
    for number in range(1_000):
        store.set(f"{'old' if number < 250 else 'new'}:{number}", pack(Entry(b"", 1, 0)))
    sample = store.sample_keys()
    assert len(sample) <= SLOTS_PER_STEP
    assert sum(key.startswith("new:") for key in sample) / len(sample) == pytest.approx(0.75, abs=0.05)


def test_a_step_of_an_invalidation_by_prefix_or_a_scan_looks_at_one_segment(most_in_a_segment: int) -> None:
    store = Store(1 << 30)
    for number in range(1_000):
        store.set(f"p:{number}", pack(Entry(b"", 1, 0, tags=("red",))))
    assert max(len(found) for _, found in store.scan("p:", 0)) <= most_in_a_segment
    ends = [end for end, _ in store.scan("p:", 0)]
    assert ends == sorted(set(ends))
    assert ends[-1] == 1 << HASH_BITS
    assert max(map(len, invalidate_prefix(store, ["p:"], 1))) <= most_in_a_segment
    assert list(store.scan("p:", 0, 1 << HASH_BITS)) == []


@pytest.mark.parametrize("seed", range(8))
def test_parts_of_ranked_keys_have_each_key_once_whatever_changes_between_them(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_module, "MAX_ENTRIES", 64)
    store, random, entry = Store(1 << 30), Random(seed), pack(Entry(b"", 1, 0))
    lasting, others = [f"lasting{number}" for number in range(30)], [f"k{number}" for number in range(150)]
    store.set_many([(key, entry) for key in lasting + others])
    found: list[str] = []
    for step, (_, keys) in enumerate(store.ranked_key_parts(4)):
        found += keys
        store.pop_many(others)
        if step % 4 == seed % 4:
            while store.maintain(0):
                pass
        store.set_many([(key, entry) for key in random.sample(others, random.choice([10, 100, 150]))])
    assert len(found) == len(set(found))
    assert set(lasting) <= set(found) <= {*lasting, *others}
