"""Each encoding carries every field of its type, or refuses the value.

The tests find the fields themselves. A new one fails here until it is carried, refused, or listed as lost.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from inspect import signature
from itertools import count, cycle
from random import Random
from typing import Any, get_args

import pytest

from cacheservice.client.batching.operations import set_operation
from cacheservice.clock import ManualClock
from cacheservice.errors import FailedPrecondition, InvalidArgument
from cacheservice.membership import OLDEST_PROTOCOL, Member
from cacheservice.node import operations as ops
from cacheservice.node.cluster.configuration import Status
from cacheservice.node.collections.edit import Patch
from cacheservice.node.outbox_records import TAG, VALUE, OutboxRecord
from cacheservice.node.pubsub.backlog import Delivery, MessagePosition, TopicPattern
from cacheservice.node.pubsub.transport import Interest
from cacheservice.node.regions.messages import Action, Cursor, Fingerprint, Request, Response
from cacheservice.node.shard import reading, writing
from cacheservice.node.shard.columns import Reads
from cacheservice.node.shard.completions import pack_result, unpack_result
from cacheservice.node.shard.namespaces import Namespaces
from cacheservice.node.shard.shard import Shard
from cacheservice.resp.keys import entry_in, payload_of
from cacheservice.server.codecs import (
    columns,
    configuration,
    decode,
    encode,
    gossip,
    outbox_records,
    peer,
    peer_rows,
    regions,
    replication,
    topics,
)
from cacheservice.store import Entry, Packed, Store, pack, unpack
from cacheservice.store.entry import LAYOUT
from cacheservice.tools.listed_entries import write_of
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1 import peer_pb2
from tests.unit.server.codecs.copies import copies_of
from tests.unit.server.codecs.fields import fields, filled, plain, variants

NOW = 1_000
BOUNDS = decode.Bounds(100, 3)
Make = Callable[..., Any]

ENTRY: Make = partial(Entry, b"", 9, NOW - 10, NOW + 500)
GET: Make = partial(ops.Get, "k")
SET: Make = partial(ops.Set, "k", b"")
HIT: Make = partial(ops.GetResult, ops.GetOutcome.HIT)
OPERATIONS: list[tuple[Make, Make]] = [
    (GET, HIT),
    (SET, partial(ops.SetResult, True, 9)),
    (partial(ops.Delete, "k"), partial(ops.DeleteResult, ops.DeleteOutcome.DELETED, 9)),
    (partial(ops.Touch, "k"), partial(ops.TouchResult, True)),
    (partial(ops.Increment, "k"), partial(ops.IncrementResult, 5, 9)),
    (partial(ops.RateLimit, "k", 5, 1_000, 9), partial(ops.RateLimitResult, True, 1, 5, 9)),
    (partial(ops.Release, "k", b"token"), partial(ops.ReleaseResult, True)),
    (partial(ops.Renew, "k", b"token"), partial(ops.RenewResult, True)),
]
each_operation = pytest.mark.parametrize(
    ("operation", "result"), OPERATIONS, ids=lambda make: make.func.__name__
)
NESTED: dict[str, Make] = {
    "lease": partial(ops.Lease, b"token", 5),
    "load_failure": partial(ops.LoadFailure, "error", 5),
    "fallback": HIT,
    "verification": partial(ops.Verification, True),
    "upload": partial(ops.Upload, bytes(16), 1, True, 5),
}
GIVEN = {name: make() for name, make in NESTED.items()} | {
    "first_sent_at": 5,
    "cause": ops.DeleteCause.TOO_LARGE,
    "reason": ops.NotStored.CONDITION,
    "awaited_load": ops.AwaitedLoad.FAILED,
}


def lost(make: Make, round_trip: Callable[[Any], Any], **given: Any) -> set[str]:
    """Returns the fields that change on a round trip. That returns None if the encoding refuses the value."""
    return {
        name
        for name, sent in variants(make, **GIVEN | given)
        if (arrived := round_trip(sent)) is not None and plain(arrived) != plain(sent)
    }


def kept(copy: Callable[[Entry], Any]) -> set[str]:
    """Returns the fields of an entry that reach the field of the same name in a copy."""
    return {name for name, sent in variants(ENTRY) if getattr(copy(sent), name, None) == getattr(sent, name)}


def new_shard() -> Shard:
    return Shard("n1", Store(1 << 18), ManualClock(NOW), Namespaces(), Random(1))


def replicated(change: ops.Change) -> Any:
    return replication.from_proto(copies_of([change], NOW), NOW, BOUNDS)[0]


def test_a_packed_entry_keeps_its_fields_also_between_nodes() -> None:
    assert not lost(ENTRY, lambda entry: unpack(pack(entry)))
    assert not lost(ENTRY, lambda entry: replicated(ops.Change.of("k", entry)).entry)


def test_a_new_layout_of_entries_has_a_new_number_and_a_new_protocol() -> None:
    """If this fails, raise LAYOUT, PROTOCOL and OLDEST_PROTOCOL, and record the result here."""
    entry = Entry(**{name: getattr(each, name) for name, each in variants(ENTRY)})
    entry.stale_if_error_ms, entry.load_ms, entry.source_version = 3, 4, 5
    assert unpack(pack(entry)) == entry
    assert (LAYOUT, pack(entry).hex()) == (
        1,
        "00000000000005e1000000000000000b00000000000003e077"
        "0000000000000002000000000000000300000000000000040011"
        "000000000000000500000000000000027878",
    )
    assert {1: 10}[LAYOUT] <= OLDEST_PROTOCOL


def test_an_edit_and_a_dump_keep_all_but_the_fields_of_one_write() -> None:
    of_one_write = {"version", "source_version", "created", "expires", "outlives_fields_ms"}
    of_one_write |= {"stale_ms", "stale_if_error_ms", "load_ms", "absent"}
    inherited = fields(ENTRY()).keys() - of_one_write
    assert kept(lambda entry: entry.successor(0, 0)) == inherited - {"value", "collection"}
    assert kept(lambda entry: entry_in(payload_of(entry))) == inherited - {"provisional"}


def test_a_backup_keeps_the_fields_that_a_write_can_set() -> None:
    def restored(entry: Entry) -> ops.Set | None:
        if entry.collection:
            return None  # It needs a value of its own kind.
        page = pb.ScanResponse()
        encode.add_entry(page, "k", entry, 0, NOW, True)
        return decode.set_(write_of(page.entries[0]), BOUNDS)

    assert kept(restored) == (fields(ENTRY()).keys() & fields(SET()).keys()) - {"collection"}


def test_the_shard_passes_fields_from_a_write_to_its_entry_and_to_a_read() -> None:
    for name, write in variants(partial(SET, 500), **GIVEN):
        if name in fields(ENTRY()) and name != "collection":
            shard = new_shard()
            writing.apply(shard, write)
            written = getattr(write, name)
            assert getattr(unpack(Packed(shard.store.peek("k", NOW) or b"")), name) == written, name
            assert getattr(reading.get(shard, GET()), name, written) == written, name


def test_a_caller_that_waits_for_a_load_gets_its_fields_even_if_it_is_not_stored() -> None:
    for name, write in variants(SET, **GIVEN):
        if name in fields(ENTRY()) and name in fields(HIT()):
            shard = new_shard()
            lease = reading.get(shard, GET(lease=ops.TO_LOAD)).lease
            assert lease is not None
            ticket = reading.get(shard, GET(lease=ops.TO_LOAD)).ticket
            # Only a load that begins after a caller came is shared with it.
            reading.release(shard, ops.Release("k", lease.token))
            lease = reading.get(shard, GET(lease=ops.TO_LOAD)).lease
            assert lease is not None
            write.lease_token = lease.token
            writing.apply(shard, ops.Delete("k"))
            writing.apply(shard, write)
            shared = reading.get(shard, GET(lease=ops.TO_LOAD, ticket=ticket))
            assert shared.awaited_load is ops.AwaitedLoad.VALUE
            assert getattr(shared, name) == getattr(write, name), name


def test_the_client_sends_each_option_of_a_write_also_alone() -> None:
    def sent(options: dict[str, Any]) -> bytes:
        return set_operation("k", b"", **options).serialize()

    usual: dict[str, Any] = dict.fromkeys(signature(set_operation).parameters.keys() - {"key", "value"}, 0)
    usual |= {"ttl": None, "if_version": None, "tags": ()}
    for name in usual:
        assert sent(usual | {name: ["x"] if name == "tags" else 1}) != sent(usual), name


def test_a_change_keeps_its_fields_in_a_batch_and_alone() -> None:
    def alone(change: ops.Change) -> ops.Change | None:
        request = replication.to_flat([change], NOW)
        return None if request is None else replication.from_block(request.value, NOW, BOUNDS)[0]

    deletion, write = partial(ops.Change, "k", 9, None), partial(ops.Change.of, "k", ENTRY())
    given = {
        "_packed": pack(ENTRY()),
        "delta": deletion(),
        "group": ops.GroupMark(9, 5),
        "outbox_record": OutboxRecord(VALUE, "k", 1, 2, ("eu",)),
    }
    patch = Patch(5, [(0, 1), (2, 3)], [b"new", b""])
    for trip in (replicated, alone):  # The replicator sends a delta in the place of its change.
        assert lost(deletion, trip, **given, patch=None) == {"delta"}
        assert lost(write, trip, **given, patch=patch, kind=ops.WRITE, version=9) == {"delta"}


def test_all_operations_are_listed_that_are_not_forwarded_as_their_requests() -> None:
    unlisted = set(get_args(ops.Operation)) - {type(operation()) for operation, _ in OPERATIONS}
    assert unlisted == {ops.ReadCollection, ops.WriteCollection, ops.Transaction}


@pytest.mark.parametrize("operation", [make for make, _ in OPERATIONS], ids=lambda make: make.func.__name__)
def test_a_request_keeps_its_id_and_has_its_key_checked(operation: Make) -> None:
    message = peer_pb2.Operation()
    encode.fill_operation(message, operation())
    [(field, request)] = message.ListFields()
    if isinstance(operation(), ops.Write):
        request.attempt.request_id = 7
        assert fields(decode.key_operation(field.name, request, BOUNDS))["request_id"] == 7
    request.key = ""
    with pytest.raises(InvalidArgument):
        decode.key_operation(field.name, request, BOUNDS)


def test_a_batch_knows_beforehand_which_results_have_a_value() -> None:
    """Otherwise its response has no bound, and a write may take effect whose result cannot be sent."""
    for make, _ in OPERATIONS:
        shard, operation = new_shard(), make()
        writing.apply(shard, ops.Set("k", bytes(100)))
        [expected] = reading.sizes(shard, [operation])
        with suppress(FailedPrecondition):  # The value is no counter.
            assert ops.result_bytes(operation, writing.apply(shard, operation)[0]) <= expected, operation


def forwarded(copies: int, operation: Any) -> Any:
    message = peer_pb2.ForwardRequest()
    peer.fill_forward(message, [operation] * copies)
    batch = peer.forwarded_batch(message, BOUNDS)
    return None if batch.refused else batch.operations[0]


def returned(copies: int, result: Any) -> Any:
    message = peer_pb2.ForwardResponse()
    peer.fill_results(message, [result] * copies)
    return peer.results_from_proto(message)[0]


@each_operation
def test_a_forwarded_operation_keeps_its_fields(operation: Make, result: Make) -> None:
    def as_flat(sent: Any) -> Any:
        rows = peer_rows.write_operations([sent, sent], 0)
        return None if rows is None else peer_rows.read_operations(rows)[0][1]

    # The receiver derives the first two. The others mean nothing without a request id or a lease.
    unsent = {"timeout_ms", "first_sent_at", "retry_window_ms", "ticket"}
    for trip in (partial(forwarded, 1), partial(forwarded, 2), as_flat):
        assert trip is as_flat or trip(operation()) is not None
        assert lost(operation, trip, lease=ops.TO_LOAD) <= unsent
    for copies in (1, 2):
        assert not lost(result, partial(returned, copies))


def test_fields_that_need_others_are_forwarded() -> None:
    retry = SET()
    retry.request_id, retry.retry_window_ms = 1, 2
    flags = (1 << ops.QUERY_SHIFT + 1) - 1
    for sent in (
        retry,
        GET(lease=flags - ops.TO_COPY, ticket=5),
        GET(lease=flags - ops.TO_LOAD - ops.VERIFIES),
        *[ops.Release("k", b"token", verification=each) for _, each in variants(NESTED["verification"])],
        *[
            SET(collection=True, upload=each)
            for _, each in variants(NESTED["upload"], id=b"x" * 16, commits=True)
        ],
    ):
        assert plain(forwarded(1, sent)) == plain(sent)
    for name in ("lease", "load_failure"):
        for _, each in variants(NESTED[name]):
            assert getattr(returned(1, HIT(**{name: each})), name) == each


@each_operation
def test_the_result_of_a_write_keeps_its_fields_for_a_retry_and_in_a_flat_message(
    operation: Make, result: Make
) -> None:
    write = operation()
    if not isinstance(write, ops.Write):
        return
    # A retry counts its replicas anew. `stored` is recorded as the lack of a `reason`.
    assert lost(result, lambda sent: unpack_result(write, pack_result(sent))) <= {
        "replicas",
        "stored",
        "reason",
    }
    assert not lost(result, returned_flat)


def returned_flat(sent: Any) -> Any:
    rows = peer_rows.write_results([sent, sent])
    return None if rows is None else peer_rows.read_results(rows, getattr(sent, "served_by", ""))[1]


def test_the_result_of_a_read_keeps_its_fields_in_a_copy_and_in_a_flat_message() -> None:
    assert not lost(HIT, ops.GetResult.copy)
    assert not lost(HIT, returned_flat)


def test_columns_of_reads_lack_only_what_callers_get_from_a_lookup() -> None:
    usual = columns.reads(Reads.of([HIT()]))
    unsent = {name for name, sent in variants(HIT, **GIVEN) if columns.reads(Reads.of([sent])) == usual}
    assert unsent == {"age_ms", "served_by", "hops", "held_bytes", "awaited_load"}


def test_a_record_for_another_region_keeps_its_fields() -> None:
    def trip(sent: OutboxRecord) -> OutboxRecord | None:
        message = peer_pb2.OutboxRecords()
        outbox_records.fill(message, [sent])
        return outbox_records.from_proto(message, [sent.name], TAG)[0]

    assert not lost(partial(OutboxRecord, TAG, "t", 1, 5, ("eu",)), trip, kind=VALUE)


@pytest.mark.parametrize("flag", [False, True])
def test_a_member_and_its_status_keep_their_fields(flag: bool) -> None:
    member, status = filled(Member, cycle(range(1, 6)), flag), filled(Status, count(1), flag)
    assert gossip.member_from_proto(gossip.member_to_proto(member)) == member
    assert configuration.status_from_proto(configuration.status_to_proto(status), 0) == status


def test_messages_between_regions_keep_their_fields() -> None:
    records = [OutboxRecord(VALUE, "k", 1, 5, ("eu",))]
    given = {
        "records": records * 2,
        "entries": [ops.Change.of("k", ENTRY())],
        "clocks": {1: 2},
        "cursor": filled(Cursor, count(1), True),
        "fingerprints": {"k": filled(Fingerprint, count(1), True)},
        "acked_below": {"us": 5},
        "refused": [1],
    }
    for name, sent in variants(partial(Request, Action.PULL, "eu", records, []), **given):
        assert regions.request_from_proto(regions.request_to_proto(sent, NOW), NOW, BOUNDS) == sent, name
    for name, sent in variants(partial(Response, [], {}, []), **given):
        assert regions.response_from_proto(regions.response_to_proto(sent, NOW), NOW, BOUNDS) == sent, name


def test_deliveries_and_subscriptions_of_topics_keep_their_fields() -> None:
    # Compiled tuples have no annotations for `filled`, but `_make` demands all fields.
    pattern, position = TopicPattern._make(["n1", "a", b"a*"]), MessagePosition._make([1, 2])
    delivery = Delivery._make([pattern, position, b"v", 3, "ab"])
    interest = Interest._make([pattern, 3, True, position])
    assert topics.deliveries(topics.deliveries_to_proto(1, [delivery])) == [delivery]
    assert topics.interests(topics.session_to_proto(1, [interest], is_new=True)) == [interest]
