"""What simulated nodes leave for their next start: snapshots, journals, and who served beside them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from random import Random

from cacheservice.clock import Clock
from cacheservice.membership import Member
from cacheservice.node.node import Node
from cacheservice.node.shard.journal import Journal
from cacheservice.node.shard.rows import pack_rows, unpack_rows
from cacheservice.persistence.blocks import (
    FENCES,
    JOURNALED,
    OLDER,
    JournalBlock,
    SnapshotBlock,
    SnapshotTime,
    blocks_of,
)
from cacheservice.persistence.recovery import (
    JOURNAL_GAP_MS,
    NEWER_SNAPSHOT_WAIT_SECONDS,
    BackgroundRestore,
    LastKnownPeers,
    PeerTracker,
    joining_with_newer_snapshot,
    missing_peers,
    restore,
    should_skip,
    superseded_by,
    wait_for,
)
from cacheservice.persistence.snapshot import PEER_CHECK_SECONDS, capture
from cacheservice.server.config import Settings
from cacheservice.store import Dictionary

BLOCK_SECONDS = 0.001
FLUSH_SECONDS = 0.5
WAIT_SECONDS = Settings.model_fields["restore_wait_seconds"].default
SLOWEST_SYNC_SECONDS = 0.02


@dataclass(frozen=True, slots=True)
class SavedSnapshot:
    """A snapshot as it is in a file: blocks of bytes, in the order of their places."""

    taken: SnapshotTime
    blocks: list[tuple[tuple[int, int], str, int, bytes]]
    dictionaries: list[Dictionary]


@dataclass(frozen=True, slots=True)
class SavedJournal:
    """A journal as it is in a file: kinds and blocks of bytes, in the order in which they were written."""

    taken: SnapshotTime
    starts_over: bool
    blocks: list[tuple[str, bytes]] = field(default_factory=list)


class Disks:
    """By node id. Does what server/snapshots/ does in production."""

    def __init__(self, rng: Random) -> None:
        self.are_there = False
        """Whether nodes that are told to stop write a snapshot."""
        self.restore_ms = inf
        """As restore_timeout_seconds."""
        self.read_seconds = BLOCK_SECONDS
        """Time that it takes to read a block of entries that are not recent."""
        self.recent_seconds = BLOCK_SECONDS
        """The same for all other blocks."""
        self.full: set[str] = set()
        """Nodes whose disk takes nothing more."""
        self.late: dict[str, BackgroundRestore] = {}
        """Of the last process of each node, if it serves before it has read everything."""
        self.snapshots: dict[str, SavedSnapshot] = {}
        self.journals: dict[str, list[SavedJournal]] = {}
        """Those that continue the snapshot."""
        self._peers: dict[str, LastKnownPeers] = {}
        self._watches: dict[Node, tuple[PeerTracker, Callable[[], Collection[Member]]]] = {}
        self._needed: set[Node] = set()
        """Nodes whose next snapshot must not wait."""
        self._gaps: dict[str, object] = {}
        """By node: stands for the last time that its journal lacked changes, until a later snapshot."""
        self._rng = rng

    def lose(self, node_id: str) -> None:
        """As a volume that is gone."""
        for files in (self.snapshots, self.journals, self._peers, self._gaps):
            files.pop(node_id, None)

    def snapshot_ms(self, node_id: str) -> int:
        if node_id in self._gaps:
            return JOURNAL_GAP_MS
        snapshot, journals = self.snapshots.get(node_id), self._current(node_id)
        if journals and (snapshot is None or journals[0].starts_over):
            return journals[0].taken.wall_ms
        return 0 if snapshot is None else snapshot.taken.wall_ms

    def _found(self, node_id: str) -> list[SnapshotTime]:
        snapshot = self.snapshots.get(node_id)
        times = [] if snapshot is None else [snapshot.taken]
        return [*times, *(journal.taken for journal in self.journals.get(node_id, ()))]

    def last_peers(self, node_id: str) -> LastKnownPeers:
        return self._peers.get(node_id, LastKnownPeers())

    def look(self, node: Node) -> None:
        """Notes who serves beside the node."""
        watch, members = self._watches[node]
        if watch.update(members()):
            self._needed.add(node)
        if node.node_id not in self.full:
            self._peers[node.node_id] = watch.peers

    async def keep(self, node: Node, clock: Clock) -> None:
        """Keeps the node's files up to date, if it has any."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_journal(node))
            while self.are_there or node.shard.journal is not None:
                await asyncio.sleep(PEER_CHECK_SECONDS)
                self.look(node)
                if node in self._needed:
                    await self.write(node, clock)

    async def write(self, node: Node, clock: Clock) -> None:
        self.look(node)
        self._needed.discard(node)
        watch, _ = self._watches[node]
        outlived = watch.outlived()
        taken = SnapshotTime.of(clock)
        journals = self.journals.get(node.node_id, [])
        if node.shard.journal is not None:
            journals.append(SavedJournal(taken, starts_over=False))
        begun, gap = len(journals), self._gaps.get(node.node_id)
        blocks = []
        dictionaries: dict[str, Dictionary] = {}
        async for block in capture(node.shard, clock, dictionaries):
            blocks.append((block.restore_order, block.kind, block.warmth, pack_rows(block.rows)))
            await asyncio.sleep(BLOCK_SECONDS)
        if node.node_id in self.full:
            return
        self.snapshots[node.node_id] = SavedSnapshot(taken, sorted(blocks), [*dictionaries.values()])
        del journals[: max(0, begun - 1)]
        if self._gaps.get(node.node_id) is gap:
            self._gaps.pop(node.node_id, None)
        watch.snapshot_written(outlived)
        self._peers[node.node_id] = watch.peers

    async def _keep_journal(self, node: Node) -> None:
        """Puts on the disk what the node notes; what it has noted since is lost when it crashes."""
        journal = node.shard.journal
        while journal is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(FLUSH_SECONDS):
                    await journal.sync_requested.wait()
            notes = journal.take()
            blocks = [(block.kind, pack_rows(block.rows)) for block in blocks_of(notes)]
            await asyncio.sleep(self._rng.uniform(0, SLOWEST_SYNC_SECONDS))
            journal.failure = "no space left on device" if node.node_id in self.full else ""
            if journal.failure:
                self._gaps[node.node_id] = object()
            else:
                self.journals[node.node_id][-1].blocks.extend(blocks)
            notes.settle(journal.failure)

    async def restore(self, node: Node, clock: Clock, members: Callable[[], Collection[Member]]) -> str:
        """Restores the node's files, if it may, and begins its journal; returns what happened."""
        times = self._found(node.node_id)
        before = self.last_peers(node.node_id)
        done = "starts without a snapshot"
        restored = False
        self.late.pop(node.node_id, None)
        if times:
            latest = max(times, key=lambda time: time.wall_ms)

            def outlived(since: SnapshotTime = latest) -> str:
                return superseded_by(node.node_id, since, before, members(), clock.wall_ms())

            async def wait() -> None:
                await wait_for(lambda: missing_peers(node.node_id, before, members()), outlived, WAIT_SECONDS)
                await wait_for(
                    lambda: joining_with_newer_snapshot(self.snapshot_ms(node.node_id), members()),
                    outlived,
                    NEWER_SNAPSHOT_WAIT_SECONDS,
                )

            if who := outlived():
                done = f"starts empty, because {who} knows better"
            else:
                blocks, changes = self._blocks(node.node_id, outlived), self._changes(node.node_id)
                snapshot = self.snapshots.get(node.node_id)
                taken = latest if snapshot is None else snapshot.taken
                for dictionary in () if snapshot is None else snapshot.dictionaries:
                    node.shard.compression.adopt(dictionary)
                late = await restore(node, clock, taken, blocks, outlived, self.restore_ms, changes, wait)
                if late:
                    self.late[node.node_id] = late
                done = f"restores {len(node.shard.store)} entries"
                restored = not outlived()
        if not restored:
            await wait_for(
                lambda: joining_with_newer_snapshot(self.snapshot_ms(node.node_id), members()),
                lambda: "",
                NEWER_SNAPSHOT_WAIT_SECONDS,
            )
        self._watches[node] = PeerTracker(node, clock, before), members
        if node.shard.namespaces.strictest_journal():
            node.shard.journal = Journal(node.node_id, node.shard.namespaces)
            begun = SavedJournal(SnapshotTime.of(clock), starts_over=not restored)
            self.journals.setdefault(node.node_id, []).append(begun)
        return done

    def _current(self, node_id: str) -> list[SavedJournal]:
        """The journals that still count."""
        journals = self.journals.get(node_id, [])
        first = max((place for place, journal in enumerate(journals) if journal.starts_over), default=0)
        return journals[first:]

    async def _blocks(
        self, node_id: str, outlived: Callable[[SnapshotTime], str]
    ) -> AsyncIterator[SnapshotBlock]:
        journals = self._current(node_id)
        for journal in journals:
            for kind, rows in journal.blocks:
                if kind == FENCES:
                    yield SnapshotBlock(kind, JOURNALED, unpack_rows(rows))
        snapshot = self.snapshots.get(node_id)
        if snapshot is None:
            return
        starts_over = bool(journals) and journals[0].starts_over
        is_superseded = bool(outlived(snapshot.taken))
        for _, kind, warmth, rows in snapshot.blocks:
            await asyncio.sleep(self.read_seconds if warmth >= OLDER else self.recent_seconds)
            block = SnapshotBlock(kind, warmth, unpack_rows(rows))
            if not should_skip(block, is_superseded=is_superseded, starts_over=starts_over):
                yield block

    async def _changes(self, node_id: str) -> AsyncIterator[JournalBlock]:
        for journal in self._current(node_id):
            for kind, rows in journal.blocks:
                yield journal.taken, SnapshotBlock(kind, JOURNALED, unpack_rows(rows))
