"""Copies of entries on their way between nodes."""

from __future__ import annotations

import logging

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.errors import InvalidArgument
from cacheservice.node.operations import Change, GroupMark
from cacheservice.server.codecs import replication
from cacheservice.server.codecs.decode import MAX_AGE_MS, MAX_VERSION, Bounds
from cacheservice.store import Entry
from cacheservice.v1 import peer_pb2
from tests.unit.store.entries import entry_with

NOW = 1_000_000
OTHER = peer_pb2.ReplicaEntry(key="a", version=1)
BOUNDS = Bounds(64, 2)
VERSIONS = st.integers(1, MAX_VERSION)
WINDOWS = st.sampled_from([0, 0, 0, 500, 5_000])
KEYS = st.text(st.characters(codec="utf-8"), min_size=1, max_size=300).filter(
    lambda key: len(key.encode()) <= 3_072
)


@st.composite
def changes(draw: st.DrawFn) -> Change:
    version = draw(VERSIONS)
    if draw(st.integers(0, 4)) == 0:
        return Change(draw(KEYS), version, None)
    entry = Entry(
        draw(st.binary(max_size=64)),
        version,
        created=NOW - draw(st.integers(0, 10_000)),
        expires=draw(st.sampled_from([0, 0, NOW - 100, NOW, NOW + 1, NOW + 60_000])),
        stale_ms=draw(WINDOWS),
        load_ms=draw(WINDOWS),
        tags=draw(st.sampled_from([(), (), ("a", "b")])),
        stale_if_error_ms=draw(WINDOWS),
        absent=draw(st.integers(0, 9)) == 0,
    )
    return Change.of(draw(KEYS), entry)


def expected(change: Change, later_ms: int) -> Change:
    """What arrives so much later, on a clock that shows the same: durations count from receipt."""
    entry = change.entry
    if entry is None or not entry.expires or entry.expires > NOW:
        shift = later_ms
    else:
        # It is stale already; what is left of its windows counts from now.
        past = NOW - entry.expires
        stale_ms, kept_ms = max(0, entry.stale_ms - past), max(0, entry.stale_if_error_ms - past)
        entry = entry_with(entry, expires=NOW, stale_ms=stale_ms, stale_if_error_ms=kept_ms)
        shift = later_ms
    if entry is not None:
        expires = entry.expires + shift if entry.expires else 0
        entry = entry_with(entry, created=entry.created + shift, expires=expires)
    return change if entry is None else Change.of(change.key, entry)


def sent(some: list[Change]) -> peer_pb2.Copies:
    message = peer_pb2.Copies()
    replication.fill(message, some, NOW)
    return peer_pb2.Copies.FromString(message.SerializeToString())


@given(st.lists(changes(), max_size=20), st.integers(0, 1_000))
def test_what_is_sent_arrives_in_its_order(some: list[Change], later_ms: int) -> None:
    message = sent(some)
    assert replication.size_of(message) == len(some)
    arrived = replication.from_proto(message, NOW + later_ms, BOUNDS)
    assert arrived == [expected(change, later_ms) for change in some]


@given(changes(), st.binary(max_size=9), st.integers(0, 1_000), st.sampled_from([BOUNDS, Bounds(3, 2)]))
def test_a_flat_copy_arrives_as_in_a_batch(
    change: Change, completions: bytes, later_ms: int, bounds: Bounds
) -> None:
    change.completions = completions
    request = replication.to_flat(change, NOW)
    assert request is not None
    alone = replication.from_flat(request, NOW + later_ms, bounds)
    assert [alone] == replication.from_proto(sent([change]), NOW + later_ms, bounds)
    assert alone is None or alone.completions == completions


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("key", ""),
        ("version", 0),
        ("version", MAX_VERSION + 1),
        ("ttl_ms", MAX_AGE_MS + 1),
        ("age_ms", MAX_AGE_MS + 1),
    ],
)
def test_a_flat_copy_beyond_a_limit_is_rejected(field: str, value: object) -> None:
    request = replication.to_flat(plain(1), NOW)
    assert request is not None
    setattr(request, field, value)
    assert replication.from_flat(request, NOW, BOUNDS) is None


def test_a_change_with_parts_that_a_flat_copy_lacks_has_none() -> None:
    for part in (
        Change("k", 1, None, replaces=True),
        Change("k", 1, None, group=GroupMark(1, 1)),
    ):
        assert replication.to_flat(part, NOW) is None


def plain(number: int, value: bytes = b"v") -> Change:
    return Change.of(f"k{number}", Entry(value, number, NOW))


def test_a_group_arrives_or_is_rejected_as_a_whole() -> None:
    good, bad = GroupMark(3, 2), GroupMark(5, 2)
    some = [plain(1), plain(2).marked(good), Change("k3", 3, None, group=good)]
    message = sent([*some, plain(4).marked(bad), plain(5, bytes(65)).marked(bad)])
    arrived = replication.from_proto(message, NOW, BOUNDS)
    assert arrived == [*some, None, None]
    alone, first, second = (each.group for each in arrived if each)
    assert first is not None
    assert (alone, second, first.version, first.confirmed_below) == (None, first, 3, 2)


def test_plain_entries_are_columns_without_what_all_lack() -> None:
    message = sent([plain(1), plain(2)])
    assert (list(message.keys), list(message.versions), len(message.others)) == (["k1", "k2"], [1, 2], 0)
    assert (len(message.ttl_ms), len(message.age_ms)) == (0, 0)


@pytest.mark.parametrize(
    "column",
    [{"versions": [0, 5]}, {"versions": [MAX_VERSION + 1, 5]}, {"values": [b"v" * 65, b"v"]}]
    + [{"keys": [key, "k5"]} for key in ("", "k" * 3_073, "\u20ac" * 1_200)]
    + [{field: [MAX_AGE_MS + 1, 0]} for field in ("ttl_ms", "age_ms")],
)
def test_a_copy_out_of_bounds_is_left_out_and_the_others_are_taken(
    column: dict[str, list[object]], caplog: pytest.LogCaptureFixture
) -> None:
    columns: dict[str, object] = {"keys": ["k1", "k5"], "versions": [1, 5], "values": [b"v", b"v"], **column}
    other = peer_pb2.ReplicaEntry(key="", version=1)
    message = peer_pb2.Copies(**columns, others=[other], other_positions=[1])  # type: ignore[arg-type]
    with caplog.at_level(logging.WARNING):
        arrived = replication.from_proto(message, NOW, BOUNDS)
    assert arrived == [None, None, plain(5)]
    assert caplog.text.count("rejected a replicated entry") == 2


@pytest.mark.parametrize(
    ("message", "field"),
    [
        (peer_pb2.Copies(keys=["a"], values=[b"v"]), "copies.versions"),
        (peer_pb2.Copies(keys=["a"], versions=[1]), "copies.values"),
        (peer_pb2.Copies(keys=["a"], versions=[1], values=[b"v"], ttl_ms=[1, 2]), "copies.ttl_ms"),
        (peer_pb2.Copies(groups=[peer_pb2.CopyGroup(end=1)]), "copies.groups"),
        (peer_pb2.Copies(versions=[1]), "copies.versions"),
        (peer_pb2.Copies(others=[OTHER]), "copies.other_positions"),
        (peer_pb2.Copies(others=[OTHER], other_positions=[1]), "copies.other_positions"),
        (peer_pb2.Copies(others=[OTHER, OTHER], other_positions=[1, 1]), "copies.other_positions"),
    ],
)
def test_columns_that_do_not_fit_together_are_refused(message: peer_pb2.Copies, field: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        replication.from_proto(message, NOW, BOUNDS)
    assert caught.value.metadata["field"] == field
