"""Who serves beside a node, and whose files the cluster has left behind since they went.

Tombstones tell little of the time in which a node was away: a value that has replaced one of its own may have
expired or been evicted since, and there is room for only so many. So if nodes go one after the other, those
that stay longer remember who went before them. That counts when all return.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

from xxhash import xxh3_64_intdigest

from cacheservice.clock import LOGICAL_BITS, Clock
from cacheservice.membership import MAX_OUTLIVED, Member, Phase, State
from cacheservice.node.node import Node

_SILENT = (State.SUSPECT, State.DEAD)


def process_of(node_id: str, epoch: int) -> int:
    """Returns a number of 64 bits for the process of a node that was started at that time."""
    return xxh3_64_intdigest(f"{node_id} {epoch}".encode())


@dataclass(frozen=True, slots=True)
class Companions:
    """What a process leaves for the next one of its node."""

    epochs: dict[str, int] = field(default_factory=dict)
    """By id: the start times of the processes that served when it last had all that it owns. Its own is
    among them unless it may have been cut off."""
    outlived: tuple[int, ...] = ()
    """The latest MAX_OUTLIVED processes that went, whose keys others took over, and after which there were
    writes; see `process_of`."""


class CompanionWatch:
    """Keeps the Companions of a node that is in the cluster."""

    def __init__(self, node: Node, clock: Clock, before: Companions) -> None:
        self.companions = before
        self._node = node
        self._clock = clock
        self._seen: dict[tuple[str, int], int] = {}
        """By id and start time of each process: a version of the time when it was last seen in the ring."""
        self._replaced: dict[int, int] = {}
        """The same by `process_of`, for those whose keys others have taken over, until there is a write."""

    def look(self, members: Collection[Member]) -> None:
        """Must be called when the node has received all that it owns, each second, and before it stops."""
        node, latest = self._node, self._node.shard.latest_version
        in_ring = {(member.node_id, member.epoch) for member in members if member.is_in_ring}
        self._seen.update(dict.fromkeys(in_ring, max(latest, self._clock.wall_ms() << LOGICAL_BITS)))
        epochs = self.companions.epochs
        if node.is_settled:
            epochs = {
                member.node_id: member.epoch
                for member in members
                if member.node_id == node.node_id or (member.is_in_ring and member.is_established)
            }
            if (node.node_id, epochs[node.node_id]) in in_ring:
                self._take_over(self._seen.keys() - in_ring, members)
        if self._may_be_cut_off(epochs, members):
            epochs = {node_id: epoch for node_id, epoch in epochs.items() if node_id != node.node_id}
        back = {process_of(*process) for process in in_ring}
        passed = [process for process, version in self._replaced.items() if version < latest]
        for process in (*passed, *back, *list(self._replaced)[:-MAX_OUTLIVED]):
            self._replaced.pop(process, None)
        outlived = [process for process in (*self.companions.outlived, *passed) if process not in back]
        self.companions = Companions(epochs, tuple(outlived[-MAX_OUTLIVED:]))

    def _may_be_cut_off(self, epochs: dict[str, int], members: Collection[Member]) -> bool:
        """Whether most companions are silent. They may go on without this node, and not get its writes."""
        silent = sum(member.state in _SILENT and member.node_id in epochs for member in members)
        return silent > len(epochs.keys() - {self._node.node_id}) / 2

    def _take_over(self, gone: Collection[tuple[str, int]], members: Collection[Member]) -> None:
        """If so many have crashed that entries were lost with them, their files are all there is of those."""
        orderly = {
            (member.node_id, member.epoch)
            for member in members
            if member.state is State.LEFT or (member.is_reachable and member.phase is Phase.LEAVING)
        }
        has_all = sum(process not in orderly for process in gone) < self._node.ring.replication_factor
        for process in sorted(gone):
            version = self._seen.pop(process)
            if has_all:
                self._replaced[process_of(*process)] = version
