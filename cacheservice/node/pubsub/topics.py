"""Publish/subscribe for one node: routes messages and subscriptions to the primary of their topic."""

import asyncio
from collections.abc import Callable, Container, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from random import Random
from typing import Any

from cacheservice.clock import Clock
from cacheservice.errors import (
    DeadlineExceeded,
    NoOwnerReachable,
    OutcomeUnknown,
    WrongOwner,
    format_key,
    value_too_large,
)
from cacheservice.node.cluster.peers import Peers, attempt_ms
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.memory.budgets import UNRESTRICTED, Budgets
from cacheservice.node.pubsub.backlog import (
    MAX_WAITING_BYTES,
    DeliveryMemory,
    MessagePosition,
    Source,
    source_bytes,
)
from cacheservice.node.pubsub.listening import Listening, TopicListener
from cacheservice.node.pubsub.moves import MOVE_MS, POLL_SECONDS, Moves
from cacheservice.node.pubsub.primary import CompileGlob, TopicPrimary
from cacheservice.node.pubsub.subscriptions import Subscriber, Subscriptions
from cacheservice.node.pubsub.transport import Interest, MoveStep, TopicTransport
from cacheservice.ring import Ring

LARGEST_MESSAGES = 8
"""MAX_WAITING_BYTES grows to hold so many messages of max_value_bytes."""
SUBSCRIBER_BYTES = 8 * 1024
"""Approximate size of a subscriber with its stream, and the least that it is charged."""
MAX_SUBSCRIBER_BYTES = 10_000 * SUBSCRIBER_BYTES
POSITION_BYTES = 200
"""Approximate size of a position that a subscriber has seen."""
SUBSCRIBE_MS = 1_000
"""Timeout of a subscription request to another node, unless the forward timeout is longer."""
WRONG_OWNER_PAUSE_MS = 50
FLUSH_MS = 1_000
"""Time for which a `Publisher` waits until the subscribed nodes have its earlier messages."""


class Publisher:
    """A caller whose messages arrive in their order even if their topics differ. It sends one at a time.

    Each owner delivers on its own. So before a message takes another way than the last, that one is flushed.
    """

    def __init__(self) -> None:
        self.unflushed: tuple[str, str] | None = None
        """The owner and the topic of the messages that may still be on their way to subscribers."""


class Topics:
    """The topics of a cluster, as one of its nodes sees them.

    A topic is numbered by its primary on the ring, or by a replica if the primary is unreachable. A node
    with subscribers of a topic subscribes there once for all of them.

    Delivery is at most once, because nothing is resent. Subscribers are notified of a gap whenever the owner
    or a delivery fails. See `TopicPrimary` for messages that a replica has accepted meanwhile, and moves.py
    for changes of the ring.
    """

    def __init__(
        self,
        peers: Peers,
        transport: TopicTransport,
        clock: Clock,
        random: Random,
        min_members: int = 1,
        forward_timeout_ms: int = 1_000,
        budgets: Budgets | None = None,
        compile_glob: CompileGlob = lambda _: bool,
        max_value_bytes: int = MAX_WAITING_BYTES // LARGEST_MESSAGES,
    ) -> None:
        """Without `compile_glob`, a pattern matches all topics with its prefix."""
        self._peers = peers
        self._transport = transport
        self._clock = clock
        self._forward_timeout_ms = forward_timeout_ms
        self._max_value_bytes = max_value_bytes
        self._tasks: asyncio.TaskGroup | None = None
        self.moves = Moves(peers, transport, clock)
        self._listenings: dict[Listening, None] = {}
        budgets = budgets or Budgets()
        self._subscribers = budgets.add_held("subscribers", MAX_SUBSCRIBER_BYTES)
        self.memory = memory = DeliveryMemory(
            budgets, max(MAX_WAITING_BYTES, LARGEST_MESSAGES * max_value_bytes)
        )
        self.subscriptions = Subscriptions(
            peers, self.moves, clock, memory, self._subscribe, self._spawn, random.getrandbits(32)
        )
        self.primary = TopicPrimary(
            peers,
            self.moves,
            transport,
            clock,
            random,
            memory,
            min_members,
            self.subscriptions.deliver,
            self._spawn,
            compile_glob,
        )

    async def run(self) -> None:
        """Runs the delivery and subscription tasks; never returns. If it fails, it can be called again."""
        try:
            async with asyncio.TaskGroup() as self._tasks:
                self.primary.start()
                self.subscriptions.start()
                self._end_move()
                await asyncio.Event().wait()
        finally:
            self._tasks = None

    def ring_changed(self) -> None:
        """Moves topics to their new primaries. Must be called after each change of the view."""
        if self._peers.view.ring is self.moves.ring:
            return
        if not self.moves.is_active:
            self._spawn(self._run_move())
        self.moves.begin()
        if self._tasks is None:
            self.moves.end()
        nodes = self.nodes()
        for listening in list(self._listenings):
            listening.add_nodes(nodes)

    async def drained(self, timeout_ms: int) -> None:
        """Waits, up to the timeout, until no subscriber needs this node, which has left the ring."""
        deadline = self._clock.now_ms() + min(timeout_ms, MOVE_MS)
        was_needed = self.primary.has_subscribers
        while was_needed and self.moves.is_active and self._clock.now_ms() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)

    def nodes(self) -> list[str]:
        """Returns the nodes that may publish or have subscribers: those in the ring, and this one."""
        return sorted({self._peers.node_id, *(member.node_id for member in self._peers.view.ring.members)})

    async def _run_move(self) -> None:
        ring = None
        while ring is not self.moves.ring and self.moves.takes_part(self._peers.node_id):
            ring = self.moves.ring
            await self._move_to(ring)
            if self._clock.now_ms() >= self.moves.deadline:
                break
        self._end_move()

    async def _move_to(self, ring: Ring) -> None:
        """Takes the steps of a move. Returns early if the ring changes again, or the time is up."""
        moves = self.moves
        if not await moves.take(MoveStep.PAUSED, ring):
            return
        await self.primary.hand_over()
        if not await moves.take(MoveStep.HANDED_OVER, ring):
            return
        moves.may_follow = True
        self.subscriptions.ring_changed()
        if await moves.until(self.subscriptions.are_confirmed, ring):
            await moves.take(MoveStep.SUBSCRIBED, ring)

    def _end_move(self) -> None:
        self.moves.end()
        self.primary.ring_changed()
        self.subscriptions.ring_changed()
        nodes = self.nodes()
        for listening in list(self._listenings):
            listening.keep_nodes(nodes)

    def publish(
        self, topic: str, value: bytes, timeout_ms: int, publisher: Publisher | None = None
    ) -> Coroutine[Any, Any, int]:
        """Publishes a message. Returns the number of subscribers that it was queued for.

        Raises OutcomeUnknown if the owner did not respond, so that subscribers may or may not get it.
        The attempt has expired by then, and cannot follow the caller's next request.
        """
        if len(value) > self._max_value_bytes:
            raise value_too_large(len(value), self._max_value_bytes)
        return self._publish(topic, value, self._clock.now_ms() + timeout_ms, publisher or Publisher())

    def publish_now(self, topic: str, value: bytes, publisher: Publisher) -> int | None:
        """Like `publish`, without the cost of a task. Returns None if the message needs `publish`."""
        owner = self._owner(topic, ())
        is_flushed = publisher.unflushed in (None, (owner, topic))
        if owner != self._peers.node_id or not is_flushed or len(value) > self._max_value_bytes:
            return None
        try:
            subscribers = self.primary.publish(topic, value)
        except WrongOwner:
            return None
        if subscribers:
            publisher.unflushed = owner, topic
        return subscribers

    async def _publish(self, topic: str, value: bytes, deadline: int, publisher: Publisher) -> int:
        unreachable: set[str] = set()
        while True:
            owner = self._owner(topic, unreachable)
            if publisher.unflushed is not None and publisher.unflushed != (owner, topic):
                await self._flush(*publisher.unflushed, deadline)
                publisher.unflushed = None
            if self._clock.now_ms() >= deadline:
                raise DeadlineExceeded("the deadline passed before the message could be published")
            try:
                if owner == self._peers.node_id:
                    subscribers = self.primary.publish(topic, value)
                else:
                    left = attempt_ms(deadline - self._clock.now_ms(), self._forward_timeout_ms, len(value))
                    expires_at = self._clock.now_ms() + left
                    subscribers = await self._transport.publish(owner, topic, value, timeout_ms=left)
            except PeerUnreachable as failure:
                self._peers.failed(failure, left)
                if failure.maybe_executed:
                    await asyncio.sleep(max(0, expires_at + 1 - self._clock.now_ms()) / 1_000)
                    why = f"{failure}; subscribers may or may not get the message"
                    raise OutcomeUnknown(why, node=owner) from None
                unreachable.add(owner)
            except WrongOwner:
                # The topic is moving, or the rings of the two nodes differ for a moment.
                if self._clock.now_ms() + WRONG_OWNER_PAUSE_MS >= deadline:
                    raise
                await asyncio.sleep(WRONG_OWNER_PAUSE_MS / 1_000)
            else:
                if subscribers:
                    publisher.unflushed = owner, topic
                return subscribers

    async def _flush(self, owner: str, topic: str, deadline: int) -> None:
        """Waits until the subscribed nodes have the topic's messages, for two seconds at most."""
        timeout_ms = max(1, min(2 * FLUSH_MS, (deadline - self._clock.now_ms()) // 2))
        if owner == self._peers.node_id:
            await self.primary.flush(topic, timeout_ms // 2)
        elif owner not in self._peers.unreachable:
            try:
                await self._transport.flush(owner, topic, timeout_ms=timeout_ms)
            except PeerUnreachable as failure:
                self._peers.failed(failure, timeout_ms)

    @contextmanager
    def subscribed(
        self,
        topic: Source,
        seen: Sequence[MessagePosition],
        on_ready: Callable[[], object],
        account: str = UNRESTRICTED,
    ) -> Iterator[Subscriber]:
        """Provides a subscriber, whose queue is filled while the context is active; see Subscriber.

        Raises Overloaded if the account has no room for it.
        """
        request_bytes = 3 * source_bytes(topic) + POSITION_BYTES * len(seen)
        with self._subscribers.taken(
            account, max(SUBSCRIBER_BYTES, SUBSCRIBER_BYTES * 7 // 8 + request_bytes)
        ):
            subscriber = self.subscriptions.add(topic, seen, on_ready, account)
            try:
                yield subscriber
            finally:
                self.subscriptions.remove(subscriber)

    @contextmanager
    def listening(
        self,
        topic: str,
        glob: bytes | None,
        listener: TopicListener,
        authorize: Callable[[], None] = lambda: None,
        account: str = UNRESTRICTED,
    ) -> Iterator[None]:
        """Calls the listener while the context is active; see Listening. Raises like `subscribed`."""
        listening = Listening(topic, glob, listener, authorize, partial(self.subscribed, account=account))
        self._listenings[listening] = None
        try:
            listening.begin(self.nodes())
            yield
        finally:
            del self._listenings[listening]
            listening.close()

    def end_listening(self, reason: str) -> None:
        for listening in list(self._listenings):
            listening.end(reason)

    def _owner(self, topic: str, unreachable: Container[str]) -> str:
        """Returns the topic's acting primary: an owner outside `unreachable`, preferably a healthy one."""
        first = ""
        for owner in self._peers.view.owners(topic):
            if owner not in unreachable:
                if owner not in self._peers.unreachable:
                    return owner
                first = first or owner
        if not first:
            raise NoOwnerReachable(f"no node that owns the topic {format_key(topic)} could be reached")
        return first

    async def _subscribe(
        self, owner: str, session: int, interests: Sequence[Interest], *, is_new: bool
    ) -> list[str] | None:
        if owner == self._peers.node_id:
            return self.primary.subscribe(owner, session, interests, is_new=is_new)
        return await self._transport.subscribe(
            owner, session, interests, is_new=is_new, timeout_ms=max(SUBSCRIBE_MS, self._forward_timeout_ms)
        )

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Starts `work` as a background task. Discards it unless `run` is active, which restarts all
        tasks."""
        if self._tasks is None:
            work.close()
        else:
            self._tasks.create_task(work)
