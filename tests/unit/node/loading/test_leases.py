"""Who may load a value, and for how long."""

from random import Random

import pytest

from cacheservice.clock import Clock, ManualClock
from cacheservice.limits import SHORT_LEASE_MS
from cacheservice.node.loading.leases import Leases
from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import (
    EXCLUSIVE,
    SHORT_FIRST,
    TO_LOAD,
    WATCHES,
    Get,
    GetOutcome,
    Lease,
    NotStored,
    ReleaseResult,
    Renew,
    RenewResult,
)
from cacheservice.node.shard import reading
from cacheservice.node.tombstones.tombstones import RangeTombstones
from tests.unit.node.loading.leasing import LEASE_MS, Fixture


@pytest.fixture
def at() -> Fixture:
    return Fixture()


def test_one_caller_is_given_the_lease_and_its_fill_is_for_all(at: Fixture) -> None:
    first, second = at.read(), at.read()
    assert (first.outcome, second.outcome) == (GetOutcome.MISS, GetOutcome.MISS)
    assert first.lease is not None
    assert first.lease.lease_ms == LEASE_MS
    assert not first.is_awaited
    assert second.is_awaited
    assert at.set(b"loaded", lease_token=first.lease.token).stored
    assert (at.read().outcome, at.read().value, at.read().lease) == (GetOutcome.HIT, b"loaded", None)
    assert at.shard.loading.figures().held == 0


@pytest.mark.parametrize("is_written", [False, True])
def test_a_watch_holds_nobody_up_and_stores_if_the_key_is_unchanged(at: Fixture, is_written: bool) -> None:
    watch, lease = reading.get(at.shard, Get("a", lease=TO_LOAD | WATCHES)).lease, at.read().lease
    assert watch is not None
    assert lease is not None
    assert at.shard.loading._leases.stats.failed == 0
    if is_written:
        assert at.set(b"loaded", lease_token=lease.token).stored
    assert at.set(b"committed", lease_token=watch.token).stored is not is_written


def take_short(at: Fixture) -> bytes:
    lease = reading.get(at.shard, Get("a", lease=TO_LOAD | SHORT_FIRST)).lease
    assert lease is not None
    return lease.token


def lasts(at: Fixture, ms: int) -> bool:
    """Whether the lease expires after exactly `ms`. Lets that time pass."""
    at.clock.advance(ms - 1)
    is_held = bool(at.shard.loading._leases.running_since("a"))
    at.clock.advance(1)
    return is_held and not at.shard.loading._leases.running_since("a")


def test_a_short_lease_is_long_once_it_is_renewed(at: Fixture) -> None:
    token = take_short(at)
    assert lasts(at, SHORT_LEASE_MS)
    assert at.do(Renew("a", token)) == RenewResult(True)
    assert lasts(at, LEASE_MS)


def test_a_short_lease_is_no_longer_than_the_namespace_allows() -> None:
    at = Fixture(NamespacePolicy(lease_ms=300))
    take_short(at)
    assert lasts(at, 300)


def test_a_holder_that_cannot_renew_causes_one_more_load_and_keeps_its_value(at: Fixture) -> None:
    blocked = take_short(at)
    at.clock.advance(SHORT_LEASE_MS)
    take_short(at)
    assert lasts(at, LEASE_MS)
    at.release(take_short(at))
    assert at.set(lease_token=blocked).stored


def test_a_lease_that_expired_long_ago_leaves_the_next_one_short(at: Fixture) -> None:
    take_short(at)
    at.clock.advance(SHORT_LEASE_MS + LEASE_MS + 1)
    take_short(at)
    assert lasts(at, SHORT_LEASE_MS)


def test_a_plain_read_neither_takes_nor_sees_the_lease(at: Fixture) -> None:
    assert reading.get(at.shard, Get("a")).lease is None
    assert at.shard.loading.figures().held == 0


def test_a_token_is_good_once(at: Fixture) -> None:
    token = at.token()
    assert at.set(lease_token=token).stored
    assert at.set(b"again", lease_token=token).reason is NotStored.LEASE_VOID
    assert at.shard.loading.figures().refused == 1


@pytest.mark.parametrize("token", [b"?", b"\0" * 16, b"\xff" * 16])
def test_a_token_that_was_never_given_stores_nothing(at: Fixture, token: bytes) -> None:
    held = at.token()
    assert at.set(lease_token=token).reason is NotStored.LEASE_UNKNOWN
    assert at.read().outcome is GetOutcome.MISS
    assert at.set(lease_token=held).stored


def test_another_keys_token_stores_nothing(at: Fixture) -> None:
    assert at.set(lease_token=at.token("b")).reason is NotStored.LEASE_UNKNOWN


def test_a_lost_loaders_lease_expires(at: Fixture) -> None:
    at.token()
    at.clock.advance(LEASE_MS - 1)
    assert at.read().is_awaited
    at.clock.advance(1)
    assert at.set(b"in time", lease_token=at.token()).stored


def test_an_exclusive_lease_lasts_while_its_holder_renews_it(at: Fixture) -> None:
    lease = reading.get(at.shard, Get("a", lease=TO_LOAD | EXCLUSIVE)).lease
    assert lease is not None
    token = lease.token
    for _ in range(10):
        at.clock.advance(LEASE_MS - 1)
        assert at.do(Renew("a", token)) == RenewResult(True)
        assert at.read().is_awaited
    assert at.set(b"after a long time", lease_token=token).stored
    assert at.do(Renew("a", token)) == RenewResult(False)


@pytest.mark.parametrize("others", range(3))
def test_a_value_that_comes_late_is_stored_if_nothing_happened_meanwhile(at: Fixture, others: int) -> None:
    late = at.token()
    for _ in range(others):
        at.clock.advance(LEASE_MS)
        other = at.token()
        assert at.do(Renew("a", late)) == RenewResult(False)
        assert at.do(Renew("a", other)) == RenewResult(True)
    at.clock.advance(LEASE_MS)
    assert at.set(b"late", lease_token=late).stored
    assert at.read().value == b"late"


def test_a_fill_whose_condition_fails_ends_the_lease(at: Fixture) -> None:
    token = at.token()
    refused = at.set(lease_token=token, if_present=True)
    assert refused.reason is NotStored.CONDITION
    assert at.token()


def test_a_lost_loaders_lease_is_given_on_though_the_clock_moves_on_meanwhile() -> None:
    clock = ManualClock()

    class Ticking(Clock):
        wall_ms, cpu_ns = clock.wall_ms, clock.cpu_ns

        def now_ms(self) -> int:
            clock.advance(1)
            return clock.now_ms()

    leases = Leases(Ticking(), Random(1), lambda: 1, RangeTombstones(clock), Budgets(), Namespaces())
    leases.take("k", TO_LOAD, LEASE_MS)
    clock.advance(LEASE_MS)
    assert isinstance(leases.take("k", TO_LOAD, LEASE_MS), Lease)


def test_silent_loaders_do_not_block_other_loads(at: Fixture) -> None:
    for lost in range(5):
        assert at.token()
        assert at.shard.loading.figures().failed == lost
        at.clock.advance(LEASE_MS)


def test_a_load_that_is_given_up_is_the_next_callers(at: Fixture) -> None:
    token = at.token()
    assert at.release(token).released
    assert at.release(token).released is False
    assert at.token() != token


def test_somebody_elses_lease_is_not_released(at: Fixture) -> None:
    at.token()
    assert at.release(b"no token", "error") == ReleaseResult(False)
    assert at.read().is_awaited
