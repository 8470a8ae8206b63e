"""Range tombstones keep their meaning between versions, or are refused."""

import pytest

from cacheservice.errors import InvalidArgument
from cacheservice.node.tombstones.tombstones import FLUSHED_KINDS, RangeKind, RangeTombstone
from cacheservice.peer.v1 import peer_pb2
from cacheservice.server.codecs.peer import range_tombstone_from_proto, range_tombstone_to_proto

ENCODED = {
    RangeKind.TAG: ("a", "0a0161 1807"),
    RangeKind.PREFIX: ("", "1200 1807"),
    RangeKind.SHARED_TAG: ("a", "0a0161 1807 2001"),
    RangeKind.SHARED_PREFIX: ("a", "120161 1807 2001"),
    RangeKind.UNCOPIED: ("", "1200 1807 2001 2801"),
    RangeKind.VOLATILE_TAG: ("a", "0a0161 1807 3001"),
    RangeKind.DATABASE_0: ("", "0a00 1807"),
    RangeKind.SHARED_DATABASE_0: ("", "0a00 1807 2001"),
    RangeKind.DURABLE_TAG: ("a", "0a0161 1807 3801"),
    RangeKind.DURABLE_PREFIX: ("", "1200 1807 3801"),
}
UNKNOWN = {"pattern": "7a0161 1807", "scope": "0a0161 1807 7801", "combination": "120161 1807 2001 3001"}


@pytest.mark.parametrize("kind", [kind for kind in RangeKind if kind not in FLUSHED_KINDS.values()])
def test_each_kind_keeps_its_encoding(kind: RangeKind) -> None:
    pattern, encoded = ENCODED[kind]
    message = peer_pb2.RangeTombstone.FromString(bytes.fromhex(encoded))
    assert range_tombstone_to_proto(RangeTombstone(kind, pattern, 7)) == message
    assert range_tombstone_from_proto(message) == RangeTombstone(kind, pattern, 7)


@pytest.mark.parametrize("part", UNKNOWN)
def test_an_unknown_kind_is_refused(part: str) -> None:
    with pytest.raises(InvalidArgument, match="range_tombstones"):
        range_tombstone_from_proto(peer_pb2.RangeTombstone.FromString(bytes.fromhex(UNKNOWN[part])))
