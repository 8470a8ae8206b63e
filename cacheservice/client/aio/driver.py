"""Connects a Router to an asyncio event loop."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from cacheservice.client.aio.reconnect import keep_open
from cacheservice.client.batching.batch import Batch
from cacheservice.client.batching.callers import Future
from cacheservice.client.batching.node_stream import Driver, Link, NodeStream
from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.cluster.nodes import Nodes
from cacheservice.client.cluster.topology import TopologyWatch
from cacheservice.client.near_cache.tracked.watch import NearWatch
from cacheservice.errors import Unavailable
from cacheservice.rpc.channel import ClientCall
from cacheservice.telemetry.otel import TracedFuture
from cacheservice.util.futures import UPKEEP

_log = logging.getLogger(__name__)


class CancellableCalls:
    """Counts the calls in progress that make later writes wait if they are cancelled. Each is a `with` block.

    A cancelled task tells the router only in its next turn. Until then, no write may be sent.
    """

    def __init__(self) -> None:
        self.count = 0
        self._total = 0
        self._cancellations: WeakKeyDictionary[asyncio.Task[Any], int] = WeakKeyDictionary()
        """For each task that has made such a call, how many requests to cancel it were seen."""

    def __enter__(self) -> None:
        self.count += 1
        try:
            task = asyncio.current_task()
        except RuntimeError:
            return  # There is no event loop, and the call itself says what to do.
        if task is not None:
            self._cancellations[task] = task.cancelling()

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.count -= 1
        if not self.count:
            self._cancellations.clear()

    def cancellations(self) -> int:
        """Returns a number that grows whenever one of the tasks is cancelled."""
        for task, seen in list(self._cancellations.items()):
            if task.cancelling() != seen:
                self._cancellations[task] = task.cancelling()
                self._total += 1
        return self._total


class AsyncioDriver(Driver):
    """Keeps a connection to each node that it has needed. Must be created in a running event loop."""

    def __init__(
        self, nodes: Nodes, watch: TopologyWatch, cancellable: CancellableCalls, near: NearWatch | None = None
    ) -> None:
        self._near = near
        self._loop = asyncio.get_running_loop()
        self._nodes = nodes
        self._watch = watch
        self._cancellable = cancellable
        self._tasks: set[asyncio.Task[None]] = set()

    def time(self) -> float:
        return self._loop.time()

    def future_factory(self, *, is_traced: bool) -> Callable[[], Future[Any]]:
        return partial(TracedFuture, self._loop) if is_traced else self._loop.create_future

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        self._loop.call_later(seconds, callback)

    def link(self, stream: NodeStream) -> Link:
        link = AsyncioLink(stream, self._nodes.at(stream.address), self._cancellable, self._near)
        self._tasks.add(link.task)
        link.task.add_done_callback(self._tasks.discard)
        return link

    def on_ring_mismatch(self, address: str, epoch: int) -> None:
        self._watch.on_ring_mismatch(address, epoch)

    def closed(self) -> Awaitable[object]:
        """Done when the sockets are closed, after `Router.close`."""
        return asyncio.gather(*self._tasks, return_exceptions=True)


class AsyncioLink(Link):
    """A connection that a task reopens whenever it ends."""

    def __init__(
        self, stream: NodeStream, stubs: NodeStubs, cancellable: CancellableCalls, near: NearWatch | None
    ) -> None:
        self.near = near
        self.stream = stream
        self._cancellations = 0
        self._cancellable = cancellable
        self.call: ClientCall | None = None
        self.is_wanted = asyncio.Event()
        """Set to connect for the first time, or to cut the reconnect backoff short."""
        self._loop = asyncio.get_running_loop()
        self._close_reason = "the client was closed"
        self.task = asyncio.create_task(keep_open(self, stubs), name=UPKEEP)
        # Not in the task itself, because a task that is cancelled before its first step never runs.
        self.task.add_done_callback(self._closed)

    def is_blocked(self) -> bool:
        return self.call is None or self.call.stream.is_blocked

    def may_send_now(self) -> bool:
        # Another loop may run in a forked child, which shares the socket, or after this one has closed it.
        return asyncio.get_running_loop() is self._loop and not (self._cancellable.count or self.is_blocked())

    def schedule_flush(self, *, after_callers: bool) -> None:
        if self.call is None:
            self.is_wanted.set()
        elif after_callers:
            self._loop.call_soon(self._loop.call_soon, self._flush)
        else:
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        # This may have been scheduled before the cancellation, and must come after that task's turn.
        if self._cancellable.count:
            cancellations = self._cancellable.cancellations()
            if cancellations != self._cancellations:
                self._cancellations = cancellations
                self._loop.call_soon(self._flush)
                return
        try:
            self.stream.flush()
        except Exception:
            _log.exception("bug in the client; reopening the stream to %s", self.stream.address)
            self.reopen()

    def send(self, message: bytes, batches: list[Batch]) -> None:
        if self.call is not None:
            self.call.stream.send(message, batches[0].lone is not None)

    def probe(self, seconds: float) -> None:
        if self.call is not None:
            self.call.probe(seconds)

    def reopen(self) -> None:
        if self.call is not None:
            self.call.cancel()

    def close(self, reason: str) -> None:
        self._close_reason = reason
        self.task.cancel()

    def _closed(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            address = self.stream.address
            _log.error("bug in the client; %s will not be used again", address, exc_info=task.exception())
        self.stream.failed(Unavailable(self._close_reason))
