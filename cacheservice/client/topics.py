"""Subscriptions to pub/sub topics, with automatic reconnection and detection of lost messages."""

import asyncio
import math
import random
from collections import deque
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Final, Generic, Self, assert_never

from cacheservice.client.host import Host
from cacheservice.client.values.arguments import Duration, checked_seconds
from cacheservice.client.values.codecs import Value
from cacheservice.client.values.values import Reading
from cacheservice.errors import DeadlineExceeded, InvalidArgument, ResourceExhausted, Unavailable, format_key
from cacheservice.rpc.channel import CallFailed
from cacheservice.util.backoff import Backoff
from cacheservice.util.futures import running_loop
from cacheservice.v1 import topics_pb2 as pb
from cacheservice.wire.status import from_call

MAX_SEEN: Final = 100
"""Maximum number of topic epochs whose last sequence number a subscription remembers."""
_RETRYABLE = (Unavailable, DeadlineExceeded, ResourceExhausted)
_UNDECODABLE: Final = object()


@dataclass(frozen=True, slots=True)
class TopicMessage(Generic[Value]):
    """A message received from a topic."""

    value: Value


@dataclass(frozen=True, slots=True)
class TopicGap:
    """Marks lost messages: the subscriber was too slow or disconnected, or the topic's primary failed."""

    lost: int
    """Number of lost messages; 0 if it is unknown, and possibly zero."""


class Subscription(Generic[Value]):
    """An async context manager and iterator over a topic's messages and gaps. Reconnects automatically."""

    def __init__(self, cache: Host[Value], topic: str, timeout: float | None = None) -> None:
        self.topic = topic
        self.seen: dict[int, int] = {}
        """The last sequence number received in each epoch of the topic, the latest epoch last."""
        self.pending: deque[bytes | TopicGap] = deque()
        """Items that were read from the stream but not yet decoded and returned to the application."""
        self._cache = cache
        self._timeout = timeout
        self._call: Any = None
        self._reading = asyncio.Lock()
        self._reconnect: asyncio.Task[None] | None = None
        self._is_closed = False

    async def __aenter__(self) -> Self:
        """Subscribes. Every message published after this returns is delivered, or reported as a gap."""
        await self.begin()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> TopicMessage[Value] | TopicGap:
        item = await self.receive()
        if item is None:
            raise StopAsyncIteration
        return item

    async def receive(self, timeout: Duration = None) -> TopicMessage[Value] | TopicGap | None:
        """Returns the next message or gap, or None once the subscription is closed.

        Raises DeadlineExceeded after `timeout` seconds, by default the timeout given to `subscribe`; with 0,
        unless an item has already arrived. A wait that times out or is cancelled consumes nothing.
        """
        seconds = self._timeout if timeout is None else checked_timeout(timeout)
        if not await self.wait(seconds):
            raise no_message(self.topic, seconds)
        return None if self._is_closed else self.take()

    def take(self) -> TopicMessage[Value] | TopicGap:
        """Removes and decodes the first `pending` item, in any thread. Raises IndexError if there is none."""
        item = self.pending.popleft()
        try:
            if isinstance(item, TopicGap):
                return item
            value: Any = self._cache.values.read(self.topic, item, _UNDECODABLE, Reading.ELEMENT)
            return TopicGap(1) if value is _UNDECODABLE else TopicMessage(value)
        except BaseException:
            self.pending.appendleft(item)  # The codec was interrupted.
            raise

    async def wait(self, seconds: float | None) -> bool:
        """Waits until an item is `pending` or the subscription is closed. Returns False after `seconds`."""
        try:
            async with asyncio.timeout(seconds), self._reading:
                while not (self.pending or self._is_closed):
                    await self._read()
        except TimeoutError:
            return False
        return True

    def close(self) -> None:
        """Ends the subscription, and the iteration if one is waiting for a message."""
        self._is_closed = True
        self._cache.subscriptions.discard(self)
        if self._call is not None:
            self._call.cancel()
        if self._reconnect is not None:
            self._reconnect.cancel()

    def resume_from(self, previous: Subscription[Value]) -> None:
        """Continues at the position of an earlier subscription. Must be called before `begin`."""
        self.seen, self.pending = previous.seen, previous.pending

    async def _read(self) -> None:
        """Reads one response, or connects again. Safe to cancel."""
        if self._call is not None:
            try:
                self._apply(await anext(self._call))
            except CallFailed, StopAsyncIteration:
                self._call = None
            return
        if self._reconnect is None:
            # In a task, because waits that are shorter than an attempt to connect would abort each attempt.
            self._reconnect = self._cache.spawn(self._resubscribe())
        await asyncio.wait([self._reconnect])
        ended, self._reconnect = self._reconnect, None
        if not ended.cancelled():
            ended.result()

    async def begin(self) -> None:
        """Subscribes at any node. Raises the last error if no node responds within the client's timeout."""
        await self._subscribe_at_any(self._cache.node_addresses())

    async def _subscribe_at_any(self, addresses: list[str]) -> None:
        loop = running_loop()
        deadline = loop.time() + self._cache.timeout
        # A random node spreads the subscribers: the topic's primary sends each message once per node.
        random.shuffle(addresses)
        again = addresses[:]
        while addresses:
            address = addresses.pop()
            left = deadline - loop.time()
            try:
                await self._subscribe_at(address, left / 2 if addresses else left)
                return
            except _RETRYABLE as error:
                if not addresses and isinstance(error, Unavailable):
                    # Try all addresses once more: a load balancer may now pick another node.
                    addresses, again = again, []
                if not addresses or loop.time() >= deadline:
                    raise

    async def _resubscribe(self) -> None:
        backoff = Backoff(0.05, 1.0)
        while not self._is_closed:
            addresses = self._cache.node_addresses()
            try:
                await self._subscribe_at_any(addresses)
                return
            except _RETRYABLE:
                await asyncio.sleep(backoff.next())

    async def _subscribe_at(self, address: str, seconds: float) -> None:
        seen = [pb.TopicPosition(epoch=epoch, sequence=sequence) for epoch, sequence in self.seen.items()]
        call = None
        try:
            async with asyncio.timeout(max(0.001, seconds)):
                node = self._cache.nodes.at(address)
                await node.connect()
                call = node.topics.Subscribe(pb.SubscribeRequest(topic=self.topic, seen=seen))
                first = await anext(aiter(call))
            self._apply(first)
            if not self._is_closed:
                self._call, call = call, None
                self._cache.subscriptions.add(self)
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

    def _apply(self, response: pb.SubscribeResponse) -> None:
        epoch = response.position.epoch
        self.seen.pop(epoch, None)
        self.seen[epoch] = response.position.sequence
        if len(self.seen) > MAX_SEEN:
            del self.seen[next(iter(self.seen))]
        event = response.WhichOneof("event")
        match event:
            case "value":
                self.pending.append(response.value)
            case "gap":
                self.pending.append(TopicGap(response.gap.lost))
            case "heartbeat" | None:
                pass
            case _:
                assert_never(event)


def checked_timeout(timeout: Duration) -> float | None:
    """Returns how many seconds to wait for a message, or None for no limit."""
    if timeout is None:
        return None
    seconds = checked_seconds("timeout", timeout)
    if not seconds >= 0:
        raise InvalidArgument.of("timeout", "0 or more seconds, or None", f"{seconds:g}")
    return None if seconds == math.inf else seconds


def no_message(topic: str, seconds: float | None) -> DeadlineExceeded:
    return DeadlineExceeded(f"no message arrived in the topic {format_key(topic)} within {seconds} s")
