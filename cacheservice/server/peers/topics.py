"""What nodes tell each other of topics, over gRPC."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from cacheservice.node.pubsub.backlog import Delivery, MessagePosition
from cacheservice.node.pubsub.transport import Interest
from cacheservice.server.codecs import topics as codec
from cacheservice.server.peers.requests import PeerHeaders, PeerRequest
from cacheservice.v1 import peer_pb2
from cacheservice.v1.topics_pb2 import PublishRequest
from cacheservice.wire import from_status


class GrpcTopicTransport:
    """Implements TopicTransport."""

    def __init__(self, headers: PeerHeaders, ask: Callable[[str, PeerRequest], Awaitable[list[Any]]]) -> None:
        """`ask` sends a request to a node and returns the answers; it raises nothing but PeerUnreachable."""
        self._headers = headers
        self._ask = ask

    async def publish(self, node_id: str, topic: str, value: bytes, *, timeout_ms: int) -> int:
        def to_request(messages: list[PublishRequest]) -> peer_pb2.PeerServiceExchangeRequest:
            return self._request(node_id, publish=peer_pb2.ForwardedMessages(messages=messages))

        message = PublishRequest(topic=topic, value=value)
        request = PeerRequest(
            "publish",
            [message],
            len(value),
            timeout_ms,
            to_request,
            lambda answer: list(answer.topics.published),
        )
        [done] = await self._ask(node_id, request)
        if done.HasField("error"):
            raise from_status(done.error)
        return int(done.subscribers)

    async def subscribe(
        self, node_id: str, session: int, interests: Sequence[Interest], *, is_new: bool, timeout_ms: int
    ) -> list[str] | None:
        wanted = codec.session_to_proto(session, interests, is_new=is_new)
        answer = await self._ask_alone(node_id, timeout_ms, subscribe=wanted)
        return None if answer.is_unknown else list(answer.refused)

    async def deliver(
        self, node_id: str, session: int, deliveries: Sequence[Delivery], *, timeout_ms: int
    ) -> bool:
        told = codec.deliveries_to_proto(session, deliveries)
        return not (await self._ask_alone(node_id, timeout_ms, deliver=told)).is_unknown

    async def hand_back(
        self, node_id: str, positions: Sequence[tuple[str, MessagePosition]], *, timeout_ms: int
    ) -> None:
        await self._ask_alone(node_id, timeout_ms, hand_back=codec.positions_to_proto(positions))

    async def _ask_alone(self, node_id: str, timeout_ms: int, **what: Any) -> peer_pb2.TopicsResponse:
        request = PeerRequest(
            "",
            [],
            0,
            timeout_ms,
            lambda _: self._request(node_id, **what),
            lambda answer: [answer.topics],
        )
        [answer] = await self._ask(node_id, request)
        response: peer_pb2.TopicsResponse = answer
        return response

    def _request(self, node_id: str, **what: Any) -> peer_pb2.PeerServiceExchangeRequest:
        topics = peer_pb2.TopicsRequest(header=self._headers.to(node_id), **what)
        return peer_pb2.PeerServiceExchangeRequest(topics=topics)
