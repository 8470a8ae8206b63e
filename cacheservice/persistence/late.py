"""Restores the rest of a snapshot while the node serves.

Entries come the way of those that other nodes hand over, so tombstones and fences keep out what was removed.
Meanwhile each write leaves a tombstone for the entries before it, and none is forgotten (`Tombstones.keep`).
Where that does not tell what has become of a key, the entry is left out, or the restore stops: an entry that
is missing can be loaded again, but nobody would notice one that is out of date.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import NamedTuple

from cacheservice.clock import Clock
from cacheservice.node.cluster.peers import ClusterView
from cacheservice.node.node import Node
from cacheservice.node.operations import Change
from cacheservice.node.rebalancing.ownership import MAX_RINGS
from cacheservice.node.shard.tombstones import TOMBSTONE_MS
from cacheservice.persistence.blocks import SnapshotBlock, changes_from, without_dead
from cacheservice.persistence.left_out import UNCERTAIN, LeftOut
from cacheservice.persistence.slices import slices
from cacheservice.ring import Ring
from cacheservice.store import tags_of

ROWS_BETWEEN_CALLS = 128
"""Number of entries that are stored in one step, of about a millisecond."""
LONGEST_MS = TOMBSTONE_MS // 2
"""Time after which the restore stops, so that the nodes compare their entries while removals are known."""


class Unread(NamedTuple):
    """The entries of a snapshot for which there was no time before the node served."""

    first: SnapshotBlock
    following: AsyncIterator[SnapshotBlock]
    shift: int
    """What to add to their times."""
    has_replayed: bool
    """Whether changes from a journal were restored."""


class LateRestore:
    """Must be created before the node enters the ring. It hands nothing over until this has ended."""

    def __init__(
        self, node: Node, clock: Clock, unread: Unread, outlived: Callable[[], str], left_out: LeftOut
    ) -> None:
        self.count = 0
        """Number of entries restored so far."""
        self.is_over = False
        self.stopped_because = ""
        """Why entries were left unread; "" if none were."""
        self._node = node
        self._clock = clock
        self._unread = unread
        self._outlived = outlived
        self._left_out = left_out
        self._ends_at = clock.now_ms() + LONGEST_MS
        self._began = node.shard.reading()
        """All that this node does from now on has a higher version."""
        self._rings: list[Ring] = []
        """The node has seen all writes of the keys that it owns in each of them."""
        self._stay: int | None = None
        self._may_begin = asyncio.Event()
        tombstones = node.shard.tombstones
        for key in tombstones.keys():  # noqa: SIM118
            tombstones.outdate(key, tombstones.version(key))
        node.on_view = self._view_changed

    @property
    def has_begun(self) -> bool:
        """Whether the node has entered the ring."""
        return self._stay is not None

    async def run(self) -> None:
        """Waits until the node is in the ring, and restores the entries. Raises what the blocks raise."""
        try:
            await self._may_begin.wait()
            block: SnapshotBlock | None = self._unread.first
            while block is not None and await self._restore(block):
                block = await anext(self._unread.following, None)
        finally:
            self.stop("")

    def stop(self, reason: str) -> None:
        """Leaves out what is unread."""
        if not self.is_over:
            self.is_over, self.stopped_because = True, reason
            self._may_begin.set()
            self._node.on_view = None
            self._node.end_restoring()

    async def _restore(self, block: SnapshotBlock) -> bool:
        """Returns False if the restore has stopped."""
        async for rows in slices(block.rows, ROWS_BETWEEN_CALLS, self._node.shard):
            if doubt := self._doubt():
                self.stop(doubt)
            if self.is_over:
                return False
            changes = without_dead(changes_from(block.kind, rows, self._unread.shift), self._clock.now_ms())
            store = self._node.shard.store
            before = len(store)
            certain = self._own(self._certain(changes))
            self._left_out.read += len(rows)
            self._left_out.add(UNCERTAIN, len(changes) - len(certain))
            self._left_out.add_refused(self._node.shard, certain, self._node.replica.restore_if_room(certain))
            self.count += max(0, len(store) - before)
        return True

    def _doubt(self) -> str:
        """Returns why it is no longer certain what has happened since the node began to serve, or ""."""
        if not self._node.shard.tombstones.has_kept_all:
            return "too many keys were written meanwhile"
        if self._clock.now_ms() >= self._ends_at:
            return f"it may take {LONGEST_MS // 1_000} s at most"
        who = self._outlived()
        return who and f"{who} has later entries"

    def _view_changed(self, view: ClusterView) -> None:
        stay = view.stays.get(self._node.node_id)
        self._stay = self._stay or stay
        if not self.has_begun:
            return
        self._may_begin.set()
        # A node that seems dead may be serving behind a partition.
        is_any_dead = any(member.node_id in view.dead for ring in self._rings for member in ring.members)
        if is_any_dead or stay != self._stay:
            self.stop("this node may have missed writes")
        # Nodes that enter a ring give no keys to those that are in it.
        members = set(view.ring.members)
        self._rings = [*(ring for ring in self._rings if not members.issuperset(ring.members)), view.ring]
        if len(self._rings) > MAX_RINGS:
            self.stop("too many nodes have left")

    def _certain(self, changes: list[Change]) -> list[Change]:
        """Leaves out entries of which tombstones and fences do not tell whether they are out of date."""
        shard = self._node.shard
        # A version may be above those of later writes, if a clock was ahead.
        changes = [change for change in changes if change.version < self._began]
        fences = shard.fences
        changes = [
            change
            for change in changes
            if change.version > fences.forgotten
            or change.version > fences.forgotten_for(change.key, _tags_in(change))
        ]
        if shard.leases.may_exist:
            # The entry would end the lease, and what is being loaded would be refused.
            changes = [change for change in changes if not shard.leases.is_held(change.key)]
        if self._unread.has_replayed:
            # Their journal was begun after the snapshot, and what it had of them may be gone.
            changes = [change for change in changes if not shard.namespaces.of(change.key).journal]
        return changes

    def _own(self, changes: list[Change]) -> list[Change]:
        """Leaves out entries whose writes go to other nodes."""
        if self._has_owned([change.key for change in changes]):
            return changes
        return [change for change in changes if self._has_owned([change.key])]

    def _has_owned(self, keys: list[str]) -> bool:
        return all(ring.holds(self._node.node_id, keys, ring.replication_factor) for ring in self._rings)


def _tags_in(change: Change) -> tuple[str, ...]:
    packed = change.packed
    return () if packed is None else tags_of(packed)
