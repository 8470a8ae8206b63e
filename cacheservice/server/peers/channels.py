"""Connections to other nodes, by address: channels for single calls, and streams for batches.

A node has up to 14 connections for each other member.
"""

import asyncio
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable
from contextlib import asynccontextmanager
from contextvars import Context
from functools import partial
from weakref import WeakSet

from cacheservice.errors import DeadlineExceeded
from cacheservice.rpc.channel import (
    CONNECT_SECONDS,
    CallFailed,
    Channel,
    ClientCall,
    ConnectFailed,
    Connector,
    MemoryBudget,
    node_connector,
)
from cacheservice.server.peers.requests import RequestBatcher
from cacheservice.util.certificates import Certificates
from cacheservice.wire.status import PEER_EXCHANGE, from_call

REFUSAL_SECONDS = (0.1, 1.0)
"""Bounds of the time after a failed attempt to connect during which new requests fail at once."""
REDIAL_SECONDS = 0.25
"""Interval between attempts to connect to a node that does not respond."""
IDLE_SECONDS = 15.0
"""A stream is closed after one to two such times without a request."""
OPENING_SECONDS = 2.0
"""Time for the first handshakes with a new member, which may have those of all other nodes to perform."""


OpenStream = Callable[[Callable[[bytes], None], Callable[[], None]], Awaitable[ClientCall]]
"""Opens a stream. Takes two callbacks: for each received message, and for when the stream is writable."""


def pause_after(failed_seconds: float) -> float:
    """Returns the seconds until the next attempt to connect, after one that took so long to fail.

    A closed port is tried again soon. Handshakes that fail take about a tenth of the time at most.
    """
    shortest, longest = REFUSAL_SECONDS
    return min(max(10 * failed_seconds, shortest), longest) * random.uniform(0.8, 1.0)


class PeerStream:
    """A stream that opens when there is a request, and reopens for the next one after it has ended."""

    def __init__(self, open_stream: OpenStream, on_silence: Callable[[], None] | None = None) -> None:
        self._open_stream = open_stream
        self.requests = RequestBatcher(self._start, on_silence)
        self._task: asyncio.Task[None] | None = None
        self._opens_by = 0.0
        self._checked_at = -1
        """`messages_sent` at the last call of `has_been_idle`."""

    def open_ahead(self) -> None:
        """Opens the stream before its first request."""
        if not self.requests.is_running:
            self.requests.is_running = True
            self._opens_by = asyncio.get_running_loop().time() + OPENING_SECONDS
            self._start()

    def opening_ms(self) -> int:
        """Returns the time that `open_ahead` may still take. It says nothing against the peer."""
        return max(0, round(1_000 * (self._opens_by - asyncio.get_running_loop().time())))

    def has_been_idle(self) -> bool:
        """Whether nothing was sent since the last call, and no caller waits."""
        before, self._checked_at = self._checked_at, self.requests.messages_sent
        return before == self._checked_at and all(each.done() for each in self.requests.outstanding)

    def _start(self) -> None:
        # The stream outlives the call that opens it, so its logs must not inherit that call's trace.
        self._task = asyncio.create_task(self._run(), context=Context())

    async def finish(self, seconds: float | None) -> None:
        """Closes the stream once all requests have completed, or after `seconds`."""
        if outstanding := self.requests.outstanding:
            await asyncio.wait([request.future for request in outstanding], timeout=seconds)
        await self.close()

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))
            # A task that is cancelled before its first step does not run its `finally` block.
            self.requests.is_running = False
            self.requests.ended("the connection was closed", maybe_executed=False)

    async def _run(self) -> None:
        """Serves until the stream ends. Reopens it if requests arrived while it was closing."""
        try:
            await self._serve()
            while self.requests.are_waiting:
                await self._serve()
        finally:
            self.requests.is_running = False

    async def _serve(self) -> None:
        """Opens a stream, and sends and receives until it ends."""
        stream: ClientCall | None = None
        reason, maybe_executed, is_refused = "the connection was closed", True, False
        began = time.monotonic()
        try:
            stream = await self._open_stream(self.requests.receive, self.requests.wake)
            self._opens_by = 0.0
            self.requests.opened(stream)
            await stream.finished()
            reason, maybe_executed = "it is about to stop", False
        except ConnectFailed as failure:
            reason, is_refused = str(failure), failure.is_refused
            # A timeout has paced the attempts already, and may be due to a stall of this process.
            if not isinstance(from_call(*failure.status), DeadlineExceeded):
                self.requests.refuse(reason, pause_after(time.monotonic() - began))
        except CallFailed as failure:
            reason = from_call(*failure.status).message
        finally:
            self.requests.ended(reason, maybe_executed=maybe_executed, is_refused=is_refused)
            if stream is not None:
                await stream.close()


CLOSE_GRACE_SECONDS = 2.0
"""Time that calls in progress get to finish when their connection is not needed any more."""


class PeerStreams(dict[tuple[str, str, str], PeerStream]):
    """Streams by address, node id and purpose, each created when it is looked up for the first time."""

    def __init__(self, opener: Callable[[str, str], OpenStream]) -> None:
        super().__init__()
        self._opener = opener
        self.on_shared: Callable[[str, int], None] | None = None
        """The `RequestBatcher.on_shared` of each new stream."""
        self.retired: dict[PeerStream, asyncio.Task[None]] = {}
        """Streams that get no new requests, each with the task that closes it."""

    def __missing__(self, key: tuple[str, str, str]) -> PeerStream:
        stream: PeerStream = PeerStream(self._opener(key[0], key[1]), lambda: self._retire(key, stream))
        stream.requests.on_shared = self.on_shared
        self[key] = stream
        return stream

    def _retire(self, key: tuple[str, str, str], stream: PeerStream) -> None:
        """Replaces a silent stream. Its requests keep their timeouts, because it may be merely slow."""
        if self.get(key) is stream:
            del self[key]
            closing = self.retired[stream] = asyncio.create_task(stream.finish(None))
            closing.add_done_callback(lambda _: self.retired.pop(stream))

    def take(self, address: str) -> list[PeerStream]:
        """Removes and returns the streams to the address."""
        return [self.pop(key) for key in list(self) if key[0] == address]


class PeerChannels:
    """Pool of connections to other nodes. They open at first use; `retain` and `close_idle` close them."""

    def __init__(
        self,
        max_message_bytes: int,
        certificates: Certificates | None = None,
        buffers: MemoryBudget | None = None,
        is_node: Callable[[tuple[str, ...], str | None], bool] = lambda _names, _node_id: True,
    ) -> None:
        """`is_node(names, node_id)` checks a certificate's names against a node; for None, against any."""
        self.is_node = is_node
        self._connector = partial(
            node_connector,
            max_message_bytes,
            certificates,
            buffers,
            accepts=lambda names: is_node(names, None),
            redial_seconds=REDIAL_SECONDS,
        )
        self._opener = self._connector()
        self._openers: WeakSet[Connector] = WeakSet([self._opener])
        self._open: dict[str, Channel] = {}
        self._temporary: dict[tuple[str, str], Channel] = {}
        """The channels of `for_gossip` to addresses without a member, by address and host name."""
        self._users: Counter[Channel] = Counter()
        """The number of messages in flight on each channel in `_temporary`."""
        self.streams = PeerStreams(self._stream_opener)
        self._closing: set[asyncio.Task[None]] = set()

    def end_refused(self) -> None:
        """Closes the connections whose peer certificate is no longer accepted for the expected node."""
        for opener in list(self._openers):
            opener.end_refused()

    def at(self, address: str) -> Channel:
        """Returns the channel for unary calls to the address, creating it if needed."""
        found = self._open.get(address)
        if found is None:
            found = self._open[address] = Channel(address, self._opener)
        return found

    @asynccontextmanager
    async def for_gossip(self, address: str, *, keep: bool, host: str = "") -> AsyncIterator[Channel]:
        """Provides the channel for one gossip message.

        Unless `keep`, the channel is closed after its last message. One that is still connecting is left
        open for the next message. The peer's certificate may name `host` instead of the address's host.
        """
        if keep or address in self._open:
            yield self.at(address)
            return
        channel = self._temporary.get((address, host))
        if channel is None:
            channel = self._temporary[address, host] = Channel(address, self._connector(host=host))
        self._users[channel] += 1
        try:
            yield channel
        finally:
            self._users -= Counter([channel])
            if not (self._users[channel] or channel.is_connecting):
                self._temporary.pop((address, host), None)
                await channel.close()

    def retain(self, addresses: Collection[str]) -> None:
        """Closes the connections to all addresses except `addresses`.

        Calls in flight get a grace period, because aborted calls would have to be retried elsewhere.
        """
        known = self._open.keys() | {address for address, _, _ in self.streams}
        for address in known.difference(addresses):
            self._close_soon(self._open.pop(address, None), self.streams.take(address))
        for key, channel in list(self._temporary.items()):
            if not (self._users[channel] or channel.is_connecting):
                self._close_soon(self._temporary.pop(key), ())

    def count(self) -> int:
        """Returns about how many connections are open."""
        return len(self.streams) + len(self.streams.retired) + len(self._open) + len(self._temporary)

    async def close_idle(self, kept: Collection[str]) -> None:
        """Closes the unused streams whose purpose is not in `kept`; never returns."""
        while True:
            await asyncio.sleep(IDLE_SECONDS)
            for key in [key for key in self.streams if key[2] not in kept]:
                if key in self.streams and self.streams[key].has_been_idle():
                    await self.streams.pop(key).close()

    def _close_soon(self, channel: Channel | None, streams: Iterable[PeerStream]) -> None:
        task = asyncio.create_task(_close(channel, streams))
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)

    async def close(self) -> None:
        self.retain(())
        while self._temporary:
            self._close_soon(self._temporary.popitem()[1], ())
        retired = self.streams.retired
        await asyncio.gather(*self._closing, *retired.values(), *(stream.close() for stream in retired))

    def connector_to(self, node_id: str) -> Connector:
        """Returns a connector that verifies certificates against the node id: addresses come from gossip."""
        connector = self._connector(accepts=lambda names: self.is_node(names, node_id))
        self._openers.add(connector)
        return connector

    def _stream_opener(self, address: str, node_id: str) -> OpenStream:
        connector = self.connector_to(node_id)
        return partial(connector.open_pipeline, address, PEER_EXCHANGE, timeout=CONNECT_SECONDS)


async def _close(channel: Channel | None, streams: Iterable[PeerStream]) -> None:
    closing = [stream.finish(CLOSE_GRACE_SECONDS) for stream in streams]
    if channel is not None:
        closing.append(channel.close(CLOSE_GRACE_SECONDS))
    await asyncio.gather(*closing)
