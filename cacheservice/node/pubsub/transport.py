"""Interface for what nodes tell each other of topics, implemented by gRPC and by a simulated network."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from cacheservice.node.pubsub.backlog import Delivery, MessagePosition


class Interest(NamedTuple):
    """What a node wants to be told of a topic."""

    topic: str
    subscribers: int
    """Number of the node's own subscribers. With 0, it wants nothing more."""
    begins: bool
    """Whether it may have missed messages since `position`. It is then told whether it has."""
    position: MessagePosition
    """The last that it was told; NO_POSITION if nothing."""


class TopicTransport(Protocol):
    """All methods raise PeerUnreachable if the node does not answer within `timeout_ms`."""

    async def publish(self, node_id: str, topic: str, value: bytes, *, timeout_ms: int) -> int:
        """Has the node number and send a message. Returns the number of subscribers.

        Raises WrongOwner if the node does not own the topic.
        """
        ...

    async def subscribe(
        self, node_id: str, session: int, interests: Sequence[Interest], *, is_new: bool, timeout_ms: int
    ) -> list[str] | None:
        """Begins a session or changes its interests. An open one has to be renewed by this.

        Returns the topics that the node does not own, or None if it does not know the session.
        """
        ...

    async def deliver(
        self, node_id: str, session: int, deliveries: Sequence[Delivery], *, timeout_ms: int
    ) -> bool:
        """Tells a node what it has subscribed to. Returns False if it does not have that session."""
        ...

    async def hand_back(
        self, node_id: str, positions: Sequence[tuple[str, MessagePosition]], *, timeout_ms: int
    ) -> None:
        """Tells the primary of topics that others have numbered messages, up to the positions."""
        ...
