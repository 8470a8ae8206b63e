"""What leases occupy that nobody fills, and for how long: entries have to make room for it."""

from __future__ import annotations

import asyncio
import tracemalloc
from itertools import count
from random import Random

import pytest

from cacheservice.clock import ManualClock
from cacheservice.node.operations import Lease
from cacheservice.node.shard import leases as leases_module
from cacheservice.node.shard.leases import EXPIRATIONS_PER_STEP, LATE_MS, Leases
from cacheservice.server.process.background import maintain_store
from tests.unit.node.leasing import LEASE_MS, RETRY_MS, Fixture
from tests.waiting import until

LEASES = 10_000


@pytest.mark.slow
def test_a_lease_takes_little_memory() -> None:
    keys = [f"product:{number}" for number in range(LEASES)]
    leases = Leases(ManualClock(), Random(1))
    tracemalloc.start()
    for key in keys:
        leases.take(key, count(1).__next__, 1_000)
    taken, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert taken < leases_module.LEASE_BYTES * LEASES


def test_what_is_remembered_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    for bound in ("MAX_LEASE_BYTES", "MAX_FAILURE_BYTES"):
        monkeypatch.setattr(leases_module, bound, 11 * leases_module.LEASE_BYTES)
    leases = Leases(ManualClock(), Random(1))
    given = [leases.take(f"k{number}", lambda: 1, LEASE_MS) for number in range(12)]
    assert leases.held == 10
    assert isinstance(given[0], Lease)
    assert not leases.is_held_with("k0", given[0].token)
    for number in range(12, 30):
        lease = leases.take(f"k{number}", lambda: 1, LEASE_MS)
        assert isinstance(lease, Lease)
        leases.release(f"k{number}", lease.token, "down", RETRY_MS)
    assert len(leases._failed.rows) == 10


def test_a_late_token_counts_for_a_while_and_is_then_forgotten() -> None:
    """Also behind an older lease that is still being renewed."""
    clock = ManualClock()
    leases = Leases(clock, Random(1))
    renewed, late = (leases.take(key, lambda: 1, LEASE_MS) for key in ("renewed", "late"))
    assert isinstance(renewed, Lease)
    assert isinstance(late, Lease)
    clock.advance(LEASE_MS + LATE_MS - 1)
    assert not leases.maintain()
    assert leases.is_held_with("late", late.token)
    assert leases.renew("renewed", renewed.token, LEASE_MS)
    clock.advance(1)
    assert not leases.maintain()
    assert not leases.is_held("late")
    assert leases.is_held_with("renewed", renewed.token)


async def test_maintenance_drops_long_expired_leases_in_short_steps() -> None:
    at = Fixture()
    leases = at.shard.leases
    for number in range(3 * EXPIRATIONS_PER_STEP):
        leases.take(f"k{number}", lambda: 1, LEASE_MS)
    at.clock.advance(LEASE_MS + LATE_MS)
    assert leases.maintain()
    assert leases.held == 2 * EXPIRATIONS_PER_STEP
    keeping = asyncio.create_task(maintain_store(at.shard, at.clock))
    await until(lambda: not leases.held)
    keeping.cancel()
