"""Across a restart, a strict entry neither expires early nor returns, whatever the wall clock does."""

from __future__ import annotations

from pathlib import Path

import pytest

from cacheservice.clock import ManualClock
from cacheservice.node.operations import ABSENCE, Change, Get, Set
from tests.unit.persistence.lives import life

HOUR_MS = 3_600_000


class Machine:
    def __init__(self) -> None:
        self.clock = ManualClock()
        self.boot_id = "first"


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Machine:
    made = Machine()
    for module in ("files", "restorer"):
        monkeypatch.setattr(
            f"cacheservice.persistence.{module}.uptime", lambda: (made.boot_id, made.clock.now_ms())
        )
    return made


@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.parametrize(("reboots", "ttl_ms"), [(False, 18_000), (True, 28_000)])
async def test_only_time_that_has_certainly_passed_is_deducted(
    tmp_path: Path, machine: Machine, has_snapshot: bool, reboots: bool, ttl_ms: int
) -> None:
    for _ in range(2):
        async with life(tmp_path, clock=machine.clock, consistency="strict") as process:
            process.node.shard.apply(Set("lock", b"holder", ttl_ms=30_000, if_absent=True))
            await process.flush()
            if has_snapshot:
                await process.snapshot()
            machine.clock.advance(1_000)
            await process.set("other")
        machine.clock.advance(5_000)
        machine.clock.jump_wall(HOUR_MS)
        machine.boot_id += "+" * reboots
    async with life(tmp_path, clock=machine.clock, consistency="strict") as process:
        assert process.node.shard.get(Get("lock")).ttl_ms == ttl_ms


@pytest.mark.parametrize("is_primary", [False, True])
async def test_an_entry_that_was_seen_to_expire_stays_expired(
    tmp_path: Path, machine: Machine, is_primary: bool
) -> None:
    async with life(tmp_path, clock=machine.clock, consistency="strict") as process:
        shard = process.node.shard
        shard.apply(Set("lock", b"holder", ttl_ms=1_000))
        await process.flush()
        machine.clock.advance(2_000)
        if is_primary:
            shard.confirmation("lock")
        else:
            shard.merge(Change("lock", shard.next_version(), None, kind=ABSENCE))
        assert shard.journal is not None
        assert shard.journal.needs_sync(["lock"])
        await process.flush()
    machine.clock.jump_wall(-HOUR_MS)
    async with life(tmp_path, clock=machine.clock, consistency="strict") as process:
        assert not process.held(["lock"])
