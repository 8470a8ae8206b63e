"""DriverService.Hold: the stream on which a near cache gets its leases, copies and recalls."""

from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.errors import InvalidArgument
from cacheservice.frontends.grpc.unary import caller_of
from cacheservice.limits import MAX_COMBINED
from cacheservice.rpc.server import PipelineContext
from cacheservice.server.codecs import decode, encode
from cacheservice.server.codecs.peer import operation_from_proto
from cacheservice.server.gateway import Gateway, Get, ReadCollection, RecallMessage

MAX_NAME_LENGTH = 100


class HoldStream:
    """The state of one stream. Raises Unauthenticated and Overloaded."""

    def __init__(self, gateway: Gateway, bounds: decode.Bounds, context: PipelineContext) -> None:
        self._gateway = gateway
        self._near_caches = gateway.near_caches
        self._bounds = bounds
        self._context = context
        self._caller = caller = caller_of(gateway, context)
        self._readable = gateway.readable(caller)
        self._holder = self._near_caches.open(gateway.account(caller), self._send)
        self._holder.name = caller.name

    def close(self) -> None:
        self._near_caches.close(self._holder)

    def receive(self, request: pb.HoldRequest) -> bytes:
        """Returns the serialised response, which is empty if none is due. Raises InvalidArgument."""
        holder = self._holder
        if request.holder:
            holder.name = f"{self._caller.name} {request.holder[:MAX_NAME_LENGTH]}".lstrip()
        if request.confirmed:
            self._near_caches.confirm(holder, request.confirmed)
        if uses := request.uses:
            decode.batch_size("uses", uses, MAX_COMBINED)
            counts = [(decode.key_(each.key), each.reads, each.missing) for each in uses if each.reads]
            self._gateway.count_local_reads(self._caller, holder, counts)
        if request.release:
            holder.release()
        return self._respond(request) if request.request_id else b""

    def _respond(self, request: pb.HoldRequest) -> bytes:
        if request.reads:
            decode.batch_size("reads", request.reads, MAX_COMBINED)
        if (readable := self._gateway.readable(self._caller)) != self._readable:
            self._readable = readable
            self._holder.recall_all()
        reads = [self._read(each) for each in request.reads]
        grant, copies = self._gateway.hold(self._caller, self._holder, reads)
        response = pb.HoldResponse(
            request_id=request.request_id, lease_ms=grant.lease_ms, exact_lease_ms=grant.exact_lease_ms
        )
        if grant.recall is not None:
            _fill_recall(response.recall, grant.recall)
        for copy in copies:
            message = response.copies.add()
            if copy is not None:
                encode.fill_operation_result(message.result, copy.result)
                message.keep_ms, message.exact = copy.keep_ms, copy.is_exact
        if copies and not self._context.has_room_for(response.ByteSize()):
            del response.copies[:]
        return response.SerializeToString()

    def _read(self, message: pb.KeyOperation) -> Get | ReadCollection | None:
        """Returns None for an invalid read, whose error the caller gets from an ordinary one."""
        try:
            operation = operation_from_proto(message, self._bounds)
        except InvalidArgument:
            return None
        if not isinstance(operation, Get | ReadCollection):
            raise InvalidArgument.of("reads", "reads of a value or a collection", "another operation")
        return operation

    def _send(self, recall: RecallMessage) -> None:
        response = pb.HoldResponse()
        _fill_recall(response.recall, recall)
        self._context.send(response.SerializeToString())


def _fill_recall(message: pb.Recall, recall: RecallMessage) -> None:
    message.number, message.all, message.ends_leases = recall.number, recall.is_all, recall.ends_leases
    message.keys.extend(recall.keys)
