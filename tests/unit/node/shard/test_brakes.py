"""The brake on a shard: which loads count, who holds a place, and who waits for one."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from cacheservice.brake import BRAKING, LIFT_SECONDS, WINDOW_LOADS
from cacheservice.node.operations import (
    EXCLUSIVE,
    JOINS_QUERY,
    QUERY_SHIFT,
    TO_LOAD,
    UNBRAKED,
    Delete,
    Get,
    GetOutcome,
    Operation,
    Release,
    Renew,
    Set,
)
from cacheservice.node.shard import reading
from tests.unit.node.leasing import LEASE_MS, POLICY, Fixture

End = Callable[[str, bytes], list[Operation]]
KEYS = [f"post:{number}" for number in range(WINDOW_LOADS)]
LOST: dict[str, End] = {
    "timed out": lambda key, token: [Release(key, token, "timeout")],
    "cancelled": lambda key, token: [Release(key, token)],
    "ended after its caller": lambda key, token: [
        Release(key, token, still_loading=True),
        Release(key, token),
    ],
    "never heard of again": lambda *_: [],
}
NOT_LOST: dict[str, End] = {
    "stored": lambda key, token: [Set(key, b"v", lease_token=token)],
    "absent": lambda key, token: [Set(key, b"", absent=True, lease_token=token)],
    "invalidated": lambda key, token: [Delete(key), Set(key, b"v", lease_token=token)],
    "too large": lambda key, token: [Release(key, token, too_large=True)],
    "refused by cache_if": lambda key, token: [Release(key, token, not_cacheable="no")],
    "stored without the token": lambda key, _: [Set(key, b"v")],
    "failed after waiting for others": lambda key, token: [Release(key, token, "404", waited_ms=1_900)],
    "overdue, but renewed": lambda key, token: [Renew(key, token)],
}


def load_slowly(at: Fixture, end: End = LOST["cancelled"]) -> Fixture:
    tokens = {key: at.token(key) for key in KEYS}
    at.clock.advance(2_000)
    for key, token in tokens.items():
        for operation in end(key, token):
            at.do(operation)
    at.clock.advance(LEASE_MS - 2_000)
    return at


def admitted(at: Fixture, name: str = "post:new", flags: int = 0) -> int:
    """Asks for the leases of ten missing keys, and returns how many are granted."""
    keys = [f"{name}{number}" for number in range(10)]
    return len(reading.get_many(at.shard, keys, lease=TO_LOAD | flags).leases)


@pytest.fixture
def braked() -> Fixture:
    """A shard with one place for the namespace "post"."""
    return load_slowly(Fixture())


@pytest.mark.parametrize("end", LOST)
def test_lost_loads_limit_their_own_namespace(end: str) -> None:
    at = load_slowly(Fixture(), LOST[end])
    assert (admitted(at), admitted(at, "user:")) == (1, 10)


@pytest.mark.parametrize("end", NOT_LOST)
def test_other_slow_loads_set_no_limit(end: str) -> None:
    assert admitted(load_slowly(Fixture(), NOT_LOST[end])) == 10


def test_the_brake_can_be_turned_off() -> None:
    assert admitted(load_slowly(Fixture(replace(POLICY, has_brake=False)))) == 10


@pytest.mark.parametrize("end", ["stored", "absent", "invalidated", "too large", "refused by cache_if"])
def test_a_loader_that_returns_raises_the_limit(braked: Fixture, end: str) -> None:
    for operation in NOT_LOST[end]("post:a", braked.token("post:a")):
        braked.do(operation)
    assert admitted(braked) == 2


def test_a_caller_that_is_held_back_gets_the_old_value_or_the_reason(braked: Fixture) -> None:
    braked.do(Set("post:old", b"old", ttl_ms=1, stale_if_error_ms=60_000))
    braked.clock.advance(1)
    braked.token("post:a")
    old, missing = braked.read("post:old"), braked.read("post:b")
    assert (old.outcome, old.value, old.lease) == (GetOutcome.STALE, b"old", None)
    assert missing.is_held_back
    assert missing.load_failure is not None
    assert missing.load_failure.error == BRAKING


def test_a_wait_ends_as_soon_as_a_load_would_have_if_loads_are_still_lost(braked: Fixture) -> None:
    token, ticket = braked.token("post:a"), braked.read("post:b").ticket
    braked.clock.advance(1_000)
    braked.do(Release("post:a", token, "timeout"))
    braked.token("post:c")
    assert [braked.read(key).is_awaited for key in ("post:b", "post:later")] == [True, True]
    braked.clock.advance(2_000)
    assert [braked.read(key, ticket).is_awaited for key in ("post:b", "post:later")] == [False, True]


@pytest.mark.parametrize("event", ["left", "written", "deleted"])
def test_a_place_is_held_until_its_loader_ends(braked: Fixture, event: str) -> None:
    key, token = "post:a", braked.token("post:a")
    events: dict[str, Operation] = {
        "left": Release(key, token, still_loading=True),
        "written": Set(key, b"v"),
        "deleted": Delete(key),
    }
    braked.do(events[event])
    assert admitted(braked) == 0
    braked.do(Release(key, token))
    assert admitted(braked) == 1


def test_a_hung_loader_loses_its_place_when_it_is_overdue(braked: Fixture) -> None:
    token = braked.token("post:a")
    braked.clock.advance(LEASE_MS - 1)
    braked.do(Renew("post:a", token))
    assert admitted(braked) == 0
    braked.clock.advance(1)
    assert admitted(braked) == 1


@pytest.mark.parametrize("flag", [UNBRAKED, EXCLUSIVE, JOINS_QUERY])
def test_exempt_leases_neither_take_a_place_nor_wait_for_one(braked: Fixture, flag: int) -> None:
    assert [admitted(braked, "post:a", flag), admitted(braked), admitted(braked, "post:b", flag)] == [
        10,
        1,
        10,
    ]


def test_a_query_is_admitted_whole_or_not_at_all(braked: Fixture) -> None:
    for at in (braked, Fixture(replace(POLICY, max_loads_per_second=1))):
        assert [admitted(at, f"post:{query}-", query << QUERY_SHIFT) for query in (1, 2)] == [10, 0]


def test_a_lost_query_is_one_lost_load() -> None:
    at = Fixture()
    leases = {key: reading.get(at.shard, Get(key, lease=TO_LOAD | 7 << QUERY_SHIFT)).lease for key in KEYS}
    at.clock.advance(2_000)
    for key, lease in leases.items():
        assert lease is not None
        at.do(Release(key, lease.token, "timeout"))
    assert admitted(at) == 10


def test_an_unused_brake_is_lifted_and_forgotten(braked: Fixture) -> None:
    leases, budgets = braked.shard.leases, braked.shard.budgets.by_resource
    assert admitted(braked) == 1
    assert leases.brakes.braking(braked.clock.now_ms()) == {"post"}
    braked.clock.advance(LIFT_SECONDS * 1_000 + LEASE_MS)
    assert not leases.brakes.braking(braked.clock.now_ms())
    leases.maintain()
    assert budgets["brakes"].total == budgets["delayed loads"].total == 0


def test_healthy_namespaces_leave_no_state() -> None:
    at = Fixture()
    for key in ("a:1", "b:1", "c"):
        at.do(Set(key, b"v", lease_token=at.token(key)))
    assert at.shard.budgets.by_resource["brakes"].total == 0
