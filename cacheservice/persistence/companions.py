"""Who serves beside a node, and whose files the cluster has left behind since they went.

Tombstones tell little of the time in which a node was away: a value that has replaced one of its own may have
expired or been evicted since, and there is room for only so many. So if nodes go one after the other, those
that stay longer remember who went before them. That counts when all return.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field, replace

from xxhash import xxh3_64_intdigest

from cacheservice.clock import LOGICAL_BITS, Clock
from cacheservice.membership import MAX_OUTLIVED, Member, Phase, State
from cacheservice.node.node import Node

GONE_ON_MS = 30_000
"""Time after which the cluster has gone on without a node, and is not just being stopped with it. Before
that, a node without room for all that it has taken over does not outlive another."""
FULL = 0.9
"""Fraction of its memory from which a store may have refused or evicted what it was to take over."""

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
    """The latest MAX_OUTLIVED processes that went, after which there were writes, and whose keys were taken
    over before the last snapshot; see `process_of`."""


@dataclass(slots=True)
class _Gone:
    """A process whose keys others have taken over."""

    node_id: str
    version: int
    """Its files have no write above this version."""
    since_ms: int
    is_outlived: bool = False
    is_urgent: bool = False


class CompanionWatch:
    """Keeps the Companions of a node that is in the cluster."""

    def __init__(self, node: Node, clock: Clock, before: Companions) -> None:
        self.companions = before
        self._node = node
        self._clock = clock
        self._seen: dict[tuple[str, int], int] = {}
        """By id and start time of each process: a version of the time when it was last seen in the ring."""
        self._gone: dict[int, _Gone] = {}
        """By `process_of`, until a snapshot has what was taken over, or the node is back."""

    def look(self, members: Collection[Member]) -> bool:
        """Must be called when the node has received all that it owns, each second, and before a snapshot.

        Returns True if the next snapshot should not wait for its time.
        """
        node, own = self._node, self._node.node_id
        in_ring = {(member.node_id, member.epoch) for member in members if member.is_in_ring}
        version = max(node.shard.latest_version, self._clock.wall_ms() << LOGICAL_BITS)
        self._seen.update(dict.fromkeys(in_ring, version))
        serves = any(node_id == own for node_id, _ in in_ring)
        epochs = self.companions.epochs
        if node.is_settled:
            epochs = {
                member.node_id: member.epoch
                for member in members
                if member.node_id == own or (member.is_in_ring and member.is_established)
            }
            if serves:
                self._take_over(self._seen.keys() - in_ring, members)
        if self._may_be_cut_off(epochs, members):
            epochs = {node_id: epoch for node_id, epoch in epochs.items() if node_id != own}
        back = {process_of(*process) for process in in_ring}
        self._gone = {
            process: gone
            for process, gone in list(self._gone.items())[-MAX_OUTLIVED:]
            if process not in back and gone.node_id not in epochs
        }
        self.companions = Companions(
            epochs, tuple(each for each in self.companions.outlived if each not in back)
        )
        return any([self._judge(gone, serves) for gone in self._gone.values()])  # noqa: C419

    def outlived(self) -> list[int]:
        """Returns the processes whose files a snapshot makes needless that is begun now."""
        return [process for process, gone in self._gone.items() if gone.is_outlived]

    def has_written(self, outlived: Collection[int]) -> None:
        """Must be called when a snapshot is complete, with what `outlived` returned when it was begun."""
        still = [process for process in outlived if self._gone.pop(process, None)]
        self.companions = replace(
            self.companions, outlived=(*self.companions.outlived, *still)[-MAX_OUTLIVED:]
        )

    def _judge(self, gone: _Gone, serves: bool) -> bool:
        """Returns True once, when the process is outlived and has been away for long."""
        is_long = serves and self._clock.now_ms() - gone.since_ms >= GONE_ON_MS
        has_room = all(part.bytes < part.limit * FULL for part in self._node.shard.store.parts.values())
        gone.is_outlived |= gone.version < self._node.shard.latest_version and (has_room or is_long)
        was_urgent = gone.is_urgent
        gone.is_urgent |= gone.is_outlived and is_long
        return gone.is_urgent and not was_urgent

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
        domains = {member.node_id: member.failure_domain for member in members}
        crashed = {domains.get(process[0]) or process[0] for process in gone if process not in orderly}
        has_all = len(crashed) < self._node.ring.replication_factor
        for process in sorted(gone):
            seen = self._seen.pop(process)
            if has_all:
                # Nobody knows how old the snapshot of a crashed process is.
                version = seen if process in orderly else 0
                self._gone[process_of(*process)] = _Gone(process[0], version, self._clock.now_ms())
