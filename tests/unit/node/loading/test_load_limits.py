"""How many loads may begin, and what callers get whose turn has not come."""

from itertools import accumulate

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.node.loading.leases import TOO_MANY_LOADS
from cacheservice.node.loading.load_limits import SLACK_MS, LoadLimit, LoadLimits
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import TO_COPY, Get, GetOutcome, GetResult, LoadFailure
from cacheservice.node.shard import reading
from cacheservice.ring import Ring, RingMember
from tests.unit.node.loading.leasing import Fixture

POLICY = NamespacePolicy(max_loads_per_second=10, early_refresh=100, lease_ms=3_000)
PAUSE_MS = (1_000 + SLACK_MS) // 10


def most_in_a_second(times: list[int]) -> int:
    return max(sum(first <= time < first + 1_000 for time in times) for first in times)


@given(st.integers(1, 200), st.lists(st.integers(0, 400), min_size=1, max_size=300))
def test_loads_never_exceed_the_rate_in_any_second(most: int, pauses: list[int]) -> None:
    limit = LoadLimit(most)
    begun = [now for now in accumulate(pauses) if not limit.wait_ms(now)]
    assert begun[0] == pauses[0]
    assert most_in_a_second(begun) <= most


@pytest.mark.parametrize("most", [0.5, 1, 7, 100, 900])
@pytest.mark.parametrize("asked_every_ms", [1, 13, SLACK_MS])
def test_nearly_all_turns_are_used(most: float, asked_every_ms: int) -> None:
    limit = LoadLimit(most)
    begun = sum(not limit.wait_ms(now) for now in range(0, 100_000, asked_every_ms))
    possible = min(100 * most, 100_000 / asked_every_ms)
    assert 0.94 * possible <= begun <= possible + 1


def test_the_time_until_the_next_turn() -> None:
    limit = LoadLimit(1)
    assert limit.wait_ms(0) == 0
    assert (limit.wait_ms(0), limit.wait_ms(400), limit.wait_ms(999)) == (1_000, 600, 1)
    assert limit.wait_ms(1_000) == 0


def test_each_node_has_its_share() -> None:
    ring = Ring([RingMember(f"n{number}") for number in range(1, 4)])
    namespaces = Namespaces(NamespacePolicy(max_loads_per_second=300), {"free": NamespacePolicy()})
    begun = 0
    for member in ring.members:
        limits = LoadLimits(namespaces, lambda policy: policy.max_loads_per_second)
        limits.ring_changed(ring, member.node_id)
        assert limits.of("free:1") is None
        limit = limits.of("other:1")
        assert limit is limits.of("without a namespace")
        assert limit is not None
        begun += sum(not limit.wait_ms(now) for now in range(1_000))
    assert 280 <= begun <= 300


def test_a_node_without_a_share_waits_until_it_has_one() -> None:
    limits = LoadLimits(
        Namespaces(NamespacePolicy(max_loads_per_second=10)), lambda policy: policy.max_loads_per_second
    )
    limit = limits.of("a")
    assert limit is not None
    limits.ring_changed(Ring([RingMember("n1")]), "n2")
    assert limit.wait_ms(5_000) > 0
    limits.ring_changed(Ring([RingMember("n2")]), "n2")
    assert limit.wait_ms(5_000) == 0


@pytest.fixture
def at() -> Fixture:
    """A shard that has just given a lease for another key."""
    made = Fixture(POLICY)
    made.token("other")
    return made


def test_the_others_wait_for_their_turn(at: Fixture) -> None:
    waiting = at.read("a")
    assert (waiting.outcome, waiting.lease, waiting.is_awaited) == (GetOutcome.MISS, None, True)
    assert waiting.load_failure == LoadFailure(TOO_MANY_LOADS, PAUSE_MS - SLACK_MS, may_wait=True)
    at.read("a")
    at.read("b")
    at.clock.advance(PAUSE_MS)
    assert at.read("b").lease is not None
    assert at.read("b").load_failure is None
    assert at.read("a").is_awaited
    assert (at.shard.loading.figures().delayed, at.shard.loading.figures().failed) == (2, 0)
    at.clock.advance(PAUSE_MS)
    assert at.read("a").lease is not None


def test_reads_of_many_keys_say_the_same(at: Fixture) -> None:
    reads = reading.get_many(at.shard, ["a", "b"], lease=True)
    assert [reads.load_failures[row].may_wait for row in (0, 1)] == [True, True]
    assert reading.get_many(at.shard, ["a", "b"]).load_failures == {}


def test_an_old_value_is_served_meanwhile(at: Fixture) -> None:
    at.set(b"old", ttl_ms=100, stale_ms=1_000, stale_if_error_ms=9_000)
    for passed_ms in (500, 2_000):
        at.clock.advance(passed_ms)
        at.token("other" + str(passed_ms))
        found = at.read()
        assert (found.outcome, found.value, found.lease) == (GetOutcome.STALE, b"old", None)


def test_a_fresh_value_is_not_refreshed_early(at: Fixture) -> None:
    at.set(b"v", ttl_ms=100, load_ms=100)
    found = at.read()
    assert (found.value, found.lease, found.load_failure) == (b"v", None, None)


def test_copies_from_elsewhere_are_not_limited(at: Fixture) -> None:
    for key in "abc":
        assert reading.get(at.shard, Get(key, lease=TO_COPY)).lease is not None
    at.clock.advance(PAUSE_MS)
    assert at.read("d").lease is not None


def test_a_slow_loader_is_still_heard_while_the_next_one_waits(at: Fixture) -> None:
    at.clock.advance(PAUSE_MS)
    token = at.token("a")
    at.clock.advance(POLICY.lease_ms)
    at.token("b")
    waiting = at.read("a")
    assert isinstance(waiting, GetResult)
    assert waiting.is_awaited
    assert at.set(b"late", lease_token=token).stored
