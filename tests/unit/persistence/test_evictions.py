"""With `journal = "write"`, an entry that has left the memory does not return: it may have missed writes."""

import asyncio
import shutil
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from cacheservice.clock import MAX_FOLLOWED_MS, ManualClock, SystemClock
from cacheservice.node.memory.quotas import Quota, Quotas
from cacheservice.node.operations import Get, Set
from cacheservice.node.shard import reading, writing
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone
from cacheservice.persistence.names import UnusableFiles
from tests.unit.persistence.lives import KEYS, life


async def test_an_entry_that_a_quota_has_evicted_stays_out(tmp_path: Path) -> None:
    async with life(tmp_path) as node:
        for key in KEYS:
            await node.set(key)
        shard = node.node.shard
        list(Quotas(shard.store, SystemClock(), lambda: [Quota("a", ("first",), 1)], Counter()).enforce())
        assert shard.disk.journal is not None
        assert shard.disk.journal.needs_sync(["first"]), (
            "a write that finds it missing must wait for the disk"
        )
    async with life(tmp_path) as node:
        assert node.held() == KEYS[1:]


@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.parametrize(
    "mistake", [{"max_memory": 1 << 20}, {"clock": ManualClock(wall_ms=10**9)}], ids=["memory", "clock"]
)
async def test_a_restore_gives_entries_up_only_if_asked_and_then_for_good(
    tmp_path: Path, has_snapshot: bool, mistake: dict[str, Any]
) -> None:
    async with life(tmp_path) as node:
        for size in (1, 300_000):
            for key in KEYS:
                await node.set(key, size)
        if has_snapshot:
            await node.snapshot()
    for _ in range(2):
        with pytest.raises(UnusableFiles, match="durable entries"):
            async with life(tmp_path, **mistake):
                pass
    async with life(tmp_path) as node:
        assert node.held() == KEYS
    async with life(tmp_path, skip_unusable_files=True, **mistake) as node:
        held = node.held()
        assert len(held) < len(KEYS)
    async with life(tmp_path) as node:
        assert node.held() == held


async def test_a_backup_whose_durable_entries_do_not_fit_is_refused(tmp_path: Path) -> None:
    (tmp_path / "new" / "n1").mkdir(parents=True)
    async with life(tmp_path / "old") as node:
        for key in KEYS:
            await node.set(key, 300_000)
        shutil.copy(await node.snapshot(), tmp_path / "new" / "n1")
    with pytest.raises(UnusableFiles, match="durable entries"):
        async with life(tmp_path / "new", max_memory=1 << 20):
            pass
    async with life(tmp_path / "new") as node:
        assert node.held() == KEYS


async def test_expired_entries_of_a_journal_take_no_room(tmp_path: Path) -> None:
    clock, value = ManualClock(), bytes(100_000)
    async with life(tmp_path, clock=clock, max_memory=1 << 20) as node:
        shard = node.node.shard
        for key in KEYS:
            for number in range(10):
                writing.apply(shard, Set(f"{key}{number}", value, ttl_ms=1_000))
                await node.flush()
                clock.advance(5_000)
                reading.get(shard, Get(f"{key}{number}"))
            writing.apply(shard, Set(key, value))
        assert node.held() == KEYS
    async with life(tmp_path, clock=clock, max_memory=1 << 20) as node:
        assert node.held() == KEYS


async def test_a_repeated_range_tombstone_is_not_confirmed_before_it_is_on_the_disk(tmp_path: Path) -> None:
    async with life(tmp_path) as node:
        range_tombstone = RangeTombstone(RangeKind.PREFIX, "first", node.node.shard.next_version())
        node.node.shard.add_range_tombstone(range_tombstone)
        repeat = asyncio.create_task(node.node.invalidations.apply([range_tombstone]))
        await asyncio.sleep(0)
        assert not repeat.done()
        await node.flush()
        await repeat


async def test_a_failing_disk_matters_for_the_tags_of_restored_entries(tmp_path: Path) -> None:
    async with life(tmp_path) as node:
        writing.apply(node.node.shard, Set("first", b"v", tags=("in-snapshot",)))
        await node.snapshot()
        writing.apply(node.node.shard, Set("second", b"v", tags=("in-journal",)))
    async with life(tmp_path) as node:
        shard = node.node.shard
        assert shard.disk.journal is not None
        shard.disk.journal.failure = "full"
        for tag, error in ("in-snapshot", "full"), ("in-journal", "full"), ("other", ""):
            applied = await node.node.invalidations.apply(
                [RangeTombstone(RangeKind.TAG, tag, shard.next_version())]
            )
            assert applied.disk_error == error


async def test_an_expired_entry_of_a_journal_still_replaces_its_predecessor(tmp_path: Path) -> None:
    clock = ManualClock()
    async with life(tmp_path, clock=clock) as node:
        await node.set("first")
        writing.apply(node.node.shard, Set("first", b"new", ttl_ms=1_000))
    clock.advance(5_000)
    async with life(tmp_path, clock=clock) as node:
        assert not node.held()


async def test_an_entry_of_a_snapshot_that_found_no_room_stays_out(tmp_path: Path) -> None:
    async with life(tmp_path) as node:
        await node.set("first", 2 << 20)
        await node.snapshot()
    for max_memory in (1 << 20, 1 << 24):
        async with life(tmp_path, max_memory=max_memory, skip_unusable_files=True) as node:
            assert not node.held()


async def test_a_restore_ignores_a_range_tombstone_from_the_future_only_if_asked(tmp_path: Path) -> None:
    clock = ManualClock()
    async with life(tmp_path, clock=clock) as node:
        await node.set("first")
        clock.jump_wall(2 * MAX_FOLLOWED_MS)
        version = node.node.shard.next_version()
        node.node.invalidations.record(RangeTombstone(RangeKind.PREFIX, "first", version))
        clock.jump_wall(-2 * MAX_FOLLOWED_MS)
    with pytest.raises(UnusableFiles, match="an invalidation"):
        async with life(tmp_path, clock=clock):
            pass
    async with life(tmp_path, clock=clock, skip_unusable_files=True) as node:
        assert node.held() == ["first"]
