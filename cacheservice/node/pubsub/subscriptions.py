"""Manages this node's subscribers, which share one upstream subscription per topic at its primary."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from itertools import islice

from cacheservice.clock import Clock
from cacheservice.limits import MAX_BATCH
from cacheservice.node.cluster.peers import Peers
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.memory.budgets import UNRESTRICTED
from cacheservice.node.pubsub.backlog import (
    NO_POSITION,
    Delivery,
    DeliveryMemory,
    DeliveryQueue,
    MessagePosition,
    Source,
    lost_since,
    prefix_of,
)
from cacheservice.node.pubsub.moves import Moves
from cacheservice.node.pubsub.transport import Interest

RENEW_MS = 1_000
"""Interval at which an owner is asked whether it still knows this node's subscriptions."""
RETRY_MS = 100

SubscribeCall = Callable[..., Awaitable[list[str] | None]]


class Subscriber:
    """One caller's subscription to a topic, which fills its `queue`.

    The first delivery carries the starting position. It is a gap if messages were lost since the last
    position in `seen`, and otherwise a heartbeat.
    """

    def __init__(self, topic: Source, seen: Sequence[MessagePosition], queue: DeliveryQueue) -> None:
        """`seen` has the last message that the caller knows of each epoch, the latest epoch last."""
        self.topic = topic
        self.queue = queue
        self._has_begun = False
        self._seen = dict(seen)
        self._last = seen[-1] if seen else NO_POSITION

    def begin(self, now: MessagePosition) -> None:
        """Queues the first delivery. `now` is the position after which the subscriber gets every message."""
        self._has_begun = True
        lost = lost_since(self._last, now)
        if lost is None and now.epoch == self._last.epoch:
            now = max(now, self._last)
        self.queue.add(Delivery(self.topic, now, None, lost))

    def deliver(self, delivery: Delivery) -> None:
        now = delivery.position
        # A caller that reconnected from another node may be ahead of this one; skip duplicates.
        known = self._seen.get(now.epoch, 0)
        if not self._has_begun:
            self.begin(now)
        elif delivery.value is None:
            self.queue.add(delivery._replace(position=max(now, MessagePosition(now.epoch, known))))
        elif now.sequence > known:
            self.queue.add(delivery)


class Feed:
    """A topic with subscribers on this node."""

    def __init__(self, topic: Source) -> None:
        self.topic = topic
        self.subscribers: dict[Subscriber, None] = {}
        self.link: OwnerSession | None = None
        self.position = NO_POSITION
        """Position of the last delivery that this node received."""
        self.begins = True
        """Whether the next request must ask the owner for a starting position, and for any gap."""
        self.is_live = False
        """Whether the owner has confirmed the subscription with a starting position."""


class OwnerSession:
    """This node's session with one topic owner, which carries all its subscriptions there."""

    def __init__(self, owner: str, session: int) -> None:
        self.owner = owner
        self.session = session
        self.feeds: dict[Source, Feed] = {}
        self.changed: dict[Source, None] = {}
        """Topics whose subscription changes have not been sent to the owner yet."""
        self.has_changed = asyncio.Event()
        self.is_up = False
        """Whether the owner responded to the last request."""

    def change(self, topic: Source) -> None:
        self.changed[topic] = None
        self.has_changed.set()


class Subscriptions:
    """Subscribes to each topic that has local subscribers, at its first reachable owner."""

    def __init__(
        self,
        peers: Peers,
        moves: Moves,
        clock: Clock,
        memory: DeliveryMemory,
        subscribe: SubscribeCall,
        spawn: Callable[..., object],
        first_session: int,
    ) -> None:
        """`subscribe` works like TopicTransport.subscribe, but also accepts this node's own id."""
        self._peers = peers
        self._moves = moves
        self._clock = clock
        self._memory = memory
        self._subscribe = subscribe
        self._spawn = spawn
        self._last_session = first_session
        self._feeds: dict[Source, Feed] = {}
        self._links: dict[str, OwnerSession] = {}
        self._failed_over: dict[Feed, None] = {}
        """Topics that are not subscribed at their primary."""
        self._has_failed_over = asyncio.Event()
        self.count = 0
        """Number of subscribers."""

    def start(self) -> None:
        """Resubscribes to each topic with local subscribers. Call it whenever `Topics.run` starts."""
        self._links.clear()
        for feed in self._feeds.values():
            feed.link = None
            self._route(feed)
        self._spawn(self._run_failback())

    def add(
        self,
        topic: Source,
        seen: Sequence[MessagePosition],
        on_ready: Callable[[], object],
        account: str = UNRESTRICTED,
    ) -> Subscriber:
        """Adds a subscriber, whose queue is charged to the account. Call `remove` in any case."""
        subscriber = Subscriber(topic, seen, DeliveryQueue(on_ready, self._memory, account))
        self.count += 1
        feed = self._feeds.get(topic)
        if feed is None:
            feed = self._feeds[topic] = Feed(topic)
        feed.subscribers[subscriber] = None
        if feed.link is None:
            self._route(feed)
        else:
            feed.link.change(topic)
        if feed.is_live:
            subscriber.begin(feed.position)
        return subscriber

    def remove(self, subscriber: Subscriber) -> None:
        self.count -= 1
        feed = self._feeds[subscriber.topic]
        del feed.subscribers[subscriber]
        subscriber.queue.clear()
        if feed.subscribers:
            if feed.link is not None:
                feed.link.change(feed.topic)
        else:
            del self._feeds[feed.topic]
            self._failed_over.pop(feed, None)
            self._unlink(feed)

    def deliver(self, session: int, deliveries: Sequence[Delivery]) -> bool:
        """Passes an owner's deliveries to the local subscribers. Returns False if the session is unknown."""
        link = next((link for link in self._links.values() if link.session == session), None)
        if link is None:
            return False
        for delivery in deliveries:
            feed = link.feeds.get(delivery.topic)
            # Messages that arrive before the confirmation are included in the gap that the owner reports.
            if feed is not None and (feed.is_live or delivery.value is None):
                feed.position = delivery.position
                feed.is_live = True
                for subscriber in feed.subscribers:
                    subscriber.deliver(delivery)
        return True

    def ring_changed(self) -> None:
        for feed in self._feeds.values():
            self._route(feed)

    def are_confirmed(self) -> bool:
        """Whether all owners that respond have confirmed this node's subscriptions."""
        links = (link for link in self._links.values() if self._moves.takes_part(link.owner))
        return all(feed.is_live for link in links for feed in link.feeds.values())

    def interests(self, prefix: str) -> list[Interest]:
        """Returns the topics and patterns with this prefix that have subscribers on this node."""
        return [
            Interest(topic, len(feed.subscribers), False, NO_POSITION)
            for topic, feed in self._feeds.items()
            if prefix_of(topic).startswith(prefix)
        ]

    def _owners(self, topic: Source) -> Sequence[str]:
        return self._peers.view.owners(topic) if isinstance(topic, str) else (topic.node_id,)

    def _route(self, feed: Feed) -> None:
        """Moves the topic's subscription to its first reachable owner, unless that has yet to take over."""
        owners = self._owners(feed.topic)
        if not owners or (not self._moves.may_follow and self._moves.is_moving(feed.topic)):
            return
        owner = owners[0]
        if feed.link is None or feed.link.owner != owner:
            owner = next(filter(self._is_reachable, owners), owner)
        self._move(feed, owner)

    def _is_reachable(self, node_id: str) -> bool:
        return node_id not in self._peers.unreachable

    def _move(self, feed: Feed, owner: str) -> None:
        if self._owners(feed.topic)[0] == owner:
            self._failed_over.pop(feed, None)
        else:
            self._failed_over[feed] = None
            self._has_failed_over.set()
        if feed.link is not None and feed.link.owner == owner:
            return
        self._unlink(feed)
        link = self._links.get(owner)
        if link is None:
            link = self._links[owner] = OwnerSession(owner, self._next_session())
            self._spawn(self._run_session(link))
        feed.link = link
        feed.begins = True
        link.feeds[feed.topic] = feed
        link.change(feed.topic)

    def _unlink(self, feed: Feed) -> None:
        feed.is_live = False
        link, feed.link = feed.link, None
        if link is not None:
            del link.feeds[feed.topic]
            link.change(feed.topic)

    def _next_session(self) -> int:
        self._last_session += 1
        return self._last_session

    async def _run_session(self, link: OwnerSession) -> None:
        """Renews this node's subscriptions at one topic owner, for as long as there are any."""
        is_new = True
        while link.feeds or link.changed:
            if is_new:
                link.session = self._next_session()
                link.changed = dict.fromkeys(link.feeds)
                for feed in link.feeds.values():
                    feed.begins, feed.is_live = True, False
            link.has_changed.clear()
            topics = list(islice(link.changed, MAX_BATCH))
            for topic in topics:
                del link.changed[topic]
            began = self._clock.now_ms()
            try:
                refused = await self._subscribe(
                    link.owner, link.session, list(self._interests(link, topics)), is_new=is_new
                )
            except PeerUnreachable as failure:
                self._peers.failed(failure, self._clock.now_ms() - began)
                is_new, link.is_up = True, False
                self._fail_over(link)
                await asyncio.sleep(RETRY_MS / 1_000)
                continue
            is_new, link.is_up = refused is None, True
            if refused:
                await asyncio.sleep(RETRY_MS / 1_000)
                self._retry(link, refused)
            if not is_new and not link.changed:
                await self._wait(link)
        if self._links.get(link.owner) is link:
            del self._links[link.owner]

    def _interests(self, link: OwnerSession, topics: Collection[Source]) -> Iterator[Interest]:
        for topic in topics:
            feed = link.feeds.get(topic)
            if feed is None:
                yield Interest(topic, 0, False, NO_POSITION)
            else:
                yield Interest(topic, len(feed.subscribers), feed.begins, feed.position)
                feed.begins = False

    def _fail_over(self, link: OwnerSession) -> None:
        """Moves the topics of an owner that does not respond to the next one."""
        for feed in list(link.feeds.values()):
            feed.is_live = False
            owners = self._owners(feed.topic)
            other = next((o for o in owners if o != link.owner and self._is_reachable(o)), None)
            if other is not None:
                self._move(feed, other)
        link.changed.clear()

    def _retry(self, link: OwnerSession, refused: Sequence[str]) -> None:
        """Retries the subscriptions that a node refused as not its own; the two rings may differ briefly."""
        for topic in refused:
            feed = link.feeds.get(topic)
            if feed is not None:
                feed.begins, feed.is_live = True, False
                link.change(topic)
                self._route(feed)

    async def _wait(self, link: OwnerSession) -> None:
        try:
            async with asyncio.timeout(RENEW_MS / 1_000):
                await link.has_changed.wait()
        except TimeoutError:
            return

    async def _run_failback(self) -> None:
        """Moves topics back to their primary when it responds again."""
        while True:
            if not self._failed_over:
                self._has_failed_over.clear()
                await self._has_failed_over.wait()
            await asyncio.sleep(RENEW_MS / 1_000)
            by_primary: dict[str, list[Feed]] = {}
            for feed in self._failed_over:
                for owner in self._owners(feed.topic)[:1]:
                    by_primary.setdefault(owner, []).append(feed)
            for owner, feeds in by_primary.items():
                if not await self._probe(owner):
                    continue
                for feed in feeds:
                    if feed in self._failed_over and owner in self._owners(feed.topic):
                        self._move(feed, owner)

    async def _probe(self, owner: str) -> bool:
        link = self._links.get(owner)
        if owner == self._peers.node_id or (link is not None and link.is_up):
            return True
        if not self._is_reachable(owner):
            return False
        try:
            await self._subscribe(owner, 0, (), is_new=False)
        except PeerUnreachable as failure:
            self._peers.failed(failure, RENEW_MS)
            return False
        return True
