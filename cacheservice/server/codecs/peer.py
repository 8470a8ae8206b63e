"""Encodes and decodes operations, results and range tombstones that nodes send to each other."""

from collections.abc import Sequence
from typing import Any, Final

from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import CacheServiceError, InvalidArgument
from cacheservice.keys import DATABASE_0_TAG
from cacheservice.node.batches.columns import without_rows
from cacheservice.node.cluster.transport import BroadcastHeader
from cacheservice.node.loading.messages import Demand, Loan, Report
from cacheservice.node.operations import Operation, Result, Transaction, TransactionResult, Write
from cacheservice.node.tombstones.tombstones import DATABASE_0_KINDS, RangeKind, RangeTombstone
from cacheservice.peer.v1 import peer_pb2
from cacheservice.resp.older_nodes import check_forwarded
from cacheservice.resp.protocol import Error
from cacheservice.resp.scripting import DISABLED, SCRIPT_COMMANDS
from cacheservice.resp.transaction import build
from cacheservice.server.codecs import collections, columns, decode, encode
from cacheservice.server.codecs.decode import Bounds
from cacheservice.wire.format import MessageWriter, ViewedMessage
from cacheservice.wire.status import from_status, to_status

_MAX_UINT32: Final = 2**32 - 1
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
    """Encodes operations with their request ids."""
    add = forward.operations.add
    for operation in operations:
        encode.fill_operation(add(), operation)
    _fill_attempts(forward, operations)


def forward_trailer(operations: list[Operation], hops_left: int) -> bytes:
    """Returns a serialised envelope with only these operations, for a write of BULK_BYTES or more."""
    forward, out = peer_pb2.ForwardRequest(hops_left=hops_left), MessageWriter()
    _fill_attempts(forward, operations)
    out.begin(peer_pb2.PeerServiceExchangeRequest.FORWARD_FIELD_NUMBER)
    out.merge(forward)
    for operation in operations:
        out.begin(peer_pb2.ForwardRequest.OPERATIONS_FIELD_NUMBER)
        encode.write_operation(out, operation)
        out.end()
    out.end()
    return out.serialized()


def take_forward(request: Any) -> Any:
    """Returns an envelope's ForwardRequest. One from a trailer is parsed apart, so that it can be freed."""
    if not isinstance(request, ViewedMessage):
        return request.forward
    view: Any = request.view
    try:
        return peer_pb2.ForwardRequest.FromString(view)
    except DecodeError as error:
        raise InvalidArgument.of("forward", "a message of its type", str(error)) from None
    finally:
        view.release()


def _fill_attempts(forward: peer_pb2.ForwardRequest, operations: list[Operation]) -> None:
    ids = [each.request_id if isinstance(each, Write) else 0 for each in operations]
    if any(ids):
        forward.request_ids.extend(ids)
    windows = [each.retry_window_ms if isinstance(each, Write) else 0 for each in operations]
    if any(windows):
        forward.retry_windows_ms.extend([min(window, _MAX_UINT32) for window in windows])


def forwarded_batch(
    forward: peer_pb2.ForwardRequest, bounds: Bounds, is_from_older: bool = False
) -> decode.Decoded:
    """Decodes forwarded operations with their request ids. Raises InvalidArgument if the batch is invalid."""
    items = columns.listed(forward.operations)
    decode.batch_size("operations", items)
    batch = decode.Decoded(items, lambda item: operation_from_proto(item, bounds, is_from_older))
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
    """Encodes the results of forwarded operations."""
    add = response.results.add
    for result in results:
        if isinstance(result, CacheServiceError):
            add().error.CopyFrom(to_status(result))
        else:
            encode.fill_operation_result(add(), result)


def results_from_proto(response: peer_pb2.ForwardResponse) -> list[Result]:
    """The reverse of `fill_results`."""
    return [result_from_proto(result) for result in columns.listed(response.results)]


def result_from_proto(result: peer_pb2.OperationResult) -> Result:
    kind: str = result.WhichOneof("result") or ""
    if kind == "collection":
        return collections.result_from_proto(result.collection)
    if kind == "transaction":
        return TransactionResult(columns.listed(result.transaction.response))
    return from_status(result.error) if kind == "error" else decode.key_result(kind, result)


def broadcast_to_proto(header: BroadcastHeader) -> peer_pb2.InvalidationOrigin:
    # The protocol's frozen name for it is no origin in the sense of a database.
    fields = header._asdict()
    del fields["node_id"]  # The header has it.
    return peer_pb2.InvalidationOrigin(**fields)


def broadcast_from_proto(node_id: str, sent: peer_pb2.InvalidationOrigin) -> BroadcastHeader:
    return BroadcastHeader(
        node_id, sent.process, sent.term, sent.settled_below, sent.number, sent.began_in, sent.is_for_relay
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


def operation_from_proto(
    request: peer_pb2.Operation | driver_pb2.KeyOperation, bounds: Bounds, is_from_older: bool = False
) -> Operation:
    """Decodes one of a batch of operations, from a client or another node."""
    kind: str = request.WhichOneof("operation") or ""
    if kind == "collection":
        return collections.operation(request.collection)
    if kind == "transaction" and isinstance(request, peer_pb2.Operation):
        return _transaction(request.transaction, bounds, is_from_older)
    return decode.key_operation(kind, getattr(request, kind, None), bounds)


def _transaction(request: peer_pb2.Transaction, bounds: Bounds, is_from_older: bool) -> Transaction:
    commands = [columns.listed(command.arguments) or [b""] for command in columns.listed(request.commands)]
    watched = {decode.key_(each.key): each.state for each in columns.listed(request.watched)}
    try:
        if not bounds.allows_scripts and any(args[0].lower() in SCRIPT_COMMANDS for args in commands):
            raise Error(DISABLED)
        if is_from_older:
            check_forwarded(commands)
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


def report_to_proto(report: Report) -> peer_pb2.PermitReport:
    return peer_pb2.PermitReport(
        number=report.number,
        loan_number=report.loan_number,
        lent=report.lent,
        held=report.held,
        **report.demand._asdict(),
    )


def report_from_proto(sent: peer_pb2.PermitReport) -> Report:
    demand = Demand(sent.running, sent.waiting, tuple(sent.queries), tuple(sent.waiting_queries), sent.woken)
    return Report(sent.number, sent.loan_number, sent.lent, sent.held, demand)


def loan_from_proto(sent: peer_pb2.PermitLoan) -> Loan:
    counted = tuple(sent.counted_elsewhere)
    return Loan(sent.number, sent.lent, sent.is_block, sent.is_full, sent.fair_share, counted)
