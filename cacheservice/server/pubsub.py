"""Connects a node's topics to the streams of subscribers and to the requests of other nodes."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from random import Random
from typing import Protocol

from cacheservice.clock import Clock
from cacheservice.errors import CacheServiceError, InvalidArgument, NotReady, Unavailable
from cacheservice.keys import to_bytes
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.deferred import Deferred, MaybeDeferred
from cacheservice.node.node import Node
from cacheservice.node.pubsub.backlog import Delivery, DeliveryQueue, MessagePosition, Source, TopicPattern
from cacheservice.node.pubsub.topics import Topics
from cacheservice.resp.glob import Glob
from cacheservice.server.admission import Admission
from cacheservice.server.codecs import decode
from cacheservice.server.codecs import topics as codec
from cacheservice.server.config import Settings
from cacheservice.server.peers.transport import GrpcTopicTransport
from cacheservice.v1 import peer_pb2
from cacheservice.v1 import topics_pb2 as pb
from cacheservice.wire.status import to_status

HEARTBEAT_SECONDS = 10.0
BYTES_PER_STEP = 64 * 1024
"""Size of the messages that are taken from a subscriber's queue before they are sent."""


class TopicListener(Protocol):
    """A subscriber that is called as messages arrive. It must neither raise nor unsubscribe in a call."""

    def on_begin(self) -> None:
        """Reports that every message from now on is delivered, until `on_end`."""

    def on_message(self, topic: str, value: bytes) -> None: ...

    def on_end(self, reason: str) -> None:
        """Reports that messages may be lost. No call follows."""


class _Subscription:
    """Passes the deliveries of a topic, or of a pattern from each node, to a listener until the first gap."""

    def __init__(self, sources: list[Source], listener: TopicListener, authorize: Callable[[], None]) -> None:
        self.queues: dict[Source, DeliveryQueue] = {}
        self.nodes = {source.node_id for source in sources if not isinstance(source, str)}
        self._unconfirmed = set(sources)
        self._listener: TopicListener | None = listener
        self._authorize = authorize

    def drain(self, source: Source) -> None:
        for delivery in self.queues[source].take(BYTES_PER_STEP) if source in self.queues else ():
            try:
                self._authorize()
            except CacheServiceError as error:
                self.end(str(error))
            if self._listener is None or delivery.lost is not None:
                self.end("messages may have been lost")
            elif self._unconfirmed:
                self._unconfirmed.discard(source)
                if not self._unconfirmed:
                    self._listener.on_begin()
            elif delivery.value is not None:
                self._listener.on_message(
                    source if isinstance(source, str) else delivery.matched, delivery.value
                )

    def end(self, reason: str) -> None:
        listener, self._listener = self._listener, None
        if listener is not None:
            listener.on_end(reason)


class PubSub:
    """Serves publish/subscribe on one node.

    Call `ring_changed` after every membership change, and `close` before the node stops.
    """

    def __init__(
        self,
        node: Node,
        transport: GrpcTopicTransport,
        clock: Clock,
        settings: Settings,
        admission: Admission,
    ) -> None:
        self.topics = Topics(
            node.peers,
            transport,
            clock,
            Random(),
            settings.min_members,
            round(settings.forward_timeout_seconds * 1_000),
            node.shard.budgets,
            _compile_glob,
        )
        self._peers = node.peers
        self._transport = transport
        self._subscriptions: set[_Subscription] = set()
        self._ring_epoch = node.ring_epoch
        self._admission = admission
        self._wakeups: set[asyncio.Event] = set()
        self._closed = False

    def close(self) -> None:
        """Ends the streams of all subscribers."""
        self._closed = True
        for wakeup in self._wakeups:
            wakeup.set()
        for subscription in self._subscriptions:
            subscription.end("this node is about to stop")

    def ring_changed(self) -> None:
        self.topics.ring_changed()
        nodes = self._nodes()
        for subscription in self._subscriptions:
            if subscription.nodes and subscription.nodes != nodes:
                subscription.end("a node has joined or left, and its messages may have been lost")

    @contextmanager
    def listening(
        self,
        topic: str,
        glob: bytes | None,
        listener: TopicListener,
        authorize: Callable[[], None],
        account: str,
    ) -> Iterator[None]:
        """Implements `Gateway.listening`. The subscription ends when `authorize` raises."""
        sources: list[Source] = [topic]
        if glob is not None:
            sources = [TopicPattern(node_id, topic, glob) for node_id in self._nodes()]
        subscription = _Subscription(sources, listener, authorize)
        with ExitStack() as stack:
            for source in sources:
                subscribed = self.topics.subscribed(source, (), partial(subscription.drain, source), account)
                subscription.queues[source] = stack.enter_context(subscribed).queue
                subscription.drain(source)
            self._subscriptions.add(subscription)
            stack.callback(self._subscriptions.discard, subscription)
            yield

    async def count_subscribers(self, prefix: str, timeout_ms: int) -> tuple[Counter[str], set[bytes]]:
        """Implements `Gateway.count_subscribers`."""
        topics: Counter[str] = Counter()
        globs: set[bytes] = set()
        for node_id in self._nodes():  # One by one, because each response may have megabytes.
            try:
                if node_id == self._peers.node_id:
                    interests = self.topics.subscriptions.interests(prefix)
                else:
                    interests = await self._transport.interests(node_id, prefix, timeout_ms=timeout_ms)
            except PeerUnreachable as failure:
                raise Unavailable(str(failure)) from None
            for interest in interests:
                if isinstance(interest.topic, str):
                    topics[interest.topic] += interest.subscribers
                else:
                    globs.add(interest.topic.glob)
        return topics, globs

    def _nodes(self) -> set[str]:
        return {self._peers.node_id, *(member.node_id for member in self._peers.view.ring.members)}

    async def serve(
        self,
        topic: str,
        seen: list[MessagePosition],
        send: Callable[[pb.SubscribeResponse], Awaitable[None]],
        account: str,
    ) -> None:
        """Sends a topic's messages after the positions `seen`, and heartbeats while there are none.

        Raises Overloaded if `account` has no memory for a subscriber, and NotReady when the node stops.
        """
        wakeup = asyncio.Event()
        last: Delivery | None = None
        with self.topics.subscribed(topic, seen, wakeup.set, account) as subscriber:
            self._wakeups.add(wakeup)
            try:
                while not self._closed:
                    wakeup.clear()
                    deliveries = subscriber.queue.take(BYTES_PER_STEP)
                    if not deliveries and (await _is_quiet(wakeup) and last is not None):
                        deliveries = [last._replace(value=None, lost=None)]
                    for last in deliveries:
                        await send(codec.to_response(last, self._ring_epoch()))
            finally:
                self._wakeups.discard(wakeup)
        raise NotReady("this node is about to stop")

    def handle_peer_request(
        self, request: peer_pb2.TopicsRequest, sender: str, timeout_ms: int
    ) -> MaybeDeferred[peer_pb2.TopicsResponse]:
        """Handles another node's request to publish, subscribe, deliver, hand back or flush topics."""
        response = peer_pb2.TopicsResponse()
        primary = self.topics.primary
        match request.WhichOneof("request"):
            case "publish":
                self._admission.check_open()
                decode.batch_size("messages", request.publish.messages)
                response.published.extend(map(self._publish, request.publish.messages))
            case "flush":
                flushed = asyncio.create_task(primary.flush(request.flush, timeout_ms // 2))
                return Deferred(flushed, (lambda _: response,))
            case "subscribe":
                self._admission.check_open()
                session = request.subscribe
                if session.interests:  # Without any, the session is only renewed.
                    decode.batch_size("interests", session.interests)
                refused = primary.subscribe(
                    sender, session.number, codec.interests(session), is_new=session.is_new
                )
                response.is_unknown = refused is None
                response.refused.extend(refused or ())
            case "deliver":
                batch = request.deliver
                response.is_unknown = not self.topics.subscriptions.deliver(
                    batch.session, codec.deliveries(batch)
                )
            case "hand_back":
                decode.batch_size("topics", request.hand_back.topics)
                primary.hand_back(codec.positions(request.hand_back))
            case "list_prefix":
                interests = self.topics.subscriptions.interests(request.list_prefix)
                response.listed.CopyFrom(codec.session_to_proto(0, interests, is_new=False))
            case _:
                raise InvalidArgument.of("topics.request", "present", "none")
        return response

    def _publish(self, message: pb.PublishRequest) -> peer_pb2.ForwardedMessage:
        try:
            return peer_pb2.ForwardedMessage(subscribers=self.topics.primary.publish(*codec.message(message)))
        except CacheServiceError as error:
            return peer_pb2.ForwardedMessage(error=to_status(error))


def _compile_glob(glob: bytes) -> Callable[[str], bool]:
    pattern = Glob(glob)
    return lambda topic: pattern.matches(to_bytes(topic))


async def _is_quiet(wakeup: asyncio.Event) -> bool:
    """Waits for a message. Returns True if none arrives within HEARTBEAT_SECONDS."""
    try:
        async with asyncio.timeout(HEARTBEAT_SECONDS):
            await wakeup.wait()
    except TimeoutError:
        return True
    return False
