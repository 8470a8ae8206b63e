"""Encodes and decodes topics' messages, for subscribers and between nodes."""

from collections.abc import Iterable, Sequence
from typing import Final

from cacheservice.errors import InvalidArgument
from cacheservice.node.pubsub.backlog import NO_POSITION, Delivery, MessagePosition, Source, TopicPattern
from cacheservice.node.pubsub.transport import Interest, MoveStep
from cacheservice.peer.v1 import peer_pb2
from cacheservice.server.codecs.decode import key_
from cacheservice.v1 import topics_pb2 as pb
from cacheservice.wire.format import ViewedMessage

MAX_SEEN: Final = 100


def message(request: pb.PublishRequest | ViewedMessage) -> tuple[str, bytes]:
    """Returns the topic, which it checks, and the value of a message."""
    return key_(request.topic, "topic"), bytes(request.value)


def subscription(request: pb.SubscribeRequest) -> tuple[str, list[MessagePosition]]:
    """Checks and returns the topic, and the positions that the caller has seen."""
    if len(request.seen) > MAX_SEEN:
        raise InvalidArgument.of("seen", f"at most {MAX_SEEN}", str(len(request.seen)))
    return key_(request.topic, "topic"), list(map(position, request.seen))


def to_response(delivery: Delivery) -> pb.SubscribeResponse:
    response = pb.SubscribeResponse(position=_position(delivery.position))
    if delivery.value is not None:
        response.value = delivery.value
    elif delivery.lost is not None:
        response.gap.SetInParent()
        response.gap.lost = delivery.lost
    else:
        response.heartbeat.SetInParent()
    return response


def position(message: pb.TopicPosition) -> MessagePosition:
    return MessagePosition(message.epoch, message.sequence)


def deliveries_to_proto(session: int, deliveries: Iterable[Delivery]) -> peer_pb2.TopicDeliveries:
    return peer_pb2.TopicDeliveries(
        session=session,
        deliveries=[
            peer_pb2.TopicDelivery(
                topic=topic if isinstance(topic, str) else matched,
                pattern=_pattern(topic),
                position=_position(at),
                value=value,
                lost=lost,
            )
            for topic, at, value, lost, matched in deliveries
        ],
    )


def deliveries(message: peer_pb2.TopicDeliveries) -> list[Delivery]:
    return [
        Delivery(
            _source(each),
            position(each.position),
            each.value if each.HasField("value") else None,
            each.lost if each.HasField("lost") else None,
            each.topic if each.HasField("pattern") else "",
        )
        for each in message.deliveries
    ]


def session_to_proto(number: int, interests: Iterable[Interest], *, is_new: bool) -> peer_pb2.TopicSession:
    session = peer_pb2.TopicSession(number=number, is_new=is_new)
    for topic, subscribers, begins, at in interests:
        interest = session.interests.add(
            topic=topic if isinstance(topic, str) else "",
            pattern=_pattern(topic),
            subscribers=subscribers,
            begins=begins,
        )
        if at != NO_POSITION:
            interest.position.CopyFrom(_position(at))
    return session


def interests(message: peer_pb2.TopicSession) -> list[Interest]:
    return [
        Interest(_source(each), each.subscribers, each.begins, position(each.position))
        for each in message.interests
    ]


def step(message: peer_pb2.TopicStep) -> MoveStep:
    if not MoveStep.PAUSED <= message.step <= MoveStep.SUBSCRIBED:
        raise InvalidArgument.of("step", f"{MoveStep.PAUSED:d} to {MoveStep.SUBSCRIBED:d}", str(message.step))
    return MoveStep(message.step)


def positions_to_proto(positions: Sequence[tuple[str, MessagePosition]]) -> peer_pb2.TopicPositions:
    return peer_pb2.TopicPositions(
        topics=[topic for topic, _ in positions], positions=[_position(at) for _, at in positions]
    )


def positions(message: peer_pb2.TopicPositions) -> list[tuple[str, MessagePosition]]:
    return list(zip(message.topics, map(position, message.positions), strict=False))


def _pattern(source: Source) -> peer_pb2.TopicPattern | None:
    if isinstance(source, str):
        return None
    return peer_pb2.TopicPattern(node=source.node_id, prefix=source.prefix, glob=source.glob)


def _source(message: peer_pb2.TopicInterest | peer_pb2.TopicDelivery) -> Source:
    if not message.HasField("pattern"):
        return message.topic
    return TopicPattern(message.pattern.node, message.pattern.prefix, message.pattern.glob)


def _position(at: MessagePosition) -> pb.TopicPosition:
    return pb.TopicPosition(epoch=at.epoch, sequence=at.sequence)
