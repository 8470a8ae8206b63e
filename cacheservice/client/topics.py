"""Publishes messages to topics, and subscribes to them."""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Final, Generic, Self

from cacheservice.client.cluster.channel import Backoff
from cacheservice.client.connection import ClusterConnection
from cacheservice.client.values.arguments import checked_text
from cacheservice.client.values.codecs import Value
from cacheservice.client.values.values import Values
from cacheservice.errors import (
    DeadlineExceeded,
    ResourceExhausted,
    Unavailable,
    Unimplemented,
)
from cacheservice.http2.calls import CallFailed
from cacheservice.v1 import topics_pb2 as pb
from cacheservice.wire import from_call

MAX_SEEN: Final = 100
"""Number of epochs whose last message is remembered."""
_OTHERS_MAY_ANSWER = (Unavailable, DeadlineExceeded, ResourceExhausted, Unimplemented)
_UNDECODABLE: Final = object()


@dataclass(frozen=True, slots=True)
class TopicMessage(Generic[Value]):
    """A message that somebody has published."""

    value: Value


@dataclass(frozen=True, slots=True)
class TopicGap:
    """Messages were lost: this client was too slow or cut off, or the node that numbers them has changed."""

    lost: int
    """How many; 0 if that is not known. Then it is also possible that there were none."""


class Subscription(Generic[Value]):
    """Iterates over what happens in a topic while its context is active. Reconnects by itself."""

    def __init__(self, cache: TopicMethods[Value], topic: str, values: Values[Value]) -> None:
        self.topic = topic
        self.seen: dict[int, int] = {}
        """The number of the last message by epoch, the latest epoch last."""
        self._cache = cache
        self._values = values
        self._call: Any = None
        self._gap: TopicGap | None = None
        """What was lost before the current stream began, until the application knows."""
        self._is_closed = False

    async def __aenter__(self) -> Self:
        """Returns once the subscription has begun: what is published from now on arrives, or is a gap."""
        await self.begin()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> TopicMessage[Value] | TopicGap:
        while not self._is_closed:
            gap, self._gap = self._gap, None
            if gap is not None:
                return gap
            try:
                item = self._take(await anext(self._call))
            except (CallFailed, StopAsyncIteration):
                await self._begin_again()
                continue
            if item is not None:
                return item
        raise StopAsyncIteration

    def close(self) -> None:
        """Ends the subscription, and the iteration if one is waiting for a message."""
        self._is_closed = True
        if self._call is not None:
            self._call.cancel()

    def follow(self, before: Subscription[Value]) -> None:
        """Takes the place of another one, maybe of another client. Must be called before `begin`."""
        self.seen, self._gap = before.seen, before._gap

    async def begin(self) -> None:
        """Subscribes at any node. Raises the last one's error if none answers within the client's timeout."""
        await self._begin_at_any(self._cache.subscribable())

    async def _begin_at_any(self, addresses: list[str]) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._cache.timeout
        # Not at the topic's owner: that sends each node a message once, and the nodes share the subscribers.
        random.shuffle(addresses)
        again = addresses[:]
        while addresses:
            address = addresses.pop()
            left = deadline - loop.time()
            try:
                await self._begin_at(address, left / 2 if addresses else left)
                return
            except _OTHERS_MAY_ANSWER as error:
                if not addresses and isinstance(error, Unavailable):
                    # Once more, as for all calls: a load balancer then leads to another node.
                    addresses, again = again, []
                if not addresses or loop.time() >= deadline:
                    raise

    async def _begin_again(self) -> None:
        backoff = Backoff(0.05, 1.0)
        while not self._is_closed:
            addresses = self._cache.subscribable()
            try:
                await self._begin_at_any(addresses)
                return
            except _OTHERS_MAY_ANSWER:
                await asyncio.sleep(backoff.next())

    async def _begin_at(self, address: str, seconds: float) -> None:
        seen = [pb.TopicPosition(epoch=epoch, sequence=sequence) for epoch, sequence in self.seen.items()]
        call = None
        try:
            async with asyncio.timeout(max(0.001, seconds)):
                node = self._cache.nodes.at(address)
                await node.connect()
                call = node.topics.Subscribe(pb.SubscribeRequest(topic=self.topic, seen=seen))
                first = self._take(await anext(aiter(call)))
            self._gap = first if isinstance(first, TopicGap) else self._gap
            self._call, call = call, None
        except CallFailed as failure:
            raise from_call(*failure.status) from None
        except TimeoutError:
            self._cache.nodes.probe()
            raise DeadlineExceeded(f"{address} did not answer within {seconds:.2g} s") from None
        except StopAsyncIteration:
            raise Unavailable(f"{address} has ended the subscription") from None
        finally:
            if call is not None:
                call.cancel()

    def _take(self, response: pb.SubscribeResponse) -> TopicMessage[Value] | TopicGap | None:
        epoch = response.position.epoch
        self.seen.pop(epoch, None)
        self.seen[epoch] = response.position.sequence
        if len(self.seen) > MAX_SEEN:
            del self.seen[next(iter(self.seen))]
        match response.WhichOneof("event"):
            case "value":
                value: Any = self._values.read(self.topic, response.value, _UNDECODABLE)
                return TopicGap(1) if value is _UNDECODABLE else TopicMessage(value)
            case "gap":
                return TopicGap(response.gap.lost)
            case _:
                return None


class TopicMethods(ClusterConnection[Value]):
    """The methods of a client for topics."""

    async def publish(self, topic: str, value: Value) -> int:
        """Sends a message to all that have subscribed to the topic. Returns how many these are.

        Messages are not kept, and have at most 1 MiB. Raises OutcomeUnknown if the message may or may not
        have been sent; it is never sent twice.
        """
        topic = checked_text("topic", topic)
        request = pb.PublishRequest(topic=topic, value=self._values.encode(topic, value))
        response = await self._call(
            lambda node, timeout: node.topics.Publish(request, timeout=timeout),
            repeatable=False,
            first=self._owner(topic),
        )
        return int(response.subscribers)

    def subscribe(self, topic: str) -> Subscription[Value]:
        """Subscribes to a topic.

            async with cache.subscribe("prices") as messages:
                async for message in messages:
                    match message:
                        case TopicMessage(value): ...
                        case TopicGap(): ...

        Each message comes once or not at all. Where some are missing there is a TopicGap, which has no value:
        load again what you derive from the messages, or skip it. A message that the codec cannot decode is a
        gap, too.
        """
        return Subscription(self, checked_text("topic", topic), self._values)

    def subscribable(self) -> list[str]:
        """Returns the addresses of the nodes. Raises Unavailable if the client is closed."""
        self._router()
        return list(self.nodes.addresses)
