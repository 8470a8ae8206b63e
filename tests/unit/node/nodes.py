"""Real nodes in virtual time. They call each other directly, and the test takes the place of gossip."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from itertools import count
from random import Random
from typing import Any, NamedTuple, Self, TypeVar

from cacheservice.errors import NotReady
from cacheservice.node.changes import Change
from cacheservice.node.cluster.absences import PATIENCE_MS
from cacheservice.node.cluster.messages import Lifeline
from cacheservice.node.cluster.peers import ClusterView
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.node import Node, NodeConfig
from cacheservice.node.operations import Get, GetOutcome, GetResult, Operation, Result, Set, SetResult
from cacheservice.node.regions.messages import RegionsConfig, RegionTransport
from cacheservice.node.regions.regions import Regions
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tasks import resolve
from cacheservice.ring import Ring, RingMember, shared_ring
from cacheservice.store import Store
from tests.simulation.transport import DirectTransport
from tests.simulation.virtual_time import LoopClock

T = TypeVar("T")

NAMES = ("n1", "n2", "n3", "n4")
RING = Ring([RingMember(name) for name in NAMES])
TIMEOUT_MS = 4_000
NO_NAMESPACES = Namespaces()


class Request(NamedTuple):
    name: str
    source: str
    target: str
    items: Sequence[Any]


class Cluster:
    """Use it as `await Cluster().start()`, with the fixture `virtual_time`."""

    def __init__(
        self,
        ring: Ring = RING,
        namespaces: Namespaces = NO_NAMESPACES,
        max_bytes: int = 1 << 16,
        **config: Any,
    ) -> None:
        """`config` has fields of `NodeConfig`."""
        self.clock = LoopClock()
        self.nodes: dict[str, Node] = {}
        self.clocks: dict[str, LoopClock] = {}
        self.cut_off: set[str] = set()
        """Nodes that reach only each other."""
        self.mute: set[str] = set()
        """Nodes whose responses are lost."""
        self.response_ms = 0
        self.delays_ms: dict[str, int] = {}
        """By `Request.name`, how long the next such request travels. Later ones overtake it."""
        self.travel_ms: dict[str, int] = {}
        """Like `delays_ms`, for all requests. Only a delayed one can time out while its receiver works."""
        self.region: tuple[RegionsConfig, RegionTransport] | None = None
        self.requests: list[Request] = []
        self.reported: list[str] = []
        """The peers whose failures were reported to gossip."""
        self._ring_members = {each.node_id: each for each in ring.members}
        self._namespaces, self._max_bytes, self._config = namespaces, max_bytes, config
        self._processes = count(1)
        self._started: set[str] = set()
        self._tasks: dict[str, list[asyncio.Task[None]]] = {}

    async def start(self, *names: str) -> Self:
        """Founds the cluster with the named nodes of the ring, or with all."""
        for name in names or self._ring_members:
            self.add(name)
        await self.settle()
        return self

    def add(self, name: str, max_bytes: int = 0) -> Node:
        """Starts an empty node, and announces it."""
        clock = self.clocks[name] = LoopClock()
        process = next(self._processes)
        self._started.add(name)
        transport = _Transport(self, name)
        node = self.nodes[name] = Node(
            NodeConfig(name, **self._config),
            Shard(name, Store(max_bytes or self._max_bytes), clock, self._namespaces, Random(process)),
            clock,
            transport,
            ClusterView(Ring(())),
            self.reported.append,
            process=process,
        )
        loops = (
            node.run_agreement(),
            node.run_hinted_handoff(),
            node.handoff.run(),
            node.flusher.run(),
            node.waiting.run(),
        )
        self._tasks[name] = [asyncio.create_task(each) for each in loops]
        if self.region is not None:
            config, links = self.region
            self._tasks[name].append(asyncio.create_task(Regions(config, node, transport, links).run()))
        self.gossip()
        return node

    def crash(self, name: str) -> None:
        """Stops a node. The others take it for dead only after `gossip`."""
        dying = self.nodes[name].agreement
        for other, node in self.nodes.items():
            if other != name and self.links(name, other):
                has_gone_on = dying.has_gone_on_without(other, node.agreement.process)
                node.agreement.record_lifeline(Lifeline(name, dying.disk, has_gone_on, has_ended=True))
        for task in [*self._tasks.pop(name), *self.nodes.pop(name).coordinator.tasks]:
            task.cancel()

    def gossip(self, leaving: Collection[str] = ()) -> None:
        """Tells each node that the nodes it can reach are alive, and that all others are dead."""
        for name, node in self.nodes.items():
            alive = [other for other in sorted(self.nodes) if self.links(name, other)]
            ring = shared_ring(tuple(self._ring_members[other] for other in alive if other not in leaving))
            node.set_view(
                ClusterView(ring, dead=frozenset(self._started.difference(alive)), active=frozenset(alive))
            )

    def links(self, one: str, other: str) -> bool:
        return {one, other} <= self.nodes.keys() and (one in self.cut_off) == (other in self.cut_off)

    async def until(self, condition: Callable[[], object], seconds: float = 30) -> None:
        """Waits for the condition. Raises the error of any background task that has failed."""
        async with asyncio.timeout(seconds):
            while not condition():
                await asyncio.sleep(0.01)
                for task in (task for tasks in self._tasks.values() for task in tasks if task.done()):
                    task.result()

    async def settle(self) -> None:
        """Waits until all running nodes are members, and hold exactly the keys that they own."""
        await self.until(
            lambda: all(
                node.is_balanced
                and node.ownership.is_serving()
                and node.ownership.configuration.members == self.nodes.keys()
                and (progress := node.progress()).is_caught_up
                and not (progress.hint_recipients or progress.has_backlog)
                and not (node.handoff.has_unowned or node.agreement.unreachable.keys() & self.nodes)
                for node in self.nodes.values()
            )
        )

    async def exclude(self, name: str) -> None:
        """Cuts a node off, and waits until the others go on without it."""
        self.cut_off.add(name)
        others = [node for other, node in self.nodes.items() if other not in self.cut_off]
        await self.until(lambda: all(name not in node.ownership.configuration.members for node in others))

    async def split(self, *losers: str) -> None:
        """Cuts half of the nodes off until both halves serve all keys. The other half will win."""
        self.cut_off.update(losers)
        self.gossip()
        for _ in range(PATIENCE_MS // 1_000 + 3):
            for node in self.nodes.values():
                node.ownership.has_clients = True
            await asyncio.sleep(1)
        await self.overtake(*losers)

    async def overtake(self, *losers: str) -> None:
        """Gives the other half of a partition the later term, by which it wins the merge."""
        winner = next(node for name, node in self.nodes.items() if name not in losers)
        while winner.ownership.term < self.nodes[losers[0]].ownership.term:
            winner.agreement.end_term(winner.ownership.term, winner.node_id)
            await asyncio.sleep(0.1)

    async def heal(self) -> None:
        self.cut_off, self.mute = set(), set()
        self.gossip()
        await self.settle()

    async def execute(self, via: str, *operations: Operation) -> list[Result]:
        return await resolve(self.nodes[via].coordinator.execute(operations, TIMEOUT_MS))

    async def one(self, via: str, operation: Operation) -> Result:
        [result] = await self.execute(via, operation)
        return result

    async def read(self, via: str, key: str, **options: Any) -> GetResult:
        result = await self.one(via, Get(key, **options))
        assert isinstance(result, GetResult), result
        return result

    async def write(self, via: str, key: str, value: bytes, **options: Any) -> SetResult:
        result = await self.one(via, Set(key, value, **options))
        assert isinstance(result, SetResult), result
        return result

    async def values(self, via: str, keys: Iterable[str]) -> list[bytes | None]:
        results = [await self.read(via, key) for key in keys]
        return [None if each.outcome is GetOutcome.MISS else bytes(each.value) for each in results]

    def holders(self, key: str) -> set[str]:
        return {name for name, node in self.nodes.items() if node.shard.holds(key)}

    @property
    def calls(self) -> list[tuple[str, str, int]]:
        """The source, target and number of items of each request."""
        return [(each.source, each.target, len(each.items)) for each in self.requests]


class _Transport(DirectTransport):
    def __init__(self, cluster: Cluster, node_id: str) -> None:
        self.node_id = node_id
        self._cluster = cluster
        self._travel_ms = 0

    def lane(self, node_id: str, changes: Sequence[Change]) -> object:
        return object() if "replicate" in self._cluster.delays_ms else None

    def _record(self, request: str, node_id: str, items: Sequence[object]) -> None:
        self._cluster.requests.append(Request(request, self.node_id, node_id, items))
        self._travel_ms = self._cluster.delays_ms.pop(request, self._cluster.travel_ms.get(request, 0))

    async def _call(self, node_id: str, timeout_ms: int, work: Callable[[Node], Awaitable[T]]) -> T:
        cluster, travel_ms, self._travel_ms = self._cluster, self._travel_ms, 0
        if travel_ms:
            return await self._call_late(node_id, timeout_ms, work, travel_ms)
        if not cluster.links(self.node_id, node_id):
            raise PeerUnreachable(
                node_id, "down", maybe_executed=False, is_refused=node_id not in cluster.nodes
            )
        delay_ms = timeout_ms if node_id in cluster.mute else min(timeout_ms, cluster.response_ms)
        try:
            response = await work(cluster.nodes[node_id])
        except NotReady as error:
            raise PeerUnreachable(node_id, error.message, maybe_executed=False) from None
        await asyncio.sleep(delay_ms / 1_000)
        if delay_ms == timeout_ms:
            raise PeerUnreachable(node_id, "no response in time", maybe_executed=True)
        return response

    async def _call_late(
        self, node_id: str, timeout_ms: int, work: Callable[[Node], Awaitable[T]], travel_ms: int
    ) -> T:
        """The request arrives even if its sender has given up or crashed."""

        async def arrive() -> T:
            await asyncio.sleep(travel_ms / 1_000)
            return await work(self._cluster.nodes[node_id])

        arrival = asyncio.create_task(arrive())
        arrival.add_done_callback(lambda task: task.cancelled() or task.exception())
        await asyncio.wait([arrival], timeout=timeout_ms / 1_000)
        if not arrival.done() or isinstance(arrival.exception(), NotReady):
            raise PeerUnreachable(node_id, "no response in time", maybe_executed=True)
        return arrival.result()


def keys_owned_by(*owners: str, ring: Ring = RING, prefix: str = "") -> list[str]:
    keys = (f"{prefix}{number}" for number in range(300))
    return [key for key in keys if ring.owners(key, len(owners)) == owners]


def key_owned_by(*owners: str) -> str:
    return keys_owned_by(*owners)[0]


def outsider(key: str) -> str:
    return next(name for name in NAMES if name not in RING.owners(key, 2))


def limit_messages(node: Node, max_bytes: int) -> None:
    """Changes `max_response_bytes` in a running node's shard, and in the parts that route and replicate."""
    node.shard.max_response_bytes = node.coordinator.max_response_bytes = max_bytes
    node.forwarder.max_response_bytes = node.primary.max_response_bytes = max_bytes
    node.replicator.max_response_bytes = node.replicator.copies.max_response_bytes = max_bytes
    node.reconciliation.max_response_bytes = max_bytes
