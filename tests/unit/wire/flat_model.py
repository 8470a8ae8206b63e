"""What a flat request means, written with protobuf's objects: the batch that has just this operation."""

from typing import Any

from cacheservice.driver.v1 import driver_pb2
from cacheservice.v1 import cache_pb2 as pb


def as_batch(flat: driver_pb2.FlatRequest) -> driver_pb2.ExchangeRequest:
    batch = driver_pb2.ExchangeRequest(
        batch_id=flat.batch_id, timeout_ms=flat.timeout_ms, deadline_ms=flat.deadline_ms
    )
    if flat.request_id:
        batch.attempt.request_id, batch.attempt.timeout_seconds = flat.request_id, flat.timeout_ms / 1_000
    match flat.kind:
        case driver_pb2.FLAT_KIND_GET | driver_pb2.FLAT_KIND_GET_NEAREST | driver_pb2.FLAT_KIND_GET_OR_LEASE:
            batch.get.keys.append(flat.key)
            batch.get.values_only = True
            if flat.kind == driver_pb2.FLAT_KIND_GET_NEAREST:
                batch.get.read_preference = pb.READ_PREFERENCE_NEAREST
            if flat.kind == driver_pb2.FLAT_KIND_GET_OR_LEASE:
                batch.get.lease.short_first = True
        case driver_pb2.FLAT_KIND_SET:
            batch.set.CopyFrom(driver_pb2.SetColumns(keys=[flat.key], values=[flat.value]))
            batch.set.ttl_ms.extend(filter(None, [flat.ttl_ms]))
            batch.set.stale_ms.extend(filter(None, [flat.first]))
        case driver_pb2.FLAT_KIND_DELETE:
            batch.delete.keys.append(flat.key)
        case _:
            _fill(batch.operations.operations.add(), flat)
    return batch


def _fill(operation: driver_pb2.KeyOperation, flat: driver_pb2.FlatRequest) -> None:
    common: dict[str, Any] = {"key": flat.key, "ttl_seconds": flat.ttl_ms / 1_000}
    match flat.kind:
        case driver_pb2.FLAT_KIND_SET_IF_ABSENT:
            stale = flat.first / 1_000
            operation.set.CopyFrom(
                driver_pb2.SetRequest(**common, value=flat.value, stale_seconds=stale, if_absent=True)
            )
        case driver_pb2.FLAT_KIND_TOUCH:
            operation.touch.CopyFrom(pb.TouchRequest(**common))
        case driver_pb2.FLAT_KIND_INCREMENT:
            operation.increment.CopyFrom(
                pb.IncrementRequest(
                    **common, delta=flat.first, initial=flat.second, if_present=bool(flat.third)
                )
            )
        case driver_pb2.FLAT_KIND_RATE_LIMIT:
            request = operation.rate_limit
            request.key, request.period_seconds = flat.key, flat.ttl_ms / 1_000
            request.limit, request.burst, request.cost = flat.first, flat.second, flat.third
        case driver_pb2.FLAT_KIND_HASH_GET:
            operation.collection.hash_get.key = flat.key
            operation.collection.hash_get.names.append(flat.value.decode())
        case driver_pb2.FLAT_KIND_HASH_SET:
            write = operation.collection.hash_set
            write.MergeFromString(flat.value)
            write.key, write.if_absent = flat.key, bool(flat.second)
            for field in write.fields:
                field.ttl_seconds = flat.first / 1_000
            if flat.ttl_ms or flat.third:
                write.options.ttl_seconds, write.options.renews = flat.ttl_ms / 1_000, bool(flat.third)
        case _:
            parent: Any = operation if flat.kind == driver_pb2.FLAT_KIND_KEY_RPC else operation.collection
            getattr(parent, parent.DESCRIPTOR.fields_by_number[flat.first].name).MergeFromString(flat.value)


def as_batch_response(
    request: driver_pb2.FlatRequest, flat: driver_pb2.FlatResponse
) -> driver_pb2.ExchangeResponse:
    """Returns the response that `as_batch(request)` gets in the place of this one."""
    batch = driver_pb2.ExchangeResponse(
        batch_id=flat.batch_id, ring_epoch=flat.ring_epoch, clock_ms=flat.clock_ms
    )
    outcome: Any = flat.outcome
    match request.kind:
        case driver_pb2.FLAT_KIND_GET | driver_pb2.FLAT_KIND_GET_NEAREST | driver_pb2.FLAT_KIND_GET_OR_LEASE:
            batch.get.CopyFrom(driver_pb2.GetResultColumns(outcomes=[outcome], values=[flat.value]))
        case driver_pb2.FLAT_KIND_SET:
            assert outcome == pb.SET_OUTCOME_STORED
            batch.set.CopyFrom(driver_pb2.SetResultColumns(versions=[flat.version], replicas=[flat.first]))
        case driver_pb2.FLAT_KIND_DELETE:
            batch.delete.CopyFrom(driver_pb2.DeleteResultColumns(outcomes=[outcome], versions=[flat.version]))
        case _:
            _fill_result(batch.operations.results.add(), request, flat)
    return batch


def _fill_result(
    result: driver_pb2.KeyResult, request: driver_pb2.FlatRequest, flat: driver_pb2.FlatResponse
) -> None:
    outcome: Any = flat.outcome
    version = flat.version
    match request.kind:
        case driver_pb2.FLAT_KIND_SET_IF_ABSENT:
            result.set.CopyFrom(driver_pb2.SetResponse(outcome=outcome, version=version, replicas=flat.first))
            if outcome == pb.SET_OUTCOME_NOT_STORED:
                result.set.reason = driver_pb2.NOT_STORED_REASON_CONDITION
        case driver_pb2.FLAT_KIND_TOUCH:
            result.touch.CopyFrom(pb.TouchResponse(outcome=outcome, version=version))
        case driver_pb2.FLAT_KIND_INCREMENT:
            result.increment.CopyFrom(
                pb.IncrementResponse(value=flat.first, version=version, not_found=not version)
            )
        case driver_pb2.FLAT_KIND_RATE_LIMIT:
            response = result.rate_limit
            response.allowed, response.remaining, response.version = outcome == 1, flat.first, version
            response.retry_after_seconds = flat.second / 1_000
            response.reset_after_seconds = flat.third / 1_000
        case driver_pb2.FLAT_KIND_HASH_GET:
            result.collection.hash_get.SetInParent()
            if outcome != pb.GET_OUTCOME_MISS:
                assert outcome == pb.GET_OUTCOME_HIT
                result.collection.hash_get.fields.add(name=request.value.decode(), value=flat.value)
        case driver_pb2.FLAT_KIND_HASH_SET:
            result.collection.hash_set.added = flat.third
            state = result.collection.hash_set.state
            state.outcome, state.version, state.replicas, state.size = (
                outcome,
                version,
                flat.first,
                flat.second,
            )
        case _:
            operation: Any = as_batch(request).operations.operations[0]
            parent: Any = result
            if request.kind == driver_pb2.FLAT_KIND_COLLECTION_RPC:
                operation, parent = operation.collection, result.collection
            getattr(parent, operation.WhichOneof("operation")).MergeFromString(flat.value)


NUMBERS = ("first", "second", "third")


def field_of(message: Any, name: str) -> Any:
    """Reads a message of wire/flat.py by the name that the field has in protobuf."""
    return message.numbers[NUMBERS.index(name)] if name in NUMBERS else getattr(message, name)
