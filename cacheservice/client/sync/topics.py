"""Subscriptions for threads."""

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from time import monotonic
from types import TracebackType
from typing import Any, Generic, Self

from cacheservice.client.client import Client
from cacheservice.client.cluster.nodes import Nodes
from cacheservice.client.topics import Subscription, TopicGap, TopicMessage, checked_timeout, no_message
from cacheservice.client.values.arguments import Duration
from cacheservice.client.values.codecs import Value

_LONGEST_WAIT_SECONDS = 5.0
"""Limit of one wait in the background thread, so that the waits of interrupted callers do not pile up."""


class SyncSubscription(Generic[Value]):
    """A context manager and blocking iterator over a topic's messages and gaps. Reconnects automatically."""

    def __init__(self, run: Callable[..., Any], topic: str, timeout: Duration = None) -> None:
        """`run` runs a coroutine with a SyncClient's asyncio client, and may restart it after a fork."""
        self.topic = topic
        self._run = run
        self._timeout = checked_timeout(timeout)
        self._nodes: Nodes | None = None
        """The connections that the subscription uses."""
        self._subscription: Subscription[Value] | None = None
        self._is_closed = False

    def __enter__(self) -> Self:
        """Subscribes. Every message published after this returns is delivered, or reported as a gap."""
        self._run(self._begin)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> TopicMessage[Value] | TopicGap:
        item = self.receive()
        if item is None:
            raise StopIteration
        return item

    def receive(self, timeout: Duration = None) -> TopicMessage[Value] | TopicGap | None:
        """Returns the next message or gap, or None once the subscription is closed.

        Raises DeadlineExceeded after `timeout` seconds, by default the timeout given to `subscribe`. A wait
        that times out, or is ended by an exception such as that of a signal handler, consumes nothing.
        """
        seconds = self._timeout if timeout is None else checked_timeout(timeout)
        deadline = math.inf if seconds is None else monotonic() + seconds
        while not self._is_closed:
            # The background thread only waits. The item is removed and decoded here, by its receiver.
            subscription: Subscription[Value] = self._run(partial(self._wait, deadline), is_wait=True)
            with suppress(IndexError):
                return None if self._is_closed else subscription.take()
            if monotonic() >= deadline:
                raise no_message(self.topic, seconds)
        return None

    def close(self) -> None:
        """Ends the subscription, and the iteration if a thread is waiting for a message."""
        self._is_closed = True
        self._run(self._close)

    def _current(self, client: Client[Value]) -> Subscription[Value]:
        """Returns the subscription, which is replaced after the process was forked or the client closed."""
        if self._subscription is None or self._nodes is not client.nodes:
            subscription = client.subscribe(self.topic)
            if self._subscription is not None:
                subscription.resume_from(self._subscription)
            self._nodes, self._subscription = client.nodes, subscription
        return self._subscription

    async def _begin(self, client: Client[Value]) -> None:
        await self._current(client).begin()

    async def _wait(self, deadline: float, client: Client[Value]) -> Subscription[Value]:
        subscription = self._current(client)
        if not self._is_closed:
            await subscription.wait(min(deadline - monotonic(), _LONGEST_WAIT_SECONDS))
        return subscription

    async def _close(self, client: Client[Value]) -> None:
        if self._subscription is not None and self._nodes is client.nodes:
            self._subscription.close()
