"""Subscriptions for callers that cannot be told of lost messages: they end at the first gap instead."""

from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import Final, Protocol, TypeAlias

from cacheservice.errors import CacheServiceError
from cacheservice.node.pubsub.backlog import (
    BEGINNING,
    END,
    DeliveryQueue,
    MessagePosition,
    Source,
    TopicPattern,
)
from cacheservice.node.pubsub.subscriptions import Subscriber

BYTES_PER_STEP: Final = 64 * 1024
"""Size of the messages that are taken from a subscriber's queue before they are sent."""

Subscribe: TypeAlias = Callable[
    [Source, Sequence[MessagePosition], Callable[[], object]], AbstractContextManager[Subscriber]
]


class TopicListener(Protocol):
    """A subscriber that is called as messages arrive. It must neither raise nor unsubscribe in a call."""

    def on_begin(self) -> None:
        """Reports that every message from now on is delivered, until `on_end`."""

    def on_message(self, topic: str, value: bytes) -> None: ...

    def on_end(self, reason: str) -> None:
        """Reports that messages may be lost. No call follows."""


class Listening:
    """Passes the deliveries of a topic, or of a pattern from each node, to a listener until the first gap."""

    def __init__(
        self,
        topic: str,
        glob: bytes | None,
        listener: TopicListener,
        authorize: Callable[[], None],
        subscribe: Subscribe,
    ) -> None:
        """With `glob`, `topic` is the pattern's prefix. The subscription ends when `authorize` raises."""
        self._topic = topic
        self._glob = glob
        self._listener: TopicListener | None = listener
        self._authorize = authorize
        self._subscribe = subscribe
        self._held: dict[Source, ExitStack] = {}
        self._queues: dict[Source, DeliveryQueue] = {}
        self._unconfirmed: set[Source] = set()
        self._exhausted: set[Source] = set()
        """The sources whose node has left the ring, and has delivered all its messages."""

    def begin(self, nodes: Collection[str]) -> None:
        """Subscribes, for a pattern at each of the nodes. Raises Overloaded. Call `close` in any case."""
        sources = self._sources(nodes)
        self._unconfirmed.update(sources)
        for source in sources:
            self._add(source, [])

    def add_nodes(self, nodes: Collection[str]) -> None:
        """Subscribes a pattern at the nodes that have joined, from their first message on."""
        try:
            for source in self._sources(nodes):
                if source not in self._held and self._listener is not None:
                    self._add(source, [BEGINNING])
        except CacheServiceError as error:
            self.end(str(error))

    def keep_nodes(self, nodes: Collection[str]) -> None:
        """Unsubscribes a pattern at all nodes but these. That is a gap, unless a node has left in order."""
        for source in list(self._held):
            if not isinstance(source, str) and source.node_id not in nodes:
                self._queues.pop(source, None)
                self._held.pop(source).close()
                if source in self._exhausted:
                    self._exhausted.remove(source)
                else:
                    self.end("a node was lost, and perhaps its messages")

    def end(self, reason: str) -> None:
        listener, self._listener = self._listener, None
        if listener is not None:
            listener.on_end(reason)

    def close(self) -> None:
        while self._held:
            self._held.popitem()[1].close()

    def _sources(self, nodes: Collection[str]) -> list[Source]:
        glob = self._glob
        return [self._topic] if glob is None else [TopicPattern(each, self._topic, glob) for each in nodes]

    def _add(self, source: Source, seen: list[MessagePosition]) -> None:
        held = self._held[source] = ExitStack()
        subscriber = held.enter_context(self._subscribe(source, seen, partial(self._drain, source)))
        self._queues[source] = subscriber.queue
        self._drain(source)

    def _drain(self, source: Source) -> None:
        for delivery in self._queues[source].take(BYTES_PER_STEP) if source in self._queues else []:
            try:
                self._authorize()
            except CacheServiceError as error:
                self.end(str(error))
            if delivery.position == END:
                self._exhausted.add(source)
            else:
                self._exhausted.discard(source)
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
