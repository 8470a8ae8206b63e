"""Interface for publish/subscribe calls between nodes, implemented by gRPC and by a simulated network."""

from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple, Protocol

from cacheservice.node.pubsub.backlog import Delivery, MessagePosition, Source


class Interest(NamedTuple):
    """One node's subscription to a topic, as sent to the topic's owner."""

    topic: Source
    subscribers: int
    """Number of subscribers on the node; 0 unsubscribes."""
    begins: bool
    """Whether the subscription is new, so that the owner must report any gap since `position`."""
    position: MessagePosition
    """Position of the last delivery that the node received, or NO_POSITION."""


class MoveStep(IntEnum):
    """How far a node is in moving topics after a change of the ring; see moves.py."""

    PAUSED = 1
    """It has the new ring, and accepts no messages for the topics that move."""
    HANDED_OVER = 2
    """It has delivered its messages, and has passed its topics' positions on to their new primaries."""
    SUBSCRIBED = 3
    """The new primaries have confirmed its subscriptions."""


class TopicTransport(Protocol):
    """Publish/subscribe requests to other nodes. All raise PeerUnreachable after `timeout_ms`."""

    async def publish(self, node_id: str, topic: str, value: bytes, *, timeout_ms: int) -> int:
        """Publishes a message on the node that owns its topic. Returns the number of subscribers.

        Raises WrongOwner if the node does not own the topic.
        """
        ...

    async def flush(self, node_id: str, topic: str, *, timeout_ms: int) -> None:
        """Has the node wait, up to half the timeout, until subscribed nodes have the topic's messages."""
        ...

    async def subscribe(
        self, node_id: str, session: int, interests: Sequence[Interest], *, is_new: bool, timeout_ms: int
    ) -> list[str] | None:
        """Opens (`is_new`) or updates a subscription session on the node. Each call also renews it.

        Returns the topics that the node does not own, or None if it does not know the session.
        """
        ...

    async def deliver(
        self, node_id: str, session: int, deliveries: Sequence[Delivery], *, timeout_ms: int
    ) -> bool:
        """Sends deliveries to a subscribed node. Returns False if it does not know the session."""
        ...

    async def hand_back(
        self, node_id: str, positions: Sequence[tuple[str, MessagePosition]], *, timeout_ms: int
    ) -> None:
        """Notifies the topics' primary that this node has published in its place, up to the positions."""
        ...

    async def hand_over(
        self, node_id: str, positions: Sequence[tuple[str, MessagePosition]], *, timeout_ms: int
    ) -> None:
        """Has the node continue the numbering of the topics from these positions. It must not be repeated."""
        ...

    async def announce(self, node_id: str, ring_epoch: int, step: MoveStep, *, timeout_ms: int) -> None:
        """Tells the node that this one has taken a step of the move to the ring with that epoch."""
        ...
