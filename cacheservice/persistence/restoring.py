"""Decides whether a snapshot and the journal since then may be restored, and restores them.

A snapshot is for the case that all nodes were gone at once. While the cluster lives on, its nodes know what
was written, removed and evicted since, and hand over what a returning node owns; a snapshot could only add
what is out of date. After the loss of all nodes, each restores its own snapshot: the first part before it
enters the ring, and the rest while it serves (late.py). The usual rules apply: the nodes compare versions,
and until they have compared everything, each asks the other owners before it answers.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from math import inf

from cacheservice.clock import LOGICAL_BITS, Clock
from cacheservice.membership import Member, Phase
from cacheservice.node.node import Node
from cacheservice.node.rebalancing.plan import KEYS_AT_A_TIME
from cacheservice.node.shard.tombstones import TOMBSTONE_MS
from cacheservice.persistence.blocks import (
    ENTRIES,
    FENCES,
    KEPT,
    LET_GO,
    OLDER,
    SnapshotBlock,
    changes_from,
    fence_from,
    without_dead,
)
from cacheservice.persistence.companions import Companions, process_of
from cacheservice.persistence.late import LateRestore, Unread
from cacheservice.persistence.left_out import NO_ROOM, LeftOut
from cacheservice.persistence.slices import slices
from cacheservice.store import version_of

AHEAD_SECONDS = 120.0
"""Maximum time that a node waits for others to restore their later snapshots."""
LOOK_SECONDS = 0.02
WITH_GAP_MS = 1
"""The time that a node tells for files whose journal lacks changes, so that it lets all others ahead."""
ROUNDING_MS = 2
"""By how much two clocks may seem to differ because their readings are whole milliseconds."""


@dataclass(frozen=True, slots=True)
class SnapshotTime:
    """When a snapshot was begun, by both clocks of its node, in milliseconds."""

    wall_ms: int
    now_ms: int

    @staticmethod
    def of(clock: Clock) -> SnapshotTime:
        return SnapshotTime(clock.wall_ms(), clock.now_ms())

    def shift_to(self, clock: Clock) -> int:
        """Returns what to add to times in the snapshot to get readings of `clock.now_ms`.

        The time in between is that of the wall clock. If that went back, no time has passed.
        """
        shift = clock.now_ms() - self.now_ms - max(0, clock.wall_ms() - self.wall_ms)
        return shift if abs(shift) > ROUNDING_MS else 0


JournalBlock = tuple[SnapshotTime, SnapshotBlock]
"""A block of a journal, with the time to which those of its entries refer."""


def outlived_by(
    node_id: str, taken: SnapshotTime, before: Companions, members: Iterable[Member], wall_ms: int
) -> str:
    """Returns the id of a member that knows better than the node's snapshot; "" if there is none.

    `before` is of the node's last process. If one of its companions is still there, the cluster has lived on
    in the meantime. So it has for a while if the next process of one says so. Otherwise, a member knows
    better if it knows of a time so long after the snapshot that removals from in between may be forgotten:
    because it has run for long, or has found a later snapshot.
    """
    last = process_of(node_id, before.epochs.get(node_id, 0))
    for member in members:
        if not member.is_reachable or member.node_id == node_id:
            continue
        # Across a partition, each side has outlived the other. They are no companions then.
        epoch = before.epochs.get(member.node_id)
        if epoch is not None and (member.is_in_ring if epoch == member.epoch else last in member.outlived):
            return member.node_id
        has_lived = member.phase is not Phase.JOINING and wall_ms - member.epoch > TOMBSTONE_MS
        knows_until = wall_ms if has_lived else member.snapshot
        if knows_until - taken.wall_ms > TOMBSTONE_MS:
            return member.node_id
    return ""


def ahead_of(own_ms: int, members: Iterable[Member]) -> list[str]:
    """Returns the members that have yet to enter the ring with a later snapshot than that of `own_ms`."""
    return [
        member.node_id
        for member in members
        if member.is_reachable and member.phase is Phase.JOINING and member.snapshot > own_ms
    ]


def missing_from(node_id: str, before: Companions, members: Iterable[Member]) -> list[str]:
    """Returns the companions of the node's last process that are not back, if it cannot do without them.

    They may have outlived it, or have later snapshots. One of them, and one owner of each key, are enough,
    unless the node's journal has a gap: any of them may be the only one that has a change.
    """
    present = {member.node_id: member for member in members if member.is_reachable}
    # Nodes in one failure domain come and go together, and share no keys.
    beside = {node_id, *(other for other, member in present.items() if member.is_beside(present[node_id]))}
    companions = before.epochs.keys() - beside
    missing = sorted(companions - present.keys())
    spare = (max(member.replication_factor for member in present.values()) - 1) * len(beside)
    has_gap = present[node_id].snapshot == WITH_GAP_MS
    return missing if has_gap or len(missing) > spare or len(missing) == len(companions) else []


async def wait_for(
    awaited: Callable[[], list[str]], outlived: Callable[[], str], seconds: float
) -> list[str]:
    """Waits until nobody is `awaited`, or the node is `outlived`; returns those that took too long.

    That is for `missing_from`, and then for `ahead_of`. Before they are in the ring, this node could not ask
    them, and would serve what they know to be out of date.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while awaited() and not outlived():  # noqa: ASYNC110
                await asyncio.sleep(LOOK_SECONDS)
    return [] if outlived() else awaited()


def is_left_out(block: SnapshotBlock, *, is_outlived: bool, starts_over: bool) -> bool:
    """Whether a block of a snapshot must not be restored beside a later journal.

    Entries without a journal are left out if the snapshot `is_outlived`, and those with one if the journal
    starts over: it then has what the node received from others, after it had started without its files.
    """
    return block.kind == ENTRIES and (starts_over if block.warmth == KEPT else is_outlived)


async def restore(
    node: Node,
    clock: Clock,
    taken: SnapshotTime,
    blocks: AsyncIterable[SnapshotBlock],
    outlived: Callable[[], str],
    timeout_ms: float,
    journal: AsyncIterable[JournalBlock] | None = None,
    others_first: Callable[[], Awaitable[object]] | None = None,
    left_out: LeftOut | None = None,
) -> LateRestore | None:
    """Stores what the blocks contain, in steps of a millisecond.

    The blocks of the snapshot must come in the order of their places. What has a journal, and what is recent
    (see OLDER), is restored however long it takes. The other entries that are left after `timeout_ms` more,
    the coldest, are for the result to restore, which must be run or stopped.

    The fences of the journal must be among the first of these blocks: what they cover is then left out, which
    is faster than to remove it. The node must not have entered the ring. If `outlived` names a member
    meanwhile, or while `others_first` waits (see `wait_for`), everything is dropped again.
    Entries that the node cannot take are counted in `left_out`.
    """
    shift, following = taken.shift_to(clock), aiter(blocks)
    until = min(taken.wall_ms, clock.wall_ms()) << LOGICAL_BITS
    unread, left_out = None, left_out or LeftOut()
    evictions = _evictions(node)
    node.begin_restoring()
    try:
        first = await _store(node, clock, shift, following, outlived, timeout_ms, left_out)
        has_replayed = journal is not None and await _replay(node, clock, journal, outlived, left_out)
        left_out.add(NO_ROOM, _evictions(node) - evictions)
        if others_first is not None and not outlived():
            await others_first()
        if outlived():
            await _drop_all(node)
        elif first is not None:
            unread = Unread(first, following, shift, has_replayed)
    finally:
        node.serve_restored(until, has_rest=unread is not None)
        if unread is None:
            node.end_restoring()
    return None if unread is None else LateRestore(node, clock, unread, outlived, left_out)


async def _store(
    node: Node,
    clock: Clock,
    shift: int,
    blocks: AsyncIterator[SnapshotBlock],
    outlived: Callable[[], str],
    timeout_ms: float,
    left_out: LeftOut,
) -> SnapshotBlock | None:
    """Returns the first block for which there was no time."""
    ends_at = inf
    async for block in blocks:
        if outlived():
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
                changes = without_dead(changes_from(block.kind, rows, shift), clock.now_ms())
                left_out.add_refused(node.shard, changes, node.replica.put_back(changes))
                left_out.read += len(rows) if block.kind == ENTRIES else 0
    return None


async def _replay(
    node: Node,
    clock: Clock,
    journal: AsyncIterable[JournalBlock],
    outlived: Callable[[], str],
    left_out: LeftOut,
) -> bool:
    """Stores what was written since the snapshot; returns False if that is nothing.

    That includes entries that have died since: each replaces an earlier one, which may live longer.
    """
    has_any = False
    async for taken, block in journal:
        if outlived():
            break
        if block.kind == FENCES:
            continue
        has_any = True
        async for rows in slices(block.rows, KEYS_AT_A_TIME, node.shard):
            changes = changes_from(block.kind, rows, taken.shift_to(clock))
            if block.kind == LET_GO:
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
