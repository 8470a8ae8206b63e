"""Fences keep their meaning between versions, or are refused."""

from __future__ import annotations

import pytest

from cacheservice.errors import InvalidArgument
from cacheservice.node.shard.tombstones import FLUSHED_KINDS, Fence, FenceKind
from cacheservice.server.codecs.peer import fence_from_proto, fence_to_proto
from cacheservice.v1 import peer_pb2

ENCODED = {
    FenceKind.TAG: ("a", "0a0161 1807"),
    FenceKind.PREFIX: ("", "1200 1807"),
    FenceKind.SHARED_TAG: ("a", "0a0161 1807 2001"),
    FenceKind.SHARED_PREFIX: ("a", "120161 1807 2001"),
    FenceKind.UNCOPIED: ("", "1200 1807 2001 2801"),
    FenceKind.VOLATILE_TAG: ("a", "0a0161 1807 3001"),
    FenceKind.DATABASE_0: ("", "0a00 1807"),
    FenceKind.SHARED_DATABASE_0: ("", "0a00 1807 2001"),
    FenceKind.DURABLE_TAG: ("a", "0a0161 1807 3801"),
    FenceKind.DURABLE_PREFIX: ("", "1200 1807 3801"),
}
UNKNOWN = {"pattern": "7a0161 1807", "scope": "0a0161 1807 7801", "combination": "120161 1807 2001 3001"}


@pytest.mark.parametrize("kind", [kind for kind in FenceKind if kind not in FLUSHED_KINDS.values()])
def test_each_kind_keeps_its_encoding(kind: FenceKind) -> None:
    pattern, encoded = ENCODED[kind]
    message = peer_pb2.Fence.FromString(bytes.fromhex(encoded))
    assert fence_to_proto(Fence(kind, pattern, 7)) == message
    assert fence_from_proto(message) == Fence(kind, pattern, 7)


@pytest.mark.parametrize("part", UNKNOWN)
def test_an_unknown_kind_is_refused(part: str) -> None:
    with pytest.raises(InvalidArgument, match="fences"):
        fence_from_proto(peer_pb2.Fence.FromString(bytes.fromhex(UNKNOWN[part])))
