"""Moves topics to their new primaries after a change of the ring, without a gap.

A topic whose primary changes accepts no message until all nodes have taken three `MoveStep`s. Each node
announces a step to the others, and waits for theirs. The new primary continues the old one's sequence
numbers, by which subscribers detect gaps. So if the nodes give up waiting, messages may be lost, but never
silently.

1. It has the new ring, and has paused the topics that move.
2. It has delivered their last messages, and has passed their numbers on to the new primaries, which continue
   them.
3. The new primaries have confirmed its subscriptions.

A further change of the ring repeats the steps. After three seconds a node stops waiting. A primary that has
not got a topic's numbers by then begins a new epoch, which subscribers see as a gap.

A pattern is subscribed at every node. One that joins publishes nothing before the third step, and one that
drains marks the end of its messages in the second.
"""

import asyncio
from collections.abc import Callable

from cacheservice.clock import Clock
from cacheservice.node.cluster.peers import Peers
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.pubsub.backlog import Source
from cacheservice.node.pubsub.transport import MoveStep, TopicTransport
from cacheservice.ring import Ring

MOVE_MS = 3_000
"""Time after which a node stops waiting for the others, and accepts messages again."""
POLL_SECONDS = 0.01


class Moves:
    """Which topics are moving, and how far the other nodes are."""

    def __init__(self, peers: Peers, transport: TopicTransport, clock: Clock) -> None:
        self.ring = peers.view.ring
        self.deadline = 0
        """The `Clock.now_ms` at which the present move is given up."""
        self.may_follow = True
        """Whether subscriptions may go to the new primaries."""
        self._earlier: list[Ring] = []
        """The rings since the last move has ended, without the present one."""
        self._steps: dict[str, tuple[int, MoveStep]] = {}
        """The last announcement of each node, with its ring's epoch."""
        self._silent: set[str] = set()
        self._peers = peers
        self._transport = transport
        self._clock = clock

    @property
    def is_active(self) -> bool:
        return bool(self._earlier)

    def is_moving(self, topic: Source) -> bool:
        if not self._earlier or not isinstance(topic, str):
            return False
        primary = self.ring.owners(topic, 1)
        return any(ring.owners(topic, 1) != primary for ring in self._earlier)

    def begin(self) -> None:
        """Begins a move to the view's ring. One that is active keeps its deadline."""
        if not self._earlier:
            self.deadline, self._silent = self._clock.now_ms() + MOVE_MS, set()
        self._earlier.append(self.ring)
        self.ring, self.may_follow = self._peers.view.ring, False

    def end(self) -> None:
        self._earlier, self.may_follow = [], True
        self._steps = {each: step for each, step in self._steps.items() if each in self._peers.view.active}

    def announced(self, node_id: str, ring_epoch: int, step: MoveStep) -> None:
        self._steps[node_id] = ring_epoch, step

    def takes_part(self, node_id: str) -> bool:
        """Whether the node is in the ring or is draining, and responds."""
        peers = self._peers
        return node_id in peers.view.active and not (node_id in peers.unreachable or node_id in self._silent)

    async def take(self, step: MoveStep, ring: Ring) -> bool:
        """Announces a step, and waits until the others have taken it. Returns False if `until` gives up."""
        others = sorted(filter(self.takes_part, self._peers.view.active - {self._peers.node_id}))
        await asyncio.gather(*(self._announce(node_id, ring.epoch, step) for node_id in others))

        def has_taken(node_id: str) -> bool:
            epoch, latest = self._steps.get(node_id, (None, step))
            return (epoch == ring.epoch and latest >= step) or not self.takes_part(node_id)

        return await self.until(lambda: all(map(has_taken, others)), ring)

    async def until(self, is_done: Callable[[], bool], ring: Ring) -> bool:
        """Waits for a condition. Returns False once the ring has changed again, or the time is up."""
        while self.ring is ring and self._clock.now_ms() < self.deadline:
            if is_done():
                return True
            await asyncio.sleep(POLL_SECONDS)
        return False

    async def _announce(self, node_id: str, ring_epoch: int, step: MoveStep) -> None:
        timeout_ms = max(1, (self.deadline - self._clock.now_ms()) // 2)
        try:
            await self._transport.announce(node_id, ring_epoch, step, timeout_ms=timeout_ms)
        except PeerUnreachable:
            self._silent.add(node_id)
