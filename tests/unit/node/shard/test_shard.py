from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.clock import LOGICAL_BITS, MAX_AHEAD_MS, MAX_FOLLOWED_MS
from cacheservice.errors import CounterOverflow, EntryTooLarge, NotACounter
from cacheservice.node.changes import Change
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import (
    Delete,
    DeleteOutcome,
    DeleteResult,
    Get,
    GetOutcome,
    Increment,
    IncrementResult,
    NotStored,
    Set,
    SetResult,
    Touch,
    TouchResult,
)
from cacheservice.node.shard import merging, reading, writing
from cacheservice.node.tombstones.tombstones import TOMBSTONE_MS, RangeKind, RangeTombstone
from cacheservice.node.tombstones.version_table import EXPIRATIONS_PER_STEP, ROW_BYTES
from cacheservice.store import Entry, Packed, unpack
from tests.unit.node.shard.plain import Fixture
from tests.unit.store.entries import entry_with


@pytest.fixture
def at() -> Fixture:
    return Fixture()


def test_a_get_returns_the_value_with_its_metadata(at: Fixture) -> None:
    version = at.set("a", b"value", ttl_ms=5_000).version
    at.clock.advance(1_500)
    found = reading.get(at.shard, Get("a"))
    assert (found.outcome, found.value, found.version) == (GetOutcome.HIT, b"value", version)
    assert (found.ttl_ms, found.age_ms, found.served_by) == (3_500, 1_500, "n1")


def test_no_ttl_means_no_expiry(at: Fixture) -> None:
    at.set("a")
    at.clock.advance(10**12)
    found = reading.get(at.shard, Get("a"))
    assert (found.outcome, found.ttl_ms) == (GetOutcome.HIT, 0)


def test_an_entry_expires_then_is_stale_then_gone(at: Fixture) -> None:
    at.set("a", b"v", ttl_ms=1_000, stale_ms=500)
    seen = []
    for _ in range(4):
        seen.append(reading.get(at.shard, Get("a")).outcome)
        at.clock.advance(499)
    at.clock.advance(4)
    assert seen == [GetOutcome.HIT, GetOutcome.HIT, GetOutcome.HIT, GetOutcome.STALE]
    assert reading.get(at.shard, Get("a")).outcome is GetOutcome.MISS


def test_a_known_version_is_not_sent_again(at: Fixture) -> None:
    version = at.set("a", b"value").version
    assert reading.get(at.shard, Get("a", known_version=version)).value == b""
    assert reading.get(at.shard, Get("a", known_version=version - 1)).value == b"value"


def test_a_conditional_set_stores_only_if_its_condition_holds(at: Fixture) -> None:
    assert at.set("a", if_present=True) == SetResult(False, 0, reason=NotStored.CONDITION)
    first = at.set("a", b"1", if_absent=True)
    assert first.stored
    assert not at.set("a", b"2", if_absent=True).stored
    assert at.set("a", b"3", if_version=first.version - 1).version == first.version
    second = at.set("a", b"4", if_version=first.version)
    assert second.stored
    assert second.version > first.version
    assert at.set("a", b"5", if_present=True).stored
    assert at.value("a") == b"5"
    assert at.set("missing", if_version=7) == SetResult(False, 0, reason=NotStored.CONDITION)


def test_an_expired_entry_is_absent_to_conditions(at: Fixture) -> None:
    at.set("a", ttl_ms=10)
    at.clock.advance(10)
    assert at.set("a", if_absent=True).stored


def test_a_condition_that_fails_gives_replicas_nothing(at: Fixture) -> None:
    assert writing.apply(at.shard, Set("a", b"", if_present=True))[1] is None
    assert writing.apply(at.shard, Get("a"))[1] is None
    assert writing.apply(at.shard, Touch("a", 5))[1] is None


def test_a_negative_entry_is_deleted_by_its_version(at: Fixture) -> None:
    stored = at.do(Set("a", b"", ttl_ms=1_000, absent=True))
    assert isinstance(stored, SetResult)
    assert at.do(Delete("a", if_version=stored.version + 1)) == DeleteResult(DeleteOutcome.NOT_FOUND, 0)
    deleted = at.do(Delete("a", if_version=stored.version))
    assert isinstance(deleted, DeleteResult)
    assert deleted.outcome is DeleteOutcome.DELETED
    assert at.shard.store.peek("a", at.clock.now_ms()) is None


def test_delete_checks_the_version_and_removes_the_entry(at: Fixture) -> None:
    stored = at.set("a")
    conflict = at.do(Delete("a", if_version=stored.version + 1))
    assert conflict == DeleteResult(DeleteOutcome.CONFLICT, stored.version)
    deleted = at.do(Delete("a", if_version=stored.version))
    assert isinstance(deleted, DeleteResult)
    assert deleted.outcome is DeleteOutcome.DELETED
    assert deleted.version > stored.version
    assert at.value("a") is None
    again = at.do(Delete("a"))
    assert isinstance(again, DeleteResult)
    assert again.outcome is DeleteOutcome.NOT_FOUND
    assert at.do(Delete("a", if_version=5)) == DeleteResult(DeleteOutcome.NOT_FOUND, 0)


def test_touch_moves_expiry_and_keeps_the_rest(at: Fixture) -> None:
    before = at.set("a", b"v", ttl_ms=1_000, tags=("t",))
    at.clock.advance(900)
    touched = at.do(Touch("a", 1_000))
    assert isinstance(touched, TouchResult)
    assert touched.version > before.version
    at.clock.advance(900)
    found = reading.get(at.shard, Get("a"))
    assert (found.value, found.ttl_ms, found.age_ms) == (b"v", 100, 1_800)
    entry = at.shard.store.peek("a", at.clock.now_ms())
    assert entry is not None
    assert unpack(Packed(entry)).tags == ("t",)
    assert at.do(Touch("missing", 5)) == TouchResult(False)


def test_increment_counts_from_the_initial_value_and_keeps_the_first_ttl(at: Fixture) -> None:
    assert counted(at, Increment("c", 5)) == 5
    assert counted(at, Increment("c", -7)) == -2
    assert at.value("c") == b"-2"
    assert counted(at, Increment("d", 1, initial=10, ttl_ms=1_000)) == 11
    at.clock.advance(600)
    assert counted(at, Increment("d", 1, ttl_ms=9_000)) == 12
    assert reading.get(at.shard, Get("d")).ttl_ms == 400
    at.clock.advance(400)
    assert counted(at, Increment("d")) == 1


def counted(at: Fixture, operation: Increment) -> int:
    result = at.do(operation)
    assert isinstance(result, IncrementResult)
    return result.value


@pytest.mark.parametrize(
    "value", [b"", b"x", b"1.5", b" 1", b"+1", b"1_0", b"9" * 19, b"-9999999999999999999"]
)
def test_an_increment_leaves_a_value_that_is_no_counter_unchanged(at: Fixture, value: bytes) -> None:
    version = at.set("c", value).version
    with pytest.raises(NotACounter):
        at.do(Increment("c"))
    found = reading.get(at.shard, Get("c"))
    assert (found.value, found.version) == (value, version)


@pytest.mark.parametrize(("start", "delta"), [(2**63 - 1, 1), (-(2**63), -1)])
def test_overflow_changes_nothing(at: Fixture, start: int, delta: int) -> None:
    at.set("c", str(start).encode())
    with pytest.raises(CounterOverflow):
        at.do(Increment("c", delta))
    assert at.value("c") == str(start).encode()


def test_versions_grow_over_deletion_and_wall_clock_jumps(at: Fixture) -> None:
    versions = []
    for _ in range(5):
        versions.append(at.set("a").version)
        deleted = at.do(Delete("a"))
        assert isinstance(deleted, DeleteResult)
        versions.append(deleted.version)
        at.clock.jump_wall(-100_000)
    assert versions == sorted(set(versions))


def test_ttl_policy_of_the_namespace() -> None:
    policies = Namespaces(
        NamespacePolicy(max_ttl_ms=9_000),
        {"user": NamespacePolicy(default_ttl_ms=1_000, max_ttl_ms=5_000), "free": NamespacePolicy()},
    )
    at = Fixture(namespaces=policies)
    for key, asked, expected in [
        ("user:1", 0, 1_000),
        ("user:2", 4_000, 4_000),
        ("user:3", 6_000, 5_000),
        ("other", 0, 9_000),
        ("users:1", 10_000, 9_000),
        ("free:1", 0, 0),
        ("free", 0, 9_000),
    ]:
        at.set(key, ttl_ms=asked)
        assert reading.get(at.shard, Get(key)).ttl_ms == expected, key


def test_jitter_spreads_times_to_live_below_what_was_asked() -> None:
    at = Fixture(namespaces=Namespaces(NamespacePolicy(max_ttl_ms=50_000, ttl_jitter=0.2)))
    lives = []
    for number in range(1_000):
        at.set(f"k{number}", ttl_ms=60_000)
        lives.append(reading.get(at.shard, Get(f"k{number}")).ttl_ms)
    assert 40_000 <= min(lives) < 41_000
    assert 49_000 < max(lives) <= 50_000
    assert len(set(lives)) > 900
    at.set("for ever", ttl_ms=0)
    assert reading.get(at.shard, Get("for ever")).ttl_ms > 0


def test_an_entry_has_a_time_to_live_whatever_the_jitter() -> None:
    policy = NamespacePolicy(ttl_jitter=0.9)
    assert policy.ttl_ms(1, draw=0.999) == 1
    assert policy.ttl_ms(0, draw=0.5) == 0


def test_an_oversized_entry_is_refused_and_changes_nothing() -> None:
    at = Fixture(max_bytes=1_000)
    at.set("a", b"old")
    with pytest.raises(EntryTooLarge):
        at.set("a", bytes(1_000))
    assert at.value("a") == b"old"


CHANGES = st.lists(
    st.builds(
        lambda version, value, removed: (
            Change("a", version, None) if removed else Change.of("a", Entry(value, version, 0))
        ),
        st.integers(1, 3),
        st.binary(max_size=1),
        st.booleans(),
    ),
    max_size=4,
)


@given(CHANGES)
def test_replicas_agree_whatever_the_order_in_which_changes_come(changes: list[Change]) -> None:
    outcomes = set()
    for order in permutations(changes):
        at = Fixture()
        for change in order:
            merging.merge(at.shard, change)
            merging.merge(at.shard, change)
        entry = at.shard.store.peek("a", at.clock.now_ms())
        outcomes.add(entry)
    assert len(outcomes) == 1


def test_a_late_copy_does_not_bring_back_what_was_deleted(at: Fixture) -> None:
    _, change = writing.apply(at.shard, Set("a", b"v"))
    at.do(Delete("a"))
    assert change is not None
    assert merging.merge(at.shard, change) > change.version
    assert at.value("a") is None
    assert len(at.shard.tombstones) == 1
    at.clock.advance(TOMBSTONE_MS)
    at.shard.tombstones.expire()
    assert len(at.shard.tombstones) == 0


def test_a_newer_write_outdoes_a_tombstone(at: Fixture) -> None:
    deleted = at.do(Delete("a"))
    assert isinstance(deleted, DeleteResult)
    merging.merge(at.shard, Change.of("a", Entry(b"new", deleted.version + 1, 0)))
    assert at.value("a") == b"new"
    assert len(at.shard.tombstones) == 0


def test_writes_here_outdo_what_was_merged(at: Fixture) -> None:
    ahead = at.set("b").version + (10**9 << 16)
    merging.merge(at.shard, Change.of("a", Entry(b"from a broken clock", ahead, 0)))
    assert at.set("a", b"mine").version == ahead + 1
    assert at.value("a") == b"mine"


def test_a_copy_that_does_not_fit_takes_the_older_one_with_it() -> None:
    at = Fixture(max_bytes=1_000)
    version = at.set("a", b"old").version
    assert merging.merge(at.shard, Change.of("a", Entry(bytes(1_000), version + 1, 0))) == 0
    assert at.value("a") is None


def test_tombstones_are_bounded(at: Fixture) -> None:
    most = (at.shard.memory.table_limit - at.shard.memory.tables) // (ROW_BYTES + 1_000)
    for number in range(most + 10):
        merging.merge(at.shard, Change(f"{number:1000}", 1, None))
    kept = len(at.shard.tombstones)
    assert most - 4 <= kept <= most  # Tables evict 4 KiB at a time.
    assert sorted(map(int, at.shard.tombstones.keys())) == list(range(most + 10 - kept, most + 10))


def test_no_request_drops_expired_tombstones(at: Fixture) -> None:
    shard, names = at.shard, [str(number) for number in range(2 * EXPIRATIONS_PER_STEP)]
    for name in names:
        at.do(Delete(name))
        shard.add_range_tombstone(RangeTombstone(RangeKind.TAG, name, shard.next_version()))
    at.clock.advance(TOMBSTONE_MS)
    at.do(Delete("a"))
    shard.add_range_tombstone(RangeTombstone(RangeKind.TAG, "a", shard.next_version()))
    merging.merge(shard, Change.of("b", Entry(b"v", shard.next_version(), 0)))
    for table in (shard.tombstones, shard.range_tombstones):
        assert len(table) == len(names) + 1
        assert (table.expire(), len(table)) == (True, EXPIRATIONS_PER_STEP + 1)
        assert (table.expire(), len(table)) == (False, 1)


def test_an_entry_of_other_owners_is_dropped_without_a_tombstone(at: Fixture) -> None:
    at.set("a")
    assert at.shard.drop("a")
    assert not at.shard.drop("a")
    assert (at.shard.version("a"), at.shard.tombstones.keys()) == (0, [])


def test_a_handoff_is_accepted_if_there_is_room_or_it_may_evict() -> None:
    at = Fixture(max_bytes=10_000)
    at.set("a", bytes(8_000))
    entry = Entry(bytes(5_000), 9, 0)
    assert merging.accept_handoff(at.shard, Change.of("b", entry), if_room=True) == 0
    assert (at.value("a"), at.value("b")) == (bytes(8_000), None)
    assert merging.accept_handoff(at.shard, Change.of("b", Entry(b"small", 9, 0)), if_room=True) == 9
    later = at.shard.next_version()
    assert merging.accept_handoff(at.shard, Change("a", later, None), if_room=True) == later
    at.set("c", bytes(8_000))
    assert merging.accept_handoff(at.shard, Change.of("d", entry), if_room=False) == 9
    assert (at.value("c"), at.value("d")) == (None, bytes(5_000))


@pytest.mark.parametrize(("lead", "left"), [(1, None), (0, b"held"), (-1, b"held")])
def test_a_declined_copy_leaves_no_older_version(lead: int, left: bytes | None) -> None:
    at = Fixture(max_bytes=10_000)
    at.set("a", bytes(8_000))
    at.set("b", b"held")
    copy = Change.of("b", Entry(bytes(5_000), at.shard.version("b") + lead, 0))
    assert merging.accept_handoff(at.shard, copy, if_room=True) == 0
    assert (at.value("a"), at.value("b")) == (bytes(8_000), left)


def test_a_change_under_a_range_tombstone_is_refused_and_removes_older_entries(at: Fixture) -> None:
    old = at.set("user:1").version
    assert at.shard.add_range_tombstone(RangeTombstone(RangeKind.TAG, "t", old + 10))
    assert not at.shard.add_range_tombstone(RangeTombstone(RangeKind.TAG, "t", old + 10))
    tagged = Entry(b"w", old + 5, 0, tags=("t",))
    assert merging.merge(at.shard, Change.of("user:1", tagged)) == 0
    assert at.value("user:1") is None
    assert merging.merge(at.shard, Change.of("user:1", entry_with(tagged, version=old + 10))) == 0
    assert merging.merge(at.shard, Change.of("user:1", entry_with(tagged, version=old + 11))) == old + 11


def test_writes_here_are_above_all_range_tombstones(at: Fixture) -> None:
    ahead = at.clock.wall_ms() + 10 * MAX_AHEAD_MS << LOGICAL_BITS
    at.shard.add_range_tombstone(RangeTombstone(RangeKind.PREFIX, "user:", ahead))
    assert at.set("user:1").version > ahead
    at.shard.add_range_tombstone(RangeTombstone(RangeKind.TAG, "t", ahead + 5))
    assert at.set("other", tags=("t",)).version > ahead + 5
    assert at.shard.too_far_ahead == 2


def test_a_change_from_a_clock_far_ahead_is_refused(at: Fixture) -> None:
    beyond = at.clock.wall_ms() + 2 * MAX_FOLLOWED_MS << LOGICAL_BITS
    assert merging.merge(at.shard, Change.of("a", Entry(b"v", beyond, 0))) == 0
    assert not at.shard.add_range_tombstone(RangeTombstone(RangeKind.PREFIX, "", beyond))
    assert at.value("a") is None
    assert at.set("a").version < beyond


@pytest.mark.parametrize(("versions", "held"), [((1, 2), [1, 2]), ((2, 1), [2, 2])])
def test_a_key_that_comes_twice_in_a_batch_is_merged_in_order(
    at: Fixture, versions: tuple[int, int], held: list[int]
) -> None:
    removal, write = versions
    changes = [Change("a", removal, None), Change.of("a", Entry(b"v", write, 0))]
    assert merging.merge_many(at.shard, changes, cold=True) == held
    assert at.shard.holds("a") == (write > removal)


def test_only_new_keys_are_merged_as_the_coldest(at: Fixture) -> None:
    at.set("other")
    later = at.set("used").version + 1
    merging.merge_many(
        at.shard, [Change.of(key, Entry(b"v", later, 0)) for key in ("new", "used")], cold=True
    )
    [(_, hottest)] = at.shard.store.walk()
    assert [key for key, _ in hottest] == ["used", "other", "new"]
