"""Across restarts, an expired entry does not return, and the wall clock measures only reboots."""

import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from cacheservice.clock import ManualClock
from cacheservice.node.changes import ABSENCE, Change
from cacheservice.node.operations import Get, Set
from cacheservice.node.shard import merging, reading, writing
from cacheservice.persistence.blocks import SnapshotTime
from cacheservice.persistence.disk_clock import DiskClock, FileTime
from tests.unit.persistence.lives import Life, life

HOUR_MS = 3_600_000
MODES = {
    "none": {"journal": "none"},
    "second": {"journal": "second"},
    "write": {"journal": "write"},
    "strict": {"consistency": "strict"},
}


class Machine:
    def __init__(self, data: Path) -> None:
        self.clock = ManualClock()
        self._boot_id = "first"
        self._data = data

    def reboot(self, step_ms: int = 0) -> None:
        self.clock = ManualClock(wall_ms=self.clock.wall_ms() + step_ms)
        self._boot_id += "+"

    @asynccontextmanager
    async def process(self, mode: str, *, is_killed: bool = False) -> AsyncIterator[Life]:
        settings: dict[str, Any] = MODES[mode]
        left = self._data.with_name("left")
        async with life(self._data, clock=self.clock, boot_id=self._boot_id, **settings) as process:
            yield process
            if is_killed:
                shutil.copytree(self._data, left)
        if is_killed:
            shutil.rmtree(self._data)
            left.rename(self._data)

    async def ttl_ms(self, mode: str) -> int:
        async with self.process(mode, is_killed=True) as process:
            return reading.get(process.node.shard, Get("key")).ttl_ms


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    monkeypatch.setattr(os, "fsync", lambda _: None)
    return Machine(tmp_path / "data")


async def save(process: Life, *, has_snapshot: bool = True) -> None:
    writing.apply(process.node.shard, Set("key", b"old", ttl_ms=30_000, if_absent=True))
    await process.flush()
    if has_snapshot:
        await process.snapshot()


@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.parametrize(("reboots", "ttl_ms"), [(False, 18_000), (True, 28_000)])
async def test_strict_entries_lose_only_time_that_has_certainly_passed(
    machine: Machine, has_snapshot: bool, reboots: bool, ttl_ms: int
) -> None:
    for _ in range(2):
        async with machine.process("strict", is_killed=True) as process:
            await save(process, has_snapshot=has_snapshot)
            machine.clock.advance(1_000)
            await process.set("other")
        machine.clock.advance(5_000)
        machine.clock.jump_wall(HOUR_MS)
        if reboots:
            machine.reboot()
    assert await machine.ttl_ms("strict") == ttl_ms


@pytest.mark.parametrize("mode", ["none", "write"])
@pytest.mark.parametrize("step_ms", [-HOUR_MS, HOUR_MS])
async def test_the_wall_clock_does_not_count_within_a_boot(machine: Machine, mode: str, step_ms: int) -> None:
    async with machine.process(mode, is_killed=True) as process:
        await save(process)
    machine.clock.advance(5_000)
    machine.clock.jump_wall(step_ms)
    assert await machine.ttl_ms(mode) == 25_000


@pytest.mark.parametrize("mode", ["none", "write"])
async def test_an_outage_stays_deducted(machine: Machine, mode: str) -> None:
    async with machine.process(mode) as process:
        await save(process)
    machine.reboot(5_000)
    assert await machine.ttl_ms(mode) == 25_000
    machine.clock.jump_wall(-HOUR_MS)
    assert await machine.ttl_ms(mode) == 25_000


@pytest.mark.parametrize("mode", MODES)
async def test_an_orderly_stop_saves_the_time(machine: Machine, mode: str) -> None:
    async with machine.process(mode) as process:
        await save(process)
        machine.clock.advance(5_000)
    machine.reboot(-HOUR_MS)
    assert await machine.ttl_ms(mode) == 25_000


async def test_a_clock_that_was_corrected_before_a_power_cut_expires_nothing(machine: Machine) -> None:
    async with machine.process("write", is_killed=True) as process:
        machine.clock.advance(1_000)
        machine.clock.jump_wall(HOUR_MS)
        await save(process, has_snapshot=False)
    machine.reboot(5_000)
    assert await machine.ttl_ms("write") == 25_000


@pytest.mark.parametrize("mode", ["none", "write"])
async def test_a_boot_with_a_clock_that_was_behind_expires_nothing(machine: Machine, mode: str) -> None:
    async with machine.process(mode) as process:
        await save(process)
    machine.reboot(-HOUR_MS)
    assert await machine.ttl_ms(mode) == 30_000
    machine.reboot(HOUR_MS + 5_000)
    assert await machine.ttl_ms(mode) == 25_000


async def test_an_idle_journal_saves_steps_without_new_files(machine: Machine, tmp_path: Path) -> None:
    async with machine.process("write", is_killed=True) as process:
        await save(process, has_snapshot=False)
        machine.clock.jump_wall(HOUR_MS)
        await process.set("other")
        machine.clock.jump_wall(HOUR_MS)
        await process.flush()
    assert len(list(tmp_path.rglob("*.journal"))) == 1  # noqa: ASYNC240
    machine.reboot(5_000)
    assert await machine.ttl_ms("write") == 25_000


def test_a_suspend_ages_only_the_files_from_before_it() -> None:
    clock = ManualClock()

    def uptime() -> tuple[str, int]:
        return "boot", clock.wall_ms()

    running = DiskClock(clock, uptime)
    clock.jump_wall(HOUR_MS)
    taken = SnapshotTime.of(clock)
    file = FileTime(taken, running.at(taken))
    clock.jump_wall(5_000)
    assert DiskClock(clock, uptime, [file]).file_times[0].shift == -5_000


async def test_an_absence_is_written_again_only_after_a_write_or_a_failure(machine: Machine) -> None:
    async with machine.process("write") as process:
        shard = process.node.shard
        assert shard.disk.journal is not None
        for _ in range(2):
            await save(process, has_snapshot=False)
            machine.clock.advance(31_000)
            for needs_sync, failure in ((True, "no space left"), (True, ""), (False, "")):
                merging.confirmation(shard, "key")
                assert shard.disk.journal.needs_sync(["key"]) == needs_sync
                shard.disk.journal.take().complete(failure)
                await process.flush()


@pytest.mark.parametrize("mode", ["write", "strict"])
@pytest.mark.parametrize("seen_by", ["primary", "replica", "handoff", "restore"])
async def test_an_entry_that_was_seen_to_expire_stays_expired(
    machine: Machine, mode: str, seen_by: str
) -> None:
    async with machine.process(mode, is_killed=True) as process:
        shard = process.node.shard
        assert shard.disk.journal is not None
        await save(process, has_snapshot=False)
        machine.clock.advance(31_000)
        if seen_by == "primary":
            merging.confirmation(shard, "key")
        elif seen_by == "replica":
            merging.merge(shard, Change("key", shard.next_version(), None, kind=ABSENCE))
        elif seen_by == "handoff":
            shard.disk.journal.record_time()
        assert shard.disk.journal.needs_sync(["key"]) == (seen_by in ("primary", "replica"))
        await process.flush()
    if seen_by == "restore":
        assert not await machine.ttl_ms(mode)
    machine.reboot(-HOUR_MS)
    assert not await machine.ttl_ms(mode)


async def test_an_expired_entry_does_not_return_when_its_namespace_becomes_strict(machine: Machine) -> None:
    async with machine.process("write") as process:
        await save(process)
    machine.reboot(HOUR_MS)
    assert [await machine.ttl_ms(mode) for mode in ("write", "strict", "strict")] == [0, 0, 0]
