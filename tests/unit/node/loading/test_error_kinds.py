"""Which errors of a loader an old value may replace, and which entries are kept for that."""

from dataclasses import replace
from typing import Any

import pytest

from cacheservice.node.operations import (
    EXCLUSIVE,
    TO_COPY,
    TO_LOAD,
    TOKENLESS,
    AwaitedLoad,
    ErrorKind,
    Get,
    GetOutcome,
    Release,
    ReleaseResult,
    Set,
)
from cacheservice.node.shard import merging, reading, writing
from tests.unit.node.loading.leasing import LEASE_MS, POLICY, Fixture

HOUR_MS = 3_600_000
PERIODS = pytest.mark.parametrize("period", ["stale_ms", "stale_if_error_ms"])


def expired(period: str) -> Fixture:
    at = Fixture()
    at.set(b"old", ttl_ms=1, **{period: HOUR_MS})
    at.clock.advance(1)
    return at


def fail(at: Fixture, kind: ErrorKind, after_ms: int = 0, token: bytes = b"") -> ReleaseResult:
    token = token or at.token()
    at.clock.advance(after_ms)
    result = at.do(Release("a", token, "secret", error_kind=kind))
    assert isinstance(result, ReleaseResult)
    return result


def is_kept(at: Fixture) -> bool:
    return at.shard.holds("a")


@PERIODS
@pytest.mark.parametrize("kind", ErrorKind)
def test_only_an_outage_gets_the_old_value(period: str, kind: ErrorKind) -> None:
    at, is_outage = expired(period), kind is ErrorKind.OUTAGE
    assert (fail(at, kind).fallback is not None) == is_outage
    assert (at.read().lease is None) == is_outage
    assert is_kept(at) == (kind is not ErrorKind.ANSWER)


@pytest.mark.parametrize("kind", [ErrorKind.ANSWER, ErrorKind.OTHER])
def test_waiting_callers_run_their_own_loaders(kind: ErrorKind) -> None:
    at = expired("stale_if_error_ms")
    first, ticket = at.token(), at.read().ticket
    fail(at, kind, token=first)
    second = at.read("a", ticket)
    assert second.outcome is GetOutcome.MISS
    assert second.lease is not None
    fail(at, kind, token=second.lease.token)
    third = at.read("a", ticket)
    assert (third.outcome, third.awaited_load) == (GetOutcome.MISS, AwaitedLoad.FAILED)


def test_slow_answers_never_pause_a_key_and_their_text_is_not_kept() -> None:
    at = Fixture()
    for kind in [ErrorKind.ANSWER] * 3 + [ErrorKind.OUTAGE, ErrorKind.ANSWER] * 2:
        fail(at, kind, POLICY.slow_failure_ms)
    past = at.shard.loading._leases.unstored("a")
    assert past is not None
    assert "secret" not in past.reason
    assert at.shard.loading.figures().failed == 2


@PERIODS
def test_a_key_that_is_paused_for_other_errors_has_no_old_value(period: str) -> None:
    at = expired(period)
    for _ in range(2):
        fail(at, ErrorKind.OTHER, POLICY.slow_failure_ms)
    for read in (at.read(), at.read("a", at.read().ticket)):
        assert (read.outcome, read.value) == (GetOutcome.MISS, b"")
        assert read.load_failure is not None
    assert reading.get_many(at.shard, ["a"], lease=TO_LOAD).values == [b""]


@PERIODS
@pytest.mark.parametrize("is_fresh", [False, True])
def test_an_answer_ends_the_stale_periods_on_the_replica_too(period: str, is_fresh: bool) -> None:
    at, replica = Fixture(), Fixture()
    options: dict[str, Any] = {period: HOUR_MS}
    written = writing.apply(at.shard, Set("a", b"old", 1_000, load_ms=HOUR_MS, **options))[1]
    for each in (at, replica):
        each.clock.advance(0 if is_fresh else 1_000)
    result, ended = writing.apply(at.shard, Release("a", at.token(), "no", error_kind=ErrorKind.ANSWER))
    assert result == ReleaseResult(True)
    assert written is not None
    assert ended is not None
    merging.merge_many(replica.shard, [written, ended])
    for each in (at, replica):
        assert (reading.get(each.shard, Get("a")).outcome is GetOutcome.HIT) == is_fresh
        each.clock.advance(1_000)
        assert not is_kept(each)


@pytest.mark.parametrize("token", [None, bytes(16), b"\xff" * 16], ids=["older", "blank", "forged"])
def test_an_answer_leaves_a_newer_entry_alone(token: bytes | None) -> None:
    at = Fixture()
    older = at.token()
    at.set(ttl_ms=1, stale_if_error_ms=HOUR_MS)
    fail(at, ErrorKind.ANSWER, 1, token or older)
    assert is_kept(at)


def test_an_answer_does_not_void_a_later_load() -> None:
    at = expired("stale_if_error_ms")
    first = at.token()
    at.clock.advance(LEASE_MS)
    second = at.token()
    fail(at, ErrorKind.ANSWER, token=first)
    assert at.set(lease_token=second).stored


@pytest.mark.parametrize(
    ("lease", "is_noeviction", "own_ms", "expected"),
    [
        (TO_LOAD, False, 0, True),
        (TO_LOAD | TOKENLESS, False, 0, True),
        (0, False, 0, False),
        (TO_COPY | EXCLUSIVE, False, 0, False),
        (TO_LOAD, True, 0, False),
        (0, True, HOUR_MS, True),
    ],
)
def test_the_namespaces_period_is_for_loaded_values_that_can_be_evicted(
    lease: int, is_noeviction: bool, own_ms: int, expected: bool
) -> None:
    at = Fixture(replace(POLICY, stale_if_error_ms=HOUR_MS, is_noeviction=is_noeviction, load_wait_ms=500))
    granted = reading.get(at.shard, Get("a", lease=lease)).lease
    token = granted.token if granted and not lease & TOKENLESS else b""
    at.set(ttl_ms=1, lease_token=token, stale_if_error_ms=own_ms)
    at.clock.advance(1)
    assert is_kept(at) == expected
