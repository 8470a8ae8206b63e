"""Decodes single operations of batches, which are of any kind."""

from __future__ import annotations

from cacheservice.errors import InvalidArgument
from cacheservice.node.operations import Operation
from cacheservice.server.codecs import collections, decode
from cacheservice.server.codecs.decode import Bounds
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1 import peer_pb2


def operation_from_proto(request: peer_pb2.Operation | pb.KeyOperation, bounds: Bounds) -> Operation:
    """Decodes one of a batch of operations, from a client or another node."""
    kind: str = request.WhichOneof("operation") or ""
    match kind:
        case "get":
            read = decode.get(request.get)
            if read.lease and (wait_ms := request.get.lease.wait_ms):
                raise InvalidArgument.of("lease.wait_ms", "0 in a batch of operations", str(wait_ms))
            return read
        case "set":
            return decode.set_(request.set, bounds)
        case "delete":
            return decode.delete(request.delete)
        case "touch":
            return decode.touch(request.touch)
        case "increment":
            return decode.increment(request.increment)
        case "release":
            return decode.release(request.release)
        case "renew":
            return decode.renew(request.renew)
        case "collection":
            return collections.operation(request.collection)
        case _:
            raise InvalidArgument.of("operation", "present", "none")
