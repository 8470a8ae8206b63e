"""The rules of docs/design/loading.md, on one shard."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from cacheservice.node.loading import leases
from cacheservice.node.operations import (
    BLANK_TICKET,
    EXCLUSIVE,
    TO_LOAD,
    AwaitedLoad,
    Delete,
    DeleteCause,
    Get,
    GetOutcome,
    LoadFailure,
    Release,
    Renew,
    Set,
)
from cacheservice.node.shard import merging, reading
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone, RunningFlush
from cacheservice.node.tombstones.unswept import Sweep
from cacheservice.server.codecs import collections as codec
from cacheservice.v1.collections_pb2 import SetRemoveRequest
from tests.unit.node.loading.leasing import LEASE_MS, POLICY, RETRY_MS, Fixture

SLOW_MS = POLICY.slow_failure_ms


@pytest.fixture
def at() -> Fixture:
    return Fixture()


def invalidate(at: Fixture, pattern: str = "t", kind: RangeKind = RangeKind.TAG) -> None:
    at.shard.add_range_tombstone(RangeTombstone(kind, pattern, at.shard.next_version()))


def flush(at: Fixture) -> None:
    tombstone = RangeTombstone(RangeKind.FLUSHED_TAG, "t", at.shard.next_version())
    at.shard.range_tombstones.running_flushes = [RunningFlush(tombstone, at.clock.now_ms(), 60_000)]


def second_load(at: Fixture) -> tuple[int, bytes, int]:
    """Returns the ticket of a caller from before a load, that load's token, and a later caller's ticket."""
    first, early = at.token(), at.read().ticket
    at.release(first)
    at.clock.advance(200)
    return early, at.token(), at.read().ticket


def fail(at: Fixture, ms: int, error: str = "down") -> None:
    token = at.token()
    at.clock.advance(ms)
    at.do(Release("a", token, error, tags=("t",)))


# 1. A load decides for the callers that were waiting when it began.


@pytest.mark.parametrize("void", [invalidate, lambda at: at.do(Delete("a"))])
def test_a_void_value_goes_to_earlier_callers_only(at: Fixture, void: Callable[[Fixture], object]) -> None:
    early, token, late = second_load(at)
    void(at)
    assert not at.set(b"void", lease_token=token, tags=("t",)).stored
    shared = at.read(ticket=early)
    assert (shared.value, shared.awaited_load, shared.version) == (b"void", AwaitedLoad.VALUE, 0)
    assert reading.sizes(at.shard, [Get("a", lease=True, ticket=each) for each in (early, late)]) == [4, 0]
    assert at.read(ticket=late).lease
    for ticket in (late, 0, BLANK_TICKET, early - 1_000, early + 1_000):
        assert at.read(ticket=ticket).is_awaited


def test_a_stored_value_reaches_its_waiters_although_it_is_deleted(at: Fixture) -> None:
    early, token, late = second_load(at)
    assert at.read(ticket=early).ticket == early
    assert at.set(lease_token=token).stored
    at.do(Delete("a"))
    assert [at.read(ticket=each).value for each in (early, late)] == [b"v", b""]


def test_a_value_that_nobody_awaits_is_not_kept_twice(at: Fixture) -> None:
    at.set(lease_token=at.token())
    assert at.shard.budgets.by_resource["loaded values"].total == 0


@pytest.mark.parametrize(("size", "ms"), [(2_000, 0), (1, leases.SHARED_MS)])
def test_without_the_value_a_waiter_loads_itself(monkeypatch: pytest.MonkeyPatch, size: int, ms: int) -> None:
    monkeypatch.setattr(leases, "MAX_SHARED_BYTES", 2_000)
    at = Fixture()
    early, token, _ = second_load(at)
    at.do(Delete("a"))
    at.set(bytes(size), lease_token=token)
    at.clock.advance(ms)
    at.shard.loading.maintain()
    assert at.read(ticket=early).awaited_load is AwaitedLoad.NOT_CACHEABLE


@pytest.mark.parametrize(
    ("release", "decision"),
    [
        (Release("a", b"", "404"), AwaitedLoad.FAILED),
        (Release("a", b"", too_large=True), AwaitedLoad.NOT_CACHEABLE),
        (Release("a", b"", not_cacheable="cache_if"), AwaitedLoad.NOT_CACHEABLE),
    ],
)
def test_earlier_callers_load_themselves_within_the_limit(release: Release, decision: AwaitedLoad) -> None:
    at = Fixture(replace(POLICY, max_loads_per_second=10))
    early, token, late = second_load(at)
    at.do(replace(release, lease_token=token))
    for _ in range(2):
        delayed = at.read(ticket=early)
        assert (delayed.is_awaited, delayed.ticket) == (True, early)
        at.clock.advance(200)
        assert at.read(ticket=early).awaited_load is decision
    at.clock.advance(200)
    assert at.read(ticket=late).lease


def test_an_unknown_token_answers_no_waiter(at: Fixture) -> None:
    early, token, _ = second_load(at)
    at.shard.loading._leases.keep_only(lambda _: False)
    at.set(lease_token=token)
    at.release(token, "404")
    assert at.read(ticket=early).lease


def test_deletions_let_two_loads_run_at_most(at: Fixture) -> None:
    tokens = []
    for _ in range(5):
        if lease := at.read().lease:
            tokens.append(lease.token)
        at.do(Delete("a"))
    assert len(tokens) == 2
    at.set(lease_token=tokens[0])
    assert at.read().lease


def test_a_collection_write_that_stores_nothing_ends_its_lease(at: Fixture) -> None:
    request = SetRemoveRequest(key="a", members=["m"])
    request.options.lease_token = at.token()
    at.do(codec.decode(request))
    assert at.read().lease


def test_a_copy_of_the_stale_entry_voids_no_lease(at: Fixture) -> None:
    at.set(b"old", ttl_ms=1, stale_ms=60_000)
    at.clock.advance(1)
    token = at.token()
    merging.merge(at.shard, merging.state_of(at.shard, "a"))
    assert at.set(lease_token=token).stored


def test_polls_and_a_clients_own_deletions_are_not_counted(at: Fixture) -> None:
    ticket = at.read().ticket
    at.read(ticket=ticket)
    at.set()
    assert at.read(ticket=ticket).value == b"v"
    stats = at.shard.part("a").stats
    assert (stats.hits, stats.misses) == (0, 1)
    at.do(Delete("a", cause=DeleteCause.UNDECODABLE))
    at.do(Delete("a"))
    assert sum(counters.deletes for counters in at.shard.traffic().values()) == 1


# 2. Only two slow failures in a row pause a key.


def test_only_two_slow_failures_in_a_row_pause_a_key(at: Fixture) -> None:
    for ms in (0, 0, SLOW_MS, SLOW_MS - 1, SLOW_MS):
        fail(at, ms)
    for error in ("second", "third"):
        fail(at, SLOW_MS, error)
        at.clock.advance(RETRY_MS - 1)
        assert at.read().load_failure == LoadFailure(error, 1)
        at.clock.advance(1)
    at.set(ttl_ms=1)
    at.clock.advance(1)
    fail(at, SLOW_MS)
    assert at.read().lease


def test_after_one_slow_failure_one_waiter_tries_again(at: Fixture) -> None:
    early, token, _ = second_load(at)
    at.clock.advance(SLOW_MS)
    at.release(token, "first")
    again = at.read(ticket=early).lease
    assert again is not None
    assert at.read(ticket=early).is_awaited
    at.clock.advance(SLOW_MS)
    at.do(Delete("a"))
    at.release(again.token, "second")
    assert at.read(ticket=early).load_failure == LoadFailure("second", 0)
    assert at.read().lease


@pytest.mark.parametrize(
    "end",
    [
        invalidate,
        flush,
        lambda at: invalidate(at, "", RangeKind.PREFIX),
        lambda at: at.do(Delete("a")),
        lambda at: at.do(codec.decode(SetRemoveRequest(key="a", members=["m"]))),
    ],
)
def test_an_invalidation_ends_the_pause(at: Fixture, end: Callable[[Fixture], object]) -> None:
    end(at)
    fail(at, SLOW_MS)
    fail(at, SLOW_MS)
    invalidate(at, "other")
    assert at.read().load_failure
    end(at)
    assert at.read().lease


def test_a_waiter_that_asks_late_still_gets_the_old_value_after_a_failure(at: Fixture) -> None:
    at.set(b"old", ttl_ms=1, stale_if_error_ms=60_000)
    at.clock.advance(1)
    early, token, late = second_load(at)
    at.release(token, "down")
    assert at.read(ticket=BLANK_TICKET).value == b"old"
    at.clock.advance(1_000)
    at.token()
    assert [at.read(ticket=each).outcome for each in (early, late)] == [GetOutcome.STALE] * 2
    assert at.read(ticket=at.read().ticket).is_awaited


# 3. Every wait ends.


def hung_loads(at: Fixture, keys: str, periods: int) -> list[tuple[int, str, bytes]]:
    """Takes and renews all leases for so many times LEASE_MS. Returns the period, key and token of each."""
    loads: list[tuple[int, str, bytes]] = []
    for step in range(2 * periods):
        loads += [(step // 2, key, lease.token) for key in keys if (lease := at.read(key).lease)]
        at.clock.advance(LEASE_MS // 2)
        for _, key, token in loads:
            at.do(Renew(key, token))
    return loads


@pytest.mark.parametrize("winner", [0, -1])
def test_overdue_loads_let_others_begin_and_the_first_value_wins(at: Fixture, winner: int) -> None:
    loads = hung_loads(at, "a", 16)
    assert [period for period, _, _ in loads] == [0, 1, 3, 7, 15]
    assert at.shard.loading.figures().extra == 4
    assert at.set(lease_token=loads.pop(winner)[2]).stored
    assert not any(at.set(lease_token=token).stored for _, _, token in loads)


def test_a_node_allows_two_extra_loads_at_a_time(at: Fixture) -> None:
    loads = hung_loads(at, "abcd", 2)
    assert [key for _, key, _ in loads] == [*"abcdab"]
    at.set(lease_token=loads[0][2])
    assert [bool(at.read(key).lease) for key in "cd"] == [True, False]


def test_a_caller_that_wants_a_mutex_gets_no_extra_lease_and_no_decision(at: Fixture) -> None:
    hung_loads(at, "a", 1)
    wanted = Get("a", lease=TO_LOAD | EXCLUSIVE)
    wanted.ticket = reading.get(at.shard, wanted).ticket
    fail(at, 0)
    assert reading.get(at.shard, wanted).is_awaited


@pytest.mark.parametrize("error", ["", "failed"])
def test_the_holder_of_an_exclusive_lease_decides_nothing(at: Fixture, error: str) -> None:
    early, token, _ = second_load(at)
    at.release(token)
    lease = reading.get(at.shard, Get("a", lease=TO_LOAD | EXCLUSIVE)).lease
    assert lease is not None
    at.do(Delete("a"))
    at.do(Release("a", lease.token, error) if error else Set("a", b"imported", lease_token=lease.token))
    assert at.read(ticket=early).lease


# 4. Inside a loader, an entry that a gradual flush will remove is a miss.


def test_a_loader_misses_the_value_of_a_load_from_before_a_flush(at: Fixture) -> None:
    token = at.token()
    flush(at)
    inner = Get("a", lease=True, ticket=at.read().ticket, in_loader=True)
    at.set(b"old", lease_token=token, tags=("t",))
    assert at.read().value == b"old"
    lease = reading.get(at.shard, inner).lease
    assert lease is not None
    at.set(b"new", lease_token=lease.token, tags=("t",))
    assert reading.get(at.shard, inner).value == b"new"


def test_a_loader_misses_what_awaits_the_last_sweep_of_a_flush(at: Fixture) -> None:
    at.set(tags=("t",))
    invalidate(at, "t", RangeKind.FLUSHED_TAG)
    at.shard.unswept.begin(Sweep(list(at.shard.range_tombstones), lambda *_: True))
    assert reading.get(at.shard, Get("a", in_loader=True)).value == b""


@pytest.mark.parametrize("has_newcomer", [True, False])
def test_a_new_caller_is_next_after_a_waiting_one_has_given_up(at: Fixture, has_newcomer: bool) -> None:
    first, ticket = at.token(), at.read().ticket
    at.release(first)
    inherited = at.read(ticket=ticket).lease
    assert inherited is not None
    at.release(inherited.token)
    assert at.read(ticket=ticket).is_awaited
    if not has_newcomer:
        at.clock.advance(leases.RESERVED_MS)
    assert at.read(ticket=0 if has_newcomer else ticket).lease is not None


def test_waiting_for_other_loads_makes_no_failure_slow(at: Fixture) -> None:
    for _ in range(3):
        token = at.token()
        at.clock.advance(2 * SLOW_MS)
        at.do(Release("a", token, "not found", waited_ms=SLOW_MS + 1))
