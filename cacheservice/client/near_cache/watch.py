"""Watches the nodes for changes, and invalidates the copies of a near cache."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Sequence
from functools import partial

from cacheservice.client.cluster.channel import Backoff
from cacheservice.client.cluster.nodes import Nodes
from cacheservice.client.cluster.placement import Placement
from cacheservice.client.near_cache.store import NearCacheStore
from cacheservice.errors import Unavailable
from cacheservice.rpc.channel import CallFailed
from cacheservice.util.remote_clock import RemoteClock
from cacheservice.v1 import cache_pb2 as pb

_UNCONFIRMED = (0.0, 0)
_STEP_SECONDS = 0.1
"""Minimum extension of a node's validity period for which `live_until` is recomputed."""


class Sources:
    """Tracks, for each watched node, its ring epoch and until when its invalidations count as complete.

    The near cache serves entries only while all nodes are current and have the same ring. It is cleared if a
    stream is lost or a ring changes. Times are in seconds.
    """

    def __init__(self, copies: NearCacheStore) -> None:
        self._copies = copies
        self._confirmed: dict[str, tuple[float, int]] = {}

    def expect(self, names: Collection[str], ring_epoch: int) -> None:
        """Sets the nodes whose invalidations are required, and their expected ring epoch."""
        if ring_epoch == self._copies.ring_epoch and self._confirmed.keys() == set(names):
            return
        self._confirmed = {name: self._confirmed.get(name, _UNCONFIRMED) for name in names}
        self._copies.ring_epoch = ring_epoch
        self._invalidate()

    def confirm(self, name: str, until: float, ring_epoch: int) -> None:
        """Records the time until which copies may be served without hearing from the node again.

        Adds the node if it was not expected.
        """
        before, epoch_before = self._confirmed.get(name, _UNCONFIRMED)
        if ring_epoch == epoch_before and until - before < _STEP_SECONDS:
            return
        self._confirmed[name] = max(before, until), ring_epoch
        if epoch_before and ring_epoch != epoch_before:
            self._invalidate()
        else:
            self._update_live_until()

    def lost(self, name: str) -> None:
        """Clears the near cache after missed events, and disables it until the node's next message."""
        self._confirmed[name] = _UNCONFIRMED
        self._invalidate()

    def _invalidate(self) -> None:
        self._copies.clear()
        self._update_live_until()

    def _update_live_until(self) -> None:
        epoch = self._copies.ring_epoch
        agrees = all(of_node == epoch for _, of_node in self._confirmed.values())
        deadlines = [until for until, _ in self._confirmed.values()]
        self._copies.live_until = min(deadlines, default=0.0) if agrees else 0.0


LIVE_SECONDS = 2.0
"""Seconds for which copies are served after the moment up to which all changes are known."""

_FIRST_PAUSE_SECONDS = 0.1
_LONGEST_PAUSE_SECONDS = 5.0


class NearWatch:
    """Watches all nodes of a placement (`place`), or one that relays their events (`start_relayed`)."""

    def __init__(
        self,
        nodes: Nodes,
        prefixes: Sequence[str],
        copies: NearCacheStore,
        on_ring_mismatch: Callable[[str, int], None],
    ) -> None:
        """`on_ring_mismatch` gets the address and ring epoch of a node that has an unexpected ring."""
        self._nodes = nodes
        self._prefixes = prefixes
        self._copies = copies
        self._on_ring_mismatch = on_ring_mismatch
        self._sources = Sources(copies)
        self._streams: dict[str, asyncio.Task[None]] = {}
        self._relayed: asyncio.Task[None] | None = None
        self._is_closed = False

    def place(self, placement: Placement) -> None:
        """Watches the nodes of the placement from now on."""
        if self._is_closed:
            return
        addresses = placement.addresses
        self._sources.expect(addresses, placement.epoch)
        for address in [address for address in self._streams if address not in addresses]:
            self._streams.pop(address).cancel()
        for address in addresses:
            if address not in self._streams:
                task = self._streams[address] = asyncio.create_task(self._watch_node(address))
                task.add_done_callback(partial(self._ended, address))

    def start_relayed(self) -> None:
        if self._relayed is None and not self._is_closed:
            self._relayed = asyncio.create_task(self._watch_relay())
            self._relayed.add_done_callback(lambda _: self._sources.expect((), 0))

    async def close(self) -> None:
        self._is_closed = True
        self._sources.expect((), 0)
        tasks = [*self._streams.values(), *([self._relayed] if self._relayed else [])]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def _ended(self, address: str, task: asyncio.Task[None]) -> None:
        """Disables the near cache when a watch task ends, unless its node has left the cluster."""
        if self._streams.get(address) is task:
            self._sources.lost(address)

    async def _watch_node(self, address: str) -> None:
        backoff = Backoff(_FIRST_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS)

        def on_message(message: pb.WatchResponse, until: float) -> None:
            backoff.reset()
            if message.ring_epoch != self._copies.ring_epoch:
                self._on_ring_mismatch(address, message.ring_epoch)
            self._apply(address, message, until)

        while True:
            await self._consume(address, on_message, this_node_only=True)
            self._sources.lost(address)
            await asyncio.sleep(backoff.next())

    async def _watch_relay(self) -> None:
        backoff = Backoff(_FIRST_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS)
        relay = ""

        def on_message(message: pb.WatchResponse, until: float) -> None:
            nonlocal relay
            backoff.reset()
            relay = relay or message.node
            if message.node == relay and message.ring_epoch != self._copies.ring_epoch:
                # After this, the relay reports each of the other nodes.
                self._sources.expect((relay,), message.ring_epoch)
            self._apply(message.node, message, until)

        while True:
            for address in list(self._nodes.addresses):
                relay = ""
                await self._consume(address, on_message, this_node_only=False)
                self._sources.expect((), 0)
            await asyncio.sleep(backoff.next())

    async def _consume(
        self, address: str, on_message: Callable[[pb.WatchResponse, float], None], *, this_node_only: bool
    ) -> None:
        """Reads a node's Watch stream, and passes each message to `on_message` with its expiry time.

        Copies may be served until then without hearing from the node again. Returns when the stream ends, or
        when events are missing that the node did not report as lost.
        """
        request = pb.WatchRequest(prefixes=self._prefixes, this_node_only=this_node_only)
        numbers: dict[str, int] = {}
        try:
            node = self._nodes.at(address)
            await node.connect()
            remote = RemoteClock(time.monotonic() * 1_000)
            call = node.cache.Watch(request)
            try:
                async for message in call:
                    if not numbers:
                        self._copies.exclude(dict(message.strict_namespaces))
                    expected = numbers.get(message.node, 0) + message.HasField("invalidation")
                    if message.sequence != expected and not message.HasField("gap"):
                        return
                    numbers[message.node] = message.sequence
                    at = remote.to_local(message.moment_ms, time.monotonic() * 1_000) / 1_000
                    on_message(message, at - message.unconfirmed_ms / 1_000 + LIVE_SECONDS)
            finally:
                call.cancel()
        except (CallFailed, Unavailable):
            return

    def _apply(self, name: str, message: pb.WatchResponse, until: float) -> None:
        match message.WhichOneof("event"):
            case "gap":
                self._sources.lost(name)
                return
            case "invalidation" if message.invalidation.WhichOneof("target") == "key":
                self._copies.changed(message.invalidation.key, message.invalidation.version)
            case "invalidation":
                self._copies.clear()
        self._sources.confirm(name, until, message.ring_epoch)
