"""What leases occupy that nobody fills, and for how long: entries have to make room for it."""

import asyncio
import tracemalloc

import pytest

from cacheservice.node.loading.leases import EXPIRATIONS_PER_STEP, LATE_MS, LEASE_BYTES, LOAD_BYTES
from cacheservice.node.operations import TO_LOAD, Lease
from cacheservice.server.process.background import maintain_store
from tests.unit.node.loading.leasing import LEASE_MS, Fixture
from tests.waiting import until

LEASES = 10_000


@pytest.mark.slow
def test_a_lease_takes_little_memory() -> None:
    keys = [f"product:{number}" for number in range(LEASES)]
    leases = Fixture().shard.loading._leases
    tracemalloc.start()
    for key in keys:
        leases.take(key, TO_LOAD, 1_000)
    taken, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert taken < (LEASE_BYTES + LOAD_BYTES) * LEASES


def test_the_oldest_leases_make_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.node.memory.budgets.MAX_TABLE_BYTES", 11 * (LEASE_BYTES + LOAD_BYTES))
    at = Fixture()
    tokens = [at.token(key) for key in "abcdefghijkl"]
    assert at.shard.loading.figures().held == 10
    assert not at.set(lease_token=tokens[0]).stored


def test_a_failure_is_forgotten_in_time() -> None:
    at = Fixture()
    at.release(at.token(), "down")
    for ms, is_known in ((LATE_MS - 1, True), (1, False)):
        at.clock.advance(ms)
        at.shard.loading.maintain()
        assert bool(at.shard.loading._leases.unstored("a")) == is_known


def test_a_late_token_counts_for_a_while_and_is_then_forgotten() -> None:
    """Also behind an older lease that is still being renewed."""
    at = Fixture()
    clock, leases = at.clock, at.shard.loading._leases
    renewed, late = (leases.take(key, TO_LOAD, LEASE_MS) for key in ("renewed", "late"))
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
    leases = at.shard.loading._leases
    for number in range(3 * EXPIRATIONS_PER_STEP):
        leases.take(f"k{number}", TO_LOAD, LEASE_MS)
    at.clock.advance(LEASE_MS + LATE_MS)
    assert leases.maintain()
    assert leases.held == 2 * EXPIRATIONS_PER_STEP
    keeping = asyncio.create_task(maintain_store(at.shard, at.shard.scheduler, at.clock, at.shard.budgets))
    await until(lambda: not leases.held)
    keeping.cancel()
