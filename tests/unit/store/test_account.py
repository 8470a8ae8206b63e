"""Partitions that evict pay for all else within max_memory, and the others never do."""

from __future__ import annotations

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
    kept.delete("k")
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
