"""Copies of entries on their way between nodes."""

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.errors import InvalidArgument
from cacheservice.limits import MAX_BATCH
from cacheservice.node.batches.entry_block import EntryBlock, keys_and_versions
from cacheservice.node.changes import UNRESOLVED, Change, GroupMark
from cacheservice.node.collections.edit import Patch
from cacheservice.node.collections.encoding import LIST
from cacheservice.node.collections.large import Large, with_deltas
from cacheservice.node.collections.stored import NO_IDS
from cacheservice.node.collections.tree import encode_row
from cacheservice.peer.v1 import peer_pb2
from cacheservice.server.codecs import replication
from cacheservice.server.codecs.decode import MAX_VERSION, Bounds
from cacheservice.store import Entry, Packed, pack, unpack
from cacheservice.store.entry import FLAGS, LAYOUT, MAX_DURATION_MS
from tests.unit.server.codecs.copies import copies_of
from tests.unit.store.entries import entry_with

NOW = 1_000_000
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
    """What arrives on a clock that is so far ahead."""
    entry = change.entry
    if entry is None:
        return change
    expires = entry.expires + later_ms if entry.expires else 0
    return Change.of(change.key, entry_with(entry, created=entry.created + later_ms, expires=expires))


def plain(number: int, value: bytes = b"v") -> Change:
    return Change.of(f"k{number}", Entry(value, number, NOW))


def block_of(*some: Change) -> bytes:
    return copies_of(some, NOW).block


@given(st.lists(changes(), max_size=20), st.integers(-1_000, 1_000))
def test_changes_arrive_in_order_and_on_the_clock_of_the_receiver(some: list[Change], later_ms: int) -> None:
    arrived = replication.from_block(block_of(*some), NOW + later_ms, BOUNDS)
    assert arrived == [expected(change, later_ms) for change in some]


@given(st.lists(changes(), max_size=5), st.integers(-1_000, 1_000))
def test_whole_entries_travel_in_columns_with_the_same_bytes(some: list[Change], later_ms: int) -> None:
    entries, message = [each.packed for each in some if each.packed], peer_pb2.Copies()
    arrived = replication.entries_in(copies_of(some, NOW), NOW + later_ms, BOUNDS)
    assert (arrived is None) == (len(entries) < len(some))
    if arrived is not None:
        assert list(arrived) == [expected(change, later_ms) for change in some]
        replication.fill_entries(message, EntryBlock(*keys_and_versions(some), entries), NOW)
        assert message.block == block_of(*some)


def test_an_expiry_before_the_origin_of_the_clock_does_not_become_never() -> None:
    [change] = replication.from_block(block_of(Change.of("k", Entry(b"", 1, 0, NOW - 50, 99))), 50, BOUNDS)
    assert change is not None
    assert change.entry is not None
    assert not change.entry.is_fresh(50)


def test_a_group_arrives_or_is_rejected_as_a_whole() -> None:
    good, bad = GroupMark(3, 2), GroupMark(5, 2)
    some = [plain(1), plain(2).marked(good), Change("k3", 3, None, group=good)]
    block = block_of(*some, plain(4).marked(bad), plain(5, bytes(65)).marked(bad))
    arrived = replication.from_block(block, NOW, BOUNDS)
    assert arrived == [*some, None, None]
    assert replication.rejected(block, arrived) == {3: ("k4", 4), 4: ("k5", 5)}
    alone, first, second = (each.group for each in arrived if each)
    assert first is not None
    assert (alone, second, first.version, first.confirmed_below) == (None, first, 3, 2)


TAGGED = pack(Entry(b"", 2, NOW, tags=("tag",)))


@pytest.mark.parametrize(
    "invalid",
    [
        plain(0),
        plain(MAX_VERSION + 1),
        plain(1, bytes(65)),
        Change("", 2, TAGGED),
        *[Change(key, 1, None) for key in ("", "k" * 3_073, "\u20ac" * 1_200)],
        Change.of("k", Entry(b"", 1, NOW - MAX_DURATION_MS - 1)),
        Change.of("k", Entry(b"", 1, NOW, NOW + MAX_DURATION_MS + 1)),
        Change.of("k", Entry(b"", 1, NOW, stale_ms=MAX_DURATION_MS + 1)),
        Change.of("k", Entry(b"", 1, NOW, source_version=1)),
        Change.of("k", Entry(b"", 1, NOW, tags=("a", ""))),
        *[Change("k", 2, Packed(TAGGED[:size])) for size in (1, FLAGS, FLAGS + 1, -1)],
        *[Change("k", 2, Packed(TAGGED[:FLAGS] + bytes([n]) + TAGGED[FLAGS + 1 :])) for n in (2, 9, 33, 129)],
    ],
)
def test_an_invalid_copy_is_rejected_alone(invalid: Change, caplog: pytest.LogCaptureFixture) -> None:
    assert replication.from_block(block_of(invalid, plain(5)), NOW, BOUNDS) == [None, plain(5)]
    assert replication.entries_in(copies_of([invalid, plain(5)], NOW), NOW, BOUNDS) is None
    assert caplog.text.count("rejected a replicated entry") == 1


def test_a_malformed_block_is_refused() -> None:
    whole = block_of(plain(1), Change("k", 1, None))
    for block in (
        bytes([LAYOUT + 1]) + whole[1:],
        whole + b"\0",
        *[whole[:size] for size in range(len(whole))],
        block_of(Change("k", 1, None, kind=UNRESOLVED)),
        block_of(Change("k", 2, TAGGED, Patch(1, [], []))),
        block_of(Change("k", 2, TAGGED, Patch(1, [(0, -1)], [b""]))),
        block_of(*[plain(1)] * (MAX_BATCH + 1)),
    ):
        assert replication.entries_in(peer_pb2.Copies(block=block), NOW, BOUNDS) is None
        with pytest.raises(InvalidArgument, match="copies"):
            replication.from_block(block, NOW, BOUNDS)


def test_a_flipped_bit_never_yields_a_malformed_entry() -> None:
    patched = Change("k", 2, TAGGED, Patch(1, [(0, 1)], [b"x"]), completions=b"c", group=GroupMark(2, 1))
    whole = block_of(patched, Change("gone", 1, None, group=patched.group))
    for bit in range(8 * len(whole)):
        with suppress(InvalidArgument):
            block = (int.from_bytes(whole) ^ 1 << bit).to_bytes(len(whole))
            for change in filter(None, replication.from_block(block, NOW, BOUNDS)):
                assert change.packed is None or pack(unpack(change.packed)) == change.packed


def test_a_large_block_is_read_where_it_has_arrived() -> None:
    some = [plain(1), plain(2, bytes(1 << 20)), Change("gone", 3, None)]
    head = peer_pb2.PeerServiceExchangeRequest(term=7).SerializeToString()
    message = b"".join([head, *replication.in_parts([block_of(*some)])])
    request = replication.read_request(message)
    assert (request.term, request.WhichOneof("request")) == (7, "replicate")
    block, start = replication.block_of(request.replicate.copies, request)
    assert block is message
    arrived = replication.from_proto(request.replicate.copies, NOW, BOUNDS, request)
    assert arrived == [some[0], None, some[2]]
    assert replication.rejected(block, arrived, start) == {1: ("k2", 2)}
    assert replication.read_request(message + head) is None
    assert replication.read_request(message[:-1]) is None


def test_long_deltas_stay_in_their_message() -> None:
    large = Large(LIST).edited([(0, 0, encode_row(b"", bytes(300_000)))], [])
    value = NO_IDS + with_deltas(large.summary(), 0, large.pending())
    sent = Change.of("key", Entry(value, 1, 0, collection=True))
    block = copies_of([sent]).block
    assert replication.from_block(block, 0, Bounds(270_000, 2)) == [None]
    [change] = replication.from_block(block, 0, Bounds(400_000, 2))
    assert change is not None
    assert change.unjoined is not None
    assert change.packed == sent.packed
    assert memoryview(change.unjoined.parts[1]).obj is block
