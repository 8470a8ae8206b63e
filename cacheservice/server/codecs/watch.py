"""Encodes and decodes the events of Watch streams."""

from collections.abc import Sequence
from typing import assert_never

from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.errors import InvalidArgument
from cacheservice.node.shard.events import ChangeEvent, Lost, Notification
from cacheservice.node.tombstones.tombstones import RangeKind
from cacheservice.server.codecs.decode import key_

MAX_PREFIXES = 100


def prefixes(request: pb.WatchRequest | pb.TrackRequest) -> Sequence[str]:
    """Checks and returns the prefixes to watch."""
    if len(request.prefixes) > MAX_PREFIXES:
        raise InvalidArgument.of("prefixes", f"at most {MAX_PREFIXES}", str(len(request.prefixes)))
    return [key_(prefix, f"prefixes[{index}]") for index, prefix in enumerate(request.prefixes)]


def to_proto(notification: Notification, sequence: int) -> pb.WatchResponse:
    message = pb.WatchResponse(
        node=notification.node_id,
        sequence=sequence,
        moment_ms=notification.at_ms,
        unconfirmed_ms=notification.unconfirmed_ms,
        term=notification.term,
        ring_epoch=notification.ring_epoch,
    )
    match notification.event:
        case None:
            message.heartbeat.SetInParent()
        case Lost(count):
            message.gap.SetInParent()
            message.gap.lost = count
        case ChangeEvent(kind, name, version):
            message.invalidation.version = version
            match kind:
                case None:
                    message.invalidation.key = name
                case RangeKind.TAG:
                    message.invalidation.tag = name
                case RangeKind.PREFIX:
                    message.invalidation.prefix = name
                case _:
                    raise ValueError(f"watchers know no invalidation of kind {kind}")
        case _:
            assert_never(notification.event)
    return message


def event_of(message: pb.WatchResponse) -> ChangeEvent | Lost | None:
    """Decodes the message's event; None for a heartbeat."""
    event: str = message.WhichOneof("event") or ""
    if event == "heartbeat":
        return None
    if event == "gap":
        return Lost(message.gap.lost)
    invalidation = message.invalidation
    target: str = invalidation.WhichOneof("target") or ""
    if target == "key":
        return ChangeEvent(None, invalidation.key, invalidation.version)
    if target == "tag":
        return ChangeEvent(RangeKind.TAG, invalidation.tag, invalidation.version)
    if target == "prefix":
        return ChangeEvent(RangeKind.PREFIX, invalidation.prefix, invalidation.version)
    raise InvalidArgument.of("event", "of a kind that this node's version knows", "another")
