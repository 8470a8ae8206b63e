"""Implements `RegionTransport`: sends batches of changes to the clusters of other regions.

Each batch is a unary call. It thus has an HTTP/2 flow-control window of its own, and the batches in flight do
not wait for window updates, which take a round trip.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from time import monotonic

from google.protobuf.message import DecodeError

from cacheservice.clock import Clock
from cacheservice.errors import CacheServiceError
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.regions.messages import TIMEOUT_MS, Request, Response
from cacheservice.node.regions.regions import Regions
from cacheservice.peer.v1 import peer_pb2
from cacheservice.peer.v1 import regions_pb2 as pb
from cacheservice.rpc.channel import MAX_AGE_SECONDS, CallFailed, Channel, MemoryBudget, node_connector, stub
from cacheservice.server.codecs import regions as codec
from cacheservice.server.codecs.decode import Bounds
from cacheservice.server.config import PEER_SLACK, RegionSettings, Settings
from cacheservice.server.regions.payloads import Payloads
from cacheservice.wire.status import from_call

_log = logging.getLogger(__name__)

CONNECT_SECONDS = 5.0
"""Time to wait for a connection. DNS, TCP, TLS and HTTP/2 take a round trip each."""
RENEWAL_SECONDS = 0.75 * MAX_AGE_SECONDS
"""Age at which a connection in use is replaced. After the server's GOAWAY, calls would wait for a new one."""
LOG_MS = 60_000
"""Minimum interval between warnings about a region."""
FLUSH_SECONDS = 10.0
"""Longest time for which a stopping node waits for other regions."""
TRIM_SECONDS = 1.0
"""Longest time for which a stopping node waits only for the queued changes that it holds as a replica."""
_FLUSH_POLL_SECONDS = 0.02


class _Link:
    """The connection to a region. A failure replaces it, so that the balancer can choose another node."""

    def __init__(self, peer: RegionSettings, max_bytes: int, budget: MemoryBudget) -> None:
        self.address = peer.address
        self.certificates = peer.certificates()
        self.warns_at = 0
        self.has_warned = False
        self._connector = node_connector(max_bytes, self.certificates, budget)
        self._retired: dict[Channel, asyncio.Task[None]] = {}
        self._used_since = 0.0
        self._renewal: asyncio.Task[None] | None = None
        self._use(self._new_channel())

    async def call(self, request: pb.SynchronizeRequest, seconds: float) -> bytes:
        """Returns the response's payload. Raises CacheServiceError or DecodeError."""
        channel = self._channel
        try:
            response: pb.SynchronizeResponse = await self._stub.Synchronize(request, timeout=seconds)
        except CallFailed as failure:
            if channel is self._channel and not channel.is_connecting:
                self._retire(channel)
                self._use(self._new_channel())
            raise from_call(*failure.status) from None
        if monotonic() - self._used_since >= RENEWAL_SECONDS and self._renewal is None:
            self._renewal = asyncio.create_task(self._renew())
        return response.payload

    async def close(self) -> None:
        if self._renewal is not None:
            self._renewal.cancel()
            await asyncio.wait((self._renewal,))
        channels = self._channel, *self._retired
        await asyncio.gather(*(channel.close() for channel in channels), *self._retired.values())

    async def _renew(self) -> None:
        """Moves new calls to another connection once it is open. A failure keeps the present one."""
        self._used_since = monotonic()
        unused = new = self._new_channel()
        try:
            with suppress(CallFailed):
                await new.connect(CONNECT_SECONDS)
                unused = self._channel
                self._use(new)
        finally:
            self._retire(unused)
            self._renewal = None

    def _new_channel(self) -> Channel:
        return Channel(self.address, self._connector, connect_seconds=CONNECT_SECONDS)

    def _use(self, channel: Channel) -> None:
        self._channel: Channel = channel
        self._used_since = monotonic()
        self._stub = stub(channel, pb.DESCRIPTOR, "RegionService")

    def _retire(self, channel: Channel) -> None:
        """Closes the channel when its calls have ended."""
        closing = self._retired[channel] = asyncio.create_task(channel.close(TIMEOUT_MS / 1_000))
        closing.add_done_callback(lambda _: self._retired.pop(channel))


class RegionLinks:
    """Calls other regions, with one connection to each, and counts the traffic."""

    def __init__(self, settings: Settings, clock: Clock, bounds: Bounds, budget: MemoryBudget) -> None:
        self._region = settings.region
        self._clock = clock
        self._bounds = bounds
        max_bytes = settings.max_message_bytes + PEER_SLACK
        self.payloads = Payloads(max_bytes, budget)
        self._links = {name: _Link(peer, max_bytes, budget) for name, peer in settings.regions.items()}
        self.certificates = {
            f"regions.{name}.tls": link.certificates
            for name, link in self._links.items()
            if link.certificates
        }
        self.traffic = dict.fromkeys(self._links, 0)
        """Compressed bytes of this node's successful calls, in both directions, by region."""

    async def call(self, region: str, request: Request, *, timeout_ms: int) -> Response:
        link, began = self._links[region], self._clock.now_ms()
        sent = self.payloads.pack(codec.request_to_proto(request, began))
        envelope = pb.SynchronizeRequest(from_region=self._region, to_region=region, payload=sent)
        try:
            received = await link.call(envelope, timeout_ms / 1_000)
            with self.payloads.unpacked(received, peer_pb2.RegionResponse) as message:
                response = codec.response_from_proto(message, self._clock.now_ms(), self._bounds)
        except (CacheServiceError, DecodeError) as error:
            if began >= link.warns_at:
                link.warns_at, link.has_warned = began + LOG_MS, True
                _log.warning("a call to region %s at %s failed: %s", region, link.address, error)
            raise PeerUnreachable(link.address, str(error), maybe_executed=True) from None
        if link.has_warned:
            link.has_warned = False
            _log.info("region %s responds again", region)
        self.traffic[region] += len(sent) + len(received)
        return response

    async def close(self) -> None:
        await asyncio.gather(*(link.close() for link in self._links.values()))


async def flush(regions: Regions, deadline: Callable[[], float]) -> None:
    """Waits until the other regions have the changes made so far, for at most half of the time left.

    `deadline` returns the event loop's time at which the node must have stopped.
    """
    now = asyncio.get_running_loop().time
    began = now()

    def behind() -> str:
        waited_ms = int((now() - began) * 1_000)
        return ", ".join(
            each.region
            for each in regions.status()
            if each.has_gap or (each.records and each.lag_ms >= waited_ms)
        )

    def may_wait(seconds: float) -> bool:
        return now() - began < min(seconds, (deadline() - began) / 2)

    if names := behind():
        _log.info("sending the last changes to %s", names)
    while (names or not regions.is_empty) and may_wait(FLUSH_SECONDS if names else TRIM_SECONDS):
        await asyncio.sleep(_FLUSH_POLL_SECONDS)
        names = behind()
    if names:
        _log.warning("stopping with changes that have not reached %s", names)
