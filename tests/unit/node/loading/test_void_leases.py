"""What was loaded before a write or an invalidation is never stored."""

from collections.abc import Callable

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule, run_state_machine_as_test

from cacheservice.node.changes import Change
from cacheservice.node.operations import Delete, GetOutcome, Increment, NotStored, Renew, Set
from cacheservice.node.shard import merging, writing
from cacheservice.node.tombstones.tombstones import RANGE_TOMBSTONE_MS, RangeKind, RangeTombstone
from cacheservice.store import Entry
from tests.effort import examples
from tests.unit.node.loading.leasing import LEASE_MS, Fixture
from tests.unit.store.sweeping import invalidate_prefix, invalidate_tag


@pytest.fixture
def at() -> Fixture:
    return Fixture()


@pytest.mark.parametrize("kind", [RangeKind.TAG, RangeKind.PREFIX])
def test_a_fill_is_refused_even_if_its_invalidation_has_been_forgotten(at: Fixture, kind: RangeKind) -> None:
    token = at.token()
    at.shard.add_range_tombstone(
        RangeTombstone(kind, "t" if kind is RangeKind.TAG else "a", at.shard.next_version())
    )
    for _ in range(2 * RANGE_TOMBSTONE_MS // LEASE_MS):
        at.clock.advance(LEASE_MS)
        at.shard.range_tombstones.expire()
        at.do(Renew("a", token))
    assert at.set(lease_token=token, tags=("t",)).reason is NotStored.LEASE_VOID
    assert at.set(lease_token=at.token(), tags=("t",)).stored


VOIDING: list[Callable[[Fixture], object]] = [
    lambda at: at.do(Delete("a")),
    lambda at: at.do(Set("a", b"newer")),
    lambda at: at.do(Increment("a")),
    lambda at: writing.apply(at.shard, Delete("a")),
    lambda at: writing.apply_plain(at.shard, [Set("a", b"newer")]),
    lambda at: merging.merge(at.shard, Change("a", at.shard.next_version(), None)),
    lambda at: merging.merge(at.shard, Change.of("a", Entry(b"newer", at.shard.next_version(), 0))),
    lambda at: at.shard.add_range_tombstone(RangeTombstone(RangeKind.TAG, "t", at.shard.next_version())),
    lambda at: at.shard.add_range_tombstone(RangeTombstone(RangeKind.PREFIX, "", at.shard.next_version())),
]


@pytest.mark.parametrize("voiding", VOIDING)
def test_a_value_loaded_before_a_write_or_an_invalidation_is_refused(
    at: Fixture, voiding: Callable[[Fixture], object]
) -> None:
    token = at.token()
    voiding(at)
    before = at.shard.change("a")
    refused = at.set(b"loaded before", lease_token=token, tags=("t",))
    assert (refused.stored, refused.reason) == (False, NotStored.LEASE_VOID)
    assert at.shard.change("a") == before


@pytest.mark.parametrize("voiding", VOIDING[-2:])
def test_after_an_invalidation_of_what_is_being_loaded_the_next_caller_loads(
    at: Fixture, voiding: Callable[[Fixture], object]
) -> None:
    token = at.token()
    voiding(at)
    at.set(b"loaded before", lease_token=token, tags=("t",))
    assert at.set(b"loaded after", lease_token=at.token(), tags=("t",)).stored


class LoadersBesideModel(RuleBasedStateMachine):
    """One key, loaders who read the origin when they are given the lease and fill later, and writers who
    change the origin and then remove, write or invalidate what is cached."""

    def __init__(self) -> None:
        super().__init__()
        self.at = Fixture()
        self.origin = 0
        self.loading: list[tuple[bytes, int]] = []
        """Token, and what was loaded."""

    @rule()
    def read(self) -> None:
        found = self.at.read()
        if found.lease is not None:  # With a hit, it is for an early refresh.
            self.loading.append((found.lease.token, self.origin))
        if found.outcome is GetOutcome.HIT:
            assert int(found.value) == self.origin

    @precondition(lambda self: self.loading)
    @rule(data=st.data())
    def fill(self, data: st.DataObject) -> None:
        token, value = self.loading.pop(data.draw(st.integers(0, len(self.loading) - 1)))
        stored = self.at.set(str(value).encode(), lease_token=token, ttl_ms=2_000, stale_ms=500, tags=("t",))
        assert not stored.stored or value == self.origin

    @precondition(lambda self: self.loading)
    @rule(error=st.sampled_from(["", "down"]))
    def fail(self, error: str) -> None:
        self.at.release(self.loading.pop()[0], error)

    @rule(how=st.sampled_from(["delete", "set", "tag", "prefix"]))
    def change(self, how: str) -> None:
        self.origin += 1
        shard = self.at.shard
        if how == "delete":
            self.at.do(Delete("a"))
        elif how == "set":
            self.at.set(str(self.origin).encode(), ttl_ms=2_000)
        else:
            kind, pattern = (RangeKind.TAG, "t") if how == "tag" else (RangeKind.PREFIX, "a")
            tombstone = RangeTombstone(kind, pattern, shard.next_version())
            shard.add_range_tombstone(tombstone)
            list(
                invalidate_prefix(shard.store, ["a"], tombstone.version)
                if how == "prefix"
                else invalidate_tag(shard.store, ["t"], tombstone.version)
            )
            if how == "tag" and shard.holds("a"):
                # A plain write, without the tag, stays.
                self.at.do(Delete("a"))

    @rule(ms=st.sampled_from([100, 600, 2_000, LEASE_MS, RANGE_TOMBSTONE_MS]))
    def wait(self, ms: int) -> None:
        self.at.clock.advance(ms)
        self.at.shard.tombstones.expire()
        self.at.shard.range_tombstones.expire()


def test_no_old_value_is_ever_filled_in() -> None:
    run_state_machine_as_test(
        LoadersBesideModel,
        settings=settings(max_examples=examples(150), stateful_step_count=30, deadline=None),
    )
