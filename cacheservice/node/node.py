"""Wires the parts of a node together, and passes membership changes on to them.

Requests enter at `Node.coordinator`, and writes from other nodes at `Node.replica`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from dataclasses import dataclass

from cacheservice.clock import Clock
from cacheservice.node.cluster.peers import (
    ClusterView,
    Peers,
    SettledRings,
)
from cacheservice.node.cluster.transport import Transport
from cacheservice.node.coordinator import Coordinator
from cacheservice.node.forwarder import Forwarder
from cacheservice.node.primary import Primary
from cacheservice.node.rebalancing.handoff import Handoff
from cacheservice.node.rebalancing.ownership import Ownership, Warmup
from cacheservice.node.rebalancing.spare_replicas import SpareReplicas
from cacheservice.node.rebalancing.transfer import HotReplicas, Transfer
from cacheservice.node.replication.invalidations import Invalidations
from cacheservice.node.replication.repair import Repair
from cacheservice.node.replication.replica import Replica
from cacheservice.node.replication.replicator import ReplicatedWrites, Replicator
from cacheservice.node.routing import Router
from cacheservice.node.shard.events import Events
from cacheservice.node.shard.shard import Shard
from cacheservice.node.shard.sweeps import Sweeps
from cacheservice.node.shard.tombstones import TOMBSTONE_MS
from cacheservice.ring import Ring

CATCH_UP_PAUSE_MS = 250


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """A node's identity, timeouts and limits. Times are in milliseconds."""

    node_id: str
    min_members: int = 0
    """Minimum number of nodes in the ring; with fewer, writes are refused."""
    replication_timeout_ms: int = 500
    """Time that a write waits for its replicas."""
    forward_timeout_ms: int = 1_000
    """Time to wait for an owner's response before the next owner is asked."""
    breaker_pause_ms: int = 1_000
    """Interval at which a peer that did not respond is tried again."""
    handoff_bytes_per_second: int = 64 << 20
    """Maximum rate of the handoff to new owners."""
    max_lease_waiters: int = 1_000
    """Maximum number of callers that wait for values that others are loading."""


class Node:
    """One node, without I/O: time comes from `clock`, and other nodes are reached through `transport`."""

    def __init__(
        self,
        config: NodeConfig,
        shard: Shard,
        clock: Clock,
        transport: Transport,
        view: ClusterView,
        on_peer_failed: Callable[[str], None] = lambda _: None,
        on_settled: Callable[[], object] = lambda: None,
    ) -> None:
        self.shard = shard
        self.node_id = config.node_id
        self.forward_timeout_ms = config.forward_timeout_ms
        self._clock = clock
        self.transport = transport
        self.peers = Peers(config.node_id, view, config.breaker_pause_ms, clock, on_peer_failed)
        self.settled_rings = SettledRings(view)
        shard.load_limits.ring_changed(view.ring, config.node_id)
        self._warmup = Warmup(config.node_id, view)
        self.ownership = Ownership(
            config.node_id,
            config.min_members,
            shard,
            clock,
            self.peers,
            self._warmup,
        )
        self.router = Router(clock, self.peers, shard, self.ownership, config.forward_timeout_ms)
        self.stats = self.router.stats
        self.ring_epoch = self.ownership.ring_epoch
        """Returns the epoch of the ring that this node routes by. Compiled, as every response needs it."""
        self._on_settled = on_settled
        self.events = Events(config.node_id, shard, clock, self.ring_epoch)
        self.sweeps = Sweeps(shard.store, shard.compression, clock)
        transfer = Transfer(shard, transport, clock, config.handoff_bytes_per_second, self._warmup.had_latest)
        self.handoff = Handoff(
            config.node_id,
            shard,
            transport,
            self._warmup,
            transfer,
            lambda node_id: self.invalidations.send_fences(node_id, config.forward_timeout_ms),
        )
        self.handoff.on_complete = self._on_handoff_complete
        self.on_view: Callable[[ClusterView], None] | None = None
        """Called with each new view."""
        self._restored_until = 0
        """Version up to which the restored snapshot has the writes; 0 unless the node has restored one."""
        self.hot_replicas = HotReplicas(shard, self.peers, transfer)
        self.replicator = Replicator(transport, self.peers)
        self.config = config
        self.invalidations = Invalidations(
            config.node_id,
            shard,
            self.sweeps,
            transport,
            self.peers,
            clock,
            self.replicator.hints,
            self.handoff,
            config.forward_timeout_ms,
        )
        self.repair = Repair(
            shard,
            transport,
            self.peers,
            self.replicator,
            self.ownership,
            config.replication_timeout_ms,
            self.handoff.start_over,
            self.invalidations.fetch_fences,
        )
        writes = ReplicatedWrites(
            config.replication_timeout_ms, shard, self.peers, self.replicator, self.repair.repair_replicas
        )
        self.primary = Primary(shard, clock, self.peers, self.ownership, writes)
        self.forwarder = Forwarder(
            shard,
            clock,
            self.peers,
            self.router,
            transport,
            self.primary,
            self.repair,
            config.max_lease_waiters,
        )
        self.coordinator = Coordinator(
            shard, self.ownership, self.router, transport, self.primary, self.forwarder
        )
        self._spare_replicas = SpareReplicas(shard, self.handoff.is_spare)
        self.replica = Replica(
            config.node_id,
            shard,
            self.peers,
            self.replicator.hints,
            self.handoff.unowned_entry_stored,
            self._spare_replicas,
            self._warmup,
        )
        shard.leases.is_primary = self.router.is_primary
        self.lease_waits = self.forwarder.lease_waits

    def now_ms(self) -> int:
        return self._clock.now_ms()

    @property
    def ring(self) -> Ring:
        return self.peers.view.ring

    def lists(self, ring: Ring, key: str, unreachable: Collection[str]) -> bool:
        """Whether a scan lists the key here: this node is its primary in `ring` without `unreachable`."""
        owners = ring.owners(key, ring.replication_factor)
        return next((owner for owner in owners if owner not in unreachable), None) == self.node_id

    async def run_hinted_handoff(self) -> None:
        """Repeatedly sends other nodes the writes and invalidations that they missed; never returns."""
        has_async_writes = self.replicator.has_async_writes
        while True:
            has_async_writes.clear()
            await self.catch_up()
            try:
                async with asyncio.timeout(CATCH_UP_PAUSE_MS / 1_000):
                    await has_async_writes.wait()
            except TimeoutError:
                continue

    async def catch_up(self) -> None:
        """Sends other nodes the writes and invalidations that they missed. Must be called often."""
        await self.repair.replay_hints()
        await self.invalidations.propagate(self.forward_timeout_ms)

    @property
    def is_settled(self) -> bool:
        """Whether this node has received everything that it owns from the other nodes."""
        return self._warmup.is_complete

    def awaited(self) -> list[str]:
        """Returns the nodes that may still hold entries that this one owns but lacks."""
        return self._warmup.awaited()

    def lost_nodes(self) -> list[str]:
        """Returns the nodes that died recently, if they may have held all copies of an entry."""
        dead = self.invalidations.recently_dead()
        return dead if len(dead) >= self.ring.replication_factor else []

    def set_view(self, view: ClusterView) -> None:
        """Routes by `view` from now on. Requests in progress use it for their next attempts."""
        self.shard.load_limits.ring_changed(view.ring, self.node_id)
        self._spare_replicas.view_changed(is_moving=view.before is not None)
        self.settled_rings.view_changed(view, self.handoff.dropped_unowned)
        self.peers.set_view(view)
        # A node that rejoins gets the writes that it missed from the handoff.
        self.replicator.hints.retain(
            {*view.membership_generations, *(member.node_id for member in view.ring.members)}
        )
        self.router.ring_changed(view.ring)
        self._warmup.view_changed(view)
        self.handoff.view_changed(view)
        if self.on_view is not None:
            self.on_view(view)
        self._check_settled()

    def begin_restoring(self) -> None:
        """Pauses handoff and turns on read repair. Call it before restoring a snapshot, outside the ring.

        Read repair lasts as long as tombstones do, because other nodes may still return with later snapshots.
        """
        self._warmup.needs_read_repair = True
        self.handoff.is_paused = True
        self.shard.fences.keeps_all = True
        self._restored_until = 0
        self._update_retention()
        asyncio.get_running_loop().call_later(TOMBSTONE_MS / 1_000, self._warmup.end_read_repair)

    def serve_restored(self, until: int, *, has_rest: bool) -> None:
        """Prepares to serve restored entries. Call it after `begin_restoring`, before entering the ring.

        The snapshot has the writes up to version `until`. With `has_rest`, more of it is restored later.
        """
        self.shard.fences.keeps_all = False
        self._restored_until = until
        self._warmup.is_restoring = has_rest
        self._update_retention()

    def end_restoring(self) -> None:
        """Resumes handoff once the whole snapshot has been restored. Call it after `serve_restored`."""
        self.handoff.is_paused = False
        # It is not known which other nodes have the same entries.
        self.handoff.start_over()

    def handed_over(self, node_id: str, ring_epoch: int, absences: int) -> None:
        """Records that a node has handed over everything that it held for this one; see Warmup."""
        self._warmup.handed_over(node_id, ring_epoch, absences)
        self._check_settled()

    def _on_handoff_complete(self) -> None:
        if self._warmup.is_restoring and self.handoff.is_in_sync and not self.handoff.is_paused:
            self._warmup.finish_restore()
            self._check_settled()

    def _update_retention(self) -> None:
        """Retains the versions of new writes for as long as any node may still be restoring a snapshot."""
        warmup = self._warmup
        if self._restored_until and (
            warmup.is_restoring or (warmup.needs_read_repair and not warmup.is_complete)
        ):
            self.shard.tombstones.retain(self._restored_until)
        else:
            self.shard.tombstones.release()

    def _check_settled(self) -> None:
        self._update_retention()
        if self._warmup.is_complete:
            self.handoff.has_settled()
            self._on_settled()
