"""What cannot be loaded again is evicted last, within its share."""

from collections import Counter
from random import Random

import pytest

from cacheservice.clock import ManualClock
from cacheservice.node.memory.quotas import Quota, Quotas, QuotaUsage
from cacheservice.node.operations import RateLimit
from cacheservice.node.rate_limits import take_tokens
from cacheservice.store import POLICIES, Entry, Store, pack
from cacheservice.store import store as store_module
from cacheservice.store.account import MemoryAccount
from cacheservice.store.meter import Meter
from cacheservice.store.tiers import (
    CACHED,
    LOCKS,
    PERMANENT,
    POSSIBLE_LOCKS,
    PROTECTED_TIERS,
    RATE_LIMITS,
    SPREAD_PERMANENT,
    tier_for,
)
from tests.unit.store.books import check_books, maintain

SIZE = 100_000
LATER = 10**9
each_policy = pytest.mark.parametrize("policy", sorted(POLICIES))


def bucket() -> bytes:
    _, taken = take_tokens(RateLimit("k", 5, 1_000, 5), None)
    assert taken is not None
    return taken.value


PAGE = pack(Entry(bytes(1_000), 1, 0, LATER))
JOB = pack(Entry(bytes(100), 1, 0))
LOCK = pack(Entry(b"holder", 1, 0, LATER, is_lock=True))
SET_NX = pack(Entry(b"holder", 1, 0, LATER, may_be_lock=True))
LIMIT = pack(Entry(bucket(), 1, 0, LATER))


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_module, "MAX_ENTRIES", 128)


def new_store(size: int, policy: str = "lru") -> Store:
    """Database 1 is colocated, and the others are spread."""
    store = Store(size, policy)
    store.is_colocated = lambda key: key.startswith("@db1:")
    return store


def fill(store: Store, prefix: str, packed: bytes, size: float) -> list[str]:
    """Writes entries of about `size` bytes in all, and returns their keys."""
    keys = [f"{prefix}{number:05}" for number in range(int(size / store.cost(f"{prefix}00000", packed)))]
    for key in keys:
        store.set(key, packed)
    return keys


def fill_each_tier(store: Store, size: float) -> set[str]:
    kinds = {"@db1:job": JOB, "lock": LOCK, "limit": LIMIT}
    return {key for prefix, packed in kinds.items() for key in fill(store, prefix, packed, size)}


@pytest.mark.parametrize(
    ("key", "packed", "tier"),
    [
        ("a", LOCK, LOCKS),
        ("a", SET_NX, POSSIBLE_LOCKS),
        ("a", pack(Entry(b"persisted", 1, 0, may_be_lock=True)), CACHED),
        ("a", LIMIT, RATE_LIMITS),
        ("a", pack(Entry(bucket(), 2, 0, LATER, source_version=1)), RATE_LIMITS),
        ("a", pack(Entry(bytes(len(bucket())), 1, 0, LATER)), CACHED),
        ("a", JOB, CACHED),
        ("colocated:a", JOB, PERMANENT),
        ("colocated:a", PAGE, CACHED),
        ("@db1:a", JOB, SPREAD_PERMANENT),
        ("@db1:a", PAGE, CACHED),
    ],
    ids=range(11),
)
def test_the_tier_follows_from_key_and_entry(key: str, packed: bytes, tier: int) -> None:
    assert tier_for(key, packed, lambda key: key.startswith("colocated:")) == tier


@each_policy
def test_pages_evict_no_protected_entry_even_if_they_are_read(policy: str) -> None:
    store = new_store(SIZE, policy)
    protected = fill_each_tier(store, SIZE / 10)
    for number in range(300):
        store.set(f"page{number}", PAGE)
        store.get_many([f"page{number}"] * 3, 0)
    store.set("large", pack(Entry(bytes(SIZE // 2), 1, 0, LATER)))
    maintain(store, 0)
    assert protected <= set(store)
    assert store.bytes <= SIZE
    check_books(store)


@each_policy
def test_a_spread_cache_without_times_to_live_evicts_no_protected_entry(policy: str) -> None:
    store = new_store(SIZE, policy)
    protected = fill_each_tier(store, SIZE / 10)
    fill(store, "@db2:page", JOB, 2 * SIZE)
    assert all(store.tier_of(key) != CACHED for key in protected)
    check_books(store)


@each_policy
def test_jobs_in_a_spread_database_keep_what_the_other_tiers_leave(policy: str) -> None:
    store = new_store(SIZE, policy)
    jobs = fill(store, "@db2:job", JOB, SIZE * 0.3)
    fill(store, "page", PAGE, 2 * SIZE)
    assert set(jobs) <= set(store)
    protected = fill_each_tier(store, SIZE / 10)
    fill(store, "later", PAGE, 4 * SIZE)
    assert protected <= set(store)
    assert SIZE // 2 - 2 * len(JOB) < sum(map(store.tiers.of, PROTECTED_TIERS)) <= SIZE // 2
    check_books(store)


@each_policy
@pytest.mark.parametrize("packed", [LIMIT, LOCK], ids=["rate limits", "locks"])
def test_a_flood_takes_neither_the_jobs_nor_the_pages_in_use(policy: str, packed: bytes) -> None:
    store = new_store(SIZE, policy)
    jobs, pages = fill(store, "@db1:job", JOB, SIZE / 3), fill(store, "page", PAGE, SIZE / 5)
    for step in range(30):
        fill(store, f"flood{step}:", packed, SIZE / 20)
        for page in pages * 2:
            if store.get(page, 0) is None:
                assert policy == "fifo"
                store.set(page, PAGE)
    assert set(jobs) <= set(store)


@each_policy
def test_entries_without_a_time_to_live_displace_rate_limits_but_no_locks(policy: str) -> None:
    store = new_store(SIZE, policy)
    locks, limits = fill(store, "lock", LOCK, SIZE / 10), fill(store, "limit", LIMIT, SIZE / 10)
    fill(store, "@db1:job", JOB, 2 * SIZE)
    assert set(locks) <= set(store)
    assert all(store.tier_of(key) == CACHED for key in limits)


@each_policy
def test_pages_take_what_a_tier_has_beyond_its_share_and_no_more(policy: str) -> None:
    store = new_store(SIZE, policy)
    fill(store, "@db1:job", JOB, SIZE * 0.8)
    fill(store, "page", PAGE, 4 * SIZE)
    assert SIZE // 2 - 2 * len(JOB) < store.tiers.of(PERMANENT) <= SIZE // 2


@pytest.mark.slow
@each_policy
def test_a_cache_without_times_to_live_has_the_hit_ratio_of_its_policy(
    policy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.undo()

    def hit_ratio(prefix: str) -> float:
        store, random = new_store(SIZE, policy), Random(1)
        for _ in range(20_000):
            key = f"{prefix}{int(10_000 ** random.random())}"
            if store.get(key, 0) is None:
                store.set(key, JOB)
        return store.stats.hits / store.stats.reads

    assert [hit_ratio("@db1:"), hit_ratio("@db2:")] == pytest.approx([hit_ratio("page:")] * 2, abs=0.005)


@pytest.mark.parametrize("packed", [JOB, LOCK, LIMIT], ids=["jobs", "locks", "rate limits"])
def test_nothing_is_evicted_while_memory_is_free(packed: bytes) -> None:
    store = new_store(SIZE)
    keys = fill(store, "@db1:", packed, SIZE)
    maintain(store, 0)
    assert set(store) == set(keys)


@each_policy
def test_demoted_entries_are_protected_again_once_there_is_room(policy: str) -> None:
    store = new_store(SIZE, policy)
    jobs = fill(store, "@db1:job", JOB, SIZE * 0.8)
    maintain(store, 0)
    assert all(store.tier_of(key) == CACHED for key in jobs)
    store.pop_many(jobs[::2])
    fill(store, "page", PAGE, 3 * SIZE)
    assert set(jobs[1::2]) <= set(store)


def test_a_value_that_needs_the_memory_of_protected_entries_takes_rate_limits_first() -> None:
    store = new_store(SIZE)
    jobs, _ = fill(store, "@db1:job", JOB, SIZE / 10), fill(store, "limit", LIMIT, SIZE / 4)
    store.set("large", pack(Entry(bytes(SIZE * 8 // 10), 1, 0, LATER)))
    assert {*jobs, "large"} <= set(store)
    check_books(store)


def test_lent_memory_is_taken_back_from_pages() -> None:
    shared, own = new_store(SIZE), new_store(SIZE)
    own.evicts = False
    account = MemoryAccount([shared, own], shared)
    account.withhold(-SIZE)
    protected = fill_each_tier(shared, SIZE / 10)
    fill(shared, "page", PAGE, 3 * SIZE)
    assert shared.bytes > 2 * SIZE
    fill(own, "session", PAGE, SIZE * 0.7)
    account.withhold(0)
    maintain(shared, 0)
    assert shared.bytes < 1.1 * SIZE
    assert protected <= set(shared)


def with_quota(store: Store) -> tuple[Quotas, QuotaUsage]:
    usage = QuotaUsage()
    quotas = Quotas(store, ManualClock(), lambda: [Quota("shop", ("",), SIZE)], Counter(), usage)
    list(quotas.enforce())
    return quotas, usage


@each_policy
@pytest.mark.parametrize("in_background", [True, False])
def test_a_quota_evicts_pages_first(policy: str, in_background: bool) -> None:
    store = new_store(100 * SIZE, policy)
    quotas, usage = with_quota(store)
    [ledger], protected = usage.ledgers, []
    for number in range(400):
        writes = {f"page{number}": PAGE}
        if number % 8 == 0:
            writes |= {f"@db1:job{number}": JOB, f"lock{number}": LOCK, f"limit{number}": LIMIT}
            protected += list(writes)[1:]
        for key, packed in writes.items():
            ledger.before_write(store, key)
            store.set(key, packed)
        if in_background and number % 10 == 9:
            list(quotas.enforce())
    assert set(protected) <= set(store)
    assert store.bytes <= SIZE * 1.25 + 2 * len(PAGE)


def test_a_flood_of_rate_limits_takes_neither_the_jobs_nor_the_pages_of_a_quota() -> None:
    store = new_store(100 * SIZE)
    quotas, _ = with_quota(store)
    jobs, pages = fill(store, "@db1:job", JOB, SIZE / 3), fill(store, "page", PAGE, SIZE / 5)
    for step in range(30):
        fill(store, f"limit{step}:", LIMIT, SIZE / 10)
        assert all(store.get_many(pages, 0))
        list(quotas.enforce())
    assert set(jobs) <= set(store)
    assert 0.9 * SIZE < store.bytes < 1.1 * SIZE


def test_a_queue_in_use_that_exceeds_its_share_of_a_quota_outlasts_cold_pages() -> None:
    store = new_store(100 * SIZE)
    quotas, _ = with_quota(store)
    for step in range(30):
        store.set("@db1:queue", pack(Entry(bytes(SIZE * 6 // 10), 1, 0)))
        fill(store, f"page{step}:", PAGE, SIZE / 10)
        list(quotas.enforce())
        assert store.peek("@db1:queue", 0)
    assert store.bytes < 1.1 * SIZE


@pytest.mark.slow
@each_policy
def test_the_books_and_the_shares_hold_whatever_is_written(policy: str) -> None:
    random, store, meter = Random(policy), new_store(SIZE, policy), Meter(lambda _key: True)
    list(store.attach(meter))
    for step in range(6_000):
        key = f"@db{random.choice([1, 2])}:{random.randrange(750)}"
        if step % 1_500 < 700:
            packed = random.choice([JOB, LOCK, LIMIT, LIMIT])
        else:
            packed = pack(Entry(bytes(random.choice([9, 900, 900, 9_000])), step, 0, LATER))
        action = random.randrange(10)
        if action < 7:
            store.set(key, packed, cold=action == 0)
            assert store.peek(key, 0) == packed
        elif action == 7:
            store.use(key)
        else:
            store.delete(key)
        if step % 100 == 0:
            store.limit = random.choice([SIZE, SIZE, SIZE // 2])
            maintain(store, 0)
            list(store.compact())
            check_books(store)
            assert store.bytes == meter.bytes <= store.limit
            assert all(meter.tiers.of(tier) == store.tiers.of(tier) for tier in PROTECTED_TIERS)
            protected = [store.cost(key, store.peek(key, 0) or b"") for key in store if store.tier_of(key)]
            assert sum(protected) <= store.limit // 2


@each_policy
def test_a_flood_of_possible_locks_displaces_no_protected_entry(policy: str) -> None:
    store = new_store(SIZE, policy)
    protected = fill_each_tier(store, SIZE / 10) | set(fill(store, "@db1:more", JOB, SIZE / 6))
    fill(store, "fill", SET_NX, 3 * SIZE)
    assert protected <= set(store)
    check_books(store)
