"""Connections to other nodes, by address: channels for single calls, and streams for batches."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from contextlib import asynccontextmanager
from functools import partial
from weakref import WeakSet

from cacheservice.certificates import Certificates
from cacheservice.rpc.channel import node_connector
from cacheservice.rpc.http2.channel import CONNECT_SECONDS, Channel
from cacheservice.rpc.http2.connect import Connector
from cacheservice.rpc.http2.memory_budget import MemoryBudget
from cacheservice.server.peers.stream import OpenStream, PeerStream
from cacheservice.wire import PEER_EXCHANGE

CLOSE_GRACE_SECONDS = 2.0
"""Time that calls in progress get to finish when their connection is not needed any more."""


class PeerStreams(dict[tuple[str, str, str], PeerStream]):
    """Streams by address, node id and purpose, each created when it is looked up for the first time."""

    def __init__(self, opener: Callable[[str, str], OpenStream]) -> None:
        super().__init__()
        self._opener = opener

    def __missing__(self, place: tuple[str, str, str]) -> PeerStream:
        stream = self[place] = PeerStream(self._opener(place[0], place[1]))
        return stream

    def take(self, address: str) -> list[PeerStream]:
        """Removes and returns the streams to the address."""
        return [self.pop(place) for place in list(self) if place[0] == address]


class PeerChannels:
    """Connections open at first use, and `retain` closes those that are not needed any more."""

    def __init__(
        self,
        max_message_bytes: int,
        certificates: Certificates | None = None,
        buffers: MemoryBudget | None = None,
        is_node: Callable[[tuple[str, ...], str | None], bool] = lambda _names, _node_id: True,
    ) -> None:
        """`is_node` tells whether a certificate with these names is that of a node, or for None of any."""
        self.is_node = is_node
        self._connector = partial(
            node_connector,
            max_message_bytes,
            certificates,
            buffers,
            accepts=lambda names: is_node(names, None),
        )
        self._opener = self._connector()
        self._openers: WeakSet[Connector] = WeakSet([self._opener])
        self._open: dict[str, Channel] = {}
        self.streams = PeerStreams(self._stream_opener)
        self._closing: set[asyncio.Task[None]] = set()

    def end_refused(self) -> None:
        """Ends the connections to those that are no nodes any longer, or not the expected ones."""
        for opener in list(self._openers):
            opener.end_refused()

    def at(self, address: str) -> Channel:
        """Returns the channel for single calls."""
        found = self._open.get(address)
        if found is None:
            found = self._open[address] = Channel(address, self._opener)
        return found

    @asynccontextmanager
    async def for_gossip(self, address: str, *, keep: bool, host: str = "") -> AsyncIterator[Channel]:
        """Provides the channel for one gossip message.

        Unless `keep`, the message gets a channel of its own, which is closed afterwards. The certificate
        there may have the name `host`, if given, instead of the name in the address.
        """
        if keep or address in self._open:
            yield self.at(address)
            return
        channel = Channel(address, self._connector(host=host))
        try:
            yield channel
        finally:
            await channel.close()

    def retain(self, addresses: Collection[str]) -> None:
        """Closes the connections to all other addresses.

        Calls in progress get a moment to finish, because whatever is cut off would have to be repeated
        elsewhere.
        """
        known = self._open.keys() | {address for address, _, _ in self.streams}
        for address in known.difference(addresses):
            task = asyncio.create_task(_close(self._open.pop(address, None), self.streams.take(address)))
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)

    async def close(self) -> None:
        self.retain(())
        await asyncio.gather(*self._closing)

    def _stream_opener(self, address: str, node_id: str) -> OpenStream:
        """The address may be hearsay, so the certificate there has to be that of the node."""
        opener = self._connector(accepts=lambda names: self.is_node(names, node_id))
        self._openers.add(opener)
        return partial(opener.open, address, PEER_EXCHANGE, timeout=CONNECT_SECONDS)


async def _close(channel: Channel | None, streams: Iterable[PeerStream]) -> None:
    closing = [stream.finish(CLOSE_GRACE_SECONDS) for stream in streams]
    if channel is not None:
        closing.append(channel.close(CLOSE_GRACE_SECONDS))
    await asyncio.gather(*closing)
