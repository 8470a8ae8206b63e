"""Encodes results as responses, and operations as the requests that forward them. See also decode.py."""

from typing import Any, Final, TypeAlias, assert_never

from cacheservice.driver.v1 import driver_pb2
from cacheservice.node.operations import (
    CANNOT_WAIT,
    CLIENT_BITS,
    CLIENT_SHIFT,
    EXCLUSIVE,
    JOINS_QUERY,
    NEEDS_NO_PERMIT,
    QUERY_SHIFT,
    REFRESH_DUE,
    SHORT_FIRST,
    TO_COPY,
    TOKENLESS,
    VERIFIES,
    WATCHES,
    CollectionRead,
    CollectionWritten,
    Delete,
    DeleteResult,
    ErrorKind,
    Get,
    GetResult,
    Increment,
    IncrementResult,
    LoadFailure,
    Operation,
    RateLimit,
    RateLimitResult,
    ReadCollection,
    Release,
    ReleaseResult,
    Renew,
    RenewResult,
    Revoke,
    RevokeResult,
    Set,
    SetResult,
    Success,
    Touch,
    TouchResult,
    Transaction,
    TransactionResult,
    Value,
    WriteCollection,
)
from cacheservice.peer.v1 import peer_pb2
from cacheservice.resp.transaction import Request as TransactionRequest
from cacheservice.server.codecs import collections
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire.ages import with_age
from cacheservice.wire.flat import (
    FlatRequest,
    hash_request,
    write_delete_response,
    write_get_or_lease_head,
    write_get_response,
    write_set_response,
)
from cacheservice.wire.format import MessageWriter, tag, varint

_VALUE = tag(driver_pb2.GetResponse.VALUE_FIELD_NUMBER)
_STORED: Final[int] = pb.SET_OUTCOME_STORED
_NOT_STORED: Final[int] = pb.SET_OUTCOME_NOT_STORED


SerializedParts: TypeAlias = list[bytes | memoryview]
"""A serialised response in parts; large values are memoryviews, which avoids copying them."""


def get(result: GetResult) -> driver_pb2.GetResponse:
    response = driver_pb2.GetResponse()
    fill_get(response, result)
    return response


def get_in_parts(result: GetResult) -> bytes | SerializedParts:
    """Serialises a GetResponse; in parts if the value is a memoryview, to avoid copying it."""
    value = result.value
    return serialized_get(result, value) if isinstance(value, bytes) else [get_without_value(result), value]


def serialized_get(result: GetResult, value: bytes) -> bytes:
    has_load = not (result.lease is None and result.load_failure is None and result.awaited_load is None)
    if has_load or result.ticket or result.refresh_ms or result.from_replica or result.held_bytes:
        return get_without_value(result) + value
    return write_get_response(
        result.outcome,
        value,
        result.version,
        result.ttl_ms,
        result.age_ms,
        result.served_by,
        result.hops,
    )


def get_or_lease(result: GetResult) -> bytes | SerializedParts:
    """Serialises a GetOrLeaseResponse; in parts if the value is a memoryview, to avoid copying it."""
    value, lease = result.value, result.lease
    token, is_recent = (b"", False) if lease is None else (lease.token, lease.recently_changed)
    head = write_get_or_lease_head(result.outcome, token, is_recent, len(value))
    if lease is None and result.awaited_load:
        head = b"\x28\x01" + head  # The field `waited`.
    return head + value if isinstance(value, bytes) else [head, value]


def forwarded_get_in_parts(result: GetResult) -> SerializedParts:
    """Serialises a response to a peer with this one result in parts, without copying the value."""
    head = get_without_value(result)
    for field in (
        peer_pb2.OperationResult.GET_FIELD_NUMBER,
        peer_pb2.ForwardResponse.RESULTS_FIELD_NUMBER,
        peer_pb2.PeerServiceExchangeResponse.FORWARD_FIELD_NUMBER,
    ):
        head = tag(field) + varint(len(head) + len(result.value)) + head
    return [head, result.value]


def get_without_value(result: GetResult) -> bytes:
    """Returns a serialised GetResponse with everything but the value's bytes, which come last."""
    others = driver_pb2.GetResponse()
    fill_get(others, result, with_value=False)
    return others.SerializeToString() + _VALUE + varint(len(result.value))


def fill_get(response: driver_pb2.GetResponse, result: GetResult, with_value: bool = True) -> None:
    """Fills an empty GetResponse in place, because adding a finished message to a batch would copy it."""
    response.outcome = int(result.outcome)  # type: ignore[assignment]
    if with_value:
        value = result.value
        response.value = value if isinstance(value, bytes) else bytes(value)
    response.version = result.version
    response.age_seconds = result.age_ms / 1_000
    response.served_by = result.served_by
    # Setting a field takes time even if its value is the default.
    if result.ttl_ms:
        response.ttl_seconds = result.ttl_ms / 1_000
    if result.hops:
        response.hops = result.hops
    if result.from_replica:
        response.from_replica = True
    if result.refresh_ms:
        response.refresh_ms = result.refresh_ms
    if result.held_bytes:
        response.held_bytes = result.held_bytes
    if result.lease is not None:
        response.lease_token = result.lease.token
        response.lease_ms = result.lease.lease_ms
        response.recently_changed = result.lease.recently_changed
        response.verify = result.lease.verify
    if result.ticket:
        response.ticket = result.ticket
    if result.awaited_load is not None:
        response.awaited_load = int(result.awaited_load)  # type: ignore[assignment]
    if result.load_failure is not None:
        response.load_failure.CopyFrom(load_failure(result.load_failure))


def load_failure(failure: LoadFailure) -> driver_pb2.LoadFailure:
    return driver_pb2.LoadFailure(
        error=failure.error,
        retry_after_ms=failure.retry_after_ms,
        may_wait=failure.may_wait,
        queue_stands=failure.is_backed_up,  # The field's name means that the queue is backed up.
        error_kind=0 if failure.error_kind is ErrorKind.OUTAGE else int(failure.error_kind),  # type: ignore[arg-type]
    )


def release(result: ReleaseResult) -> driver_pb2.ReleaseLeaseResponse:
    return driver_pb2.ReleaseLeaseResponse(
        outcome=pb.RELEASE_LEASE_OUTCOME_RELEASED if result.released else pb.RELEASE_LEASE_OUTCOME_UNKNOWN,
        fallback=get(result.fallback) if result.fallback else None,
        stale_version=result.stale_version,
        stale_age_seconds=result.stale_age_ms / 1_000,
    )


def set_(result: SetResult) -> bytes:
    """Returns the serialised SetResponse."""
    outcome = _STORED if result.stored else _NOT_STORED
    return write_set_response(outcome, result.version, result.replicas, result.reason or 0)


def fill_set(response: driver_pb2.SetResponse, result: SetResult) -> None:
    """Fills an empty SetResponse in place."""
    response.outcome = pb.SET_OUTCOME_STORED if result.stored else pb.SET_OUTCOME_NOT_STORED
    response.version = result.version
    response.replicas = result.replicas
    if result.reason:
        response.reason = result.reason  # type: ignore[assignment]


def delete(result: DeleteResult) -> bytes:
    """Returns the serialised DeleteResponse."""
    return write_delete_response(result.outcome, result.version)


def fill_delete(response: pb.DeleteResponse, result: DeleteResult) -> None:
    """Fills an empty DeleteResponse in place."""
    response.outcome = result.outcome  # type: ignore[assignment]
    response.version = result.version


def touch(result: TouchResult) -> pb.TouchResponse:
    response = pb.TouchResponse()
    _fill_touch(response, result)
    return response


def _fill_touch(response: pb.TouchResponse, result: TouchResult) -> None:
    response.outcome = pb.TOUCH_OUTCOME_TOUCHED if result.touched else pb.TOUCH_OUTCOME_NOT_FOUND
    response.version = result.version


def increment(result: IncrementResult) -> pb.IncrementResponse:
    response = pb.IncrementResponse()
    _fill_increment(response, result)
    return response


def _fill_increment(response: pb.IncrementResponse, result: IncrementResult) -> None:
    response.value = result.value
    response.version = result.version
    if not result.version:
        response.not_found = True


def rate_limit(result: RateLimitResult) -> pb.RateLimitResponse:
    response = pb.RateLimitResponse()
    _fill_rate_limit(response, result)
    return response


def _fill_rate_limit(response: pb.RateLimitResponse, result: RateLimitResult) -> None:
    response.allowed = result.allowed
    response.remaining = result.remaining
    response.retry_after_seconds = result.retry_after_ms / 1_000
    response.reset_after_seconds = result.reset_after_ms / 1_000
    response.version = result.version


def fill_operation_result(message: peer_pb2.OperationResult | driver_pb2.KeyResult, result: Success) -> None:
    """Encodes the result of any successful operation into an empty batch result, in place."""
    # Compiled, `isinstance` compares two pointers, while a class pattern of `match` calls the interpreter.
    if isinstance(result, (CollectionRead, CollectionWritten)):
        collections.fill_result(message.collection, result)
    elif isinstance(result, GetResult):
        fill_get(message.get, result)
    elif isinstance(result, SetResult):
        fill_set(message.set, result)
    elif isinstance(result, IncrementResult):
        _fill_increment(message.increment, result)
    elif isinstance(result, DeleteResult):
        fill_delete(message.delete, result)
    elif isinstance(result, TouchResult):
        _fill_touch(message.touch, result)
    elif isinstance(result, RateLimitResult):
        _fill_rate_limit(message.rate_limit, result)
    elif isinstance(result, ReleaseResult):
        message.release.CopyFrom(release(result))
    elif isinstance(result, TransactionResult):
        assert isinstance(message, peer_pb2.OperationResult)
        transaction = message.transaction
        transaction.SetInParent()
        transaction.response.extend(result.response)
    elif isinstance(result, RenewResult):
        message.renewed = result.renewed
    elif isinstance(result, RevokeResult):
        message.revoke.SetInParent()
    else:
        assert_never(result)


def rpc_response(result: Success) -> Any:
    """Returns the response of the operation's unary rpc."""
    if isinstance(result, (CollectionRead, CollectionWritten)):
        return collections.response(result)
    if isinstance(result, SetResult):
        response = driver_pb2.SetResponse()
        fill_set(response, result)
        return response
    if isinstance(result, GetResult):
        return get(result)
    message = driver_pb2.KeyResult()
    fill_operation_result(message, result)
    return getattr(message, message.WhichOneof("result") or "")


def as_bytes(value: Value) -> bytes:
    return value if isinstance(value, bytes) else bytes(value)


def fill_operation(message: peer_pb2.Operation, operation: Operation) -> None:
    """Encodes the operation into an empty message in place, which saves protobuf a copy.

    Setting a field takes time even if its value is the default, so the common operations skip those.
    """
    if isinstance(operation, Get):
        _fill_get_request(message.get, operation)
    elif isinstance(operation, Set):
        _fill_set_request(message.set, operation)
    elif isinstance(operation, Delete):
        _fill_delete_request(message.delete, operation)
    elif isinstance(operation, (ReadCollection, WriteCollection)):
        asked = operation.request
        collections.fill_operation(
            message.collection, hash_request(asked) if isinstance(asked, FlatRequest) else asked
        )
    elif isinstance(operation, Transaction):
        transaction = message.transaction
        _fill_without_commands(transaction, operation)
        sent: TransactionRequest = operation.request
        commands = transaction.commands
        for args in sent.commands:
            commands.add().arguments.extend(args)
    elif isinstance(operation, Touch):
        message.touch.key, message.touch.ttl_seconds = operation.key, operation.ttl_ms / 1_000
    elif isinstance(operation, Increment):
        _fill_increment_request(message.increment, operation)
    elif isinstance(operation, RateLimit):
        _fill_rate_limit_request(message.rate_limit, operation)
    elif isinstance(operation, Release):
        _fill_release_request(message.release, operation)
    elif isinstance(operation, Revoke):
        message.revoke.key, message.revoke.request_id = operation.key, operation.request_id
    elif isinstance(operation, Renew):
        message.renew.key, message.renew.lease_token = operation.key, operation.lease_token
        message.renew.permit_ms = operation.permit_ms
    else:
        assert_never(operation)


def write_operation(out: MessageWriter, operation: Operation) -> None:
    """Like `fill_operation`, but copies the bulk of a transaction or a collection's write only once."""
    message = peer_pb2.Operation()
    if isinstance(operation, Transaction):
        _fill_without_commands(message.transaction, operation)
        out.begin(peer_pb2.Operation.TRANSACTION_FIELD_NUMBER)
        out.merge(message.transaction)
        for args in operation.request.commands:
            out.begin(peer_pb2.Transaction.COMMANDS_FIELD_NUMBER)
            for arg in args:
                out.add(peer_pb2.Transaction.Command.ARGUMENTS_FIELD_NUMBER, arg)
            out.end()
        out.end()
    elif isinstance(operation, WriteCollection) and operation.bulk_bytes:
        collections.write_operation(out, peer_pb2.Operation.COLLECTION_FIELD_NUMBER, operation)
    else:
        fill_operation(message, operation)
        out.merge(message)


def _fill_get_request(request: driver_pb2.GetRequest, operation: Get) -> None:
    request.key = operation.key
    if operation.known_version:
        request.known_version = operation.known_version
    if operation.nearest:
        request.read_preference = pb.READ_PREFERENCE_NEAREST
    if operation.in_loader:
        request.in_loader = True
    if operation.lease:
        request.ticket = operation.ticket
        request.lease.SetInParent()
        if operation.waiting_node:
            request.lease.waiting_node = operation.waiting_node
        if operation.lease_ms:
            request.lease_seconds = operation.lease_ms / 1_000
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
        if operation.lease & NEEDS_NO_PERMIT:
            request.lease.unbraked = True
        elif operation.in_loader:
            request.lease.needs_permit = True
        if operation.lease & TOKENLESS:
            request.lease.tokenless = True
        if operation.lease & CANNOT_WAIT:
            request.lease.cannot_wait = True
        if operation.lease & WATCHES:
            request.lease.watches = True
        if operation.lease & JOINS_QUERY:
            request.lease.joins_query = True
        if client := operation.lease & CLIENT_BITS:
            request.lease.client = client >> CLIENT_SHIFT
        if query_id := operation.lease >> QUERY_SHIFT:
            request.lease.query_id = query_id


def _fill_set_request(request: driver_pb2.SetRequest, operation: Set) -> None:
    request.key, request.value = operation.key, as_bytes(operation.value)
    if operation.ttl_ms:
        request.ttl_seconds = operation.ttl_ms / 1_000
    if operation.stale_ms:
        request.stale_seconds = operation.stale_ms / 1_000
    if operation.is_plain():
        return
    request.load_seconds = operation.load_ms / 1_000
    request.stale_if_error_seconds = operation.stale_if_error_ms / 1_000
    request.min_replicas = operation.min_replicas
    request.lease_token = with_age(operation.lease_token, operation.age_ms)
    request.absent, request.collection = operation.absent, operation.collection
    request.exact_ttl = operation.exact_ttl
    if operation.expires_by_default is not None:
        request.expires_by_default = operation.expires_by_default
    if operation.lock:
        request.lock = operation.lock  # type: ignore[assignment]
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


def _fill_delete_request(request: driver_pb2.DeleteRequest, operation: Delete) -> None:
    request.key = operation.key
    if operation.if_version:
        request.if_version = operation.if_version
    if operation.cause is not None:
        request.cause = int(operation.cause)  # type: ignore[assignment]
    request.loaded_within_seconds = operation.loaded_within_ms / 1_000


def _fill_increment_request(request: pb.IncrementRequest, operation: Increment) -> None:
    request.key, request.delta, request.initial = operation.key, operation.delta, operation.initial
    request.ttl_seconds, request.if_present = operation.ttl_ms / 1_000, operation.if_present


def _fill_rate_limit_request(request: pb.RateLimitRequest, operation: RateLimit) -> None:
    request.key, request.period_seconds = operation.key, operation.period_ms / 1_000
    request.limit, request.burst, request.cost = operation.limit, operation.burst, operation.cost


def _fill_release_request(request: driver_pb2.ReleaseLeaseRequest, operation: Release) -> None:
    request.key, request.lease_token, request.error = operation.key, operation.lease_token, operation.error
    request.too_large, request.not_cacheable = operation.too_large, operation.not_cacheable
    request.tags.extend(operation.tags)
    request.waited_ms, request.still_loading = operation.waited_ms, operation.still_loading
    request.error_kind, request.permit_ms = int(operation.error_kind), operation.permit_ms  # type: ignore[assignment]
    if (verification := operation.verification) is not None:
        request.verification.SetInParent()
        request.verification.differs, request.verification.digest = verification.differs, verification.digest
    if (report := operation.uncached) is not None:
        request.uncached.reason, request.uncached.calls = int(report.reason), report.calls  # type: ignore[assignment]


def _fill_without_commands(request: peer_pb2.Transaction, operation: Transaction) -> None:
    sent: TransactionRequest = operation.request
    request.protocol_version = sent.version
    if sent.database:
        request.database = sent.database
    if sent.is_pipeline:
        request.is_pipeline = True
    for watched, version in sent.watched.items():
        request.watched.add(key=watched, state=version)
    if operation.undeclared_keys is not None:
        request.readable.extend(operation.undeclared_keys.readable)
        request.writable.extend(operation.undeclared_keys.writable)
