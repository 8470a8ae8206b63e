"""What callers who would load get of entries that are stale, about to expire, or known to be absent."""

import math

import pytest

from cacheservice.node.batches.columns import Reads
from cacheservice.node.loading.leases import FIRST_PAUSE_MS
from cacheservice.node.namespaces import NamespacePolicy
from cacheservice.node.operations import (
    Delete,
    DeleteOutcome,
    DeleteResult,
    Get,
    GetOutcome,
    LoadFailure,
    NotStored,
    Release,
    Set,
    Touch,
    TouchResult,
)
from cacheservice.node.shard import reading, writing
from tests.unit.node.loading.leasing import Fixture


@pytest.fixture
def at() -> Fixture:
    return Fixture()


def test_a_stale_entry_is_served_while_one_caller_loads(at: Fixture) -> None:
    at.set(b"old", ttl_ms=1_000, stale_ms=500)
    at.clock.advance(1_200)
    first, second = at.read(), at.read()
    assert [read.outcome for read in (first, second)] == [GetOutcome.STALE, GetOutcome.STALE]
    assert [read.value for read in (first, second)] == [b"old", b"old"]
    assert first.lease is not None
    assert second.lease is None
    assert at.set(b"new", lease_token=first.lease.token).stored
    assert at.read().value == b"new"


def test_an_entry_kept_for_errors_is_missing_until_its_load_fails(at: Fixture) -> None:
    at.set(b"old", ttl_ms=1_000, stale_if_error_ms=60_000)
    at.clock.advance(2_000)
    assert reading.get(at.shard, Get("a")).outcome is GetOutcome.MISS
    assert [store.stats.hits for store in at.shard.store.parts.values()] == [0]
    token = at.token()
    assert at.read().is_awaited
    released = at.release(token, "the database is down")
    assert released.released
    assert released.fallback is not None
    assert (released.fallback.outcome, released.fallback.value) == (GetOutcome.STALE, b"old")
    waiting = at.read()
    assert (waiting.outcome, waiting.value, waiting.lease) == (GetOutcome.STALE, b"old", None)
    assert waiting.load_failure == LoadFailure("the database is down", FIRST_PAUSE_MS)
    assert reading.get(at.shard, Get("a")).outcome is GetOutcome.MISS


def test_conditions_ignore_an_entry_that_is_only_kept_for_errors(at: Fixture) -> None:
    at.set(ttl_ms=1_000, stale_if_error_ms=60_000)
    at.clock.advance(1_000)
    assert at.set(if_present=True).reason is NotStored.CONDITION
    assert at.do(Touch("a", 5_000)) == TouchResult(False)
    assert at.set(b"new", if_absent=True).stored


def test_known_absence_is_a_response_with_its_own_time_to_live(at: Fixture) -> None:
    assert at.set(b"", lease_token=at.token(), absent=True).stored
    found = at.read()
    assert (found.outcome, found.value, found.ttl_ms) == (GetOutcome.ABSENT, b"", 400)
    assert at.set(if_present=True).reason is NotStored.CONDITION
    assert at.do(Touch("a", 5_000)) == TouchResult(False)
    at.clock.advance(400)
    assert at.read().outcome is GetOutcome.MISS


def test_known_absence_gives_way(at: Fixture) -> None:
    at.set(b"", absent=True, ttl_ms=10_000)
    assert at.set(b"created", if_absent=True).stored
    at.set(b"", absent=True, ttl_ms=10_000)
    removed = at.do(Delete("a"))
    assert isinstance(removed, DeleteResult)
    assert removed.outcome is DeleteOutcome.NOT_FOUND
    assert at.read().outcome is GetOutcome.MISS


def test_absence_is_never_stale() -> None:
    at = Fixture(NamespacePolicy(stale_ms=1_000, stale_if_error_ms=1_000))
    at.set(b"", absent=True, ttl_ms=100)
    at.clock.advance(100)
    assert at.read().outcome is GetOutcome.MISS
    assert at.shard.store.peek("a", at.clock.now_ms()) is None


def test_absence_without_time_to_live_is_not_kept() -> None:
    at = Fixture(NamespacePolicy(absent_ttl_ms=0))
    assert at.set(b"", lease_token=at.token(), absent=True).reason is NotStored.NO_TTL
    assert at.token()


def test_the_namespace_says_how_long_entries_are_stale_and_kept() -> None:
    at = Fixture(NamespacePolicy(stale_ms=100, stale_if_error_ms=300))
    at.set(ttl_ms=1_000, lease_token=at.token())
    at.do(Set("b", b"v", 1_000, lease_token=at.token("b")))
    writing.apply_plain(at.shard, [Set("plain", b"v", 1_000)])
    at.clock.advance(1_000)
    assert reading.get_many(at.shard, ["plain"]).outcomes == [GetOutcome.STALE]
    reads = reading.get_many(at.shard, ["a", "b"])
    assert reads.outcomes == [GetOutcome.STALE] * 2
    at.clock.advance(100)
    assert reading.get_many(at.shard, ["a", "b"]).outcomes == [GetOutcome.MISS] * 2
    assert reading.get_many(at.shard, ["a", "b"]).values == [b"", b""]
    for key in ("a", "b"):
        lease = at.read(key).lease
        assert lease is not None
        at.do(Release(key, lease.token, "down"))
    failed = reading.get_many(at.shard, ["a", "b"], lease=True)
    assert failed.outcomes == [GetOutcome.STALE] * 2
    assert failed.values == [b"v", b"v"]
    assert failed.load_failures[1] == LoadFailure("down", FIRST_PAUSE_MS)


def test_columns_say_what_single_reads_say(at: Fixture) -> None:
    at.set(b"fresh")
    at.do(Set("stale", b"old", ttl_ms=10, stale_ms=1_000))
    at.do(Set("absent", b"", ttl_ms=1_000, absent=True))
    at.read("held")
    at.clock.advance(10)
    keys = ["a", "stale", "absent", "held", "missing"]
    columns = reading.get_many(at.shard, keys, lease=True)
    for key in ("stale", "missing"):
        at.do(Release(key, columns.leases[keys.index(key)].token))
    singles = Reads.of([at.read(key) for key in keys])
    assert columns.outcomes == singles.outcomes == [1, 3, 4, 2, 2]
    assert columns.values == singles.values
    assert columns.versions == singles.versions
    assert columns.ttl_ms == singles.ttl_ms
    assert columns.leases.keys() == singles.leases.keys() == {1, 4}


def test_a_value_that_is_slow_to_load_is_loaded_before_it_expires() -> None:
    """XFetch: among reads at the time t before expiry a lease is given with the probability e^(-t / load)."""
    at = Fixture(NamespacePolicy(early_refresh=1.0))
    at.set(b"v", ttl_ms=100_000, load_ms=1_000)
    at.clock.advance(98_000)
    given = 0
    for _ in range(4_000):
        found = at.read()
        assert found.outcome is GetOutcome.HIT
        if found.lease is not None:
            given += 1
            at.release(found.lease.token)
    assert given / 4_000 == pytest.approx(math.exp(-2), rel=0.2)
    assert at.shard.loading.figures().early == given


def test_early_refresh_can_be_switched_off_and_needs_to_know_the_load_time() -> None:
    for policy, load_ms in ((NamespacePolicy(early_refresh=0), 50_000), (NamespacePolicy(), 0)):
        at = Fixture(policy)
        at.set(b"v", ttl_ms=1_000, load_ms=load_ms)
        at.clock.advance(999)
        assert all(at.read().lease is None for _ in range(100))


def test_a_failed_early_load_does_not_spoil_the_fresh_entry() -> None:
    at = Fixture(NamespacePolicy(early_refresh=100))
    at.set(b"v", ttl_ms=1_000, load_ms=1_000)
    at.release(at.token(), "down")
    found = at.read()
    assert (found.outcome, found.load_failure, found.lease) == (GetOutcome.HIT, None, None)
