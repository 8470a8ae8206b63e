"""Decides whether a snapshot and the journal since then may be restored, and restores them.

A snapshot is for the case that all nodes were gone at once. While the cluster lives on, its nodes know what
was written, removed and evicted since, and hand over what a returning node owns; a snapshot could only add
what is out of date. After the loss of all nodes, each restores its own snapshot: the first part before it
enters the ring, and the rest while it serves. The usual rules apply: the nodes compare versions,
and until they have compared everything, each asks the other owners before it answers.
"""

from __future__ import annotations

import asyncio
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
)
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import islice
from math import inf
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from cacheservice.clock import LOGICAL_BITS, Clock
from cacheservice.membership import MAX_OUTLIVED, Member, Phase, State
from cacheservice.node.cluster.peers import ClusterView
from cacheservice.node.node import Node
from cacheservice.node.operations import Change
from cacheservice.node.rebalancing.ownership import MAX_RINGS
from cacheservice.node.rebalancing.plan import KEYS_AT_A_TIME
from cacheservice.node.shard.rows import SnapshotRow
from cacheservice.node.shard.shard import Shard
from cacheservice.node.shard.tombstones import TOMBSTONE_MS
from cacheservice.persistence.blocks import (
    DROPPED,
    ENTRIES,
    FENCES,
    JOURNALED,
    NO_ROOM,
    OLDER,
    UNCERTAIN,
    JournalBlock,
    Regrouping,
    SkippedEntries,
    SnapshotBlock,
    SnapshotTime,
    changes_from,
    fence_from,
    without_expired,
)
from cacheservice.ring import Ring
from cacheservice.store import tags_of, version_of

LONG_ABSENCE_MS = 30_000
"""Time after which the cluster has gone on without a node, and is not just being stopped with it. Before
that, a node without room for all that it has taken over does not outlive another."""
FULL_FRACTION = 0.9
"""Fraction of its memory from which a store may have refused or evicted what it was to take over."""

_UNRESPONSIVE = (State.SUSPECT, State.DEAD)


def process_id(node_id: str, epoch: int) -> int:
    """Returns a number of 64 bits for the process of a node that was started at that time."""
    return xxh3_64_intdigest(f"{node_id} {epoch}".encode())


@dataclass(frozen=True, slots=True)
class LastKnownPeers:
    """What a process leaves for the next one of its node."""

    epochs: dict[str, int] = field(default_factory=dict)
    """By id: the start times of the processes that served when it last had all that it owns. Its own is
    among them unless it may have been cut off."""
    outlived: tuple[int, ...] = ()
    """The latest MAX_OUTLIVED processes that went, after which there were writes, and whose keys were taken
    over before the last snapshot; see `process_id`."""


@dataclass(slots=True)
class _DepartedPeer:
    """A process whose keys others have taken over."""

    node_id: str
    version: int
    """Its files have no write above this version."""
    since_ms: int
    is_superseded: bool = False
    is_urgent: bool = False


class PeerTracker:
    """Keeps the LastKnownPeers of a node that is in the cluster."""

    def __init__(self, node: Node, clock: Clock, before: LastKnownPeers) -> None:
        self.peers = before
        self._node = node
        self._clock = clock
        self._seen: dict[tuple[str, int], int] = {}
        """By id and start time of each process: a version of the time when it was last seen in the ring."""
        self._departed: dict[int, _DepartedPeer] = {}
        """By `process_id`, until a snapshot has what was taken over, or the node is back."""

    def update(self, members: Collection[Member]) -> bool:
        """Must be called when the node has received all that it owns, each second, and before a snapshot.

        Returns True if the next snapshot should not wait for its time.
        """
        node, own = self._node, self._node.node_id
        in_ring = {(member.node_id, member.epoch) for member in members if member.is_in_ring}
        version = max(node.shard.latest_version, self._clock.wall_ms() << LOGICAL_BITS)
        self._seen.update(dict.fromkeys(in_ring, version))
        serves = any(node_id == own for node_id, _ in in_ring)
        epochs = self.peers.epochs
        if node.is_settled:
            epochs = {
                member.node_id: member.epoch
                for member in members
                if member.node_id == own or (member.is_in_ring and member.is_established)
            }
            if serves:
                self._record_departures(self._seen.keys() - in_ring, members)
        if self._may_be_partitioned(epochs, members):
            epochs = {node_id: epoch for node_id, epoch in epochs.items() if node_id != own}
        back = {process_id(*process) for process in in_ring}
        self._departed = {
            process: departed
            for process, departed in list(self._departed.items())[-MAX_OUTLIVED:]
            if process not in back and departed.node_id not in epochs
        }
        self.peers = LastKnownPeers(epochs, tuple(each for each in self.peers.outlived if each not in back))
        return any([self._update_departed(departed, serves) for departed in self._departed.values()])  # noqa: C419

    def outlived(self) -> list[int]:
        """Returns the processes whose files a snapshot makes needless that is begun now."""
        return [process for process, departed in self._departed.items() if departed.is_superseded]

    def snapshot_written(self, outlived: Collection[int]) -> None:
        """Must be called when a snapshot is complete, with what `superseder` returned when it was begun."""
        still = [process for process in outlived if self._departed.pop(process, None)]
        self.peers = replace(self.peers, outlived=(*self.peers.outlived, *still)[-MAX_OUTLIVED:])

    def _update_departed(self, departed: _DepartedPeer, serves: bool) -> bool:
        """Returns True once, when the process is outlived and has been away for long."""
        is_long = serves and self._clock.now_ms() - departed.since_ms >= LONG_ABSENCE_MS
        has_room = all(
            part.bytes < part.limit * FULL_FRACTION for part in self._node.shard.store.parts.values()
        )
        departed.is_superseded |= departed.version < self._node.shard.latest_version and (has_room or is_long)
        was_urgent = departed.is_urgent
        departed.is_urgent |= departed.is_superseded and is_long
        return departed.is_urgent and not was_urgent

    def _may_be_partitioned(self, epochs: dict[str, int], members: Collection[Member]) -> bool:
        """Whether most companions are silent. They may go on without this node, and not get its writes."""
        silent = sum(member.state in _UNRESPONSIVE and member.node_id in epochs for member in members)
        return silent > len(epochs.keys() - {self._node.node_id}) / 2

    def _record_departures(self, departed: Collection[tuple[str, int]], members: Collection[Member]) -> None:
        """If so many have crashed that entries were lost with them, their files are all there is of those."""
        graceful = {
            (member.node_id, member.epoch)
            for member in members
            if member.state is State.LEFT or (member.is_reachable and member.phase is Phase.LEAVING)
        }
        domains = {member.node_id: member.failure_domain for member in members}
        crashed = {domains.get(process[0]) or process[0] for process in departed if process not in graceful}
        has_all = len(crashed) < self._node.ring.replication_factor
        for process in sorted(departed):
            seen = self._seen.pop(process)
            if has_all:
                # Nobody knows how old the snapshot of a crashed process is.
                version = seen if process in graceful else 0
                self._departed[process_id(*process)] = _DepartedPeer(
                    process[0], version, self._clock.now_ms()
                )


NEWER_SNAPSHOT_WAIT_SECONDS = 120.0
"""Maximum time that a node waits for others to restore their later snapshots."""
POLL_SECONDS = 0.02
JOURNAL_GAP_MS = 1
"""The time that a node tells for files whose journal lacks changes, so that it lets all others ahead."""


def superseded_by(
    node_id: str, taken: SnapshotTime, before: LastKnownPeers, members: Iterable[Member], wall_ms: int
) -> str:
    """Returns the id of a member that knows better than the node's snapshot; "" if there is none.

    `before` is of the node's last process. If one of its companions is still there, the cluster has lived on
    in the meantime. So it has for a while if the next process of one says so. Otherwise, a member knows
    better if it knows of a time so long after the snapshot that removals from in between may be forgotten:
    because it has run for long, or has found a later snapshot.
    """
    last = process_id(node_id, before.epochs.get(node_id, 0))
    for member in members:
        if not member.is_reachable or member.node_id == node_id:
            continue
        # Across a partition, each side has outlived the other. They are no companions then.
        epoch = before.epochs.get(member.node_id)
        if epoch is not None and (member.is_in_ring if epoch == member.epoch else last in member.outlived):
            return member.node_id
        is_long_running = member.phase is not Phase.JOINING and wall_ms - member.epoch > TOMBSTONE_MS
        current_until = wall_ms if is_long_running else member.snapshot
        if current_until - taken.wall_ms > TOMBSTONE_MS:
            return member.node_id
    return ""


def joining_with_newer_snapshot(own_ms: int, members: Iterable[Member]) -> list[str]:
    """Returns the members that have yet to enter the ring with a later snapshot than that of `own_ms`."""
    return [
        member.node_id
        for member in members
        if member.is_reachable and member.phase is Phase.JOINING and member.snapshot > own_ms
    ]


def missing_peers(node_id: str, before: LastKnownPeers, members: Iterable[Member]) -> list[str]:
    """Returns the companions of the node's last process that are not back, if it cannot do without them.

    They may have outlived it, or have later snapshots. One of them, and one owner of each key, are enough,
    unless the node's journal has a gap: any of them may be the only one that has a change.
    """
    present = {member.node_id: member for member in members if member.is_reachable}
    # Nodes in one failure domain come and go together, and share no keys.
    beside = {
        node_id,
        *(other for other, member in present.items() if member.shares_failure_domain(present[node_id])),
    }
    peers = before.epochs.keys() - beside
    missing = sorted(peers - present.keys())
    spare = (max(member.replication_factor for member in present.values()) - 1) * len(beside)
    has_gap = present[node_id].snapshot == JOURNAL_GAP_MS
    return missing if has_gap or len(missing) > spare or len(missing) == len(peers) else []


async def wait_for(
    awaited: Callable[[], list[str]], superseder: Callable[[], str], seconds: float
) -> list[str]:
    """Waits until nobody is `awaited`, or the node is `superseder`; returns those that took too long.

    That is for `missing_peers`, and then for `joining_with_newer_snapshot`.
    Before they are in the ring, this node could not ask
    them, and would serve what they know to be out of date.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while awaited() and not superseder():  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)
    return [] if superseder() else awaited()


def should_skip(block: SnapshotBlock, *, is_superseded: bool, starts_over: bool) -> bool:
    """Whether a block of a snapshot must not be restored beside a later journal.

    Entries without a journal are left out if the snapshot `is_superseded`, and those with one if the journal
    starts over: it then has what the node received from others, after it had started without its files.
    """
    return block.kind == ENTRIES and (starts_over if block.warmth == JOURNALED else is_superseded)


async def restore(
    node: Node,
    clock: Clock,
    taken: SnapshotTime,
    blocks: AsyncIterable[SnapshotBlock],
    superseder: Callable[[], str],
    timeout_ms: float,
    journal: AsyncIterable[JournalBlock] | None = None,
    wait_for_peers: Callable[[], Awaitable[object]] | None = None,
    left_out: SkippedEntries | None = None,
) -> BackgroundRestore | None:
    """Stores what the blocks contain, in steps of a millisecond.

    The blocks of the snapshot must come in the order of their places. What has a journal, and what is recent
    (see OLDER), is restored however long it takes. The other entries that are left after `timeout_ms` more,
    the coldest, are for the result to restore, which must be run or stopped.

    The fences of the journal must be among the first of these blocks: what they cover is then left out, which
    is faster than to remove it. The node must not have entered the ring. If `superseder` names a member
    meanwhile, or while `wait_for_peers` waits (see `wait_for`), everything is dropped again.
    Entries that the node cannot take are counted in `left_out`.
    """
    shift, following = taken.shift_to(clock), aiter(blocks)
    until = min(taken.wall_ms, clock.wall_ms()) << LOGICAL_BITS
    unread, left_out = None, left_out or SkippedEntries()
    evictions = _evictions(node)
    node.begin_restoring()
    try:
        first = await _store(node, clock, shift, following, superseder, timeout_ms, left_out)
        has_replayed = journal is not None and await _replay(node, clock, journal, superseder, left_out)
        left_out.add(NO_ROOM, _evictions(node) - evictions)
        if wait_for_peers is not None and not superseder():
            await wait_for_peers()
        if superseder():
            await _drop_all(node)
        elif first is not None:
            unread = RemainingBlocks(first, following, shift, has_replayed)
    finally:
        node.serve_restored(until, has_rest=unread is not None)
        if unread is None:
            node.end_restoring()
    return None if unread is None else BackgroundRestore(node, clock, unread, superseder, left_out)


async def _store(
    node: Node,
    clock: Clock,
    shift: int,
    blocks: AsyncIterator[SnapshotBlock],
    superseder: Callable[[], str],
    timeout_ms: float,
    left_out: SkippedEntries,
) -> SnapshotBlock | None:
    """Returns the first block for which there was no time."""
    ends_at = inf
    async for block in blocks:
        if superseder():
            break
        if block.warmth >= OLDER:
            ends_at = min(ends_at, clock.now_ms() + timeout_ms)
            if clock.now_ms() >= ends_at:
                return block
        async for rows in slices(block.rows, KEYS_AT_A_TIME, node.shard):
            if block.kind == FENCES:
                for row in rows:
                    node.invalidations.note(fence_from(row))
            else:
                changes = without_expired(changes_from(block.kind, rows, shift), clock.now_ms())
                left_out.add_refused(node.shard, changes, node.replica.put_back(changes))
                left_out.read += len(rows) if block.kind == ENTRIES else 0
    return None


async def _replay(
    node: Node,
    clock: Clock,
    journal: AsyncIterable[JournalBlock],
    superseder: Callable[[], str],
    left_out: SkippedEntries,
) -> bool:
    """Stores what was written since the snapshot; returns False if that is nothing.

    That includes entries that have died since: each replaces an earlier one, which may live longer.
    """
    has_any = False
    async for taken, block in journal:
        if superseder():
            break
        if block.kind == FENCES:
            continue
        has_any = True
        async for rows in slices(block.rows, KEYS_AT_A_TIME, node.shard):
            changes = changes_from(block.kind, rows, taken.shift_to(clock))
            if block.kind == DROPPED:
                for change in changes:
                    node.shard.drop(change.key, min(change.version, node.shard.version(change.key)))
            else:
                left_out.add_refused(node.shard, changes, node.replica.replay(changes))
    return has_any


def _evictions(node: Node) -> int:
    return sum(part.stats.evictions for part in node.shard.store.parts.values())


async def _drop_all(node: Node) -> None:
    for _, found in node.shard.store.walk():
        for key, packed in found:
            node.shard.drop(key, version_of(packed))
        await asyncio.sleep(0)


BACKGROUND_STEP_ROWS = 128
"""Number of entries that are stored in one step, of about a millisecond."""
MAX_BACKGROUND_MS = TOMBSTONE_MS // 2
"""Time after which the restore stops, so that the nodes compare their entries while removals are known."""


class RemainingBlocks(NamedTuple):
    """The entries of a snapshot for which there was no time before the node served."""

    first: SnapshotBlock
    following: AsyncIterator[SnapshotBlock]
    shift: int
    """What to add to their times."""
    has_replayed: bool
    """Whether changes from a journal were restored."""


class BackgroundRestore:
    """Must be created before the node enters the ring. It hands nothing over until this has ended."""

    def __init__(
        self,
        node: Node,
        clock: Clock,
        unread: RemainingBlocks,
        superseder: Callable[[], str],
        left_out: SkippedEntries,
    ) -> None:
        self.count = 0
        """Number of entries restored so far."""
        self.is_over = False
        self.stop_reason = ""
        """Why entries were left unread; "" if none were."""
        self._node = node
        self._clock = clock
        self._unread = unread
        self._superseder = superseder
        self._left_out = left_out
        self._ends_at = clock.now_ms() + MAX_BACKGROUND_MS
        self._start_version = node.shard.reading()
        """All that this node does from now on has a higher version."""
        self._rings: list[Ring] = []
        """The node has seen all writes of the keys that it owns in each of them."""
        self._generation: int | None = None
        self._may_begin = asyncio.Event()
        tombstones = node.shard.tombstones
        for key in tombstones.keys():  # noqa: SIM118
            tombstones.outdate(key, tombstones.version(key))
        node.on_view = self._view_changed

    @property
    def has_begun(self) -> bool:
        """Whether the node has entered the ring."""
        return self._generation is not None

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
            self.is_over, self.stop_reason = True, reason
            self._may_begin.set()
            self._node.on_view = None
            self._node.end_restoring()

    async def _restore(self, block: SnapshotBlock) -> bool:
        """Returns False if the restore has stopped."""
        async for rows in slices(block.rows, BACKGROUND_STEP_ROWS, self._node.shard):
            if reason := self._abort_reason():
                self.stop(reason)
            if self.is_over:
                return False
            changes = without_expired(
                changes_from(block.kind, rows, self._unread.shift), self._clock.now_ms()
            )
            store = self._node.shard.store
            before = len(store)
            certain = self._owned(self._provably_current(changes))
            self._left_out.read += len(rows)
            self._left_out.add(UNCERTAIN, len(changes) - len(certain))
            self._left_out.add_refused(self._node.shard, certain, self._node.replica.restore_if_room(certain))
            self.count += max(0, len(store) - before)
        return True

    def _abort_reason(self) -> str:
        """Returns why it is no longer certain what has happened since the node began to serve, or ""."""
        if not self._node.shard.tombstones.has_kept_all:
            return "too many keys were written meanwhile"
        if self._clock.now_ms() >= self._ends_at:
            return f"it may take {MAX_BACKGROUND_MS // 1_000} s at most"
        member_id = self._superseder()
        return member_id and f"{member_id} has later entries"

    def _view_changed(self, view: ClusterView) -> None:
        generation = view.stays.get(self._node.node_id)
        self._generation = self._generation or generation
        if not self.has_begun:
            return
        self._may_begin.set()
        # A node that seems dead may be serving behind a partition.
        is_any_dead = any(member.node_id in view.dead for ring in self._rings for member in ring.members)
        if is_any_dead or generation != self._generation:
            self.stop("this node may have missed writes")
        # Nodes that enter a ring give no keys to those that are in it.
        members = set(view.ring.members)
        self._rings = [*(ring for ring in self._rings if not members.issuperset(ring.members)), view.ring]
        if len(self._rings) > MAX_RINGS:
            self.stop("too many nodes have left")

    def _provably_current(self, changes: list[Change]) -> list[Change]:
        """Leaves out entries of which tombstones and fences do not tell whether they are out of date."""
        shard = self._node.shard
        # A version may be above those of later writes, if a clock was ahead.
        changes = [change for change in changes if change.version < self._start_version]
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

    def _owned(self, changes: list[Change]) -> list[Change]:
        """Leaves out entries whose writes go to other nodes."""
        if self._has_owned([change.key for change in changes]):
            return changes
        return [change for change in changes if self._has_owned([change.key])]

    def _has_owned(self, keys: list[str]) -> bool:
        return all(ring.holds(self._node.node_id, keys, ring.replication_factor) for ring in self._rings)


def _tags_in(change: Change) -> tuple[str, ...]:
    packed = change.packed
    return () if packed is None else tags_of(packed)


TRAINING_SECONDS = 0.1
"""Time that it usually takes at most to learn a dictionary."""


async def regrouped(
    blocks: AsyncIterable[SnapshotBlock], entries: int, store_bytes: int
) -> AsyncGenerator[SnapshotBlock]:
    """Yields the rows of a snapshot in blocks that take less time to store; see `Regrouping`."""
    regrouping = Regrouping(entries, store_bytes)
    async for block in blocks:
        for complete in regrouping.add(block):
            yield complete
        await asyncio.sleep(0)
    for complete in regrouping.rest():
        yield complete


async def slices(rows: Collection[SnapshotRow], size: int, shard: Shard) -> AsyncIterator[list[SnapshotRow]]:
    """Yields the rows that are to be stored together, and lets other tasks run in between."""
    left = iter(rows)
    for _ in range(0, len(rows), size):
        # Also before the first ones, or the next block would be read only after these were stored.
        await asyncio.sleep(0)
        yield list(islice(left, size))
        if shard.compression.is_learning_first:
            # Entries that fitted into memory compressed do not fit as they were written.
            await asyncio.sleep(TRAINING_SECONDS)
