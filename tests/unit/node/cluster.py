"""Nodes without a network: they call each other directly, as far as the test lets them."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from random import Random

import pytest

from cacheservice.clock import ManualClock
from cacheservice.node.cluster.peers import ClusterView
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.node import Node, NodeConfig
from cacheservice.node.operations import Change, Operation, Result
from cacheservice.node.shard.columns import Reads, Row, Writes
from cacheservice.node.shard.namespaces import Namespaces
from cacheservice.node.shard.shard import Shard
from cacheservice.node.shard.tombstones import Fence
from cacheservice.node.tasks import resolve
from cacheservice.ring import Ring, RingMember
from cacheservice.store import Store
from tests.unit.node.no_transport import NoTransport

NAMES = ("n1", "n2", "n3", "n4")
RING = Ring([RingMember(name) for name in NAMES])
VIEW = ClusterView(RING, membership_generations=dict.fromkeys(NAMES, 1), absences=dict.fromkeys(NAMES, 0))
TIMEOUT_MS = 4_000
NO_NAMESPACES = Namespaces()


class Cluster:
    """Nodes that call each other directly; `down` never get a request, `mute` get it and do not answer."""

    def __init__(self, *names: str, ring: Ring = RING) -> None:
        self.clock = ManualClock()
        self.down: set[str] = set()
        self.mute: set[str] = set()
        self.forward_ms = 0
        """Time that the answer to forwarded operations takes."""
        self.calls: list[tuple[str, str, int]] = []
        self.called = asyncio.Event()
        self.reported: list[str] = []
        self.nodes = {name: self._make(name, ring) for name in names or NAMES}

    def _make(
        self,
        name: str,
        ring: Ring,
        config: NodeConfig | None = None,
        namespaces: Namespaces = NO_NAMESPACES,
    ) -> Node:
        store = Store(1 << 16)
        return Node(
            config or NodeConfig(name),
            Shard(name, store, self.clock, namespaces, Random(1)),
            self.clock,
            _Transport(self, name),
            ClusterView(ring),
            self.reported.append,
        )

    async def execute(self, via: str, *operations: Operation) -> list[Result]:
        return await resolve(self.nodes[via].coordinator.execute(operations, TIMEOUT_MS))

    async def one(self, via: str, operation: Operation) -> Result:
        [answer] = await self.execute(via, operation)
        return answer

    def holders(self, key: str) -> set[str]:
        now = self.clock.now_ms()
        return {name for name, node in self.nodes.items() if node.shard.store.peek(key, now)}


class _Transport(NoTransport):
    def __init__(self, cluster: Cluster, source: str) -> None:
        self._cluster = cluster
        self._source = source

    async def forward(
        self,
        node_id: str,
        operations: Sequence[Operation],
        *,
        hops_left: int,
        unreachable: frozenset[str],
        timeout_ms: int,
        alone: bool = False,
    ) -> list[Result]:
        self._call(node_id, len(operations))
        answers = await self._cluster.nodes[node_id].forwarder.execute(
            operations, timeout_ms=timeout_ms, hops_left=hops_left, unreachable=unreachable
        )
        self._answer(node_id)
        if timeout_ms < self._cluster.forward_ms:
            raise PeerUnreachable(node_id, "no answer in time", maybe_executed=True)
        return answers

    async def read(
        self, node_id: str, keys: Sequence[str], *, values_only: bool, timeout_ms: int
    ) -> Reads | None:
        self._call(node_id, len(keys))
        reads = self._cluster.nodes[node_id].primary.get_many(list(keys), values_only=values_only)
        self._answer(node_id)
        return reads

    async def write(self, node_id: str, rows: Sequence[Row], *, timeout_ms: int) -> Writes | None:
        self._call(node_id, len(rows))
        writes = await resolve(self._cluster.nodes[node_id].primary.set_many(rows, timeout_ms))
        self._answer(node_id)
        return writes

    async def replicate(self, node_id: str, changes: Sequence[Change], *, timeout_ms: int) -> list[int]:
        assert timeout_ms <= TIMEOUT_MS // 2
        self._call(node_id, len(changes))
        held = [self._cluster.nodes[node_id].shard.merge(change) for change in changes]
        self._answer(node_id)
        return held

    async def fetch(
        self, node_id: str, keys: Sequence[str], versions: Sequence[int], *, timeout_ms: int
    ) -> list[Change]:
        self._call(node_id, len(keys))
        known = map(self._cluster.nodes[node_id].shard.change, keys)
        self._answer(node_id)
        return [change for change in known if change is not None]

    async def held(self, node_id: str, keys: Sequence[str], *, are_used: bool, timeout_ms: int) -> list[int]:
        return list(map(self._cluster.nodes[node_id].shard.version, keys))

    async def hand_over(
        self,
        node_id: str,
        changes: Sequence[Change],
        *,
        if_room: bool,
        may_be_old: bool,
        sender_entries: int,
        timeout_ms: int,
    ) -> list[int]:
        shard = self._cluster.nodes[node_id].shard
        return [shard.accept_handoff(change, if_room=if_room) for change in changes]

    async def handed_over(self, node_id: str, ring_epoch: int, absences: int, *, timeout_ms: int) -> None:
        self._cluster.nodes[node_id].handed_over(self._source, ring_epoch, absences)

    async def next_version(self, node_id: str, *, timeout_ms: int) -> int:
        self._call(node_id, 1)
        return self._cluster.nodes[node_id].shard.next_version()

    async def invalidate(self, node_id: str, fences: Sequence[Fence], *, timeout_ms: int) -> int:
        self._call(node_id, len(fences))
        removed = await self._cluster.nodes[node_id].invalidations.apply(fences)
        self._answer(node_id)
        return removed

    async def fences(self, node_id: str, *, timeout_ms: int) -> list[Fence]:
        self._call(node_id, 1)
        return list(self._cluster.nodes[node_id].shard.fences)

    def _call(self, node_id: str, size: int) -> None:
        self._cluster.calls.append((self._source, node_id, size))
        self._cluster.called.set()
        if node_id in self._cluster.down:
            raise PeerUnreachable(node_id, "down", maybe_executed=False)

    def _answer(self, node_id: str) -> None:
        if node_id in self._cluster.mute:
            raise PeerUnreachable(node_id, "mute", maybe_executed=True)


def key_owned_by(*owners: str) -> str:
    return next(key for key in map(str, range(10_000)) if RING.owners(key, 2)[: len(owners)] == owners)


def outsider(key: str) -> str:
    return next(name for name in NAMES if name not in RING.owners(key, 2))


@pytest.fixture(name="cluster")
def cluster_fixture() -> Cluster:
    return Cluster()
