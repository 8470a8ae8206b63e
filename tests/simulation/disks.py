"""What simulated nodes leave for their next start: snapshots, journals, and votes."""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from math import inf
from operator import itemgetter
from random import Random

from cacheservice.clock import Clock
from cacheservice.membership import Member
from cacheservice.node.agreement.votes import VoteStorage
from cacheservice.node.batches.rows import pack_rows, unpack_rows
from cacheservice.node.cluster.configuration import FINAL, INCOMPLETE
from cacheservice.node.cluster.messages import Recovered, Vote
from cacheservice.node.namespaces import Guarantee, Namespaces
from cacheservice.node.node import Node
from cacheservice.node.replication.forked_writes import SavedWrites
from cacheservice.persistence.blocks import (
    ENTRIES,
    JOURNALED,
    OLDER,
    RANGE_TOMBSTONES,
    REPLACED,
    JournalBlock,
    SnapshotBlock,
    SnapshotTime,
    blocks_of,
)
from cacheservice.persistence.disk_clock import DiskClock, FileTime, Reading
from cacheservice.persistence.recovery import BackgroundRestore, FinalSnapshot, Recovery, Stage, restore
from cacheservice.persistence.snapshot import AFTER_HANDOFF_SECONDS, ClusterStop, capture, writes_of
from cacheservice.server.config import Settings
from cacheservice.store import Dictionary, version_of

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
    version: int
    reading: Reading
    writes: SavedWrites | None
    closed_wall_ms: int = 0
    """When an orderly stop has closed the write-intent log, if no process has run since."""


@dataclass(slots=True)
class SavedJournal:
    """A journal as it is in a file: kinds and blocks of bytes, in the order in which they were written."""

    taken: SnapshotTime
    reading: Reading
    duration_ms: int = 0
    blocks: list[tuple[str, bytes]] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Volume:
    snapshot: SavedSnapshot
    journals: list[SavedJournal]
    votes: VoteStorage
    is_final: bool


class Disks:
    """By node id. Does what persistence/ does in production."""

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
        self.hung: set[str] = set()
        """Nodes whose journal syncs do not return."""
        self.broken: dict[str, float] = {}
        """Nodes that cannot save their votes, with the seconds after which an attempt fails."""
        self.vote_seconds = 0.0
        """Additional time that every node takes to save a vote."""
        self.late: dict[str, BackgroundRestore] = {}
        """Of the last process of each node, if it serves before it has read everything."""
        self.snapshots: dict[str, SavedSnapshot] = {}
        self.journals: dict[str, list[SavedJournal]] = {}
        """Those that continue the snapshot."""
        self.votes: dict[str, VoteStorage] = {}
        self._clocks: dict[str, DiskClock] = {}
        self._started: dict[str, Reading] = {}
        """As `Manifest.clock`. Every start counts as a reboot."""
        self._stops: dict[str, ClusterStop] = {}
        self._final: set[str] = set()
        self._gaps: dict[str, object] = {}
        """By node: stands for the last time that its journal lacked changes, until a later snapshot."""
        self._rng = rng

    def lose(self, node_id: str) -> None:
        """As a volume that is gone."""
        for files in (self.snapshots, self.journals, self.votes, self._gaps, self._started):
            files.pop(node_id, None)

    def copy(self, node_id: str) -> Volume:
        """Returns a copy of the volume of a node that has stopped."""
        journals = deepcopy(self.journals.get(node_id, []))
        return Volume(self.snapshots[node_id], journals, self.votes[node_id], node_id in self._final)

    def put_back(self, node_id: str, volume: Volume) -> None:
        self.snapshots[node_id], self.journals[node_id] = volume.snapshot, deepcopy(volume.journals)
        self.votes[node_id] = volume.votes
        (self._final.add if volume.is_final else self._final.discard)(node_id)

    def outdate(self, node_id: str, is_current: Callable[[str, int], bool]) -> None:
        """As the write-intent log: leaves only the entries of whose key and version `is_current` holds."""

        def filtered(kind: str, rows: bytes) -> bytes:
            if kind not in (ENTRIES, REPLACED):
                return rows
            return pack_rows(row for row in unpack_rows(rows) if is_current(row[0], version_of(row[1])))

        if snapshot := self.snapshots.get(node_id):
            snapshot.blocks[:] = [(*each[:3], filtered(each[1], each[3])) for each in snapshot.blocks]
        for journal in self.journals.get(node_id, ()):
            journal.blocks[:] = [(kind, filtered(kind, rows)) for kind, rows in journal.blocks]

    def close(self, node: Node) -> None:
        """As the write-intent log of a node that stops in order, and has served until now."""
        node_id, shard, awaits_disk = node.node_id, node.shard, node.namespaces.awaits_disk
        if node_id in self.snapshots:
            self.outdate(
                node_id, lambda key, version: awaits_disk(key) or shard.stored_version(key) == version
            )
            self.snapshots[node_id] = replace(self.snapshots[node_id], closed_wall_ms=node.clock.wall_ms())

    def process_ended(self, node: Node) -> None:
        """As the write-intent log, for the `noeviction` entries, which are always restored."""
        shard, policy_of = node.shard, node.namespaces.of
        if node.namespaces.noeviction_digest() and shard.disk.is_open:
            self.outdate(
                node.node_id,
                lambda key, version: (
                    policy_of(key).placed_by is not Guarantee.NOEVICTION
                    or shard.stored_version(key) == version
                ),
            )

    def vote_storage(self, node_id: str, namespaces: Namespaces) -> VoteStorage | None:
        async def save(vote: Vote) -> bool:
            if node_id in self.broken:
                await asyncio.sleep(self.broken[node_id])
                return False
            if node_id in self.votes:
                self.votes[node_id] = replace(self.votes[node_id], vote=vote)
            if node_id not in self._stops or not self._stops[node_id].observe(vote.accepted):
                self._final.discard(node_id)
            await asyncio.sleep(self.vote_seconds + self._rng.uniform(0, SLOWEST_SYNC_SECONDS))
            return True

        if not (self.are_there or namespaces.strictest_journal()):
            return None
        # Process ids come from the same seed, and a disk with its process's id would count as none.
        disk = 1 << 61 | self._rng.randrange(1, 1 << 61)
        return self.votes.setdefault(node_id, VoteStorage(disk, save))

    def snapshot_ms(self, node_id: str) -> int:
        taken = self._base_time(node_id)
        return 0 if taken is None else taken.wall_ms

    def _base_time(self, node_id: str) -> SnapshotTime | None:
        if node_id in self.snapshots:
            return self.snapshots[node_id].taken
        return next((journal.taken for journal in self.journals.get(node_id, ())), None)

    async def keep(self, node: Node, clock: Clock) -> None:
        """Keeps the node's files up to date, if it has any."""
        covered = 0
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_journal(node, clock))
            while node.node_id in self.votes:
                handoff = node.ownership.configuration.full_handoff
                await asyncio.sleep(AFTER_HANDOFF_SECONDS / 2)
                if node.is_balanced and covered != handoff == node.ownership.configuration.full_handoff:
                    covered = handoff
                    await self.write(node, clock)

    async def write(self, node: Node, clock: Clock) -> None:
        stop = self._stops[node.node_id] = ClusterStop(node)
        taken, version = SnapshotTime.of(clock), node.shard.next_version()
        journals, reading = self.journals.get(node.node_id, []), self._clocks[node.node_id].at(taken)
        if node.shard.disk.journal is not None:
            journals.append(SavedJournal(taken, reading))
        begun, gap = len(journals), self._gaps.get(node.node_id)
        blocks = []
        dictionaries: dict[str, Dictionary] = {}
        async for block in capture(node.shard, node.scheduler, node.namespaces, clock, dictionaries):
            blocks.append((block.restore_order, block.kind, block.warmth, pack_rows(block.rows)))
            await asyncio.sleep(BLOCK_SECONDS)
        if node.node_id in self.full:
            return
        writes = writes_of(node) if stop.is_final else None
        self.snapshots[node.node_id] = SavedSnapshot(
            taken, sorted(blocks, key=itemgetter(0)), [*dictionaries.values()], version, reading, writes
        )
        del journals[: max(0, begun - 1)]
        if self._gaps.get(node.node_id) is gap:
            self._gaps.pop(node.node_id, None)
            if node.shard.disk.journal is not None:
                node.shard.disk.journal.failure = ""
        if stop.observe(node.ownership.configuration):
            self._final.add(node.node_id)

    async def _keep_journal(self, node: Node, clock: Clock) -> None:
        """Puts on the disk what the node notes; what it has noted since is lost when it crashes."""
        journal = node.shard.disk.journal
        while journal is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(FLUSH_SECONDS):
                    await journal.sync_requested.wait()
            notes = journal.take()
            blocks = [(block.kind, pack_rows(block.rows)) for block in blocks_of(notes)]
            await asyncio.sleep(self._rng.uniform(0, SLOWEST_SYNC_SECONDS))
            while node.node_id in self.hung:
                await asyncio.sleep(FLUSH_SECONDS)
            if node.node_id in self.full:
                journal.failure = "no space left on device"
                self._gaps[node.node_id] = object()
            elif notes.size or notes.needs_time:
                saved = self.journals[node.node_id][-1]
                saved.blocks.extend(blocks)
                saved.duration_ms = clock.now_ms() - saved.taken.now_ms
            notes.complete(journal.failure)
            if journal.failure and node.node_id not in self.full:
                await self.write(node, clock)

    async def restore(self, node: Node, clock: Clock, members: Callable[[], Collection[Member]]) -> str:
        """Restores the node's files, if it may, and begins its journal; returns what happened."""
        node_id, disk_clock = node.node_id, self._start_clock(node.node_id, clock)
        self.late.pop(node_id, None)
        self._stops.pop(node_id, None)
        if node_id not in self.votes:
            return "starts without a disk"
        recovery = Recovery(node, clock, members, is_final=node_id in self._final)
        await recovery.poll()
        resumes = False
        if snapshot := self.snapshots.get(node_id):
            resumes = node_id not in self._gaps and recovery.may_resume(
                snapshot.version, snapshot.taken.wall_ms, snapshot.closed_wall_ms
            )
        if disk_clock.file_times:
            taken = disk_clock.file_times[0]
            for dictionary in self.snapshots[node_id].dictionaries if node_id in self.snapshots else ():
                node.shard.compression.adopt(dictionary)
            blocks = self._blocks(node_id, is_superseded=recovery.stage is Stage.RUNNING and not resumes)
            timeout_ms = inf if resumes or recovery.must_merge else self.restore_ms
            if late := await restore(node, clock, taken, blocks, timeout_ms, self._changes(node_id)):
                self.late[node_id] = late
        restored, final = self.snapshot_ms(node_id), None
        if snapshot := self.snapshots.get(node_id):
            restored = FINAL if node_id in self._final else snapshot.version
            final = FinalSnapshot(disk_clock.file_times[0], snapshot.writes)
        restored = min(restored, INCOMPLETE) if node_id in self._gaps else restored
        recovered = Recovered(
            restored, uncertain_ms=disk_clock.uncertain_ms, has_noeviction_entries=restored == FINAL
        )
        await recovery.finish(recovered, WAIT_SECONDS * 1_000, resumes=resumes, final=final)
        self._final.discard(node_id)
        if snapshot is not None:
            self.snapshots[node_id] = replace(snapshot, closed_wall_ms=0)
        now = SnapshotTime.of(clock)
        self._started[node_id] = disk_clock.at(now)
        if node.shard.namespaces.strictest_journal():
            node.shard.disk.begin_journal()
            self.journals.setdefault(node_id, []).append(SavedJournal(now, disk_clock.at(now)))
        node.invalidations.open_disk()
        return f"restores {len(node.shard.store)} entries ({recovery.stage.name})"

    def _start_clock(self, node_id: str, clock: Clock) -> DiskClock:
        files = [
            FileTime(each.taken, each.reading, each.duration_ms) for each in self.journals.get(node_id, ())
        ]
        if snapshot := self.snapshots.get(node_id):
            files.insert(0, FileTime(snapshot.taken, snapshot.reading))
        self._clocks[node_id] = DiskClock(clock, lambda: ("", 0), files, self._started.get(node_id))
        return self._clocks[node_id]

    async def _blocks(self, node_id: str, *, is_superseded: bool) -> AsyncIterator[SnapshotBlock]:
        for journal in self.journals.get(node_id, ()):
            for kind, rows in journal.blocks:
                if kind == RANGE_TOMBSTONES:
                    yield SnapshotBlock(kind, JOURNALED, unpack_rows(rows))
        snapshot = self.snapshots.get(node_id)
        if snapshot is None:
            return
        for _, kind, warmth, rows in snapshot.blocks:
            if not (is_superseded and warmth > JOURNALED):
                await asyncio.sleep(self.read_seconds if warmth >= OLDER else self.recent_seconds)
                yield SnapshotBlock(kind, warmth, unpack_rows(rows))

    async def _changes(self, node_id: str) -> AsyncIterator[JournalBlock]:
        times = self._clocks[node_id].file_times[node_id in self.snapshots :]
        for taken, journal in zip(times, self.journals.get(node_id, ()), strict=True):
            for kind, rows in journal.blocks:
                yield taken, SnapshotBlock(kind, JOURNALED, unpack_rows(rows))
