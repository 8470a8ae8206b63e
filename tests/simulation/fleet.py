"""A cluster of many members, whose agreement, gossip and invalidations pass the real codecs.

`make bench NAME=fleet ARGS=members` charges its nodes their CPU time; tests only count. That benchmark also
runs this file on earlier builds, so it asks with `getattr` for what they lack.
"""

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from importlib import import_module
from importlib.util import find_spec
from time import thread_time
from typing import Any
from unittest.mock import patch

from cacheservice import ring as rings
from cacheservice.errors import CacheServiceError
from cacheservice.membership import messages as gossip
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.messages import Lifeline, Message, Progress, Status
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.node import Node
from cacheservice.node.tombstones.tombstones import RangeTombstone
from cacheservice.ring import Ring, RingMember
from cacheservice.server.codecs import configuration as codec
from cacheservice.server.codecs import gossip as gossip_codec
from cacheservice.server.codecs import peer as peer_codec
from tests.simulation import world as worlds
from tests.simulation.cpu_time import ChargingLoop
from tests.simulation.virtual_time import PROCESS, Process, now

# `measure_fleet --other` also runs this file on builds that have no package for peers.
_PEER = "cacheservice.peer.v1" if find_spec("cacheservice.peer") else "cacheservice.v1"
configuration_pb2, peer_pb2 = import_module(f"{_PEER}.configuration_pb2"), import_module(f"{_PEER}.peer_pb2")


@contextmanager
def separate_caches(loop: ChargingLoop) -> Iterator[None]:
    """Gives each process its own rings and packed configurations, from when the loop charges."""
    shared_ring = rings._cached_ring

    def build(members: tuple[RingMember, ...]) -> Ring:
        return Ring(members) if loop.is_charging else shared_ring(members)

    def switch(process: Process) -> None:
        codec._recent = packed[process]

    own: dict[Process | None, Callable[..., Ring]] = defaultdict(lambda: lru_cache(maxsize=8)(build))
    packed: dict[Process, deque[Any]] = defaultdict(lambda: deque(maxlen=4))
    loop.on_switch = switch
    with patch.object(rings, "_cached_ring", lambda members: own[PROCESS.get(None)](members)):
        yield


class _WatchedNode(Node):
    """Reports its terms. After an exclusion it is slow to catch up, as if it had missed many writes."""

    _caught_up_at = 0.0

    def term_began(self, before: Configuration, *, is_unbroken: bool) -> None:
        assert isinstance(self.transport, FleetNode)
        fleet, ownership = self.transport.world, self.ownership
        if ownership.term not in fleet.terms:
            fleet.terms.add(ownership.term)
            current = ownership.configuration
            fleet.excluded |= before.members.union(current.records) - current.members
        if fleet.catch_up_seconds and ownership.joined and ownership.served_under.term and not is_unbroken:
            self._caught_up_at = now() + fleet.catch_up_seconds
            asyncio.get_running_loop().call_at(self._caught_up_at + 0.01, self.agreement.reconsider)
        super().term_began(before, is_unbroken=is_unbroken)

    def progress(self) -> Progress:
        progress = super().progress()
        return progress._replace(is_caught_up=False) if now() < self._caught_up_at else progress


class FleetNode(worlds.SimNode):
    """Does a server's work: codecs, one view for each gossip message, and only news on lifelines."""

    world: Fleet

    def __init__(self, *arguments: Any) -> None:
        self._told: dict[str, Lifeline] = {}
        self._placed: set[str] = set()
        self._preparing: asyncio.Task[None] | None = None
        with patch.object(worlds, "TracedNode", _WatchedNode):
            super().__init__(*arguments)

    def _perform(self, outputs: Sequence[gossip.Output]) -> None:
        if not self.world.is_gathering:
            super()._perform([each for each in outputs if isinstance(each, gossip.Send)])
            if any(isinstance(each, gossip.MemberChanged) for each in outputs):
                self._changed()

    def _changed(self) -> None:
        super()._changed()
        if self._preparing is None or self._preparing.done():
            self._preparing = self.spawn(self._prepare())

    async def _prepare(self) -> None:
        """Pays for `Ring.preparation`. The nodes share the tokens, which saves a fifth of a cold start."""
        loop, step = asyncio.get_running_loop(), 16
        while isinstance(loop, ChargingLoop) and (
            new := sorted(self.node.peers.view.active - self._placed)[:step]
        ):
            self._placed.update(new)
            loop.charge(self.world.placing_seconds * len(new))
            await asyncio.sleep(0)

    def _feed_lifelines(self, *, has_ended: bool = False) -> None:
        network, own = self.world.network, self.node.agreement
        for address, observer in network.hosts.items():
            if observer is not self and observer.addresses.get(self.node_id) == self.address:
                theirs = observer.node.agreement
                has_gone_on = own.has_gone_on_without(observer.node_id, theirs.process)
                line = Lifeline(self.node_id, own.disk, has_gone_on, has_ended)
                if self._told.get(address) != line and network.is_up((self.address, address)):
                    self._told[address] = line
                    if self.world.is_gathering:
                        observer.node.peers.lifelines[self.node_id, own.disk] = line
                    else:
                        context = observer.process.context.copy()
                        asyncio.get_running_loop().call_later(
                            0, theirs.record_lifeline, line, context=context
                        )

    def _encoded(self, kind: str, message: Any) -> bytes:
        data: bytes = message.SerializeToString()
        self.world.counts[f"{kind} messages"] += 1
        self.world.counts[f"{kind} bytes"] += len(data)
        return data

    async def _deliver(self, send: gossip.Send) -> None:
        sender, data = self.core.local, self._encoded("gossip", gossip_codec.message_to_proto(send.message))

        async def receive(host: worlds.SimNode) -> None:
            message = gossip_codec.message_from_proto(peer_pb2.GossipMessage.FromString(data))
            host.handle(gossip.Received("sim", sender, send.to_node, message))

        try:
            await self.world.network.call(self.address, send.address, 1_000, receive)
        except (PeerUnreachable, CacheServiceError) as failure:
            if not (isinstance(failure, PeerUnreachable) and failure.maybe_executed):
                self.handle(gossip.SendFailed(send.to_node))

    async def agree(self, node_id: str, message: Message, *, timeout_ms: int) -> Status:
        epoch, request = self.node.ring_epoch(), self._encoded("agreement", codec.message_to_proto(message))

        async def handle(node: Node) -> bytes:
            assert isinstance(node.transport, FleetNode)
            if epoch != node.ring_epoch():
                node.transport.handle(gossip.PeerDiffers(self.node_id))
            received = codec.message_from_proto(peer_pb2.AgreeRequest.FromString(request))
            return self._encoded(
                "status", codec.status_to_proto(await node.agreement.handle(self.node_id, received))
            )

        self.world.counts["poll messages"] += message.is_poll
        response = configuration_pb2.NodeStatus.FromString(
            await self._call(node_id, timeout_ms, handle, is_small=True)
        )
        return codec.status_from_proto(response, getattr(message, "known_term", message.term))

    def _record(self, request: str, node_id: str, items: Sequence[object]) -> None:
        for each in items if request == "invalidate" else ():
            assert isinstance(each, RangeTombstone)  # The sender pays for both sides.
            peer_codec.range_tombstone_from_proto(peer_codec.range_tombstone_to_proto(each))


class Fleet(worlds.World):
    """Has no nodes until `gather`, or `start`."""

    node_kind = FleetNode
    restart_ms = 300_000

    def __init__(self, seed: int, virtual_nodes: int = rings.DEFAULT_VIRTUAL_NODES, **options: Any) -> None:
        super().__init__(seed, 0, virtual_nodes, **options)
        self.network.max_delay_ms = 0.5
        self.is_gathering = False
        self.catch_up_seconds = 0.0
        self.placing_seconds = 0.0
        """What it costs a node to place the tokens of one new member."""
        self.counts: Counter[str] = Counter()
        self.terms: set[int] = set()
        self.excluded: set[str] = set()
        """The nodes that one of `terms` has left out."""

    def note(self, what: str) -> None:
        """Keeps no trace, which would take most of the time."""

    def place_tokens(self, count: int) -> None:
        """Places the tokens of that many nodes for all, and measures `placing_seconds`."""
        ring = Ring((RingMember(f"n{number + 1}") for number in range(count)), self.virtual_nodes)
        began = thread_time()
        all(getattr(ring, "preparation", tuple)())
        ring.owners("", 1)
        self.placing_seconds = (thread_time() - began) / count

    async def gather(self, count: int) -> None:
        """Starts a cluster cheaply: each node is handed the list of members."""
        self.has_complete_seeds, self.is_gathering, self.join_seconds = False, True, 0
        for number in range(1, count + 1):
            self.start(f"n{number}")
            await asyncio.sleep(0.25 / count)  # Spreads the heartbeats.
        while not all(each.is_open for each in self.nodes.values()):
            await asyncio.sleep(0.05)
        for each in self.nodes.values():
            each.process.context.copy().run(each.handle, gossip.Serve())
        everyone = tuple(each.core.local for each in self.nodes.values())
        message = gossip.Message(gossip.Sync(everyone, reply_wanted=False), (), 0)
        for sender, each in zip(everyone[-1:] + everyone[:-1], self.nodes.values(), strict=True):
            each.process.context.copy().run(each.handle, gossip.Received("sim", sender, "", message))
            each.core._state.rumours = type(each.core._state.rumours)()
            each.process.context.copy().run(each._changed)
        await self.settle()
        self.has_complete_seeds, self.is_gathering, self.join_seconds = True, False, worlds.JOIN_SECONDS

    async def settle(self) -> None:
        """Waits until the running nodes serve in one term, in which all keys have their owners."""
        while True:
            states = [each.node.ownership for each in self.nodes.values()]
            if states[0].configuration.members == self.nodes.keys() and all(
                each.term == states[0].term and each.is_stable and each.is_serving() for each in states
            ):
                return
            await asyncio.sleep(0.05)
