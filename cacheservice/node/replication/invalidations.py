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

FENCES_AT_A_TIME = 1_000
MOST_ASKED = 3
READING_MS = 1_000
"""Time that a node has to report its version clock."""


@dataclass(frozen=True, slots=True)
class InvalidationResult:
    """Result of an invalidation."""

    removed: int
    """Removed entries, each counted only by its primary."""
    unreachable: tuple[str, ...]
    """Nodes that may still hold some entries; they get the fence as soon as they answer.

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
    ) -> None:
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
        self._noted = 0
        self._own: dict[int, Fence] = {}
        """Fences that were made or restored here, by number, until all nodes have them."""
        self._others_return_until = 0
        """Until this time, other nodes may rejoin with old entries from their snapshots."""
        self._told: dict[str, tuple[int, int]] = {}
        """By node: its membership generation, and the number of the last fence in `_own` that it has."""

    def expect_returns(self) -> None:
        """Notes that other nodes may soon rejoin with old entries from their snapshots.

        Must be called at startup if persistence is enabled, even if this node has no files.
        """
        self._others_return_until = self._clock.now_ms() + TOMBSTONE_MS

    def note(self, fence: Fence) -> None:
        """Records a fence that was made or restored here, so that the other nodes get it, too."""
        self._noted += 1
        self._own[self._noted] = fence
        self._shard.fence(fence)

    async def invalidate(self, kind: FenceKind, pattern: str, timeout_ms: int) -> InvalidationResult:
        """Removes all entries with the tag or prefix from all nodes. Concurrent writes may survive.

        Returns within `timeout_ms`, even if some nodes do not answer.
        """
        deadline = self._clock.now_ms() + timeout_ms
        others = self._peers.view.others(self._node_id)
        reading_ms = min(READING_MS, max(1, timeout_ms // 3))
        readings = await asyncio.gather(*(self._reading(node_id, reading_ms) for node_id in others))
        fence = Fence(kind, pattern, max([self._shard.next_version(), *filter(None, readings)]))
        self.note(fence)
        fate = self._fate(fence, max(1, deadline - self._clock.now_ms()))
        telling_ms = max(1, (deadline - self._clock.now_ms()) // 2)
        here, *there = await asyncio.gather(
            self._remove(fence),
            *(self._tell(node_id, telling_ms) for node_id in others),
        )
        unreachable = [
            node_id
            for node_id, reading, count in zip(others, readings, there, strict=True)
            if reading is None or count is None
        ]
        self._forget_told()
        unreachable += self.dead_of_late()
        if fate is not None:
            await fate.future
            unreachable += [self._node_id] if fate.result() else []
        return InvalidationResult((here or 0) + sum(filter(None, there)), tuple(unreachable))

    async def take(self, fences: Iterable[Fence]) -> int:
        """Applies tag and prefix invalidations from another node.

        Returns how many of the removed entries this node is the primary of.
        """
        removed = 0
        fate = None
        for fence in fences:
            if self._shard.fence(fence):
                fate = self._fate(fence, READING_MS)
                removed += await self._remove(fence)
        if fate is not None:
            # If it is not on this disk, it is on others: a node that starts asks them for their fences.
            await fate.future
        return removed

    def _fate(self, fence: Fence, timeout_ms: int) -> Deferred[str] | None:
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
        is_calm = self._handoff.is_in_sync and not (
            view.suspects
            or view.before is not None
            or self.dead_of_late()
            or self._clock.now_ms() < self._others_return_until
        )

        def removed(key: str, version: int) -> bool:
            if fence.kind is FenceKind.TAG and (not is_calm or self._hints.holds(key)):
                # Another node may hold an older entry without this tag, and must learn of the removal. The
                # tombstone has the version of the removed entry, so that a newer one which this node has
                # missed survives.
                self._shard.add_tombstone(key, version)
            return self._peers.view.ring.owns(self._node_id, (key,))

        try:
            return await self._sweeps.remove(fence, removed)
        finally:
            self._shard.changes.invalidated(fence)

    async def learn(self, timeout_ms: int) -> bool:
        """Fetches and applies another node's recent invalidations; returns False if none responds.

        Each node has them all, unless it has just entered the ring itself.
        """
        view = self._peers.view
        new = {member.node_id for member in view.ring.members}
        if view.before is not None:
            new -= {member.node_id for member in view.before.members}
        others = sorted(view.others(self._node_id), key=new.__contains__)
        for node_id in others[:MOST_ASKED]:
            if not self._peers.is_avoided(node_id):
                try:
                    await self.take(await self._transport.fences(node_id, timeout_ms=timeout_ms))
                except PeerUnreachable as failure:
                    self._peers.failed(failure, timeout_ms)
                else:
                    return True
        return not others

    async def spread(self, timeout_ms: int) -> None:
        """Sends fences to the nodes that lack them. Must be called often."""
        for node_id in self._peers.view.others(self._node_id):
            if self._lacks_some(node_id) and not self._peers.is_avoided(node_id):
                await self._tell(node_id, timeout_ms)
        self._forget_told()
        self.dead_of_late()

    async def tell(self, node_id: str, timeout_ms: int) -> bool:
        """Sends the node the fences that it lacks; returns False if it does not answer."""
        return not self._lacks_some(node_id) or await self._tell(node_id, timeout_ms) is not None

    def _lacks_some(self, node_id: str) -> bool:
        return self._told.get(node_id) != (self._peers.view.membership_generations.get(node_id), self._noted)

    async def _reading(self, node_id: str, timeout_ms: int) -> int | None:
        try:
            return await self._transport.next_version(node_id, timeout_ms=timeout_ms)
        except PeerUnreachable as failure:
            self._peers.failed(failure, timeout_ms)
            return None

    async def _tell(self, node_id: str, timeout_ms: int) -> int | None:
        """Sends the node the fences that it lacks; returns how many entries it removed, None on failure."""
        stay = self._peers.view.membership_generations.get(node_id)
        if stay is None:
            return None
        known, last = self._told.get(node_id, (0, 0))
        noted = self._noted
        fences: Sequence[Fence]
        if known == stay:
            fences = [fence for number, fence in self._own.items() if number > last]
        else:
            fences = list(self._shard.fences)
        removed = 0
        try:
            for start in range(0, len(fences), FENCES_AT_A_TIME):
                some = fences[start : start + FENCES_AT_A_TIME]
                removed += await self._transport.invalidate(node_id, some, timeout_ms=timeout_ms)
        except PeerUnreachable as failure:
            self._peers.failed(failure, timeout_ms)
            return None
        self._told[node_id] = (stay, noted)
        return removed

    def _forget_told(self) -> None:
        """Forgets fences that all other nodes have, and nodes that have gone."""
        membership_generations = self._peers.view.membership_generations
        self._told = {
            node_id: told for node_id, told in self._told.items() if node_id in membership_generations
        }
        others = self._peers.view.others(self._node_id)
        least = min((self._told.get(node_id, (0, 0))[1] for node_id in others), default=self._noted)
        self._own = {
            number: fence
            for number, fence in self._own.items()
            if number > least and self._shard.fences.holds(fence)
        }

    def dead_of_late(self) -> list[str]:
        """Returns the nodes that were declared dead within the last FENCE_MS.

        They may still serve others, even if this node cannot reach them.
        """
        now = self._clock.now_ms()
        self._dead_since = {node_id: self._dead_since.get(node_id, now) for node_id in self._peers.view.dead}
        return [node_id for node_id, since in self._dead_since.items() if now - since < FENCE_MS]
