import asyncio

import pytest

from cacheservice.clock import ManualClock
from cacheservice.node.invalidation.sweeps import FEW_ENTRIES, RECOUNT_MS, Sweeps
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.shard.compression import Compression
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone
from cacheservice.store import Entry, Store, pack
from cacheservice.util.scheduler import Scheduler


@pytest.fixture
def store() -> Store:
    return Store(1 << 30)


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock(1_000)


@pytest.fixture
def sweeps(store: Store, clock: ManualClock) -> Sweeps:
    return Sweeps(store, Compression(store, Namespaces()), clock, Scheduler(clock.cpu_ns))


def fill(store: Store, count: int, size: int = 0) -> None:
    for number in range(count):
        store.set(f"key:{number}", pack(Entry(bytes(size), 1, 0, tags=(f"t{number % 3}",))))


@pytest.mark.slow
async def test_a_sweep_yields_to_other_tasks(store: Store, sweeps: Sweeps) -> None:
    fill(store, 30_000)
    turns = 0

    async def other() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    task = asyncio.create_task(other())
    store.is_invalid = lambda *_: True
    await sweeps.remove([RangeTombstone(RangeKind.TAG, "t1", 1)])
    assert len(store) == 20_000
    await sweeps.remove([RangeTombstone(RangeKind.PREFIX, "key:", 1)])
    task.cancel()
    assert turns > 10
    assert len(store) == 0


async def test_usage_is_exact_in_a_small_store(store: Store, sweeps: Sweeps) -> None:
    fill(store, 5_000)
    store.set("a:b:c", pack(Entry(b"", 1, 0)))
    usage = await sweeps.usage(100)
    assert {name: each.entries for name, each in usage.items()} == {"key": 5_000, "a": 1}
    assert sum(each.size for each in usage.values()) == store.bytes


async def test_many_entries_are_not_counted_each_time(
    store: Store, sweeps: Sweeps, clock: ManualClock
) -> None:
    for count in (10, FEW_ENTRIES):
        fill(store, count)
        assert (await sweeps.usage(1))["key"].entries == count
    store.set("key:more", pack(Entry(b"", 1, 0)))
    clock.advance(RECOUNT_MS - 1)
    assert (await sweeps.usage(1))["key"].entries == FEW_ENTRIES
    clock.advance(1)
    assert (await sweeps.usage(1))["key"].entries == FEW_ENTRIES + 1


async def test_the_largest_values_are_found(store: Store, sweeps: Sweeps) -> None:
    fill(store, 3_000, size=10)
    store.set("plain", pack(Entry(bytes(1_000), 1, 0)))
    store.set("tagged", pack(Entry(bytes(999), 1, 0, tags=("a long tag", "b"), stale_ms=1)))
    store.set("dead", pack(Entry(bytes(5_000), 1, 0, expires=1_000)))
    assert await sweeps.largest(2) == [("plain", 1_000), ("tagged", 999)]
    assert [size for _, size in await sweeps.largest(10)] == [1_000, 999, *[10] * 8]
    assert len(await sweeps.largest(5_000)) == 3_002
