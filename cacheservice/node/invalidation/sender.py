"""Sends range tombstones to the other nodes, and knows which nodes still lack some.

`send_now` serves a client that waits. It bypasses the backlogs, so that the count of removed entries is the
client's own, and no other sweep delays it. All else that a peer may lack is in that peer's backlog, which
`send_backlogs` delivers in batches.

A peer has caught up once it has what was in its backlog when the term began. What a member misses later need
not count: that invalidation is acknowledged only after another term has excluded the member.

An absentee keeps its backlog, also across its restart. Every node fills one for it, so a crash loses nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from itertools import islice

from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.peers import Peers
from cacheservice.node.cluster.transport import PeerUnreachable, Transport
from cacheservice.node.shard.tombstones import (
    FLUSHED_KINDS,
    RANGE_TOMBSTONE_BYTES,
    Applied,
    RangeTombstone,
    RangeTombstones,
    range_tombstone_bytes,
)
from cacheservice.store.account import MemoryAccount

TOMBSTONES_PER_REQUEST = 1_000
RELAYED_TOMBSTONES = 16_000
"""Most recent range tombstones that are relayed when a member is lost. A node relays each only once."""


def _travels(tombstone: RangeTombstone) -> bool:
    """Whether a range tombstone is sent to other nodes. One that ends a gradual flush is not."""
    # The other side of a partition would lose all its covered entries at once.
    return tombstone.kind not in FLUSHED_KINDS.values()


class _Backlog:
    """The range tombstones that one process may lack, the oldest first."""

    def __init__(self, tombstones: Iterable[RangeTombstone]) -> None:
        self.tombstones = dict.fromkeys(filter(_travels, tombstones))
        self.due = len(self.tombstones)
        """The process has caught up once this many have been delivered."""
        self.size = sum(map(range_tombstone_bytes, self.tombstones))

    def extend(self, tombstones: Iterable[RangeTombstone]) -> None:
        new = dict.fromkeys(each for each in tombstones if _travels(each) and each not in self.tombstones)
        self.tombstones.update(new)
        self.size += sum(map(range_tombstone_bytes, new))

    def delivered(self, tombstones: Sequence[RangeTombstone]) -> None:
        for tombstone in tombstones:
            del self.tombstones[tombstone]
            self.size -= range_tombstone_bytes(tombstone)
        self.due = max(0, self.due - len(tombstones))


class RangeTombstoneSender:
    """Sends range tombstones that are already in this node's table."""

    def __init__(
        self,
        table: RangeTombstones,
        memory: MemoryAccount,
        transport: Transport,
        peers: Peers,
        ownership: Ownership,
        on_gap: Callable[[], None],
    ) -> None:
        """Calls `on_gap` if a node will never get a range tombstone, so all entries must be compared."""
        self._table = table
        self._memory = memory
        self._charged = 0
        self._transport = transport
        self._peers = peers
        self._ownership = ownership
        self._on_gap = on_gap
        self._backlogs: dict[tuple[str, int], _Backlog] = {}
        """By node id and `MemberRecord.process`."""
        self._relayed = 0
        """`RangeTombstones.added` when a member was last lost."""
        self._added_while_whole = self._whole_until = 0
        """`RangeTombstones.added`, and the version, at the end of the last term without excluded nodes."""

    def processes(self) -> dict[str, int]:
        """Returns the other nodes that hold keys, each with its `MemberRecord.process`, or else 0."""
        records = self._ownership.configuration.records
        others = self._peers.view.active.union(records) - {self._peers.node_id}
        return {node_id: records[node_id].process if node_id in records else 0 for node_id in sorted(others)}

    def term_began(self, before: Configuration) -> None:
        """Requires the backlogs to be delivered. If a member was lost, adds the latest range tombstones."""
        # The lost member may have sent its range tombstones to only some of the nodes.
        self._update_peers()
        current, relayed = self._ownership.configuration, []
        if current.away.keys() & (before.records.keys() - before.members):
            # Only their coordinators have queued those that the absentee has missed while it was excluded.
            self.keep_for_absentees(self._table.latest(self._table.added - self._added_while_whole))
            if self._table.forgotten >= self._whole_until:
                self._on_gap()
        if before.is_whole:
            self._added_while_whole, self._whole_until = self._table.added, current.first_version
        if not current.keeps_members_of(before):
            relayed = self._table.latest(min(RELAYED_TOMBSTONES, self._table.added - self._relayed))
            self._relayed = self._table.added
        self.require(relayed)

    def require(self, tombstones: Sequence[RangeTombstone]) -> None:
        """Queues range tombstones that every node must have before it has caught up."""
        for peer in self._backlogs:
            self._queue(peer, tombstones)
            self._backlogs[peer].due = len(self._backlogs[peer].tombstones)

    def keep_for_absentees(self, tombstones: Sequence[RangeTombstone]) -> None:
        """Queues range tombstones that are new on this node for the nodes whose places are reserved."""
        for peer in self._absentees().items():
            self._queue(peer, tombstones)

    def _absentees(self) -> dict[str, int]:
        """Returns the `Absentee.process` of each absentee other than this node."""
        reservation = self._ownership.configuration.reservation
        absentees = {} if reservation is None else reservation.absentees
        return {
            node_id: each.process for node_id, each in absentees.items() if node_id != self._peers.node_id
        }

    def lacking(self) -> list[str]:
        """Returns the nodes that have not caught up."""
        return [node_id for (node_id, _), backlog in self._backlogs.items() if backlog.due]

    async def send_now(
        self, node_ids: list[str], tombstones: list[RangeTombstone], timeout_ms: int
    ) -> dict[str, Applied]:
        """Returns the response of each node that has applied the range tombstones.

        All other nodes get them later, even if the caller is cancelled.
        """
        applied: dict[str, Applied] = {}
        try:
            results = await asyncio.gather(
                *(self._request(each, tombstones, timeout_ms) for each in node_ids)
            )
            responses = zip(node_ids, results, strict=True)
            applied = {each: result for each, result in responses if result and not result.is_starting}
            return applied
        finally:
            for peer in self._backlogs:
                if peer[0] not in applied:
                    self._queue(peer, tombstones)

    async def send_backlogs(self, timeout_ms: int) -> None:
        """Sends the reachable nodes what is queued. One task must call it often."""
        self._update_peers()
        waiting = [peer for peer, backlog in self._backlogs.items() if backlog.tombstones]
        await asyncio.gather(*(self._drain(peer[0], self._backlogs[peer], timeout_ms) for peer in waiting))

    def _update_peers(self) -> None:
        """Keeps a backlog for each other process. That of a new process starts with the whole table."""
        absentees = self._absentees()
        self._backlogs = {
            (node_id, absentees.get(node_id, process)): backlog
            for (node_id, process), backlog in self._backlogs.items()
        }
        peers = (self.processes() | absentees).items()
        tombstones = list(self._table) if peers - self._backlogs.keys() else []
        self._backlogs = {peer: self._backlogs.get(peer) or _Backlog(tombstones) for peer in peers}
        self._charge()

    def _charge(self) -> None:
        """Charges the memory of the largest backlog, since all backlogs share their range tombstones."""
        size = max((backlog.size for backlog in self._backlogs.values()), default=0)
        self._memory.charge_held(size - self._charged)
        self._charged = size

    def _queue(self, peer: tuple[str, int], tombstones: Sequence[RangeTombstone]) -> None:
        """Adds range tombstones to a backlog. If that grows to twice the table, the table replaces it."""
        backlog = self._backlogs[peer]
        backlog.extend(tombstones)
        if backlog.size > 2 * self._table.size + TOMBSTONES_PER_REQUEST * RANGE_TOMBSTONE_BYTES:
            self._backlogs[peer] = _Backlog(self._table)
            has_record = peer[1] > 0
            if has_record and any(each.version <= self._table.forgotten for each in backlog.tombstones):
                self._on_gap()
        self._charge()

    async def _drain(self, node_id: str, backlog: _Backlog, timeout_ms: int) -> None:
        for _ in range(0, len(backlog.tombstones), TOMBSTONES_PER_REQUEST):
            batch = list(islice(backlog.tombstones, TOMBSTONES_PER_REQUEST))
            # A node that has stepped aside may have written its snapshot already.
            if node_id in self._peers.unreachable or node_id in self._ownership.configuration.away:
                return
            applied = await self._request(node_id, batch, timeout_ms)
            if node_id in self._ownership.configuration.away:
                return
            # A failing disk must not keep its node from leaving. After a restart, it gets the whole table.
            if applied is None or (
                applied.disk_error and self._ownership.configuration.is_in_target(node_id)
            ):
                return
            backlog.delivered(batch)

    async def _request(
        self, node_id: str, tombstones: list[RangeTombstone], timeout_ms: int
    ) -> Applied | None:
        try:
            return await self._transport.invalidate(node_id, tombstones, timeout_ms=timeout_ms)
        except PeerUnreachable as failure:
            self._peers.failed(failure, timeout_ms)
            return None
