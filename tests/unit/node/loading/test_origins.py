"""The permits of a shard's origins: who holds one, and who waits for one."""

from dataclasses import replace

import pytest

from cacheservice.limits import PERMIT_MS
from cacheservice.node.loading.origins import Origins
from cacheservice.node.loading.waiting_nodes import WaitingNodes
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.operations import (
    CANNOT_WAIT,
    EXCLUSIVE,
    JOINS_QUERY,
    NEEDS_NO_PERMIT,
    QUERY_SHIFT,
    SHORT_FIRST,
    TO_LOAD,
    TOKENLESS,
    AwaitedLoad,
    Delete,
    Get,
    GetOutcome,
    Operation,
    Release,
    Renew,
    Set,
)
from cacheservice.node.shard import reading
from cacheservice.origin import AT_LIMIT
from cacheservice.ring import Ring, RingMember
from tests.unit.node.loading.leasing import LEASE_MS, POLICY, Fixture

KEYS = [f"post:{number}" for number in range(20)]


def admitted(at: Fixture, name: str = "post:new", flags: int = 0) -> int:
    """Asks for the leases of ten missing keys, and returns how many are granted."""
    keys = [f"{name}{number}" for number in range(10)]
    return len(reading.get_many(at.shard, keys, lease=TO_LOAD | flags).leases)


def limited(permits: int) -> Fixture:
    return Fixture(replace(POLICY, max_concurrent_loads=permits, load_wait_ms=500))


def finds_backed_up_queue(at: Fixture, key: str, ticket: int = 0) -> bool:
    failure = at.read(key, ticket).load_failure
    assert failure is not None
    return failure.is_backed_up


@pytest.fixture
def single() -> Fixture:
    """A shard with one permit."""
    return limited(1)


def test_by_default_nothing_is_queued() -> None:
    assert admitted(Fixture()) == 10


def test_a_caller_that_is_queued_gets_the_old_value_or_the_reason(single: Fixture) -> None:
    single.do(Set("post:old", b"old", ttl_ms=1, stale_if_error_ms=60_000))
    single.clock.advance(1)
    single.token("post:a")
    old, missing = single.read("post:old"), single.read("post:b")
    assert (old.outcome, old.value, old.lease) == (GetOutcome.STALE, b"old", None)
    assert missing.is_queued
    assert missing.load_failure is not None
    assert missing.load_failure.error == AT_LIMIT


def test_a_queue_is_backed_up_once_it_is_long_and_has_lasted() -> None:
    at = limited(2)
    assert (admitted(at, "post:", 1 << QUERY_SHIFT), admitted(at, "user:", 2 << QUERY_SHIFT)) == (10, 10)
    assert admitted(at, "tag:", 3 << QUERY_SHIFT) == 0  # One caller.
    at.clock.advance(500)
    assert [finds_backed_up_queue(at, "hot") for _ in range(3)] == [False, True, True]
    assert at.read("post:0").load_failure is None  # It waits for its key's load.
    at.clock.advance(1_250)
    assert not finds_backed_up_queue(at, "after the others have left")


def test_a_burst_does_not_back_the_queue_up(single: Fixture) -> None:
    for key in ("a", "b"):
        token = single.token(key)
        assert not any(finds_backed_up_queue(single, each) for each in KEYS)
        single.do(Release(key, token))
        single.clock.advance(2_000)


def test_callers_that_load_after_a_quick_failure_need_permits_too() -> None:
    at = limited(7)
    first, ticket = at.token(), at.read().ticket
    at.release(first, "refused")
    at.release(at.token(), "refused")
    reads = [at.read("a", ticket) for _ in range(8)]
    assert [each.awaited_load for each in reads] == [AwaitedLoad.FAILED] * 7 + [None]
    assert (
        sum(at.shard.loading._leases.renew("a", each.lease.token, LEASE_MS) for each in reads if each.lease)
        == 7
    )


def test_a_key_that_moves_to_another_node_frees_its_permit(single: Fixture) -> None:
    single.token()
    single.shard.loading._leases.keep_only(lambda _: False)
    assert admitted(single) == 1


def test_a_lease_that_is_not_renewed_frees_its_permit_until_it_is() -> None:
    at = limited(1)
    lease = reading.get(at.shard, Get("a", lease=TO_LOAD | SHORT_FIRST)).lease
    assert lease is not None
    at.clock.advance(1_000)
    at.do(Release("b", at.token("b")))
    at.do(Renew("a", lease.token))
    assert admitted(at) == 0


def test_a_load_without_a_token_ends_with_a_write_or_when_a_later_one_is_quick() -> None:
    at = limited(2)
    assert admitted(at, "a", TOKENLESS) == 2
    at.clock.advance(2_000)
    at.do(Set("a0", b"v"))
    assert admitted(at, "b", TOKENLESS) == 1
    at.do(Set("b0", b"v"))
    assert admitted(at) == 2


def test_redis_callers_that_cannot_wait_need_permits() -> None:
    at, read = limited(12), Get("a", lease=TO_LOAD | TOKENLESS)
    assert [reading.get(at.shard, read).lease is None for _ in range(2)] == [False, True]
    read.lease |= CANNOT_WAIT
    assert [reading.get(at.shard, read).is_queued for _ in range(7)] == [False] * 6 + [True]
    assert admitted(at, "b") == 5


@pytest.mark.parametrize("has_token", [False, True])
def test_after_a_write_other_redis_callers_keep_their_permits_for_twice_its_time(has_token: bool) -> None:
    at, read = limited(8), Get("a", lease=TO_LOAD | TOKENLESS | CANNOT_WAIT)
    first = reading.get(at.shard, Get("a", lease=TO_LOAD) if has_token else read).lease
    at.clock.advance(50)
    assert first
    assert all(reading.get(at.shard, read).lease for _ in range(3))
    at.clock.advance(50)
    at.do(Set("a", b"v", lease_token=first.token if has_token else b""))
    at.clock.advance(149)
    assert admitted(at, "b") == 5
    at.clock.advance(1)
    assert admitted(at, "c") == 3


@pytest.mark.parametrize("event", ["left", "written", "deleted"])
def test_a_permit_is_held_until_its_loader_ends(single: Fixture, event: str) -> None:
    key, token = "post:a", single.token("post:a")
    events: dict[str, Operation] = {
        "left": Release(key, token, still_loading=True),
        "written": Set(key, b"v"),
        "deleted": Delete(key),
    }
    single.do(events[event])
    assert admitted(single) == 0
    single.do(Release(key, token))
    assert admitted(single) == 1


def test_a_hung_loader_loses_its_permit_when_it_is_overdue(single: Fixture) -> None:
    token = single.token("post:a")
    single.clock.advance(LEASE_MS - 1)
    single.do(Renew("post:a", token))
    assert admitted(single) == 0
    single.clock.advance(1)
    assert admitted(single) == 1


@pytest.mark.parametrize("flag", [NEEDS_NO_PERMIT, EXCLUSIVE, JOINS_QUERY])
def test_exempt_leases_neither_take_a_permit_nor_wait_for_one(single: Fixture, flag: int) -> None:
    assert [admitted(single, "post:a", flag), admitted(single), admitted(single, "post:b", flag)] == [
        10,
        1,
        10,
    ]


def test_a_query_is_admitted_whole_or_not_at_all(single: Fixture) -> None:
    for at in (single, Fixture(replace(POLICY, max_loads_per_second=1))):
        assert [admitted(at, f"post:{query}-", query << QUERY_SHIFT) for query in (1, 2)] == [10, 0]


def test_loads_that_were_queued_are_forgotten(single: Fixture) -> None:
    assert admitted(single) == 1
    single.clock.advance(LEASE_MS)
    single.shard.loading.maintain()
    assert single.shard.budgets.by_resource["delayed loads"].total == 0


def shares(limit: int, weights: list[int], colocated: tuple[str, ...] = ()) -> list[float]:
    members = [RingMember(f"n{n}", weight=it, colocated=colocated) for n, it in enumerate(weights)]
    ring, found = Ring(members, 1), []
    for member in members:
        origins = Origins(Namespaces(replace(POLICY, max_concurrent_loads=limit)), WaitingNodes())
        origins.ring_changed(ring, member.node_id)
        found.append(origins.of("a").rule.share)
    return found


@pytest.mark.parametrize("limit", [1, 4, 7, 200, 301])
@pytest.mark.parametrize("weights", [[1], [1, 1, 1], [1, 100, 3], [1] * 200], ids=len)
def test_the_nodes_shares_add_up_to_the_limit(limit: int, weights: list[int]) -> None:
    found = shares(limit, weights)
    assert sum(found) == pytest.approx(limit)
    assert min(found) >= min(1, limit / len(weights))


def test_a_node_that_drains_keeps_its_share() -> None:
    origins = limited(6).shard.loading._leases.origins
    for name in "abc":
        origins.ring_changed(Ring([RingMember("a"), RingMember("b")], 1), name, "abc")
        assert origins.of("key").rule.share == 2


def test_whichever_node_serves_a_colocated_origin_has_its_whole_limit() -> None:
    assert shares(6, [1, 1, 1], ("@db0",)) == [6, 6, 6]


def test_a_part_of_a_permit_is_a_part_of_the_time() -> None:
    at, loads = limited(1), 0
    at.shard.loading._leases.origins.of("a").rule.share = 0.25
    for number in range(400):
        lease = at.read(f"k{number}").lease
        at.clock.advance(100)
        if lease is not None:
            loads += 1
            at.do(Set(f"k{number}", b"v", lease_token=lease.token))
    assert 100 <= loads <= 106


def test_a_storm_is_reported_and_does_not_become_usual() -> None:
    at = Fixture(replace(POLICY, lease_ms=60_000))
    origin, reports = at.shard.loading._leases.origins.of("a"), []
    for minute, count in enumerate([2] * 20 + [40, 2, 2]):
        tokens = {key: at.token(key) for key in [f"{minute}:{number}" for number in range(count)]}
        at.clock.advance(30_000)
        reports.append(origin.is_piling_up(at.clock.now_ms() / 1_000))
        for key, token in tokens.items():
            at.do(Set(key, b"v", lease_token=token))
        at.clock.advance(30_001)
    assert reports == [False] * 20 + [True, False, False]
    assert (origin.concurrency.usual(at.clock.now_ms() / 1_000), origin.concurrency.highest()) == (1, 40)


def test_a_failed_loaders_query_keeps_its_permit_beyond_a_short_lease() -> None:
    at = limited(1)
    lease = reading.get(at.shard, Get("a", lease=TO_LOAD | SHORT_FIRST)).lease
    assert lease is not None
    at.do(Release("a", lease.token, "timeout", still_loading=True))
    at.clock.advance(2_000)
    assert admitted(at) == 0


def test_quick_loads_let_a_slow_keys_redis_callers_pass_only_after_a_whole_lease() -> None:
    at = Fixture(replace(POLICY, max_concurrent_loads=12, load_wait_ms=100))
    read, results = Get("a", lease=TO_LOAD | TOKENLESS | CANNOT_WAIT), []
    for number in range(9):
        results.append(reading.get(at.shard, read))
        at.clock.advance(101)
        at.do(Set(f"quick{number}", b"v", lease_token=at.token(f"quick{number}")))
    assert [each.is_queued for each in results] == [False] * 7 + [True] * 2
    assert "redis_load_wait_seconds = 0" in str(results[-1].load_failure)
    at.clock.advance(LEASE_MS - 9 * 101)
    assert not reading.get(at.shard, read).is_queued


@pytest.mark.parametrize("event", [None, "left", "written", "deleted"])
def test_a_permit_that_is_not_renewed_is_free_before_its_lease_ends(event: str | None) -> None:
    at = Fixture(replace(POLICY, max_concurrent_loads=1, lease_ms=60_000))
    lease = reading.get(at.shard, Get("a", lease=TO_LOAD | SHORT_FIRST)).lease
    assert lease is not None
    events: dict[str, Operation] = {
        "left": Release("a", lease.token, still_loading=True, permit_ms=PERMIT_MS),
        "written": Set("a", b"v"),
        "deleted": Delete("a"),
    }
    if event:
        at.do(events[event])
    for _ in range(10):
        at.do(Renew("a", lease.token, PERMIT_MS))
        at.clock.advance(PERMIT_MS - 1)
        assert admitted(at) == 0
    at.clock.advance(1)
    assert admitted(at) == 1
    assert at.set(lease_token=lease.token).stored == (event is None)
