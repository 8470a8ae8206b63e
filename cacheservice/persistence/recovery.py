"""Recovery rules, without I/O: decides whether a snapshot and journal may be restored, and applies them.

Snapshots are for restarts of the whole cluster. While any part of the cluster keeps running, a returning node
gets its entries by handoff, and its snapshot could only add stale values. After a full restart, each node
restores its own snapshot, partly before it enters the ring and partly in the background. Reads then use read
repair until anti-entropy has reconciled the replicas.
"""

from __future__ import annotations

import asyncio
import sys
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
from cacheservice.node.rebalancing.plan import MAX_BATCH_KEYS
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
"""Time after which a peer's absence is no longer assumed to be part of a shutdown of the whole cluster."""
FULL_FRACTION = 0.9
"""Memory usage above which a store may have rejected or evicted entries that were handed off to it."""

_UNRESPONSIVE = (State.SUSPECT, State.DEAD)

NEWER_SNAPSHOT_WAIT_SECONDS = 120.0
"""Maximum time that a starting node waits for peers with newer snapshots to enter the ring."""
MAX_RINGS = 8
POLL_SECONDS = 0.02
JOURNAL_GAP_MS = 1
"""Snapshot time that a node announces if its journal has a gap, so that it enters the ring last."""
BACKGROUND_STEP_ROWS = 128
"""Number of entries that a background restore stores per event loop iteration, in about a millisecond."""
MAX_BACKGROUND_MS = TOMBSTONE_MS // 2
"""Time limit of a background restore, so that anti-entropy can run before tombstones expire."""
TRAINING_SECONDS = 0.1
"""Pause of a restore while the first compression dictionary is trained; usually enough to finish it."""


def process_id(node_id: str, epoch: int) -> int:
    """Returns a 64-bit id for one run of a node, from its node id and start time (`epoch`)."""
    return xxh3_64_intdigest(f"{node_id} {epoch}".encode())


@dataclass(frozen=True, slots=True)
class LastKnownPeers:
    """A node's last known peers, saved on disk to detect stale snapshots after a full restart."""

    epochs: dict[str, int] = field(default_factory=dict)
    """Start time, by node id, of each member that served when this node last held all its entries. Includes
    this node, unless it may have been partitioned from the others."""
    outlived: tuple[int, ...] = ()
    """The `process_id` of up to MAX_OUTLIVED departed peers whose files this node's snapshot supersedes."""


@dataclass(slots=True)
class _DepartedPeer:
    """A peer process that has left the ring, and whose keys the remaining nodes have taken over."""

    node_id: str
    version: int
    """Any write above this version makes the peer's files stale."""
    since_ms: int
    is_superseded: bool = False
    is_urgent: bool = False


class PeerTracker:
    """Keeps a node's LastKnownPeers up to date as members join and leave.

    Tombstones cannot show that a departed node's snapshot is stale: a newer value may have expired or been
    evicted since. So when nodes stop one by one, the remaining nodes record which peers they outlived.
    """

    def __init__(self, node: Node, clock: Clock, before: LastKnownPeers) -> None:
        self.peers = before
        self._node = node
        self._clock = clock
        self._seen: dict[tuple[str, int], int] = {}
        """The current version when each process, as (node id, start time), was last seen in the ring."""
        self._departed: dict[int, _DepartedPeer] = {}
        """Departed peers by `process_id`, until a snapshot covers their keys or they return."""

    def update(self, members: Collection[Member]) -> bool:
        """Updates the last known peers from the member list. Returns True if a snapshot is urgently needed.

        Call it when a handoff to this node completes, every second, and before each snapshot.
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
        returned = {process_id(*process) for process in in_ring}
        self._departed = {
            process: departed
            for process, departed in list(self._departed.items())[-MAX_OUTLIVED:]
            if process not in returned and departed.node_id not in epochs
        }
        self.peers = LastKnownPeers(
            epochs, tuple(each for each in self.peers.outlived if each not in returned)
        )
        return any([self._update_departed(departed, serves) for departed in self._departed.values()])  # noqa: C419

    def outlived(self) -> list[int]:
        """Returns the process ids of departed peers whose files a snapshot started now would supersede."""
        return [process for process, departed in self._departed.items() if departed.is_superseded]

    def snapshot_written(self, outlived: Collection[int]) -> None:
        """Records a completed snapshot. `outlived` is the result of `outlived()` when the snapshot
        started."""
        confirmed = [process for process in outlived if self._departed.pop(process, None)]
        self.peers = replace(self.peers, outlived=(*self.peers.outlived, *confirmed)[-MAX_OUTLIVED:])

    def _update_departed(self, departed: _DepartedPeer, serves: bool) -> bool:
        """Updates whether a departed peer's files are stale. Returns True the first time that they are stale
        and the peer has been absent for LONG_ABSENCE_MS."""
        is_long = serves and self._clock.now_ms() - departed.since_ms >= LONG_ABSENCE_MS
        has_room = all(
            part.bytes < part.limit * FULL_FRACTION for part in self._node.shard.store.parts.values()
        )
        departed.is_superseded |= departed.version < self._node.shard.latest_version and (has_room or is_long)
        was_urgent = departed.is_urgent
        departed.is_urgent |= departed.is_superseded and is_long
        return departed.is_urgent and not was_urgent

    def _may_be_partitioned(self, epochs: dict[str, int], members: Collection[Member]) -> bool:
        """Whether most last known peers are suspect or dead, so that they may be serving without this
        node."""
        silent = sum(member.state in _UNRESPONSIVE and member.node_id in epochs for member in members)
        return silent > len(epochs.keys() - {self._node.node_id}) / 2

    def _record_departures(self, departed: Collection[tuple[str, int]], members: Collection[Member]) -> None:
        """Records peers that left the ring, unless so many crashed that their files may hold the only
        copies."""
        graceful = {
            (member.node_id, member.epoch)
            for member in members
            if member.state is State.LEFT or (member.is_reachable and member.phase is Phase.LEAVING)
        }
        domains = {member.node_id: member.failure_domain for member in members}
        crashed = {domains.get(process[0]) or process[0] for process in departed if process not in graceful}
        has_all_entries = len(crashed) < self._node.ring.replication_factor
        for process in sorted(departed):
            seen = self._seen.pop(process)
            if has_all_entries:
                # The age of a crashed process's snapshot is unknown.
                version = seen if process in graceful else 0
                self._departed[process_id(*process)] = _DepartedPeer(
                    process[0], version, self._clock.now_ms()
                )


def superseded_by(
    node_id: str, taken: SnapshotTime, before: LastKnownPeers, members: Iterable[Member], wall_ms: int
) -> str:
    """Returns the id of a member whose data supersedes the node's snapshot, or "" if there is none.

    `before` has the peers of the node's previous process. A member supersedes the snapshot if:

    - it is one of those peers and is still in the ring, without a restart;
    - it is one of those peers, has restarted, and reports that it outlived the previous process; or
    - its data is more than TOMBSTONE_MS newer, so that deletions in between may be forgotten.
    """
    last = process_id(node_id, before.epochs.get(node_id, 0))
    for member in members:
        if not member.is_reachable or member.node_id == node_id:
            continue
        # Only last known peers count: across a partition, each side claims to have outlived the other.
        epoch = before.epochs.get(member.node_id)
        if epoch is not None and (member.is_in_ring if epoch == member.epoch else last in member.outlived):
            return member.node_id
        is_long_running = member.phase is not Phase.JOINING and wall_ms - member.epoch > TOMBSTONE_MS
        current_until = wall_ms if is_long_running else member.snapshot
        if current_until - taken.wall_ms > TOMBSTONE_MS:
            return member.node_id
    return ""


def joining_with_newer_snapshot(own_ms: int, members: Iterable[Member]) -> list[str]:
    """Returns the ids of joining members whose snapshot time is later than `own_ms`."""
    return [
        member.node_id
        for member in members
        if member.is_reachable and member.phase is Phase.JOINING and member.snapshot > own_ms
    ]


def missing_peers(node_id: str, before: LastKnownPeers, members: Iterable[Member]) -> list[str]:
    """Returns the ids of last known peers that a restarting node must still wait for.

    They may have newer data. It suffices that one peer and one owner of each key are back, unless the node's
    journal has a gap: any peer may then hold the only copy of a change.
    """
    present = {member.node_id: member for member in members if member.is_reachable}
    # Nodes in one failure domain fail together, and hold no replicas for each other.
    same_domain = {
        node_id,
        *(other for other, member in present.items() if member.shares_failure_domain(present[node_id])),
    }
    peers = before.epochs.keys() - same_domain
    missing = sorted(peers - present.keys())
    spare = (max(member.replication_factor for member in present.values()) - 1) * len(same_domain)
    has_gap = present[node_id].snapshot == JOURNAL_GAP_MS
    return missing if has_gap or len(missing) > spare or len(missing) == len(peers) else []


async def wait_for(
    awaited: Callable[[], list[str]], superseder: Callable[[], str], seconds: float
) -> list[str]:
    """Polls for up to `seconds` until `awaited` returns no node ids, or `superseder` returns one.

    Returns the ids that are still awaited after a timeout. A restarting node waits for peers with newer data
    because read repair can reach them only once they are in the ring.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while awaited() and not superseder():  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)
    return [] if superseder() else awaited()


def should_skip(block: SnapshotBlock, *, is_superseded: bool, starts_over: bool) -> bool:
    """Whether a snapshot block is stale, and must be skipped when a later journal is restored.

    Entries without a journal are stale if the snapshot `is_superseded`. Journaled entries are stale if the
    journal `starts_over`: the node has since started empty and received them by handoff.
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
    """Loads snapshot blocks into a node that is not in the ring yet, then replays the journal.

    `blocks` must be in restore order, and start with the journal's fences, so that invalidated entries are
    never stored. Journaled and recent entries are always loaded; older entries get `timeout_ms`. If some
    remain, returns a BackgroundRestore for them, which the caller must run or stop.

    `superseder` returns the id of a member with newer data, or "". If it names one during the load or during
    `wait_for_peers`, all entries are dropped again. Rejected entries are counted in `left_out`.
    """
    shift, following = taken.shift_to(clock), aiter(blocks)
    until = min(taken.wall_ms, clock.wall_ms()) << LOGICAL_BITS
    unread, left_out = None, left_out or SkippedEntries()
    evictions = _evictions(node)
    # Strict entries are all restored, even if their share has been reduced since they were written.
    strict = [part for part in node.shard.store.parts.values() if not part.evicts]
    for part in strict:
        part.limit = sys.maxsize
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
        for part in strict:
            part.limit = part.max_bytes
        node.serve_restored(until)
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
    """Loads snapshot blocks into the node. Returns the first unloaded block if `timeout_ms` runs out."""
    ends_at = inf
    async for block in blocks:
        if superseder():
            break
        if block.warmth >= OLDER:
            ends_at = min(ends_at, clock.now_ms() + timeout_ms)
            if clock.now_ms() >= ends_at:
                return block
        async for rows in slices(block.rows, MAX_BATCH_KEYS, node.shard):
            if block.kind == FENCES:
                for row in rows:
                    node.invalidations.record(fence_from(row))
            else:
                changes = without_expired(changes_from(block.kind, rows, shift), clock.now_ms())
                left_out.add_refused(node.shard, changes, node.replica.restore(changes))
                left_out.read += len(rows) if block.kind == ENTRIES else 0
    return None


async def _replay(
    node: Node,
    clock: Clock,
    journal: AsyncIterable[JournalBlock],
    superseder: Callable[[], str],
    left_out: SkippedEntries,
) -> bool:
    """Replays the journal's writes and deletions. Returns False if there are none.

    Expired entries are replayed too, because each may replace an older entry with a longer time to live.
    """
    has_any = False
    async for taken, block in journal:
        if superseder():
            break
        if block.kind == FENCES:
            continue
        has_any = True
        async for rows in slices(block.rows, MAX_BATCH_KEYS, node.shard):
            changes = changes_from(block.kind, rows, taken.shift_to(clock))
            if block.kind == DROPPED:
                for change in changes:
                    node.shard.drop(change.key, min(change.version, node.shard.version(change.key)))
            else:
                left_out.add_refused(node.shard, changes, node.shard.merge_many(changes))
    return has_any


def _evictions(node: Node) -> int:
    return sum(part.stats.evictions for part in node.shard.store.parts.values())


async def _drop_all(node: Node) -> None:
    for _, found in node.shard.store.walk():
        for key, packed in found:
            node.shard.drop(key, version_of(packed))
        await asyncio.sleep(0)


class RemainingBlocks(NamedTuple):
    """The snapshot blocks that are left for the background restore."""

    first: SnapshotBlock
    following: AsyncIterator[SnapshotBlock]
    shift: int
    """Offset in milliseconds to add to the entries' timestamps."""
    has_replayed: bool
    """Whether changes from a journal were restored."""


class BackgroundRestore:
    """Restores the rest of a snapshot while the node serves. Create it before the node enters the ring.

    Meanwhile the node hands off nothing, every write leaves a tombstone for older versions, and no tombstone
    expires. If these cannot prove that an entry is current, it is skipped or the restore stops: a missing
    entry can be loaded again, but a stale one would go unnoticed.
    """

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
        self._start_version = node.shard.next_version()
        """Every write that this node applies from now on has a higher version."""
        self._rings: list[Ring] = []
        """Rings since the restore started. The node has seen all writes to keys that it owns in all of them.
        """
        self._generation: int | None = None
        self._may_begin = asyncio.Event()
        tombstones = node.shard.tombstones
        for key in tombstones.keys():  # noqa: SIM118
            tombstones.mark_outdated(key, tombstones.version(key))
        node.on_view = self._view_changed

    @property
    def has_begun(self) -> bool:
        """Whether the node has entered the ring."""
        return self._generation is not None

    async def run(self) -> None:
        """Waits until the node is in the ring, then restores the remaining blocks. Propagates read errors."""
        try:
            await self._may_begin.wait()
            block: SnapshotBlock | None = self._unread.first
            while block is not None and await self._restore(block):
                block = await anext(self._unread.following, None)
        finally:
            self.stop("")

    def stop(self, reason: str) -> None:
        """Ends the background restore, and skips the unread entries. `reason` is for the log."""
        if not self.is_over:
            self.is_over, self.stop_reason = True, reason
            self._may_begin.set()
            self._node.on_view = None
            self._node.end_restoring()

    async def _restore(self, block: SnapshotBlock) -> bool:
        """Restores one block in short steps. Returns False if the restore has stopped."""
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
            current = self._owned(self._provably_current(changes))
            self._left_out.read += len(rows)
            self._left_out.add(UNCERTAIN, len(changes) - len(current))
            self._left_out.add_refused(self._node.shard, current, self._node.replica.restore_if_room(current))
            self.count += max(0, len(store) - before)
        return True

    def _abort_reason(self) -> str:
        """Returns why continuing could restore stale entries, or "" if it is safe to continue."""
        if not self._node.shard.tombstones.has_retained_all:
            return "too many keys were written meanwhile"
        if self._clock.now_ms() >= self._ends_at:
            return f"the time limit of {MAX_BACKGROUND_MS // 1_000} s was reached"
        member_id = self._superseder()
        return member_id and f"{member_id} has newer data"

    def _view_changed(self, view: ClusterView) -> None:
        generation = view.membership_generations.get(self._node.node_id)
        self._generation = self._generation or generation
        if not self.has_begun:
            return
        self._may_begin.set()
        # A node that seems dead may be serving behind a partition.
        is_any_dead = any(member.node_id in view.dead for ring in self._rings for member in ring.members)
        if is_any_dead or generation != self._generation:
            self.stop("this node may have missed writes")
        # Adding nodes gives existing members no new keys, so a larger ring makes its subsets redundant.
        members = set(view.ring.members)
        self._rings = [*(ring for ring in self._rings if not members.issuperset(ring.members)), view.ring]
        if len(self._rings) > MAX_RINGS:
            self.stop("too many nodes have left")

    def _provably_current(self, changes: list[Change]) -> list[Change]:
        """Filters out entries that might be stale without a tombstone or fence showing it."""
        shard = self._node.shard
        # If a clock was ahead, a stored version may exceed the versions of later writes.
        changes = [change for change in changes if change.version < self._start_version]
        fences = shard.fences
        changes = [
            change
            for change in changes
            if change.version > fences.forgotten
            or change.version > fences.forgotten_for(change.key, _tags_in(change))
        ]
        if shard.leases.may_exist:
            # Restoring the entry would end the lease, and the freshly loaded value would be rejected.
            changes = [change for change in changes if not shard.leases.is_held(change.key)]
        if self._unread.has_replayed:
            # These namespaces got a journal after the snapshot; newer, replayed values may have been evicted.
            changes = [change for change in changes if not shard.namespaces.of(change.key).journal]
        return changes

    def _owned(self, changes: list[Change]) -> list[Change]:
        """Keeps only entries whose keys this node has owned throughout the restore."""
        if self._has_owned([change.key for change in changes]):
            return changes
        return [change for change in changes if self._has_owned([change.key])]

    def _has_owned(self, keys: list[str]) -> bool:
        return all(ring.holds(self._node.node_id, keys, ring.replication_factor) for ring in self._rings)


def _tags_in(change: Change) -> tuple[str, ...]:
    packed = change.packed
    return () if packed is None else tags_of(packed)


async def regrouped(
    blocks: AsyncIterable[SnapshotBlock], entries: int, store_bytes: int
) -> AsyncGenerator[SnapshotBlock]:
    """Yields a snapshot's blocks regrouped by key hash, which makes them faster to store; see
    `Regrouping`."""
    regrouping = Regrouping(entries, store_bytes)
    async for block in blocks:
        for complete in regrouping.add(block):
            yield complete
        await asyncio.sleep(0)
    for complete in regrouping.flush():
        yield complete


async def slices(rows: Collection[SnapshotRow], size: int, shard: Shard) -> AsyncIterator[list[SnapshotRow]]:
    """Yields rows in lists of at most `size`, and lets the event loop run before each list."""
    left = iter(rows)
    for _ in range(0, len(rows), size):
        # Also before the first list, so that reading the next block overlaps with storing this one.
        await asyncio.sleep(0)
        yield list(islice(left, size))
        if shard.compression.is_training_first:
            # Without the dictionary, entries that used to fit compressed may not fit into memory.
            await asyncio.sleep(TRAINING_SECONDS)
