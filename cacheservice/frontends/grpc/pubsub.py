"""TopicService, and what other nodes ask of topics."""

from __future__ import annotations

import asyncio
import random

from cacheservice.clock import Clock
from cacheservice.errors import CacheServiceError, InvalidArgument, NotReady
from cacheservice.node.node import Node
from cacheservice.node.pubsub.backlog import Delivery
from cacheservice.node.pubsub.topics import Topics
from cacheservice.node.pubsub.transport import TopicTransport
from cacheservice.rpc.server import Context, time_left_ms
from cacheservice.server.admission import Admission
from cacheservice.server.auth.access import Access
from cacheservice.server.codecs import decode
from cacheservice.server.codecs import topics as codec
from cacheservice.server.config import Settings
from cacheservice.v1 import peer_pb2
from cacheservice.v1 import topics_pb2 as pb
from cacheservice.wire import to_status

HEARTBEAT_SECONDS = 10.0
BYTES_AT_A_TIME = 64 * 1024
"""Size of the messages that are taken from a subscriber's queue before they are sent."""


class TopicServicer:
    """Call `topics.ring_changed` after every change of the members, and `close` before the node stops."""

    def __init__(
        self,
        node: Node,
        transport: TopicTransport,
        clock: Clock,
        settings: Settings,
        admission: Admission,
        access: Access,
    ) -> None:
        self.topics = Topics(
            node.peers,
            transport,
            clock,
            random.Random(),
            settings.min_members,
            round(settings.forward_timeout_seconds * 1_000),
            node.shard.budgets,
        )
        self._ring_epoch = node.ring_epoch
        self._admission = admission
        self._access = access
        self._default_timeout_ms = round(settings.default_timeout_seconds * 1_000)
        self._readers: set[asyncio.Event] = set()
        self._closed = False

    def close(self) -> None:
        """Ends the streams of all subscribers."""
        self._closed = True
        for has_news in self._readers:
            has_news.set()

    async def Publish(self, request: pb.PublishRequest, context: Context) -> pb.PublishResponse:
        topic, value = codec.message(request)
        self._access.check("write", topic, context)
        with self._admission:
            timeout_ms = time_left_ms(context, self._default_timeout_ms)
            subscribers = await self.topics.publish(topic, value, timeout_ms)
        return pb.PublishResponse(subscribers=subscribers, ring_epoch=self._ring_epoch())

    async def Subscribe(self, request: pb.SubscribeRequest, context: Context) -> None:
        topic, seen = codec.subscription(request)
        self._access.check("read", topic, context)
        self._admission.check_open()
        may_read = self._access.reader_of(topic, context)
        has_news = asyncio.Event()
        last: Delivery | None = None
        with self.topics.subscribed(topic, seen, has_news.set, self._access.account(context)) as subscriber:
            self._readers.add(has_news)
            try:
                while not self._closed:
                    has_news.clear()
                    deliveries = subscriber.queue.take(BYTES_AT_A_TIME)
                    if not deliveries and (await _is_quiet(has_news) and last is not None):
                        deliveries = [last._replace(value=None, lost=None)]
                    for last in deliveries:
                        may_read()
                        await context.write(codec.to_response(last, self._ring_epoch()))
            finally:
                self._readers.discard(has_news)
        raise NotReady("this node is about to stop")

    def answer(self, request: peer_pb2.TopicsRequest) -> peer_pb2.TopicsResponse:
        """Answers another node, at once."""
        response = peer_pb2.TopicsResponse()
        owner = self.topics.primary
        match request.WhichOneof("request"):
            case "publish":
                self._admission.check_open()
                decode.batch_size("messages", request.publish.messages)
                response.published.extend(map(self._publish, request.publish.messages))
            case "subscribe":
                self._admission.check_open()
                session = request.subscribe
                if session.interests:  # Without any, the session is only renewed.
                    decode.batch_size("interests", session.interests)
                refused = owner.subscribe(
                    request.header.from_node, session.number, codec.interests(session), is_new=session.is_new
                )
                response.is_unknown = refused is None
                response.refused.extend(refused or ())
            case "deliver":
                told = request.deliver
                response.is_unknown = not self.topics.subscriptions.deliver(
                    told.session, codec.deliveries(told)
                )
            case "hand_back":
                decode.batch_size("topics", request.hand_back.topics)
                owner.hand_back(codec.positions(request.hand_back))
            case _:
                raise InvalidArgument.of("topics.request", "present", "none")
        return response

    def _publish(self, message: pb.PublishRequest) -> peer_pb2.ForwardedMessage:
        try:
            return peer_pb2.ForwardedMessage(subscribers=self.topics.primary.publish(*codec.message(message)))
        except CacheServiceError as error:
            return peer_pb2.ForwardedMessage(error=to_status(error))


async def _is_quiet(has_news: asyncio.Event) -> bool:
    """Waits for news. Returns True if there were none for HEARTBEAT_SECONDS."""
    try:
        async with asyncio.timeout(HEARTBEAT_SECONDS):
            await has_news.wait()
    except TimeoutError:
        return True
    return False
