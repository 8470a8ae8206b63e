"""Encodes and decodes operations, results and range tombstones that nodes send to each other."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from google.protobuf.unknown_fields import UnknownFieldSet

from cacheservice.errors import CacheServiceError, InvalidArgument
from cacheservice.keys import DATABASE_0_TAG
from cacheservice.node.operations import (
    EXCLUSIVE,
    JOINS_QUERY,
    QUERY_SHIFT,
    REFRESH_DUE,
    SHORT_FIRST,
    TO_COPY,
    UNBRAKED,
    VERIFIES,
    AwaitedLoad,
    Delete,
    DeleteOutcome,
    DeleteResult,
    Get,
    GetOutcome,
    GetResult,
    Increment,
    IncrementResult,
    Lease,
    LoadFailure,
    NotStored,
    Operation,
    RateLimit,
    RateLimitResult,
    ReadCollection,
    Release,
    ReleaseResult,
    RenewResult,
    Result,
    Set,
    SetResult,
    Touch,
    TouchResult,
    Transaction,
    TransactionResult,
    Value,
    Write,
    WriteCollection,
)
from cacheservice.node.shard.columns import without_rows
from cacheservice.node.shard.tombstones import DATABASE_0_KINDS, RangeKind, RangeTombstone
from cacheservice.resp.protocol import Error
from cacheservice.resp.scripting import DISABLED, SCRIPT_COMMANDS
from cacheservice.resp.transaction import build
from cacheservice.server.codecs import collections, columns, decode, encode
from cacheservice.server.codecs.decode import Bounds
from cacheservice.v1 import cache_pb2, peer_pb2
from cacheservice.wire.flat import (
    MAX_FLAT_BYTES,
    PEER_GET_ENTRY,
    FlatPeerRequest,
    FlatRequest,
    FlatResponse,
    hash_request,
)
from cacheservice.wire.status import from_status, to_status

_MAX_UINT32: Final = 2**32 - 1
_OUTCOMES: Final = {outcome.value: outcome for outcome in GetOutcome}
_RANGE_FIELDS: Final[dict[RangeKind, tuple[str, ...]]] = {
    RangeKind.TAG: ("tag",),
    RangeKind.PREFIX: ("prefix",),
    RangeKind.SHARED_TAG: ("tag", "spares_local"),
    RangeKind.SHARED_PREFIX: ("prefix", "spares_local"),
    RangeKind.UNCOPIED: ("prefix", "spares_local", "spares_copied"),
    RangeKind.VOLATILE_TAG: ("tag", "only_volatile"),
    RangeKind.DATABASE_0: ("tag",),
    RangeKind.SHARED_DATABASE_0: ("tag", "spares_local"),
    RangeKind.DURABLE_TAG: ("tag", "spares_volatile"),
    RangeKind.DURABLE_PREFIX: ("prefix", "spares_volatile"),
}
"""The protobuf fields that encode each kind of range tombstone: its pattern, then its flags by field number.

A new kind needs a new field, so that older nodes refuse it instead of misreading it.
"""
_RANGE_KINDS: Final = {(fields, kind in DATABASE_0_KINDS): kind for kind, fields in _RANGE_FIELDS.items()}


def fill_forward(forward: peer_pb2.ForwardRequest, operations: list[Operation]) -> None:
    """Encodes operations with their request ids. Several plain writes take columns, which cost less."""
    sets = [each for each in operations if isinstance(each, Set) and each.is_plain()]
    if 1 < len(sets) == len(operations):
        _fill_set_columns(forward.sets, sets)
    else:
        add = forward.operations.add
        for operation in operations:
            fill_operation(add(), operation)
    ids = [each.request_id if isinstance(each, Write) else 0 for each in operations]
    if any(ids):
        forward.request_ids.extend(ids)
    windows = [each.retry_window_ms if isinstance(each, Write) else 0 for each in operations]
    if any(windows):
        forward.retry_windows_ms.extend([min(window, _MAX_UINT32) for window in windows])


def _fill_set_columns(message: cache_pb2.SetColumns, sets: list[Set]) -> None:
    message.keys.extend([each.key for each in sets])
    message.values.extend([_as_bytes(each.value) for each in sets])
    ttl_ms, stale_ms = [each.ttl_ms for each in sets], [each.stale_ms for each in sets]
    if any(ttl_ms):
        message.ttl_ms.extend(ttl_ms)
    if any(stale_ms):
        message.stale_ms.extend(stale_ms)


def _as_bytes(value: Value) -> bytes:
    return value if isinstance(value, bytes) else bytes(value)


def fill_operation(message: peer_pb2.Operation, operation: Operation) -> None:
    """Encodes the operation into an empty message in place, which saves protobuf a copy.

    Setting a field takes time even if its value is the default, so the common operations skip those.
    """
    if isinstance(operation, Get):
        _fill_get(message.get, operation)
    elif isinstance(operation, Set):
        _fill_set(message.set, operation)
    elif isinstance(operation, Delete):
        _fill_delete(message.delete, operation)
    elif isinstance(operation, (ReadCollection, WriteCollection)):
        asked = operation.request
        collections.fill_operation(
            message.collection, hash_request(asked) if isinstance(asked, FlatRequest) else asked
        )
    elif isinstance(operation, Transaction):
        _fill_transaction(message.transaction, operation)
    elif isinstance(operation, Touch):
        message.touch.key, message.touch.ttl_seconds = operation.key, operation.ttl_ms / 1_000
    elif isinstance(operation, Increment):
        _fill_increment(message.increment, operation)
    elif isinstance(operation, RateLimit):
        _fill_rate_limit(message.rate_limit, operation)
    elif isinstance(operation, Release):
        _fill_release(message.release, operation)
    else:
        message.renew.key, message.renew.lease_token = operation.key, operation.lease_token


def _fill_get(request: cache_pb2.GetRequest, operation: Get) -> None:
    request.key = operation.key
    if operation.known_version:
        request.known_version = operation.known_version
    if operation.nearest:
        request.read_preference = cache_pb2.READ_PREFERENCE_NEAREST
    if operation.in_loader:
        request.in_loader = True
    if operation.lease:
        request.ticket = operation.ticket
        request.lease.SetInParent()
        if operation.lease & TO_COPY:
            request.lease.spares_origin = True
        if operation.lease & SHORT_FIRST:
            request.lease.short_first = True
        if operation.lease & REFRESH_DUE:
            request.lease.refresh_due = True
        if operation.lease & VERIFIES:
            request.lease.verifies = True
        if operation.lease & EXCLUSIVE:
            request.lease.exclusive = True
        if operation.lease & UNBRAKED:
            request.lease.unbraked = True
        if operation.lease & JOINS_QUERY:
            request.lease.joins_query = True
        if query_id := operation.lease >> QUERY_SHIFT:
            request.lease.query_id = query_id


def _fill_set(request: cache_pb2.SetRequest, operation: Set) -> None:
    request.key, request.value = operation.key, _as_bytes(operation.value)
    if operation.ttl_ms:
        request.ttl_seconds = operation.ttl_ms / 1_000
    if operation.stale_ms:
        request.stale_seconds = operation.stale_ms / 1_000
    if operation.is_plain():
        return
    request.load_seconds = operation.load_ms / 1_000
    request.stale_if_error_seconds = operation.stale_if_error_ms / 1_000
    request.min_replicas, request.lease_token = operation.min_replicas, operation.lease_token
    request.absent, request.collection = operation.absent, operation.collection
    request.exact_ttl = operation.exact_ttl
    if operation.tags:
        request.tags.extend(operation.tags)
    if operation.if_absent:
        request.if_absent = True
    elif operation.if_present:
        request.if_present = True
    elif operation.if_version:
        request.if_version = operation.if_version
    if (upload := operation.upload) is not None:
        request.upload.id, request.upload.pieces = upload.id, upload.pieces
        request.upload.commit, request.upload.contents_bytes = upload.commits, upload.contents_bytes


def _fill_delete(request: cache_pb2.DeleteRequest, operation: Delete) -> None:
    request.key = operation.key
    if operation.if_version:
        request.if_version = operation.if_version
    if operation.cause is not None:
        request.cause = int(operation.cause)  # type: ignore[assignment]


def _fill_increment(request: cache_pb2.IncrementRequest, operation: Increment) -> None:
    request.key, request.delta, request.initial = operation.key, operation.delta, operation.initial
    request.ttl_seconds, request.if_present = operation.ttl_ms / 1_000, operation.if_present


def _fill_rate_limit(request: cache_pb2.RateLimitRequest, operation: RateLimit) -> None:
    request.key, request.period_seconds = operation.key, operation.period_ms / 1_000
    request.limit, request.burst, request.cost = operation.limit, operation.burst, operation.cost


def _fill_release(request: cache_pb2.ReleaseLeaseRequest, operation: Release) -> None:
    request.key, request.lease_token, request.error = operation.key, operation.lease_token, operation.error
    request.too_large, request.not_cacheable = operation.too_large, operation.not_cacheable
    request.tags.extend(operation.tags)
    request.waited_ms, request.still_loading = operation.waited_ms, operation.still_loading
    if (verification := operation.verification) is not None:
        request.verification.SetInParent()
        request.verification.differs, request.verification.digest = verification.differs, verification.digest


def _fill_transaction(request: peer_pb2.Transaction, operation: Transaction) -> None:
    sent = operation.request
    request.protocol_version, request.database = sent.version, sent.database
    request.is_pipeline = sent.is_pipeline
    for args in sent.commands:
        request.commands.add(arguments=args)
    for watched, version in sent.watched.items():
        request.watched.add(key=watched, state=version)
    if operation.undeclared_keys is not None:
        request.readable.extend(operation.undeclared_keys.readable)
        request.writable.extend(operation.undeclared_keys.writable)


def forwarded_batch(forward: peer_pb2.ForwardRequest, bounds: Bounds) -> decode.Decoded:
    """Decodes forwarded operations with their request ids. Raises InvalidArgument if the batch is invalid."""
    items = columns.listed(forward.operations)
    if items:
        decode.batch_size("operations", items)
    batch = decode.Decoded(items, lambda item: operation_from_proto(item, bounds))
    if not items:
        sets, batch.refused = columns.sets(forward.sets)
        batch.operations.extend(sets)
    ids: list[int] = columns.listed(forward.request_ids)
    if ids:
        windows: list[int] = columns.listed(forward.retry_windows_ms) or [0] * len(ids)
        if not len(ids) == len(windows) == len(batch.operations) + len(batch.refused):
            bound = "as many as operations and retry_windows_ms"
            raise InvalidArgument.of("request_ids", bound, str(len(ids)))
        ids, windows = without_rows(ids, batch.refused), without_rows(windows, batch.refused)
        for row, operation in enumerate(batch.operations):
            decode.identify(operation, ids[row], windows[row])
    return batch


def fill_results(response: peer_pb2.ForwardResponse, results: Sequence[Result]) -> None:
    """Encodes the results of forwarded operations; as columns if several writes have all been stored."""
    stored = [each for each in results if isinstance(each, SetResult) and each.stored]
    if 1 < len(stored) == len(results):
        response.stored.versions.extend([each.version for each in stored])
        response.stored.replicas.extend([each.replicas for each in stored])
        return
    add = response.results.add
    for result in results:
        if isinstance(result, CacheServiceError):
            add().error.CopyFrom(to_status(result))
        else:
            encode.fill_operation_result(add(), result)


def results_from_proto(response: peer_pb2.ForwardResponse) -> list[Result]:
    """The reverse of `fill_results`."""
    results = columns.listed(response.results)
    if results:
        return [result_from_proto(result) for result in results]
    versions: list[int] = columns.listed(response.stored.versions)
    replicas: list[int] = columns.listed(response.stored.replicas)
    return [SetResult(True, version, replicas[row]) for row, version in enumerate(versions)]


def flat_get(operation: Operation) -> FlatPeerRequest | None:
    """Returns a forwarded operation as a flat message; None unless it is a plain read of the primary."""
    if not isinstance(operation, Get) or operation.lease or operation.nearest or operation.in_loader:
        return None
    request = FlatPeerRequest(PEER_GET_ENTRY, operation.key)
    request.version = operation.known_version
    return request


def flat_get_result(result: Result) -> FlatResponse | None:
    """Returns the result of a `flat_get` as a flat message; None unless it is small, and this node's own."""
    if not isinstance(result, GetResult) or result.hops or result.from_replica:
        return None
    value = result.value
    if not isinstance(value, bytes) or len(value) >= MAX_FLAT_BYTES:
        return None
    return FlatResponse(
        int(result.outcome), value, result.version, result.ttl_ms, result.age_ms, result.held_bytes
    )


def get_result_from_flat(response: FlatResponse, served_by: str) -> GetResult:
    """The reverse of `flat_get_result`."""
    result = GetResult(_OUTCOMES[response.outcome], response.value, response.version, served_by=served_by)
    result.ttl_ms, result.age_ms, result.held_bytes = response.first, response.second, response.third
    return result


def result_from_proto(result: peer_pb2.OperationResult) -> Result:
    match result.WhichOneof("result"):
        case "get":
            return _get_from_proto(result.get)
        case "set":
            stored = result.set.outcome == cache_pb2.SET_OUTCOME_STORED
            reason = NotStored(result.set.reason) if result.set.reason else None
            return SetResult(stored, result.set.version, result.set.replicas, reason)
        case "delete":
            return DeleteResult(DeleteOutcome(result.delete.outcome), result.delete.version)
        case "touch":
            touched = result.touch.outcome == cache_pb2.TOUCH_OUTCOME_TOUCHED
            return TouchResult(touched, result.touch.version)
        case "increment":
            return IncrementResult(result.increment.value, result.increment.version)
        case "rate_limit":
            decision = result.rate_limit
            return RateLimitResult(
                decision.allowed,
                decision.remaining,
                round(decision.retry_after_seconds * 1_000),
                round(decision.reset_after_seconds * 1_000),
                decision.version,
            )
        case "release":
            released = result.release.outcome == cache_pb2.RELEASE_LEASE_OUTCOME_RELEASED
            has_fallback = result.release.HasField("fallback")
            return ReleaseResult(
                released,
                _get_from_proto(result.release.fallback) if has_fallback else None,
                result.release.stale_version,
                round(result.release.stale_age_seconds * 1_000),
            )
        case "renewed":
            return RenewResult(result.renewed)
        case "collection":
            return collections.result_from_proto(result.collection)
        case "transaction":
            return TransactionResult(list(result.transaction.response))
        case _:
            return from_status(result.error)


def _get_from_proto(get: cache_pb2.GetResponse) -> GetResult:
    failure = get.load_failure if get.HasField("load_failure") else None
    return GetResult(
        _OUTCOMES[get.outcome],
        get.value,
        get.version,
        round(get.ttl_seconds * 1_000),
        round(get.age_seconds * 1_000),
        get.served_by,
        get.hops,
        get.from_replica,
        Lease(get.lease_token, get.lease_ms, get.recently_changed, get.verify) if get.lease_token else None,
        None if failure is None else LoadFailure(failure.error, failure.retry_after_ms, failure.may_wait),
        get.held_bytes,
        get.ticket,
        AwaitedLoad(get.awaited_load) if get.awaited_load else None,
        get.refresh_ms,
    )


def range_tombstone_to_proto(tombstone: RangeTombstone) -> peer_pb2.RangeTombstone:
    field, *flags = _RANGE_FIELDS[tombstone.kind]
    values: dict[str, Any] = {field: tombstone.pattern, **dict.fromkeys(flags, True)}
    return peer_pb2.RangeTombstone(version=tombstone.version, **values)


def range_tombstone_from_proto(tombstone: peer_pb2.RangeTombstone) -> RangeTombstone:
    """Raises InvalidArgument for a kind of a later version. Any guess would remove the wrong entries."""
    fields = tuple(field.name for field, _ in tombstone.ListFields() if field.name != "version")
    is_database_0 = "tag" in fields and tombstone.tag == DATABASE_0_TAG
    kind = _RANGE_KINDS.get((fields, is_database_0))
    if kind is None or len(UnknownFieldSet(tombstone)):
        raise InvalidArgument.of("range_tombstones", "of a kind that this node's version knows", "another")
    return RangeTombstone(kind, tombstone.tag or tombstone.prefix, tombstone.version)


def operation_from_proto(request: peer_pb2.Operation | cache_pb2.KeyOperation, bounds: Bounds) -> Operation:
    """Decodes one of a batch of operations, from a client or another node."""
    kind: str = request.WhichOneof("operation") or ""
    if kind == "collection":
        return collections.operation(request.collection)
    if kind == "transaction" and isinstance(request, peer_pb2.Operation):
        return _transaction(request.transaction, bounds)
    return key_operation(kind, getattr(request, kind, None), bounds)


def key_operation(field: str, request: Any, bounds: Bounds) -> Operation:
    """Decodes the request of CacheService that belongs in this field of KeyOperation."""
    match field:
        case "get":
            read = decode.get(request)
            if read.lease and (wait_ms := request.lease.wait_ms):
                raise InvalidArgument.of("lease.wait_ms", "0 in a batch of operations", str(wait_ms))
            return read
        case "set":
            return decode.set_(request, bounds)
        case "delete":
            return decode.delete(request)
        case "touch":
            return decode.touch(request)
        case "increment":
            return decode.increment(request)
        case "rate_limit":
            return decode.rate_limit(request)
        case "release":
            return decode.release(request)
        case "renew":
            return decode.renew(request)
        case _:
            raise InvalidArgument.of("operation", "present", "none")


def _transaction(request: peer_pb2.Transaction, bounds: Bounds) -> Transaction:
    commands = [list(command.arguments) or [b""] for command in request.commands]
    watched = {decode.key_(each.key): each.state for each in request.watched}
    try:
        if not bounds.allows_scripts and any(args[0].lower() in SCRIPT_COMMANDS for args in commands):
            raise Error(DISABLED)
        operation = build(
            commands, request.protocol_version, request.database, watched, None, request.is_pipeline
        )
    except Error as error:
        raise InvalidArgument.of("commands", "valid on the key's primary", ascii(error.text)) from None
    if operation.undeclared_keys is not None:
        operation.undeclared_keys.readable, operation.undeclared_keys.writable = (
            tuple(request.readable),
            tuple(request.writable),
        )
    return operation
