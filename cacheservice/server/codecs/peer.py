"""Encodes and decodes operations, results and range tombstones that nodes send to each other."""

from __future__ import annotations

from typing import Any, Final

from google.protobuf.unknown_fields import UnknownFieldSet

from cacheservice.errors import InvalidArgument
from cacheservice.keys import DATABASE_0_TAG
from cacheservice.node.operations import (
    EXCLUSIVE,
    SHORT_FIRST,
    TO_COPY,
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
    Renew,
    RenewResult,
    Result,
    Set,
    SetResult,
    Touch,
    TouchResult,
    Transaction,
    TransactionResult,
    Write,
    WriteCollection,
)
from cacheservice.node.shard.tombstones import DATABASE_0_KINDS, RangeKind, RangeTombstone
from cacheservice.resp.protocol import Error
from cacheservice.resp.scripting import DISABLED, SCRIPT_COMMANDS
from cacheservice.resp.transaction import build
from cacheservice.server.codecs import collections, decode
from cacheservice.server.codecs.decode import Bounds
from cacheservice.v1 import cache_pb2, peer_pb2
from cacheservice.wire.flat import FlatRequest, hash_request
from cacheservice.wire.status import from_status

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


def fill_operation(message: peer_pb2.Operation, operation: Operation) -> None:
    """Encodes the operation into an empty message in place, which saves protobuf a copy."""
    match operation:
        case Get():
            get = message.get
            get.key = operation.key
            if operation.known_version:
                get.known_version = operation.known_version
            if operation.nearest:
                get.read_preference = cache_pb2.READ_PREFERENCE_NEAREST
            if operation.in_loader:
                get.in_loader = True
            if operation.lease:
                get.ticket = operation.ticket
                get.lease.SetInParent()
                if operation.lease & TO_COPY:
                    get.lease.spares_origin = True
                if operation.lease & SHORT_FIRST:
                    get.lease.short_first = True
                if operation.lease & VERIFIES:
                    get.lease.verifies = True
                if operation.lease & EXCLUSIVE:
                    get.lease.exclusive = True
        case Set():
            request = cache_pb2.SetRequest(
                key=operation.key,
                value=bytes(operation.value),
                ttl_seconds=operation.ttl_ms / 1_000,
                stale_seconds=operation.stale_ms / 1_000,
                load_seconds=operation.load_ms / 1_000,
                tags=operation.tags,
                min_replicas=operation.min_replicas,
                lease_token=operation.lease_token,
                stale_if_error_seconds=operation.stale_if_error_ms / 1_000,
                absent=operation.absent,
                collection=operation.collection,
                exact_ttl=operation.exact_ttl,
            )
            if operation.if_absent:
                request.if_absent = True
            elif operation.if_present:
                request.if_present = True
            elif operation.if_version:
                request.if_version = operation.if_version
            if (upload := operation.upload) is not None:
                request.upload.id, request.upload.pieces = upload.id, upload.pieces
                request.upload.commit, request.upload.contents_bytes = upload.commits, upload.contents_bytes
            message.set.CopyFrom(request)
        case Delete(key=key, if_version=if_version):
            message.delete.CopyFrom(cache_pb2.DeleteRequest(key=key, if_version=if_version or None))
            if operation.cause is not None:
                message.delete.cause = int(operation.cause)  # type: ignore[assignment]
        case Touch(key=key, ttl_ms=ttl_ms):
            message.touch.CopyFrom(cache_pb2.TouchRequest(key=key, ttl_seconds=ttl_ms / 1_000))
        case Increment(key=key, delta=delta, initial=initial, ttl_ms=ttl_ms, if_present=if_present):
            message.increment.CopyFrom(
                cache_pb2.IncrementRequest(
                    key=key, delta=delta, initial=initial, ttl_seconds=ttl_ms / 1_000, if_present=if_present
                )
            )
        case RateLimit(key=key, limit=limit, period_ms=period_ms, burst=burst, cost=cost):
            message.rate_limit.CopyFrom(
                cache_pb2.RateLimitRequest(
                    key=key, limit=limit, period_seconds=period_ms / 1_000, burst=burst, cost=cost
                )
            )
        case Release(key, lease_token, error, verification, too_large, not_cacheable, tags, waited_ms):
            release = message.release
            release.key, release.lease_token, release.error = key, lease_token, error
            release.too_large, release.not_cacheable = too_large, not_cacheable
            release.tags.extend(tags)
            release.waited_ms = waited_ms
            if verification is not None:
                release.verification.SetInParent()
                release.verification.differs = verification.differs
                release.verification.digest = verification.digest
        case Renew(key, lease_token):
            message.renew.CopyFrom(cache_pb2.HeldLease(key=key, lease_token=lease_token))
        case ReadCollection() | WriteCollection():
            asked = operation.request
            collections.fill_operation(
                message.collection, hash_request(asked) if isinstance(asked, FlatRequest) else asked
            )
        case Transaction():
            sent, transaction = operation.request, message.transaction
            transaction.protocol_version, transaction.database = sent.version, sent.database
            transaction.is_pipeline = sent.is_pipeline
            for args in sent.commands:
                transaction.commands.add(arguments=args)
            for watched, version in sent.watched.items():
                transaction.watched.add(key=watched, state=version)
            if operation.undeclared_keys is not None:
                transaction.readable.extend(operation.undeclared_keys.readable)
                transaction.writable.extend(operation.undeclared_keys.writable)


def fill_request_ids(forward: peer_pb2.ForwardRequest, operations: list[Operation]) -> None:
    ids = [each.request_id if isinstance(each, Write) else 0 for each in operations]
    if any(ids):
        forward.request_ids.extend(ids)
        forward.retry_windows_ms.extend(
            [min(each.retry_window_ms, 2**32 - 1) if isinstance(each, Write) else 0 for each in operations]
        )


def identify_forwarded(batch: decode.Decoded, forward: peer_pb2.ForwardRequest) -> None:
    """Copies the request ids of a forwarded batch to its decoded operations, to make retries safe."""
    ids, windows = forward.request_ids, forward.retry_windows_ms
    if not ids:
        return
    if not len(ids) == len(windows) == len(forward.operations):
        raise InvalidArgument.of("request_ids", "as many as operations and retry_windows_ms", str(len(ids)))
    rows = [row for row in range(len(ids)) if row not in batch.refused]
    for row, operation in zip(rows, batch.operations, strict=True):
        decode.identify(operation, ids[row], windows[row])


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
        get.hot_ms,
        get.held_bytes,
        get.ticket,
        AwaitedLoad(get.awaited_load) if get.awaited_load else None,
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
