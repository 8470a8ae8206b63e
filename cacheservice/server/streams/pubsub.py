"""Connects a node's topics to the streams of subscribers and to the requests of other nodes."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from random import Random

from cacheservice.clock import Clock
from cacheservice.errors import CacheServiceError, InvalidArgument, NotReady, Unavailable
from cacheservice.keys import to_bytes
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.deferred import Deferred, MaybeDeferred
from cacheservice.node.node import Node
from cacheservice.node.pubsub.backlog import Delivery, MessagePosition
from cacheservice.node.pubsub.listening import BYTES_PER_STEP
from cacheservice.node.pubsub.topics import Topics
from cacheservice.peer.v1 import peer_pb2
from cacheservice.resp.glob import Glob
from cacheservice.server.codecs import decode
from cacheservice.server.codecs import topics as codec
from cacheservice.server.config import Settings
from cacheservice.server.peers.transport import GrpcTopicTransport
from cacheservice.server.requests.admission import Admission
from cacheservice.v1 import topics_pb2 as pb
from cacheservice.wire.status import to_status

HEARTBEAT_SECONDS = 10.0


class PubSub:
    """Serves publish/subscribe on one node.

    Call `topics.ring_changed` after every membership change, and `close` before the node stops.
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
            node.budgets,
            _compile_glob,
            int(settings.max_value_bytes),
        )
        self._peers = node.peers
        self._transport = transport
        self._admission = admission
        self._wakeups: set[asyncio.Event] = set()
        self._closed = False

    def close(self) -> None:
        """Ends the streams of all subscribers."""
        self._closed = True
        for wakeup in self._wakeups:
            wakeup.set()
        self.topics.end_listening("this node is about to stop")

    async def count_subscribers(self, prefix: str, timeout_ms: int) -> tuple[Counter[str], set[bytes]]:
        """Implements `Gateway.count_subscribers`."""
        topics: Counter[str] = Counter()
        globs: set[bytes] = set()
        for node_id in self.topics.nodes():  # One by one, because each response may have megabytes.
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
                        await send(codec.to_response(last))
            finally:
                self._wakeups.discard(wakeup)
        raise NotReady("this node is about to stop")

    def handle_peer_request(
        self, request: peer_pb2.TopicsRequest, sender: str, timeout_ms: int
    ) -> MaybeDeferred[peer_pb2.TopicsResponse]:
        """Handles another node's request to publish, subscribe, deliver, move or flush topics."""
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
            case "hand_over":
                decode.batch_size("topics", request.hand_over.topics)
                primary.take_over(codec.positions(request.hand_over))
            case "announce":
                self.topics.moves.announced(sender, request.announce.ring_epoch, codec.step(request.announce))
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
