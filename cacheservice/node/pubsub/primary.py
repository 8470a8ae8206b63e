"""Numbers the messages of the topics that this node owns, and sends them to the nodes with subscribers."""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from random import Random
from typing import Any

from cacheservice.clock import Clock
from cacheservice.errors import TooFewMembers, WrongOwner, format_key
from cacheservice.limits import MAX_BATCH, MAX_COMBINED_BYTES
from cacheservice.node.cluster.peers import Peers
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.pubsub.backlog import (
    END,
    NO_POSITION,
    Delivery,
    DeliveryMemory,
    MessagePosition,
    SessionQueue,
    Source,
    TopicPattern,
    lost_since,
)
from cacheservice.node.pubsub.moves import Moves
from cacheservice.node.pubsub.transport import Interest, TopicTransport

MAX_TOPICS = 10_000
"""Number of topics whose numbering is remembered although nobody has subscribed to them."""
SESSION_MS = 10_000
"""Milliseconds after which another node's subscriptions here end, unless that node renews them."""
MAX_DELIVERIES = 100
"""Maximum deliveries per request, because the receiver fans them out in one event loop iteration."""
DELIVERY_MS = 5_000
"""Time that a node has to accept deliveries."""
REPORT_MS = 1_000
"""Time that a node has to accept the positions of topics."""
RETRY_SECONDS = 0.25

Deliver = Callable[[int, Sequence[Delivery]], bool]
CompileGlob = Callable[[bytes], Callable[[str], bool]]
"""Returns the function that tells whether a topic matches a glob."""
Spawn = Callable[[Coroutine[Any, Any, None]], object]


class SubscriberSession:
    """One node's subscriptions here. The session ends when the node stops responding or opens a new one."""

    def __init__(self, node_id: str, number: int, memory: DeliveryMemory, now: int) -> None:
        self.node_id = node_id
        self.number = number
        self.interests: dict[Source, Interest] = {}
        self.renewed_at = now
        self.is_open = True
        self.has_deliveries = asyncio.Event()
        self.queue = SessionQueue(self.has_deliveries.set, memory)
        self.accepted: dict[Source, MessagePosition] = {}
        """For each interest, the position of the last delivery that the node has accepted."""
        self.progress = asyncio.Event()
        """Is set when a result of `lacks` may have changed. Clear it before waiting."""

    def lacks(self, source: Source, position: MessagePosition) -> bool:
        """Whether deliveries up to the position are still on their way."""
        accepted = self.accepted.get(source, NO_POSITION)
        has_arrived = accepted.epoch == position.epoch and accepted.sequence >= position.sequence
        return source in self.interests and not has_arrived


class Numbering:
    """The sequence counter that this node keeps for a topic, and the sessions subscribed to the topic."""

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        self.sequence = 0
        self.sessions: dict[SubscriberSession, None] = {}
        self.reported = 0
        """The last sequence number reported to the primary, while the primary is another node."""

    @property
    def position(self) -> MessagePosition:
        return MessagePosition(self.epoch, self.sequence)

    def send(self, source: Source, value: bytes, matched: str = "") -> int:
        """Numbers a message and queues it for all sessions. Returns the number of their subscribers."""
        self.sequence += 1
        if not self.sessions:
            return 0
        delivery = Delivery(source, self.position, value, None, matched)
        subscribers = 0
        for session in self.sessions:
            session.queue.add(delivery)
            subscribers += session.interests[source].subscribers
        return subscribers


class TopicPrimary:
    """Assigns sequence numbers to published messages, and sends them to the subscribed nodes.

    Nodes subscribe at a topic's primary if they can reach it. For failover, replicas accept messages too, and
    report that to the primary (see `hand_back`), which notifies its subscribers of the gap.
    """

    def __init__(
        self,
        peers: Peers,
        moves: Moves,
        transport: TopicTransport,
        clock: Clock,
        random: Random,
        memory: DeliveryMemory,
        min_members: int,
        deliver_here: Deliver,
        spawn: Spawn,
        compile_glob: CompileGlob,
    ) -> None:
        """`deliver_here` delivers to this node's own subscribers; `spawn` starts a background task."""
        self._peers = peers
        self._moves = moves
        self._has_left = False
        self._transport = transport
        self._clock = clock
        self._random = random
        self._memory = memory
        self._min_members = min_members
        self._deliver_here = deliver_here
        self._topics: dict[str, Numbering] = {}
        """Sequence state by topic, the least recently used first."""
        self._compile_glob = compile_glob
        self._patterns: dict[TopicPattern, tuple[Numbering, Callable[[str], bool]]] = {}
        """Sequence state and compiled glob of each pattern with subscribers."""
        self._sessions: dict[str, SubscriberSession] = {}
        self._unreported: dict[str, None] = {}
        """Topics with messages of which their primary does not know yet."""
        self._has_unreported = asyncio.Event()
        self._spawn = spawn
        self.published = 0
        """Number of published messages to which this node has assigned a sequence number."""

    def start(self) -> None:
        """Drops all nodes' subscriptions here, and starts reporting failover publishes to topic primaries.

        Call this method before any other, and again whenever `Topics.run` restarts.
        """
        for session in list(self._sessions.values()):
            self._end(session)
        self._spawn(self._run_hand_back())

    def publish(self, topic: str, value: bytes) -> int:
        """Sends a message to all subscribers. Returns their number."""
        members = len(self._peers.view.ring.members)
        if members < self._min_members:
            raise TooFewMembers(
                f"messages need {self._min_members} nodes in the ring (min_members), this node knows of"
                f" {members}",
                members=str(members),
                min_members=str(self._min_members),
            )
        owners = self._peers.view.owners(topic)
        if self._peers.node_id not in owners:
            raise WrongOwner(f"this node does not own the topic {format_key(topic)}")
        if self._moves.is_moving(topic):
            raise WrongOwner(f"the topic {format_key(topic)} is moving to another node")
        self.published += 1
        subscribers = self._numbering(topic).send(topic, value)
        for pattern, (numbering, matches) in self._patterns.items():
            if topic.startswith(pattern.prefix) and matches(topic):
                subscribers += numbering.send(pattern, value, topic)
        if owners[0] != self._peers.node_id:
            self._mark_unreported(topic)
        return subscribers

    async def flush(self, topic: str, timeout_ms: int) -> None:
        """Waits, up to the timeout, until the subscribed nodes have the topic's messages so far."""
        numberings: dict[Source, Numbering] = {
            pattern: numbering
            for pattern, (numbering, matches) in self._patterns.items()
            if topic.startswith(pattern.prefix) and matches(topic)
        }
        if topic in self._topics:
            numberings[topic] = self._topics[topic]
        await self._flush(numberings, timeout_ms)

    async def _flush(self, numberings: dict[Source, Numbering], timeout_ms: int) -> None:
        awaited = [
            (session, source, numbering.position)
            for source, numbering in numberings.items()
            for session in numbering.sessions
            if session.node_id not in self._peers.unreachable
        ]
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_ms / 1_000):
                for session, source, position in awaited:
                    while session.lacks(source, position):
                        session.progress.clear()
                        await session.progress.wait()

    def subscribe(
        self, node_id: str, number: int, interests: Sequence[Interest], *, is_new: bool
    ) -> list[str] | None:
        """Opens (`is_new`), updates or renews a node's subscription session.

        Returns the topics that this node does not own, or None if the session is unknown.
        """
        session = self._sessions.get(node_id)
        if is_new:
            if session is not None:
                self._end(session)
            session = SubscriberSession(node_id, number, self._memory, self._clock.now_ms())
            self._spawn(self._send(session))
            self._sessions[node_id] = session
        elif session is None or session.number != number:
            return None
        session.renewed_at = self._clock.now_ms()
        refused = []
        for interest in interests:
            topic = interest.topic
            if not interest.subscribers:
                self._remove_interest(session, topic)
            elif isinstance(topic, str) and not self._takes_subscribers(topic):
                self._remove_interest(session, topic)
                refused.append(topic)
            else:
                self._add_interest(session, interest)
        return refused

    def hand_back(self, positions: Sequence[tuple[str, MessagePosition]]) -> None:
        """Handles a report that another node has published messages of these topics, up to the positions.

        Subscribers are notified of a gap, unless they had reached the position. Raises WrongOwner if this
        node does not own one of the topics.
        """
        for topic, _ in positions:
            if not self._owns(topic):
                raise WrongOwner(f"this node does not own the topic {format_key(topic)}")
        for topic, position in positions:
            self._note_gap(topic, position)

    async def hand_over(self) -> None:
        """Delivers the last messages of the topics that leave this node, and passes their positions on."""
        self._has_left = all(each.node_id != self._peers.node_id for each in self._peers.view.ring.members)
        numberings: dict[Source, Numbering] = {topic: self._topics[topic] for topic in self._leaving()}
        for pattern, (numbering, _) in self._patterns.items():
            numberings[pattern] = numbering
            if self._has_left:
                numbering.epoch, numbering.sequence = END
                for session in numbering.sessions:
                    session.queue.add(Delivery(pattern, END))
        await self._flush(numberings, (self._moves.deadline - self._clock.now_ms()) // 2)
        batches = list(self._by_primary(self._leaving()))
        await asyncio.gather(*(self._hand_over(node_id, topics) for node_id, topics in batches))

    def take_over(self, positions: Sequence[tuple[str, MessagePosition]]) -> None:
        """Continues the numbering of topics that another node has given up, unless this one has its own."""
        for topic, position in positions:
            own = self._topics.get(topic)
            if own is not None and (own.sessions or own.sequence > own.reported):
                self._note_gap(topic, position)
            else:
                numbering = self._numbering(topic)
                numbering.epoch, numbering.sequence, numbering.reported = *position, 0
                self._mark_unreported(topic)

    @property
    def has_subscribers(self) -> bool:
        return any(session.interests for session in self._sessions.values())

    def ring_changed(self) -> None:
        """Ends the subscription sessions that include a topic that this node no longer owns.

        Call it at the end of a move, for the topics that could not be handed over.
        """
        for session in list(self._sessions.values()):
            if not all(map(self._owns, session.interests)):
                self._end(session)
        for topic in self._topics:
            self._mark_unreported(topic)

    def _owns(self, topic: Source) -> bool:
        return not isinstance(topic, str) or self._peers.node_id in self._peers.view.owners(topic)

    def _takes_subscribers(self, topic: str) -> bool:
        if self._moves.is_moving(topic):  # The old primary does until it has handed the topic over.
            return topic in self._topics or self._is_primary(topic)
        return self._owns(topic)

    def _leaving(self) -> list[str]:
        """Returns the topics that move to other nodes, if they have subscribers or messages here."""
        return [
            topic
            for topic, numbering in self._topics.items()
            if (numbering.sessions or numbering.sequence > numbering.reported)
            and self._moves.is_moving(topic)
            and not self._is_primary(topic)
        ]

    async def _hand_over(self, node_id: str, topics: list[str]) -> None:
        positions = [(topic, self._topics[topic].position) for topic in topics if topic in self._topics]
        for topic, _ in positions:
            for session in list(self._topics[topic].sessions):
                self._remove_interest(session, topic)
            del self._topics[topic]  # Two nodes must never continue one epoch.
        try:
            await self._transport.hand_over(node_id, positions, timeout_ms=REPORT_MS)
        except PeerUnreachable:
            for topic, position in positions:
                self._note_gap(topic, position)

    def _note_gap(self, topic: str, position: MessagePosition) -> None:
        """Notes messages of another epoch, up to the position. Subscribers that were not there get a gap."""
        numbering = self._numbering(topic)
        numbering.sequence += 1
        for session in numbering.sessions:
            lost = None if session.interests[topic].position == position else 0
            session.queue.add(Delivery(topic, numbering.position, None, lost))
        self._mark_unreported(topic)

    def _new_numbering(self) -> Numbering:
        return Numbering(self._random.getrandbits(63) | 1)

    def _numbering(self, topic: Source) -> Numbering:
        if not isinstance(topic, str):
            if topic not in self._patterns:
                new = self._new_numbering()
                # A subscriber since BEGINNING may have missed all earlier messages.
                new.epoch, new.sequence = END if self._has_left else (new.epoch, self.published)
                self._patterns[topic] = new, self._compile_glob(topic.glob)
            return self._patterns[topic][0]
        numbering = self._topics.pop(topic, None)
        if numbering is None:
            numbering = self._new_numbering()
            if len(self._topics) >= MAX_TOPICS and not self._moves.is_active:  # Subscribers are on their way.
                self._forget_oldest()
        self._topics[topic] = numbering
        return numbering

    def _forget_oldest(self) -> None:
        """Forgets up to two least recently used topics without subscribers, so that the table can shrink."""
        for topic in list(islice(self._topics, 2)):
            numbering = self._topics.pop(topic)
            if numbering.sessions:
                self._topics[topic] = numbering

    def _add_interest(self, session: SubscriberSession, interest: Interest) -> None:
        topic = interest.topic
        if not interest.begins and topic in session.interests:
            position = session.interests[topic].position
            session.interests[topic] = interest._replace(position=position)
            return
        session.interests[topic] = interest
        numbering = self._numbering(topic)
        numbering.sessions[session] = None
        now = numbering.position
        session.queue.add(Delivery(topic, now, None, lost_since(interest.position, now)))

    def _remove_interest(self, session: SubscriberSession, topic: Source) -> None:
        if session.interests.pop(topic, None) is None:
            return
        session.accepted.pop(topic, None)
        session.progress.set()
        numbering = self._topics[topic] if isinstance(topic, str) else self._patterns[topic][0]
        del numbering.sessions[session]
        if not (numbering.sessions or isinstance(topic, str)):
            del self._patterns[topic]

    def _end(self, session: SubscriberSession) -> None:
        session.is_open = False
        session.has_deliveries.set()
        for topic in list(session.interests):
            self._remove_interest(session, topic)
        session.queue.clear()
        if self._sessions.get(session.node_id) is session:
            del self._sessions[session.node_id]

    async def _send(self, session: SubscriberSession) -> None:
        """Sends the session's deliveries, one message at a time, until one is not accepted."""
        while session.is_open:
            deliveries = session.queue.take(MAX_COMBINED_BYTES, MAX_DELIVERIES)
            if deliveries:
                if not await self._deliver(session, deliveries):
                    break
                for delivery in deliveries:
                    if delivery.topic in session.interests:
                        session.accepted[delivery.topic] = delivery.position
                session.progress.set()
                continue
            session.has_deliveries.clear()
            try:
                async with asyncio.timeout(SESSION_MS / 1_000):
                    await session.has_deliveries.wait()
            except TimeoutError:
                if self._clock.now_ms() - session.renewed_at >= SESSION_MS:
                    break
        self._end(session)

    async def _deliver(self, session: SubscriberSession, deliveries: Sequence[Delivery]) -> bool:
        if session.node_id == self._peers.node_id:
            return self._deliver_here(session.number, deliveries)
        try:
            return await self._transport.deliver(
                session.node_id, session.number, deliveries, timeout_ms=DELIVERY_MS
            )
        except PeerUnreachable:
            return False

    def _mark_unreported(self, topic: str) -> None:
        numbering = self._topics[topic]
        is_news = numbering.sequence > numbering.reported
        if is_news and not (self._is_primary(topic) or self._moves.is_moving(topic)):
            self._unreported[topic] = None
            self._has_unreported.set()

    def _is_primary(self, topic: str) -> bool:
        owners = self._peers.view.owners(topic)
        return bool(owners) and owners[0] == self._peers.node_id

    async def _run_hand_back(self) -> None:
        while True:
            await self._has_unreported.wait()
            self._has_unreported.clear()
            self._unreported = {
                topic: None
                for topic in self._unreported
                if topic in self._topics and self._peers.view.owners(topic) and not self._is_primary(topic)
            }
            for node_id, topics in self._by_primary(self._unreported):
                if not await self._hand_back(node_id, topics):
                    self._has_unreported.set()
            if self._has_unreported.is_set():
                await asyncio.sleep(RETRY_SECONDS)

    def _by_primary(self, names: Iterable[str]) -> Iterator[tuple[str, list[str]]]:
        by_owner: dict[str, list[str]] = {}
        for topic in names:
            for primary in self._peers.view.owners(topic)[:1]:
                by_owner.setdefault(primary, []).append(topic)
        for node_id, topics in by_owner.items():
            for start in range(0, len(topics), MAX_BATCH):
                yield node_id, topics[start : start + MAX_BATCH]

    async def _hand_back(self, node_id: str, topics: list[str]) -> bool:
        positions = [(topic, self._topics[topic].position) for topic in topics if topic in self._topics]
        if not positions:
            return True
        try:
            await self._transport.hand_back(node_id, positions, timeout_ms=REPORT_MS)
        except PeerUnreachable, WrongOwner:
            return False
        for topic, position in positions:
            numbering = self._topics.get(topic)
            if numbering is None or numbering.epoch != position.epoch:
                continue
            numbering.reported = position.sequence
            if numbering.sequence == position.sequence:
                self._unreported.pop(topic, None)
                if not numbering.sessions and not self._owns(topic):
                    del self._topics[topic]
        return True
