"""Serves the rpc Watch, which streams the changes of keys on one node or on all."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping

from cacheservice.clock import Clock
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import InvalidArgument, NotReady
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.shard.events import Events, Lost, Notification, WatcherQueue
from cacheservice.rpc.channel import CallFailed, stub
from cacheservice.server.codecs import watch as watch_codec
from cacheservice.server.peers.channels import PeerChannels
from cacheservice.util.remote_clock import MAX_ROUND_TRIP_MS, RemoteClock

_log = logging.getLogger(__name__)

_RECONNECT_SECONDS = 0.25
"""Pause before a peer is contacted again."""


class Relay:
    """Watches the other nodes for one watcher, with a stream to each, and adds their events to its backlog.

    The watcher gets a gap, which says that it may have missed events, whenever a peer is newly followed or
    its stream breaks. It gets a peer's heartbeats only while that peer is connected.
    """

    def __init__(
        self,
        request: driver_pb2.WatchRequest,
        account: str,
        backlog: WatcherQueue,
        channels: PeerChannels,
        clock: Clock,
    ) -> None:
        self._request = driver_pb2.WatchRequest(
            prefixes=request.prefixes,
            this_node_only=True,
            caller=account,
            by_key=request.by_key,
            heartbeats_only=request.heartbeats_only,
        )
        self._backlog = backlog
        self._channels = channels
        self._clock = clock
        self._followed: dict[str, tuple[str, asyncio.Task[None]]] = {}
        """Address and task by node id."""
        self._last: dict[str, Notification] = {}
        """The last event of each peer: a heartbeat while it is connected, otherwise a gap."""

    def follow(self, peers: Mapping[str, str], ring_epoch: int) -> None:
        """Sets the peers to watch (addresses by node id), and queues a heartbeat or a gap for each."""
        for node_id, (address, task) in list(self._followed.items()):
            if peers.get(node_id) != address:
                task.cancel()
                del self._followed[node_id]
                self._last.pop(node_id, None)
        for node_id, address in peers.items():
            if node_id not in self._followed:
                self._last[node_id] = Notification(node_id, self._clock.now_ms(), ring_epoch, Lost(0))
                self._followed[node_id] = address, asyncio.create_task(self._follow(node_id, address))
            self._backlog.add(self._last[node_id])

    def close(self) -> None:
        self.follow({}, 0)

    async def _follow(self, node_id: str, address: str) -> None:
        while address:  # A peer that gossip does not know yet keeps its gap.
            try:
                await self._listen(node_id, address)
            except (CallFailed, InvalidArgument) as failure:
                _log.debug("watch stream to %s failed: %s", node_id, failure)
            last = self._last[node_id]
            if last.event is None:
                self._last[node_id] = last._replace(event=Lost(0))
                self._backlog.add(self._last[node_id])
            await asyncio.sleep(_RECONNECT_SECONDS)

    async def _listen(self, node_id: str, address: str) -> None:
        channel = self._channels.at(address)
        await channel.connect()
        remote, is_first = RemoteClock(self._clock.now_ms()), True
        call = stub(channel, driver_pb2.DESCRIPTOR, "DriverService").Watch(self._request)
        try:
            async for message in call:
                if message.node != node_id:
                    return
                at_ms = int(remote.to_local(message.moment_ms, self._clock.now_ms()))
                if is_first and self._clock.now_ms() - at_ms > MAX_ROUND_TRIP_MS:
                    return
                is_first = False
                notification = Notification(
                    node_id,
                    at_ms,
                    message.ring_epoch,
                    watch_codec.event_of(message),
                    message.unconfirmed_ms,
                    message.term,
                )
                self._backlog.add(notification)
                self._last[node_id] = notification._replace(event=None)
        finally:
            call.cancel()


HEARTBEAT_MS = 500


class Watches:
    """Serves watchers until they disconnect, or `close` ends their streams."""

    def __init__(
        self,
        node_id: str,
        events: Events,
        channels: PeerChannels,
        clock: Clock,
        namespaces: Namespaces,
    ) -> None:
        policies = {"": namespaces.default, **namespaces.by_name} if namespaces.any_strict else {}
        self.strict = {name: policy.is_strict for name, policy in policies.items()}
        self._node_id = node_id
        self._events = events
        self._channels = channels
        self._clock = clock
        self._peers: dict[str, str] = {}
        self._relays: dict[Relay, WatcherQueue] = {}
        self._wakeups: set[asyncio.Event] = set()
        self._closed = False

    def follow(self, peers: Mapping[str, str]) -> None:
        """Sets the other nodes to watch (addresses by node id). Must be called for each ring and term."""
        self._peers = dict(peers)
        for relay, backlog in self._relays.items():
            self._announce(relay, backlog)

    def close(self) -> None:
        self._closed = True
        for wakeup in self._wakeups:
            wakeup.set()

    async def serve(
        self,
        request: driver_pb2.WatchRequest,
        write: Callable[[driver_pb2.WatchResponse], Awaitable[None]],
        account: str,
    ) -> None:
        """Writes the requested events. The account is charged for the stream, also on the other nodes.

        Raises Overloaded if it has no room here, and NotReady when the node stops.
        """
        prefixes = watch_codec.prefixes(request)
        wakeup = asyncio.Event()
        backlog = self._events.backlog(wakeup.set, account)
        relay = (
            None if request.this_node_only else Relay(request, account, backlog, self._channels, self._clock)
        )
        relays = 0 if relay is None else len(self._peers)
        watched = None if request.heartbeats_only and not prefixes else prefixes
        with self._events.watched(watched, backlog, account, relays, request.by_key):
            self._wakeups.add(wakeup)
            try:
                if relay is None:
                    backlog.add(self._events.alive())
                else:
                    self._relays[relay] = backlog
                    self._announce(relay, backlog)
                await self._write_all(backlog, wakeup, write, is_steady=request.by_key)
            finally:
                self._wakeups.discard(wakeup)
                if relay is not None:
                    self._relays.pop(relay, None)
                    relay.close()
                backlog.clear()
        raise NotReady("this node is about to stop")

    async def _write_all(
        self,
        backlog: WatcherQueue,
        wakeup: asyncio.Event,
        write: Callable[[driver_pb2.WatchResponse], Awaitable[None]],
        *,
        is_steady: bool,
    ) -> None:
        heartbeat_at = self._clock.now_ms() + HEARTBEAT_MS
        is_first = True
        while not self._closed:
            wakeup.clear()
            left_ms = heartbeat_at - self._clock.now_ms()
            if left_ms <= 0:
                backlog.add(self._events.alive())
                heartbeat_at = self._clock.now_ms() + HEARTBEAT_MS
            taken = backlog.take()
            if taken is None:
                await _wait(wakeup, left_ms)
                continue
            message = watch_codec.to_proto(*taken)
            if is_first:
                message.strict_namespaces.update(self.strict)
                is_first = False
            await write(message)
            if taken[0].node_id == self._node_id and not is_steady:
                heartbeat_at = self._clock.now_ms() + HEARTBEAT_MS

    def _announce(self, relay: Relay, backlog: WatcherQueue) -> None:
        """Queues this node's heartbeat, with the ring's epoch, and then a heartbeat or gap for each peer."""
        alive = self._events.alive()
        backlog.add(alive)
        relay.follow(self._peers, alive.ring_epoch)


async def _wait(wakeup: asyncio.Event, timeout_ms: int) -> None:
    try:
        async with asyncio.timeout(timeout_ms / 1_000):
            await wakeup.wait()
    except TimeoutError:
        return
