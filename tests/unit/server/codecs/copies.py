"""Builds and reads the message in which changes travel between nodes."""

from collections.abc import Sequence

from cacheservice.node.changes import Change
from cacheservice.peer.v1 import peer_pb2
from cacheservice.server.codecs import replication
from cacheservice.server.codecs.decode import Bounds


def copies_of(changes: Sequence[Change], now: int = 0) -> peer_pb2.Copies:
    message = peer_pb2.Copies()
    replication.fill(message, changes, now)
    return message


def changes_in(request: peer_pb2.PeerServiceExchangeRequest) -> list[Change]:
    block = request.replicate.copies.block or request.flat.value
    return list(filter(None, replication.from_proto(peer_pb2.Copies(block=block), 0, Bounds(1 << 30, 2))))
