"""Invalidates entries by tag or prefix on all nodes, even while entries move between them.

An invalidation becomes a fence: a version above every write acknowledged before. Each node records it,
removes its matching entries up to that version, and rejects older ones that were still in flight. Unreachable
nodes get the fence later; nodes that join or rejoin get all fences.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from cacheservice.clock import Clock
from cacheservice.node.cluster.peers import Peers
from cacheservice.node.cluster.transport import PeerUnreachable, Transport
from cacheservice.node.deferred import Deferred
from cacheservice.node.rebalancing.handoff import Handoff
from cacheservice.node.replication.hints import Hints
from cacheservice.node.shard.shard import Shard
from cacheservice.node.shard.sweeps import Sweeps
from cacheservice.node.shard.tombstones import FENCE_MS, TOMBSTONE_MS, Fence, FenceKind

FENCES_PER_REQUEST = 1_000
MAX_FETCH_ATTEMPTS = 3
VERSION_TIMEOUT_MS = 1_000
"""Time that a node has to report its version clock."""


@dataclass(frozen=True, slots=True)
class InvalidationResult:
    """Result of an invalidation."""

    removed: int
    """Removed entries, each counted only by its primary."""
    unreachable: tuple[str, ...]
    """Nodes that may still hold some entries; they get the fence as soon as they respond.

    This node is among them if it could not put the fence on its disk.
    """


class Invalidations:
    """Handles invalidations that clients request from this node, and those that other nodes send."""

    def __init__(
        self,
        node_id: str,
        shard: Shard,
        sweeps: Sweeps,
        transport: Transport,
        peers: Peers,
        clock: Clock,
        hints: Hints,
        handoff: Handoff,
        forward_timeout_ms: int,
    ) -> None:
        self._version_timeout_ms = max(VERSION_TIMEOUT_MS, forward_timeout_ms)
        self._hints = hints
        self._handoff = handoff
        self._clock = clock
        self._dead_since: dict[str, int] = {}
        self._node_id = node_id
        self._shard = shard
        self._sweeps = sweeps
        self._transport = transport
        self._peers = peers
        self._in_flight: set[asyncio.Task[int]] = set()
        self._last_number = 0
        self._own: dict[int, Fence] = {}
        """Fences that were made or restored here, by number, until all nodes have them."""
        self._rejoins_until = 0
        """Until this time, other nodes may rejoin with old entries from their snapshots."""
        self._acknowledged: dict[str, tuple[int, int]] = {}
        """By node: its membership generation, and the number of the last fence in `_own` that it has."""

    def expect_rejoins(self) -> None:
        """Records that other nodes may soon rejoin with old entries from their snapshots.

        Must be called at startup if persistence is enabled, even if this node has no files.
        """
        self._rejoins_until = self._clock.now_ms() + TOMBSTONE_MS

    def record(self, fence: Fence) -> None:
        """Records a fence that was made or restored here, so that the other nodes get it, too."""
        self._last_number += 1
        self._own[self._last_number] = fence
        self._shard.fence(fence)

    async def invalidate(self, kind: FenceKind, pattern: str, timeout_ms: int) -> InvalidationResult:
        """Removes all entries with the tag or prefix from all nodes. Concurrent writes may survive.

        Returns within `timeout_ms`, even if some nodes do not respond.
        """
        deadline = self._clock.now_ms() + timeout_ms
        others = self._peers.view.others(self._node_id)
        version_timeout_ms = min(self._version_timeout_ms, max(1, timeout_ms // 3))
        versions = await asyncio.gather(
            *(self._peer_version(node_id, version_timeout_ms) for node_id in others)
        )
        fence = Fence(kind, pattern, max([self._shard.next_version(), *filter(None, versions)]))
        self.record(fence)
        durable = self._wait_durable(fence, max(1, deadline - self._clock.now_ms()))
        send_timeout_ms = max(1, (deadline - self._clock.now_ms()) // 2)
        local, *remote = await asyncio.gather(
            self._remove(fence),
            *(self._send(node_id, send_timeout_ms) for node_id in others),
        )
        unreachable = [
            node_id
            for node_id, version, count in zip(others, versions, remote, strict=True)
            if version is None or count is None
        ]
        self._prune()
        unreachable += self.recently_dead()
        if durable is not None:
            await durable.future
            unreachable += [self._node_id] if durable.result() else []
        return InvalidationResult((local or 0) + sum(filter(None, remote)), tuple(unreachable))

    async def apply(self, fences: Iterable[Fence]) -> int:
        """Applies tag and prefix invalidations from another node.

        Returns how many of the removed entries this node is the primary of.
        """
        removed = 0
        durable = None
        for fence in fences:
            if self._shard.fence(fence):
                durable = self._wait_durable(fence, self._version_timeout_ms)
                removed += await self._remove(fence)
        if durable is not None:
            # A disk error is tolerable: a starting node fetches the fences from its peers.
            await durable.future
        return removed

    def _wait_durable(self, fence: Fence, timeout_ms: int) -> Deferred[str] | None:
        """Waits for the fence to be journaled; the result is the disk error, if any. None if not required."""
        journal = self._shard.journal
        return None if journal is None else journal.wait_for_fence(fence, timeout_ms)

    def _remove(self, fence: Fence) -> asyncio.Future[int]:
        """Removes the entries that the fence invalidates, even if the caller is cancelled.

        The fence is already recorded, so nobody would remove the entries later.
        """
        sweep = asyncio.create_task(self._sweep(fence))
        self._in_flight.add(sweep)
        sweep.add_done_callback(self._in_flight.discard)
        return asyncio.shield(sweep)

    async def _sweep(self, fence: Fence) -> int:
        view = self._peers.view
        # A node that rejoins lacks the writes that it missed until the handoff is complete.
        is_stable = self._handoff.is_in_sync and not (
            view.suspects
            or view.before is not None
            or self.recently_dead()
            or self._clock.now_ms() < self._rejoins_until
        )

        def removed(key: str, version: int) -> bool:
            if fence.kind is FenceKind.TAG and (not is_stable or self._hints.holds(key)):
                # Another node may hold an older entry without this tag, and must learn of the removal. The
                # tombstone has the version of the removed entry, so that a newer one which this node has
                # missed survives.
                self._shard.add_tombstone(key, version)
            return self._peers.view.ring.owns(self._node_id, (key,))

        try:
            return await self._sweeps.remove(fence, removed)
        finally:
            self._shard.changes.invalidated(fence)

    async def fetch_fences(self, timeout_ms: int) -> bool:
        """Fetches and applies another node's recent invalidations; returns False if none responds.

        Each node has them all, unless it has just entered the ring itself.
        """
        view = self._peers.view
        new = {member.node_id for member in view.ring.members}
        if view.before is not None:
            new -= {member.node_id for member in view.before.members}
        others = sorted(view.others(self._node_id), key=new.__contains__)
        for node_id in others[:MAX_FETCH_ATTEMPTS]:
            if not self._peers.is_avoided(node_id):
                try:
                    await self.apply(await self._transport.fences(node_id, timeout_ms=timeout_ms))
                except PeerUnreachable as failure:
                    self._peers.failed(failure, timeout_ms)
                else:
                    return True
        return not others

    async def propagate(self, timeout_ms: int) -> None:
        """Sends fences to the nodes that lack them. Must be called often."""
        for node_id in self._peers.view.others(self._node_id):
            if self._lacks_fences(node_id) and not self._peers.is_avoided(node_id):
                await self._send(node_id, timeout_ms)
        self._prune()
        self.recently_dead()

    async def send_fences(self, node_id: str, timeout_ms: int) -> bool:
        """Sends the node the fences that it lacks; returns False if it does not respond."""
        return not self._lacks_fences(node_id) or await self._send(node_id, timeout_ms) is not None

    def _lacks_fences(self, node_id: str) -> bool:
        return self._acknowledged.get(node_id) != (
            self._peers.view.membership_generations.get(node_id),
            self._last_number,
        )

    async def _peer_version(self, node_id: str, timeout_ms: int) -> int | None:
        try:
            return await self._transport.next_version(node_id, timeout_ms=timeout_ms)
        except PeerUnreachable as failure:
            self._peers.failed(failure, timeout_ms)
            return None

    async def _send(self, node_id: str, timeout_ms: int) -> int | None:
        """Sends the node the fences that it lacks; returns how many entries it removed, None on failure."""
        generation = self._peers.view.membership_generations.get(node_id)
        if generation is None:
            return None
        known, last = self._acknowledged.get(node_id, (0, 0))
        last_number = self._last_number
        fences: Sequence[Fence]
        if known == generation:
            fences = [fence for number, fence in self._own.items() if number > last]
        else:
            fences = list(self._shard.fences)
        removed = 0
        try:
            for start in range(0, len(fences), FENCES_PER_REQUEST):
                batch = fences[start : start + FENCES_PER_REQUEST]
                removed += await self._transport.invalidate(node_id, batch, timeout_ms=timeout_ms)
        except PeerUnreachable as failure:
            self._peers.failed(failure, timeout_ms)
            return None
        self._acknowledged[node_id] = (generation, last_number)
        return removed

    def _prune(self) -> None:
        """Forgets fences that all other nodes have, and nodes that have gone."""
        generations = self._peers.view.membership_generations
        self._acknowledged = {
            node_id: state for node_id, state in self._acknowledged.items() if node_id in generations
        }
        others = self._peers.view.others(self._node_id)
        oldest = min(
            (self._acknowledged.get(node_id, (0, 0))[1] for node_id in others), default=self._last_number
        )
        self._own = {
            number: fence
            for number, fence in self._own.items()
            if number > oldest and self._shard.fences.holds(fence)
        }

    def recently_dead(self) -> list[str]:
        """Returns the nodes that were declared dead within the last FENCE_MS.

        They may still serve others, even if this node cannot reach them.
        """
        now = self._clock.now_ms()
        self._dead_since = {node_id: self._dead_since.get(node_id, now) for node_id in self._peers.view.dead}
        return [node_id for node_id, since in self._dead_since.items() if now - since < FENCE_MS]
