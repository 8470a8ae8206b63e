"""Partitions that evict pay for all else within max_memory, and the others never do."""

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.errors import NamespaceFull
from cacheservice.store import Entry, Store, pack
from cacheservice.store.account import (
    MIN_HELD_BYTES,
    MIN_TABLE_BYTES,
    SMALLEST_SHARE,
    TABLE_PART,
    MemoryAccount,
)

MiB = 1 << 20


def store(mib: int, *, evicts: bool = True) -> Store:
    """Each byte of a value counts as a MiB."""
    made = Store(mib * MiB, cost=lambda _, packed: (len(packed) - len(value(0))) * MiB)
    made.evicts = evicts
    return made


def value(size: int) -> bytes:
    return pack(Entry(bytes(size), 1, 0))


def test_each_byte_costs_a_byte_of_the_partitions_that_evict() -> None:
    large, small, kept = store(90), store(30), store(60, evicts=False)
    account = MemoryAccount([large, small, kept])
    account.charge_tables(8 * MiB)
    account.charge_held(4 * MiB)
    account.withhold(12 * MiB)
    kept.set("k", value(76))
    assert (large.limit, small.limit, kept.limit) == (60 * MiB, 20 * MiB, 60 * MiB)
    account.charge_tables(-8 * MiB)
    account.charge_held(-4 * MiB)
    account.withhold(0)
    kept.set("k", value(45))
    assert (large.limit, small.limit) == (90 * MiB, 30 * MiB)


@given(st.integers(0, 200), st.lists(st.tuples(st.integers(0, 1), st.integers(0, 150))))
def test_full_tables_and_full_partitions_add_up(evicting: int, writes: list[tuple[int, int]]) -> None:
    cache, kept = store(evicting), [store(30, evicts=False), store(90, evicts=False)]
    account = MemoryAccount([cache, *kept])
    for number, size in writes:
        with suppress(NamespaceFull):
            kept[number].set("k", value(size))
        account.charge_tables(account.table_limit - account.tables)
        excess = MIN_TABLE_BYTES if account.table_limit == MIN_TABLE_BYTES else 3  # For rounding.
        assert cache.limit + kept[0].bytes + kept[1].bytes + account.tables <= account.max_bytes + excess


def test_without_a_partition_that_evicts_tables_take_the_unused_headroom() -> None:
    account = MemoryAccount([kept := store(120, evicts=False)])
    for size, table_limit in ((90, 120 * MiB // TABLE_PART), (110, 10 * MiB), (120, MIN_TABLE_BYTES)):
        kept.set("k", value(size))
        assert account.table_limit == table_limit


@pytest.mark.parametrize("max_bytes", [10_000, 12 * MiB])
def test_a_small_node_has_room_for_tables_and_keeps_its_entries(max_bytes: int) -> None:
    account = MemoryAccount([cache := Store(max_bytes)])
    account.charge_tables(account.table_limit)
    assert (account.tables, cache.limit) == (MIN_TABLE_BYTES, max_bytes - max_bytes // TABLE_PART)


def test_a_transaction_that_was_admitted_is_stored_although_the_limit_falls() -> None:
    account = MemoryAccount([cache := Store(200_000)])
    for number in range(2_000):
        cache.set(str(number), value(0))
    cache.make_room_for([("a", value(1)), ("b", value(50_000))])
    account.withhold(150_000)
    cache.set("b", value(50_000))
    assert cache.peek("b", 0) == value(50_000)


@given(st.integers(0, 900), st.integers(0, 1_500))
def test_held_state_fits_beside_full_tables_and_full_partitions(evicting: int, size: int) -> None:
    cache, kept = store(evicting), store(600, evicts=False)
    account = MemoryAccount([cache, kept])
    with suppress(NamespaceFull):
        kept.set("k", value(size))
    account.charge_tables(account.table_limit)
    account.charge_held(account.held_limit)
    excess = MIN_TABLE_BYTES + MIN_HELD_BYTES + cache.max_bytes * SMALLEST_SHARE
    assert cache.limit + kept.bytes + account.tables + account.held <= account.max_bytes + excess


@pytest.mark.parametrize("evicts", [False, True])
def test_an_unused_share_is_lent_and_its_owner_takes_it_back(evicts: bool) -> None:
    """Without `maintain`, which a fast writer outruns."""
    cache, owner = store(60), store(40, evicts=evicts)
    MemoryAccount([cache, owner], cache)
    for number in range(100):
        cache.set(str(number), value(1))
    assert len(cache) == 90
    for number in range(3):
        owner.set(str(number), value(10))
        assert cache.bytes + owner.bytes <= 94 * MiB
    assert (len(owner), cache.limit, owner.limit) == (3, 60 * MiB, 40 * MiB)
    owner.delete("0")
    assert cache.limit == 70 * MiB


def test_connections_may_borrow_a_fifth_of_what_is_evictable() -> None:
    cache, kept = store(70), store(40, evicts=False)
    account = MemoryAccount([cache, kept])
    account.charge_connections(account.connection_limit())
    assert (cache.limit, kept.limit, account.connection_limit()) == (80 * MiB, 40 * MiB, 20 * MiB)
    assert MemoryAccount([kept]).connection_limit() == 0


def test_a_loan_waits_for_the_evictions_of_the_last() -> None:
    account = MemoryAccount([cache := store(64)])
    for number in range(64):
        cache.set(str(number), value(1))
    account.charge_connections(account.next_loan())
    assert (cache.limit, account.next_loan()) == (60 * MiB, 0)
    while cache.maintain(0):
        pass
    assert account.next_loan() == 4 * MiB
