"""Fills whose reads are older than their lease, and deletions that remove only loaded values."""

from random import Random

import pytest

from cacheservice.key_filters import Field, with_shapes
from cacheservice.node.loading.recent_loads import KEPT_MS
from cacheservice.node.namespaces import NamespacePolicy
from cacheservice.node.operations import (
    BLANK_TICKET,
    JOINS_QUERY,
    TO_LOAD,
    WATCHES,
    AwaitedLoad,
    Delete,
    DeleteOutcome,
    Get,
    GetOutcome,
    Increment,
    Set,
)
from cacheservice.node.shard import reading
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone
from cacheservice.server.codecs import collections as codec
from cacheservice.v1.collections_pb2 import COLLECTION_OUTCOME_LEASE_VOID, SetAddRequest, SetRemoveRequest
from cacheservice.wire.ages import MAX_AGE_MS, with_age
from tests.unit.node.loading.leasing import Fixture

KEY = "shop:1"


@pytest.fixture
def at():
    fixture = Fixture()
    fixture.clock.advance(60_000)
    return fixture


def fill(at, age_ms, key=KEY, token=None, **fields):
    write = Set(key, b"7", **{"tags": ("t",), "lease_token": token or at.token(key)} | fields)
    write.age_ms = age_ms
    return at.do(write).stored


def invalidate(at, kind, pattern):
    at.shard.add_range_tombstone(RangeTombstone(kind, pattern, at.shard.next_version()))


def take_over(at):
    def term(is_primary):
        flags = {"is_first": False, "is_unbroken": True, "may_have_split": False, "has_other_members": True}
        at.shard.loading.term_began(is_primary, is_primary, is_primary, **flags)

    term(lambda _: False)
    term(lambda _: True)


def is_cached(at, key=KEY):
    return reading.get(at.shard, Get(key)).outcome is GetOutcome.HIT


CHANGES = {
    "deletion": lambda at: at.do(Delete(KEY)),
    "write that expires": lambda at: at.do(Set(KEY, b"new", ttl_ms=1)),
    "edit of a missing collection": lambda at: at.do(codec.decode(SetRemoveRequest(key=KEY, members=["a"]))),
    "tag": lambda at: invalidate(at, RangeKind.TAG, "t"),
    "prefix": lambda at: invalidate(at, RangeKind.PREFIX, "sho"),
    "flush of database 0": lambda at: invalidate(at, RangeKind.DATABASE_0, ""),
    "listing by prefix": lambda at: at.shard.loading.listed_for_deletion("shop:", ()),
    "listing by tag": lambda at: at.shard.loading.listed_for_deletion("", ["t"]),
    "takeover": take_over,
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize(("age_ms", "is_stored"), [(99, True), (100, False)])
def test_a_fill_is_stored_only_if_it_was_read_after_the_last_change(at, change, age_ms, is_stored):
    change(at)
    at.clock.advance(100)
    token = at.token(KEY)
    at.clock.advance(500)  # A slow load or a late request does not make its reads look newer.
    assert fill(at, age_ms, token=token) == is_stored == is_cached(at)


def test_changes_of_other_keys_tags_and_prefixes_refuse_no_fill(at):
    at.do(Delete("shop:2"))
    invalidate(at, RangeKind.TAG, "u")
    invalidate(at, RangeKind.PREFIX, "shop:2")
    invalidate(at, RangeKind.PREFIX, with_shapes("", [(Field(("segment",), (), "@t=acme"),)]))
    assert fill(at, 1_000)


@pytest.mark.parametrize("age_ms", [60_000, MAX_AGE_MS])
def test_a_node_knows_nothing_of_the_time_before_its_start(at, age_ms):
    assert not fill(at, age_ms)


def test_a_fill_with_an_age_is_no_change(at):
    assert fill(at, 1_000, ttl_ms=1)
    at.clock.advance(10)
    assert fill(at, 1_000)


@pytest.mark.parametrize(("age_ms", "awaited"), [(50, AwaitedLoad.VALUE), (200, AwaitedLoad.NOT_CACHEABLE)])
def test_waiting_callers_get_a_void_value_only_if_it_was_current_at_its_grant(at, age_ms, awaited):
    at.do(Delete(KEY))
    first, ticket = at.token(KEY), at.read(KEY).ticket
    at.shard.loading._leases.release(KEY, first)
    at.clock.advance(100)
    token = at.token(KEY)
    at.do(Delete(KEY))
    assert not fill(at, age_ms, token=token)
    assert at.read(KEY, ticket).awaited_load is awaited


def test_a_row_that_was_read_in_a_settle_window_is_not_stored_after_it():
    at = Fixture(NamespacePolicy(settle_ms=1_000))
    at.clock.advance(60_000)
    at.do(Delete(KEY))
    at.clock.advance(1_500)
    assert not fill(at, 600)
    assert fill(at, 400)


@pytest.mark.parametrize(("age_ms", "is_void"), [(99, False), (100, True)])
def test_a_collection_has_an_age_too(at, age_ms, is_void):
    at.do(Delete(KEY))
    at.clock.advance(100)
    request = SetAddRequest(key=KEY, members=["a"], options={"lease_token": with_age(at.token(KEY), age_ms)})
    assert (at.do(codec.decode(request)).outcome == COLLECTION_OUTCOME_LEASE_VOID) == is_void


@pytest.mark.parametrize("seed", range(5))
def test_no_fill_is_stored_that_a_list_of_all_changes_refuses(at, seed):
    random, changed, stored = Random(seed), {}, 0
    for _ in range(1_000):
        at.clock.advance(random.randrange(3))
        key, tag, now = f"shop:{random.randrange(100)}", f"t{random.randrange(100)}", at.clock.now_ms()
        match random.randrange(5):
            case 0:
                at.do(Delete(key))
                changed[key] = now
            case 1:
                invalidate(at, RangeKind.TAG, tag)
                changed[tag] = now
            case 2 if len(key) > 6:
                invalidate(at, RangeKind.PREFIX, key)
                changed[key] = now
            case _:
                age_ms = random.randrange(1, 500)
                is_current = max(changed.get(key, 0), changed.get(tag, 0)) < now - age_ms
                is_stored = fill(at, age_ms, key, tags=(tag,))
                assert is_current or not is_stored
                stored += is_stored
                at.shard.drop(key)
    assert stored > 100


def test_a_commit_stores_its_value_beside_a_running_load(at):
    running = at.token(KEY)
    watch = reading.get(at.shard, Get(KEY, lease=TO_LOAD | WATCHES | JOINS_QUERY, ticket=BLANK_TICKET)).lease
    assert at.read(KEY).is_awaited
    assert fill(at, 50, token=watch.token)
    assert not fill(at, 0, token=running)


def repeat(at, within_ms=1_000):
    deletion = Delete(KEY, 1)
    deletion.loaded_within_ms = within_ms
    return at.do(deletion).outcome


def test_a_repeated_deletion_removes_a_value_that_was_loaded_within_its_time(at):
    assert fill(at, 0)
    at.clock.advance(500)
    assert (repeat(at, 499), is_cached(at)) == (DeleteOutcome.CONFLICT, True)
    assert (repeat(at, 500), is_cached(at)) == (DeleteOutcome.DELETED, False)


WRITES = {
    "session": lambda at: at.do(Set(KEY, b"id", tags=("t",))),
    "lock": lambda at: at.do(Set(KEY, b"holder", 9_000, if_absent=True, exact_ttl=True, lock=1)),
    "loaded counter": lambda at: (fill(at, 0), at.do(Increment(KEY))),
    "collection": lambda at: at.do(codec.decode(SetAddRequest(key=KEY, members=["a"]))),
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_a_repeated_deletion_spares_what_no_loader_has_stored(at, write):
    write(at)
    assert (repeat(at), at.shard.holds(KEY)) == (DeleteOutcome.CONFLICT, True)


@pytest.mark.parametrize("outdate", [repeat, CHANGES["listing by tag"]])
def test_a_repeat_voids_a_running_load_and_no_later_one(at, outdate):
    token = at.token(KEY)
    outdate(at)
    assert not fill(at, 0, token=token)
    assert fill(at, 0)


def test_recent_loads_are_known_until_some_are_dropped_or_a_term_begins(at):
    assert fill(at, 0, "shop:old")
    at.clock.advance(5_000)
    assert fill(at, 0)
    at.do(Set("shop:session", b"new"))
    loading = at.shard.loading
    assert (loading.loaded_within(4_000), loading.loaded_within(6_000)) == ([KEY], ["shop:old", KEY])
    at.clock.advance(KEPT_MS - 1_000)
    while loading.maintain():
        pass
    assert (loading.loaded_within(KEPT_MS), loading.loaded_within(KEPT_MS + 4_000)) == ([KEY], None)
    take_over(at)
    assert loading.loaded_within(1) is None


def test_recent_loads_are_bounded(at):
    for number in range(2_000):
        at.clock.advance(1)
        assert fill(at, 0, f"shop:{number:03000}")
    assert at.shard.loading.loaded_within(2_000) is None
    assert len(at.shard.loading.loaded_within(9)) == 10
