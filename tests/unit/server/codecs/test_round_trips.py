"""Each encoding carries every field of its type, or refuses the value.

The tests find the fields themselves. A new one fails here until it is carried, refused, or listed as lost.
"""

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from inspect import signature
from itertools import count, cycle
from random import Random
from typing import Any, get_args
from unittest.mock import Mock

import pytest

from cacheservice.client.batching import operations as client
from cacheservice.client.batching.batch import LeasedRead
from cacheservice.client.commands import _lookup
from cacheservice.client.export import SyncExport
from cacheservice.clock import ManualClock
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.errors import FailedPrecondition, InvalidArgument
from cacheservice.membership import OLDEST_PROTOCOL, Member
from cacheservice.node import operations as ops
from cacheservice.node.batches.columns import Reads
from cacheservice.node.changes import WRITE, Change, GroupMark
from cacheservice.node.cluster.messages import Status
from cacheservice.node.collections.edit import Patch
from cacheservice.node.export import exporter
from cacheservice.node.export.columns import COLUMNS, PageWriter
from cacheservice.node.export.entries import EntryPage, Listed
from cacheservice.node.export.index import bound_at
from cacheservice.node.export.pieces import Within
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.outbox_records import TAG, VALUE, OutboxRecord
from cacheservice.node.pubsub.backlog import Delivery, MessagePosition, TopicPattern
from cacheservice.node.pubsub.transport import Interest
from cacheservice.node.regions.messages import Action, Fingerprint, Request, Response, WarmingCursor
from cacheservice.node.shard import reading, writing
from cacheservice.node.shard.completions import pack_result, unpack_result
from cacheservice.node.shard.shard import Shard
from cacheservice.peer.v1 import peer_pb2
from cacheservice.resp.keys import entry_in, payload_of
from cacheservice.server.codecs import (
    columns,
    configuration,
    decode,
    encode,
    export,
    flat,
    gossip,
    outbox_records,
    peer,
    peer_rows,
    regions,
    replication,
    topics,
)
from cacheservice.server.codecs.scan import add_entries
from cacheservice.store import Entry, Packed, Store, pack, unpack
from cacheservice.store.entry import LAYOUT
from cacheservice.tools.listed_entries import write_of
from cacheservice.wire.flat import RPC_BY_REQUEST, read_request
from tests.unit.server.codecs.copies import copies_of
from tests.unit.server.codecs.fields import fields, filled, plain, variants
from tests.unit.server.probes import CALLS, KEY, METHODS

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
    (partial(ops.Revoke, "k", 7), partial(ops.RevokeResult)),
]
each_operation = pytest.mark.parametrize(
    ("operation", "result"), OPERATIONS, ids=lambda make: make.func.__name__
)
NESTED: dict[str, Make] = {
    "lease": partial(ops.Lease, b"token", 5),
    "load_failure": partial(ops.LoadFailure, "error", 5),
    "fallback": HIT,
    "verification": partial(ops.Verification, True),
    "uncached": partial(ops.UncachedReport, ops.UncachedReason.NO_TENANT),
    "upload": partial(ops.Upload, bytes(16), 1, True, 5),
}
GIVEN = {name: make() for name, make in NESTED.items()} | {
    "first_sent_at": 5,
    "expires_by_default": True,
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


def replicated(change: Change) -> Any:
    return replication.from_proto(copies_of([change], NOW), NOW, BOUNDS)[0]


def test_a_packed_entry_keeps_its_fields_also_between_nodes() -> None:
    assert not lost(ENTRY, lambda entry: unpack(pack(entry)))
    assert not lost(ENTRY, lambda entry: replicated(Change.of("k", entry)).entry)


def test_a_new_layout_of_entries_has_a_new_number_and_a_new_protocol() -> None:
    """If this fails, raise LAYOUT, PROTOCOL and OLDEST_PROTOCOL, and record the result here."""
    entry = Entry(**{name: getattr(each, name) for name, each in variants(ENTRY)})
    entry.stale_if_error_ms, entry.load_ms, entry.source_version = 3, 4, 5
    entry.is_lock = entry.may_be_lock = False  # A collection is none.
    assert unpack(pack(entry)) == entry
    assert (LAYOUT, pack(entry).hex()) == (
        1,
        "00000000000005e1000000000000000b00000000000003e077"
        "0000000000000002000000000000000300000000000000040011"
        "000000000000000500000000000000027878",
    )
    assert {1: 10}[LAYOUT] <= OLDEST_PROTOCOL


def test_a_lock_is_packed_like_a_field_that_only_hashes_use() -> None:
    """So nodes that know nothing of locks accept the entry, and keep its mark."""
    assert pack(ENTRY(is_lock=True)) == pack(ENTRY(outlives_fields_ms=1))
    assert pack(ENTRY(may_be_lock=True)) == pack(ENTRY(outlives_fields_ms=3))
    assert not unpack(pack(ENTRY(outlives_fields_ms=1, collection=True))).is_lock


def test_an_edit_and_a_dump_keep_all_but_the_fields_of_one_write() -> None:
    of_one_write = {"version", "source_version", "created", "expires", "outlives_fields_ms"}
    of_one_write |= {"stale_ms", "stale_if_error_ms", "load_ms", "absent"}
    inherited = fields(ENTRY()).keys() - of_one_write
    assert kept(lambda entry: entry.successor(0, 0)) == inherited - {"value", "collection"}
    assert kept(lambda entry: entry_in(payload_of(entry))) == inherited - {
        "provisional",
        "is_lock",
        "may_be_lock",
    }


def test_a_backup_keeps_the_fields_that_a_write_can_set() -> None:
    def restored(entry: Entry) -> ops.Set | None:
        if entry.collection:
            return None  # It needs a value of its own kind.
        page, listed = pb.ScanResponse(), EntryPage(new_shard().compression, 1, 1 << 20, with_values=True)
        listed.entries.append(Listed("k", pack(entry), pack(entry), NOW))
        add_entries(page, listed)
        return decode.set_(write_of(page.entries[0]), BOUNDS)

    assert kept(restored) == (fields(ENTRY()).keys() & fields(SET()).keys()) - {"collection"}
    for lock, kind in ((ENTRY(is_lock=True), ops.BEST_EFFORT_LOCK), (ENTRY(), ops.NO_LOCK)):
        assert (write := restored(lock)) is not None
        assert write.lock == kind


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


def test_a_change_keeps_its_fields_in_a_batch_and_alone() -> None:
    def alone(change: Change) -> Change | None:
        request = replication.to_flat([change], NOW)
        return None if request is None else replication.from_block(request.value, NOW, BOUNDS)[0]

    deletion, write = partial(Change, "k", 9, None), partial(Change.of, "k", ENTRY())
    given = {
        "_packed": pack(ENTRY()),
        "delta": deletion(),
        "group": GroupMark(9, 5),
        "outbox_record": OutboxRecord(VALUE, "k", 1, 2, ("eu",)),
    }
    patch = Patch(5, [(0, 1), (2, 3)], [b"new", b""])
    for trip in (replicated, alone):  # The replicator sends a delta in the place of its change.
        assert lost(deletion, trip, **given, patch=None) == {"delta"}
        assert lost(write, trip, **given, patch=patch, kind=WRITE, version=9) == {"delta"}


def test_all_operations_are_listed_that_are_not_forwarded_as_their_requests() -> None:
    unlisted = set(get_args(ops.Operation)) - {type(operation()) for operation, _ in OPERATIONS}
    assert unlisted == {ops.ReadCollection, ops.WriteCollection, ops.Transaction}


@pytest.mark.parametrize("operation", [make for make, _ in OPERATIONS], ids=lambda make: make.func.__name__)
def test_a_request_keeps_its_id_and_has_its_key_checked(operation: Make) -> None:
    message = peer_pb2.Operation()
    encode.fill_operation(message, operation())
    [(field, request)] = message.ListFields()
    if isinstance(operation(), ops.Write):
        getattr(request, "attempt", request).request_id = 7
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
    unsent = {"timeout_ms", "first_sent_at", "retry_window_ms", "ticket", "lease_ms", "waiting_node"}
    unsent.add("age_ms")  # See the next test.
    for trip in (partial(forwarded, 1), partial(forwarded, 2), as_flat):
        assert trip is as_flat or trip(operation()) is not None
        assert lost(operation, trip, lease=ops.TO_LOAD) <= unsent
    for copies in (1, 2):
        assert not lost(result, partial(returned, copies))


@pytest.mark.parametrize("count", [1, 2])
def test_a_forwarded_fill_keeps_its_age(count: int) -> None:
    sent = ops.Set("k", b"v", lease_token=bytes(range(16)))
    sent.age_ms = 70_000
    arrived = forwarded(count, sent)
    assert (arrived.lease_token, arrived.age_ms) == (sent.lease_token, 70_000)


def test_fields_that_need_others_are_forwarded() -> None:
    retry = SET()
    retry.request_id, retry.retry_window_ms = 1, 2
    flags = (1 << ops.QUERY_SHIFT + 1) - 1
    for sent in (
        retry,
        GET(lease=flags - ops.TO_COPY, ticket=5, lease_ms=700, waiting_node="n2"),
        GET(lease=ops.TO_LOAD, in_loader=True),
        GET(lease=flags - ops.TO_LOAD - ops.VERIFIES),
        *[ops.Release("k", b"token", verification=each) for _, each in variants(NESTED["verification"])],
        *[ops.Release("k", b"", uncached=each) for _, each in variants(NESTED["uncached"])],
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
    sent = configuration.status_to_proto(status)
    configuration._recent.clear()
    assert configuration.status_from_proto(sent, 0) == status


def test_a_status_that_repeats_an_earlier_one_in_part_arrives_as_it_is() -> None:
    first = Status(1, 2, version=5)
    silent = first._replace(unreachable=frozenset({"n2"}))
    for status in (first, first._replace(version=6), silent, first._replace(version=0), silent):
        assert configuration.status_from_proto(configuration.status_to_proto(status), 0) == status


def test_messages_between_regions_keep_their_fields() -> None:
    records = [OutboxRecord(VALUE, "k", 1, 5, ("eu",))]
    given = {
        "records": records * 2,
        "entries": [Change.of("k", ENTRY())],
        "clocks": {1: 2},
        "cursor": filled(WarmingCursor, count(1), True),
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


CURSOR: Make = partial(
    exporter.Cursor, bytes(exporter.ID_BYTES), "", (1, 2), deque([(bound_at(1), bound_at(2))])
)


def test_an_export_has_a_column_for_each_field_of_an_entry_that_is_not_listed() -> None:
    def row_of(entry: Entry) -> dict[str, Any]:
        writer = PageWriter(new_shard().compression, Random(1), list(COLUMNS), [], 1_000)
        writer.add({b"k": pack(entry)}, bound_at(0), bound_at(1), NOW)
        list(writer.write_contents(NOW))
        page = export.page(writer, exporter.Cursor(b"", "", (0, 0), deque()), "").message()
        batches = SyncExport(lambda *_: page, pb.ExportRequest())
        return {name: batch.to_list(name)[0] for batch in batches for name in COLUMNS}

    def exported(entry: Entry) -> Entry | None:
        if entry.collection or not (row := row_of(entry)):  # test_export.py has the collections.
            return None
        same = {name: row[name] for name in row.keys() & fields(entry).keys()} | {"tags": tuple(row["tags"])}
        return Entry(**same, created=NOW - row["age_ms"], expires=NOW + row["ttl_ms"])

    of_loads = {"stale_ms", "stale_if_error_ms", "load_ms", "provisional", "source_version"}
    assert lost(ENTRY, exported) == of_loads | {"outlives_fields_ms", "is_lock", "may_be_lock"}


def test_a_page_token_keeps_the_fields_that_the_next_request_does_not_bring() -> None:
    def trip(sent: exporter.Cursor) -> exporter.Cursor:
        return export.cursor_of(pb.ExportRequest(page_token=export.token_of(sent)))

    given = {"export_id": b"x" * exporter.ID_BYTES, "history": (3, 4), "within": Within._make(["k", 5, 6])}
    given |= {"unread": deque(), "pruning": ("n1", 7)}
    unsent = {name for name, sent in variants(CURSOR, **given) if trip(sent) != sent}
    assert unsent == {"prefix", "allows_partial", "is_scan", "account"}


CLIENT_WRITES: list[Make] = [
    partial(client.set_operation, "k", b""),
    partial(client.set_operation, "k", b"", if_absent=True),
    partial(client.Delete, "k"),
    partial(client.Touch, "k"),
    partial(client.Increment, "k"),
    partial(client.RateLimit, "k", limit=5, period=60, burst=9, cost=1),
]


def with_each_argument(make: Make) -> list[Any]:
    """Returns a client's operation with the usual arguments, and then one for each changed argument."""
    unset = {"ttl": None, "if_version": None, "tags": ()}
    usual = {
        name: unset.get(name, 0) if each.default is each.empty else each.default
        for name, each in signature(make).parameters.items()
    }
    names = [name for name in usual if not (usual.get("if_absent") and name.startswith("if_"))]
    return [make(**usual), *[make(**usual | {name: ["x"] if name == "tags" else 2}) for name in names]]


def batch_of(operation: Any) -> Any:
    return operation.batch(Future(), (0.0, 0.0), lambda *_: None)


def sent_flat(operation: Any) -> ops.Operation:
    request = read_request(operation.serialize())
    assert request is not None
    return flat.operation(request, BOUNDS)


def sent_in_a_batch(operation: Any) -> tuple[ops.Operation, Make]:
    """Returns what a node decodes, and the function with which it encodes the results."""
    request = pb.ExchangeRequest()
    batch_of(operation).fill(request, 1, 1)
    if request.HasField("set"):
        return columns.sets(request.set)[0][0], partial(columns.writes, refused={})
    if request.HasField("delete"):
        return ops.Delete(request.delete.keys[0]), partial(columns.deletions, refused={})
    [(field, sent)] = request.operations.operations[0].ListFields()
    return decode.key_operation(field.name, sent, BOUNDS), columns.results


@pytest.mark.parametrize("make", CLIENT_WRITES, ids=lambda make: make.func.__name__)
def test_the_client_keeps_each_argument_and_result_of_a_write_alone_and_in_a_batch(make: Make) -> None:
    usual, *others = with_each_argument(make)
    for operation in (usual, *others):
        arrived = sent_flat(operation)
        assert plain(arrived) == plain(sent_in_a_batch(operation)[0])
        assert operation is usual or plain(arrived) != plain(sent_flat(usual))
        assert operation.is_write
        assert operation.batch_type.idempotent == ops.is_idempotent(arrived)
    arrived, respond = sent_in_a_batch(usual)
    [result] = [result for each, result in OPERATIONS if type(each()) is type(arrived)]
    for name, sent in variants(result, **GIVEN):
        if name != "stored" or not usual.batch_type.idempotent:  # A plain write is stored, or fails.
            alone = usual.flat_result(flat.response(usual, arrived, sent))
            assert [alone] == batch_of(usual).results(respond([sent])), name


def test_the_client_retries_a_request_as_the_node_allows() -> None:
    rpcs = {rpc.request_type.DESCRIPTOR: rpc for rpc in RPC_BY_REQUEST.values()}
    for probe in CALLS:
        # A revocation has a batch of its own, because it must not wait for earlier writes.
        if (rpc := rpcs.get(METHODS[probe.rpc].input_type)) and rpc.method != "Revoke":
            request = rpc.request_type(**probe.fields)
            operation = client.RpcOperation(KEY, request)
            arrived = sent_flat(operation)
            assert operation.is_write == isinstance(arrived, ops.Write | ops.Release), probe
            if operation.batch_type.idempotent:  # A lease works only once.
                assert ops.is_idempotent(arrived) or "lease_token" in probe.fields, probe


def test_a_lookup_has_each_field_of_a_read_that_is_not_for_loads() -> None:
    values = Mock(decode=lambda _, data: data)
    usual = _lookup("k", encode.get(HIT()), values)
    unused = {
        name for name, sent in variants(HIT, **GIVEN) if _lookup("k", encode.get(sent), values) == usual
    }
    assert unused == {"lease", "load_failure", "ticket", "awaited_load", "refresh_ms"}


def test_a_load_gets_the_same_fields_from_columns_as_from_a_response_of_its_own() -> None:
    batch, miss = batch_of(client.GetOrLease("k", nearest=False)), partial(ops.GetResult, ops.GetOutcome.MISS)
    results = [*variants(HIT, **GIVEN), *variants(miss, **GIVEN)]
    for field in ("lease", "load_failure"):
        results += [(name, miss(**{field: each})) for name, each in variants(NESTED[field])]
    different = {
        name
        for name, sent in results
        if batch.results(columns.reads(Reads.of([sent]))) != [LeasedRead.of(encode.get(sent))]
    }
    assert different == {"awaited_load"}  # It needs a ticket, and columns send none.


@pytest.mark.parametrize("kind", [ops.EXCLUSIVE_LOCK, ops.BEST_EFFORT_LOCK])
def test_a_forwarded_lock_keeps_its_kind(kind: int) -> None:
    request = pb.SetRequest()
    encode._fill_set_request(request, SET(500, exact_ttl=True, lock=kind))
    assert decode.set_(request, BOUNDS).lock == kind


@pytest.mark.parametrize(
    ("sent", "field"), [({"lock": 3, "exact_ttl": True}, "lock"), ({"lock": 1}, "exact_ttl")]
)
def test_a_lock_needs_a_known_kind_and_an_exact_ttl(sent: dict[str, Any], field: str) -> None:
    with pytest.raises(InvalidArgument, match=field):
        decode.set_(pb.SetRequest(key="k", ttl_seconds=1, **sent), BOUNDS)
