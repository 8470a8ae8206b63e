"""Schedules and writes snapshots while the node serves. `Snapshots` is the entry point of this package.

A snapshot also begins 30 seconds after the last handoff. Without a journal, a crash of all nodes before it
loses the entries that have moved. The periodic one is skipped if no entry has changed since the last that
this process wrote. Reads are no change, so after a crash the order of eviction is as old as that snapshot.
"""

import asyncio
import logging
import os
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import compress
from operator import not_
from pathlib import Path
from typing import TypeVar

from cacheservice.clock import LOGICAL_BITS, Clock, uptime
from cacheservice.errors import FailedPrecondition, NotReady, ResourceExhausted
from cacheservice.membership import Member
from cacheservice.node.agreement.votes import VoteStorage
from cacheservice.node.batches.rows import SnapshotRow
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.messages import Vote
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.node import Node
from cacheservice.node.replication.forked_writes import SavedWrites
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tombstones.stored_form import to_stored
from cacheservice.node.tombstones.tombstones import TOMBSTONE_MS
from cacheservice.persistence.assembly import part_rows
from cacheservice.persistence.blocks import (
    JOURNALED,
    LEVELS,
    OLDER,
    PARTS,
    RANGE_TOMBSTONES,
    TOMBSTONES,
    BlockBuilder,
    HeldRow,
    SnapshotBlock,
    SnapshotTime,
    collect_dictionaries,
    held_rows,
    range_tombstone_row,
    split_by_age,
    tombstone_row,
)
from cacheservice.persistence.config import PersistenceConfig
from cacheservice.persistence.disk_clock import Uptime
from cacheservice.persistence.files import DataFolder
from cacheservice.persistence.folder_lock import lock_folder
from cacheservice.persistence.format import SnapshotWriter
from cacheservice.persistence.inventory import warn_of_other_folders
from cacheservice.persistence.journal import JournalFlusher, JournalStats
from cacheservice.persistence.manifest import modes_of
from cacheservice.persistence.names import UnusableFiles
from cacheservice.persistence.restorer import Restorer, RestoreStats
from cacheservice.persistence.threads import in_thread
from cacheservice.store import Dictionary, Store
from cacheservice.util.scheduler import Scheduler

_log = logging.getLogger(__name__)

_Item = TypeVar("_Item")

FINAL_SNAPSHOT_SECONDS = 20.0
"""Minimum time that a stopping node gets for its final snapshot, even if drain_seconds has run out."""
CANCEL_SECONDS = 1.0
"""Time to wait for a cancelled snapshot or restore to end."""
UNSETTLED_PAUSE_SECONDS = 1.0
FAILING_PAUSE_SECONDS = 30.0
"""Longest pause between snapshots while the journal fails, because only a snapshot ends that."""
AFTER_HANDOFF_SECONDS = 30.0
"""Time from a handoff to an extra snapshot, because the last one lacks the entries that were taken over."""

RECENT_MS = TOMBSTONE_MS
"""Entries younger than this are restored before serving, because a replica's snapshot may lack them."""
DELETIONS_PER_BLOCK = 1_000
"""Number of tombstones or range tombstones in a block."""
DELETIONS_PER_STEP = 125


@dataclass(frozen=True, slots=True)
class SnapshotInfo:
    """Path, size and time of a completed snapshot."""

    path: Path
    entries: int
    size: int
    """Size of the file in bytes."""
    wall_ms: int
    """Start time of the snapshot, in milliseconds since 1970."""


@dataclass(slots=True)
class SnapshotStats:
    """Counters and status of a node's snapshots, journal and restore, for metrics."""

    restored: RestoreStats
    written: int = 0
    failed: int = 0
    failure: str = ""
    """Why the last attempt to write a snapshot has failed; empty if it has not."""
    kept: list[Path] = field(default_factory=list)
    """The `Inventory.kept_snapshots`, as of the start or the last time that a snapshot was due."""
    latest: SnapshotInfo | None = None
    """The latest snapshot, which may be of an earlier process."""
    unchanged_at_ms: int = 0
    """When that snapshot was last found to be up to date, in milliseconds since 1970; 0 if it never was."""
    passed_over: int = 0
    """Number of files and folders in data_dir that the node did not write or cannot use, and leaves alone."""
    journal: JournalStats = field(default_factory=JournalStats)

    @property
    def is_failing(self) -> bool:
        return bool(self.failure)


class ClusterStop:
    """Tells whether a snapshot that begins now stays final, that is, follows the last write of its side."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._stopping = node.ownership.configuration
        self.is_final = True
        self.observe(node.agreement.vote.accepted)

    def observe(self, configuration: Configuration) -> bool:
        """Updates and returns `is_final`. Stopping nodes may still vote, but a new member may take writes."""
        agreement = self._node.agreement
        self.is_final &= (
            agreement.has_retired
            or agreement.status().continues(self._node.node_id)  # It has not served since its last one.
            or (self._node.peers.are_all_stopping() and self._stopping.keeps_members_of(configuration))
        )
        return self.is_final


def writes_of(node: Node) -> SavedWrites:
    """Returns the node's lists of written keys, for a final snapshot."""
    return node.reconciliation.saved()._replace(noeviction=node.replicator.survivors.saved())


class Snapshots:
    """A node's persistence: restores at startup, and writes snapshots and journals. Idle without data_dir."""

    def __init__(
        self, config: PersistenceConfig, clock: Clock, workers: int = 0, uptime: Uptime = uptime
    ) -> None:
        """Locks and opens the node's folder. For a worker, `workers` is its parent's number of workers.

        Raises UnusableFiles if the folder or a file in it cannot be used, or another process uses it.
        """
        self._clock = clock
        self._node_id = config.node_id
        self._seconds = config.snapshot_seconds
        self._data_dir = config.data_dir
        self._workers = [f"{config.node_id.rpartition('-w')[0]}-w{number}" for number in range(workers)]
        self._folder: DataFolder | None = None
        self._lock: int | None = None
        self.restorer = self._open(config, uptime)
        self.stats = SnapshotStats(self.restorer.stats)
        self._update_latest()
        self._is_member = False
        """True from the end of the initial restore until the final snapshot."""
        self._voting = ThreadPoolExecutor(1, "votes")
        self._is_vote_saved = True
        self._stop: ClusterStop | None = None
        self._handoff = 0
        """The last `Configuration.full_handoff` that this node has seen completed."""
        self._after_handoff: asyncio.TimerHandle | None = None
        self._is_complete = False
        """Whether the node has held all entries that it owns, so that a snapshot may replace earlier ones."""
        self._writing: asyncio.Task[SnapshotInfo] | None = None
        self._saved_state: tuple[int, ...] | None = None
        """`_state_of` the node when its last snapshot began; None if the next one is needed in any case.

        That is so after a restore, whose files may hold more or less than it has stored.
        """
        self._snapshot_requested = asyncio.Event()
        """Set to write a snapshot ahead of schedule."""
        self._max_journal_bytes = config.max_memory
        self._journal: JournalFlusher | None = None
        """Writes the journal; None until the files are restored, or if no namespace has a journal."""
        self._has_journal = asyncio.Event()

    def _open(self, config: PersistenceConfig, uptime: Uptime) -> Restorer:
        if config.data_dir is None:
            return Restorer(None, self._clock, config, uptime)
        path = config.data_dir / config.node_id
        try:
            self._lock = lock_folder(path)
            self._folder = DataFolder(
                path,
                config.cluster_id,
                config.node_id,
                config.snapshots_kept,
                config.snapshot_share,
                memory_layout=config.memory_layout,
                skips_unusable=config.skip_unusable_files,
            )
            return Restorer(self._folder, self._clock, config, uptime)
        except OSError as error:
            self._unlock()
            if isinstance(error, UnusableFiles):
                raise
            raise UnusableFiles(
                f"cannot start, because it cannot use {path}: {error}. It must be a folder that "
                f"user {os.geteuid()} can list and write; correct its permissions or its volume, or data_dir"
            ) from None

    def _unlock(self) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def _update_latest(self) -> None:
        found = self.restorer.snapshot
        self.stats.latest = None
        if found is not None:
            self.stats.latest = SnapshotInfo(
                found.path, found.footer.entries, found.size, found.footer.wall_ms
            )

    async def restore(self, node: Node, members: Callable[[], Collection[Member]]) -> None:
        """Restores the node's files, then starts the journal if any namespace has one. Raises UnusableFiles.

        With snapshot_seconds = 0 it also deletes the snapshot, which would be stale after a crash. A
        background restore continues from the open file.
        """
        namespaces = node.namespaces
        is_restored = await self.restorer.restore(node, members)
        self._update_latest()
        if self._folder is not None and self._data_dir is not None:
            in_use = {
                self._node_id,
                *self._workers,
                *(each.node_id for each in members() if each.is_reachable),
            }
            others = await in_thread(warn_of_other_folders, self._data_dir, in_use)
            self.stats.passed_over = others + len(self._folder.inventory.passed_over)
            self.stats.journal.size = await in_thread(self._folder.journal_size)
        if self._folder is not None:
            await self._adopt_modes(node, self._folder)
        self._is_complete = is_restored
        if node.agreement.recovered.resumed_process:
            self._handoff = node.agreement.vote.accepted.full_handoff
        if self._folder is not None and not self._seconds:
            try:
                await in_thread(self._folder.clear)
            except OSError as error:
                _log.error("the snapshot cannot be removed, and will be out of date after a crash: %s", error)
        await self._find_kept()
        self._is_member = True
        intent_log = self.restorer.intent_log
        if self._folder is not None and intent_log is not None and namespaces.strictest_journal():
            self._journal = JournalFlusher(
                node.shard.disk.begin_journal(),
                self._folder,
                intent_log,
                self._clock,
                self.stats.journal,
                self._max_journal_bytes,
                self._snapshot_requested,
                lambda: sum(part.bytes for part in node.shard.store.parts.values()),
                node.config.replication_timeout_ms // 2,  # A write may wait for two commits.
            )
        self.restorer.journal_outdated(node.shard)
        node.invalidations.open_disk()
        if self._journal is not None:
            await self._journal.begin()
            self._has_journal.set()

    async def _find_kept(self) -> None:
        if self._folder is not None and self._folder.inventory.passed_over:
            self.stats.kept = await in_thread(self._folder.inventory.kept_snapshots)

    async def _adopt_modes(self, node: Node, folder: DataFolder) -> None:
        """Records `journal` and `consistency`. If they have changed, replaces the files by a snapshot first.

        These settings decide where changes are recorded and how entries age, so a restore must not mix
        files from before and after a change.
        """
        modes, have_changed = modes_of(node.namespaces), self.restorer.has_other_modes
        try:
            if have_changed:
                await self._write(node, folder)
            await in_thread(folder.set_durable, node.namespaces, SnapshotTime.of(self._clock))
            if modes != folder.manifest.content.modes:
                await in_thread(folder.manifest.update, modes=modes)
        except OSError as error:
            if have_changed:
                raise UnusableFiles(
                    "cannot start, because journal or consistency has changed, and it cannot write a "
                    f"snapshot: {error}. Correct the cause, or go back to the earlier settings"
                ) from None

    def usable_bytes(self) -> int:
        """Returns how much of its volume the node can fill. Needs a data_dir, blocks, and raises OSError."""
        assert self._folder is not None
        return self._folder.usable_bytes(len(self._workers) or 1)

    async def run_journal(self) -> None:
        """Flushes the journal to disk once it has been started. Never returns."""
        await self._has_journal.wait()
        if self._journal is not None:
            await self._journal.run()

    async def end_restoring(self, seconds: float) -> None:
        """Gives a background restore up to `seconds` to finish. Call it before the node leaves the ring, so
        that the handoff and the final snapshot include the remaining entries."""
        if self.restorer.has_not_served:
            # The node took no writes, so its existing snapshot is still complete.
            self._is_complete = False
        await self.restorer.end(seconds)

    async def close(self) -> None:
        """Flushes the journal, closes all files, and unlocks the folder. Call it after the node has
        stopped."""
        await self.restorer.close(CANCEL_SECONDS)
        if self._journal is not None:
            await self._journal.close()
        if self._after_handoff is not None:
            self._after_handoff.cancel()
        if self.restorer.intent_log is not None and self._folder is not None and self._lock is not None:
            await self.restorer.intent_log.close(
                partial(self._folder.save_time, SnapshotTime.of(self._clock))
            )
        idle, _ = await asyncio.wait(
            (asyncio.wrap_future(self._voting.submit(bool)),), timeout=CANCEL_SECONDS
        )
        self._unlock()
        self._voting.shutdown(wait=bool(idle))
        self._voting = ThreadPoolExecutor(1, "votes")  # It starts a thread only if a vote comes late.

    def balanced(self, handoff: int = 0) -> None:
        """Records that the node has received all entries that it owns, in that full handoff."""
        self._is_complete |= self._is_member
        if handoff != self._handoff:
            self.term_began(handoff)
            self._handoff, loop = handoff, asyncio.get_running_loop()
            self._after_handoff = loop.call_later(AFTER_HANDOFF_SECONDS, self._snapshot_requested.set)

    def term_began(self, handoff: int) -> None:
        """Leaves out the extra snapshot of an earlier handoff, because a new one is followed by its own."""
        if handoff != self._handoff and self._after_handoff is not None:
            self._after_handoff.cancel()

    def vote_storage(
        self, encode: Callable[[Vote], bytes], decode: Callable[[bytes], Vote]
    ) -> VoteStorage | None:
        """Returns the storage for the node's votes on the cluster's configuration; None without data_dir."""
        if self._folder is None:
            return None
        manifest = self._folder.manifest

        def write() -> bool:
            if self._lock is None:
                return False
            try:
                manifest.sync()
                self._is_vote_saved = True
            except OSError as error:
                if self._is_vote_saved:
                    _log.error("cannot save this node's vote, which journaled namespaces need: %s", error)
                self._is_vote_saved = False
            return self._is_vote_saved

        def save(vote: Vote) -> asyncio.Future[bool]:
            stays_final = self._stop is not None and self._stop.observe(vote.accepted)
            manifest.stage(vote=encode(vote), **({} if stays_final else {"is_final": False}))
            return asyncio.shield(asyncio.wrap_future(self._voting.submit(write)))

        return VoteStorage(manifest.content.disk, save, decode(manifest.content.vote))

    async def run(self, node: Node) -> None:
        """Writes snapshots on schedule, unless nothing has changed; never returns."""
        pause = self._seconds
        while self._folder is not None and self._seconds:
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await self._snapshot_requested.wait()
            if self._snapshot_requested.is_set():
                self._saved_state = None
            self._snapshot_requested.clear()
            # A handoff waits for a failing journal, which may in turn need a snapshot to free space.
            is_urgent = self._is_member and self.stats.journal.is_failing
            self._is_complete |= is_urgent
            is_due = self._is_complete and (node.is_balanced or is_urgent) and not self.restorer.is_reading
            pause = self._seconds if is_due else UNSETTLED_PAUSE_SECONDS
            if is_due and (is_urgent or not await self._keep_latest(node, self._folder)):
                await self._write_or_log(node)
                if self.stats.journal.is_failing:
                    pause = min(pause, FAILING_PAUSE_SECONDS)
            await self._find_kept()
        await asyncio.Event().wait()

    async def _keep_latest(self, node: Node, folder: DataFolder) -> bool:
        """Returns whether the latest snapshot is still up to date, and records the time if so."""
        latest, intent_log, now = self.stats.latest, self.restorer.intent_log, SnapshotTime.of(self._clock)
        if (
            latest is None
            or self._saved_state != _state_of(node)
            or (intent_log and intent_log.needs_snapshot)
        ):
            return False
        try:
            await in_thread(latest.path.stat)
            # After a reboot, only recorded time has certainly passed for the entries.
            await in_thread(folder.save_time, now)
        except OSError:
            return not self._is_member  # Meanwhile, the node may have begun its final snapshot.
        self.stats.unchanged_at_ms = now.wall_ms
        return True

    async def write(self, node: Node) -> SnapshotInfo:
        """Writes a snapshot that includes all earlier writes, after waiting for any snapshot in progress.

        Raises FailedPrecondition without data_dir, NotReady if the node has yet to receive entries, and
        ResourceExhausted if the file cannot be written.
        """
        if self._folder is None:
            raise FailedPrecondition("this node writes no snapshots, because it has no data_dir")
        earlier = self._writing
        if earlier is not None and not earlier.done():
            await asyncio.wait((earlier,))
        if not self._is_complete or self.restorer.is_reading:
            raise NotReady("this node is still receiving its entries, and keeps its earlier snapshot")
        if self._writing is None or self._writing is earlier:
            self._writing = asyncio.create_task(self._write(node, self._folder))
        try:
            written = await asyncio.shield(self._writing)
        except OSError as error:
            raise ResourceExhausted(f"the snapshot could not be written: {error}") from error
        await self._find_kept()
        return written

    @property
    def expects_final(self) -> bool:
        """Whether `write_final` is likely to save all entries that the node owns."""
        is_failing = self.stats.is_failing or self.stats.journal.is_failing
        return self._folder is not None and self._is_complete and not is_failing

    async def write_final(self, node: Node, until: float) -> None:
        """Writes the final snapshot of a stopping node, and logs any failure.

        The deadline is the event loop time `until`, but at least FINAL_SNAPSHOT_SECONDS from now.
        """
        self._is_member = False
        if self._folder is None or not self._is_complete:
            return
        until = max(until, asyncio.get_running_loop().time() + FINAL_SNAPSHOT_SECONDS)
        node.end_writes()
        try:
            async with asyncio.timeout_at(until):
                # A snapshot in progress lacks the latest writes.
                await self._cancel_write()
                written, manifest = self.stats.written, self._folder.manifest
                stop = self._stop = ClusterStop(node)
                await self._write_or_log(node)
                if self.stats.written > written and stop.observe(node.ownership.configuration):
                    manifest.stage(is_final=True, is_outbox_empty=node.observer.is_empty)
                    with suppress(OSError):
                        await asyncio.wrap_future(self._voting.submit(manifest.sync))
        except TimeoutError:
            _log.error(
                "there was no time for a final snapshot; the previous one is kept. Raise drain_seconds"
            )
            # If the volume hangs, the cancellation never completes.
            with suppress(TimeoutError):
                async with asyncio.timeout(CANCEL_SECONDS):
                    await self._cancel_write()
        self._is_complete = False

    async def _cancel_write(self) -> None:
        """Cancels the snapshot in progress, if any, and waits for it to end."""
        if self._writing is not None:
            if not self._writing.cancelling():
                # A second cancellation would close the file while the worker thread still uses it.
                self._writing.cancel()
            await asyncio.wait((self._writing,))

    async def _write_or_log(self, node: Node) -> None:
        try:
            await self.write(node)
        except ResourceExhausted as error:
            _log.error("%s", error)

    async def _write(self, node: Node, folder: DataFolder) -> SnapshotInfo:
        if intent_log := self.restorer.intent_log:
            await intent_log.retry_file()
            await intent_log.prepare_snapshot()
        if self._journal is not None and self.stats.journal.is_failing:
            await asyncio.shield(self._journal.flush())  # Records that it drops now are in this snapshot.
        began = self._clock.now_ms()
        taken = SnapshotTime.of(self._clock)
        state, self._saved_state = _state_of(node), None
        begun: list[SnapshotWriter] = []
        dictionaries: dict[str, Dictionary] = {}
        if intent_log:
            intent_log.begin_snapshot()
        try:
            try:
                # The thread finishes even if this task is cancelled, and its file must then be discarded.
                await in_thread(lambda: begun.append(folder.begin(taken)))
                [writer] = begun
                if self._journal is not None:
                    await self._journal.begin_next(writer)
                if node.agreement.recovered.has_journal_gap and node.namespaces.strictest_journal():
                    await in_thread(folder.mark_gap, taken)  # This snapshot does not close the gap.
                version = node.shard.next_version()  # Above all in the journals that this snapshot replaces.
                async with aclosing(
                    capture(node.shard, node.scheduler, node.namespaces, self._clock, dictionaries)
                ) as blocks:
                    async for block in blocks:
                        await in_thread(folder.add, writer, block)
                hours = node.shard.hourly_reads().hours()
                writes = writes_of(node) if self._stop and self._stop.is_final else None
                # No earlier, so that a node which fails to start with new settings can go back.
                await in_thread(folder.set_durable, node.namespaces, taken)
                path, footer = await in_thread(
                    folder.complete,
                    writer,
                    taken,
                    hours,
                    dictionaries.values(),
                    version,
                    writes,
                    node.namespaces.noeviction_digest(),
                )
            except BaseException:
                for writer in begun:
                    folder.discard(writer)
                raise
        except OSError as error:
            self.stats.failed += 1
            self.stats.failure = error.strerror or repr(error)
            raise
        if intent_log := self.restorer.intent_log:
            intent_log.snapshot_written(path)
        if self._journal is not None:
            self._journal.snapshot_written()
            # Until then, a restore would leave out the journaled keys that were written last.
            await asyncio.shield(self._journal.flush())
        self._saved_state, self.stats.unchanged_at_ms = state, 0
        self.stats.written += 1
        self.stats.failure = ""
        self.stats.latest = SnapshotInfo(path, footer.entries, writer.size, footer.wall_ms)
        seconds = (self._clock.now_ms() - began) / 1_000
        _log.info(
            "wrote %d entries to %s, %d MiB in %.1f s", footer.entries, path, writer.size >> 20, seconds
        )
        return self.stats.latest


def _state_of(node: Node) -> tuple[int, ...]:
    """Returns a value that differs once an entry was stored or has gone, or a journal's gap can be closed."""
    store = node.shard.store
    sets = sum(part.stats.sets for part in store.parts.values())
    return sets, len(store), node.agreement.recovered.has_journal_gap


async def capture(
    shard: Shard,
    scheduler: Scheduler,
    namespaces: Namespaces,
    clock: Clock,
    dictionaries: dict[str, Dictionary] | None = None,
) -> AsyncGenerator[SnapshotBlock]:
    """Yields a shard's entries, tombstones and range tombstones as snapshot blocks, in steps of about 0.1 ms.

    The node keeps serving. Every entry that exists throughout is in exactly one block. Deletions come last,
    so an entry that is deleted meanwhile has its tombstone in the snapshot. At most one block per hotness
    level and the keys of one segment are buffered.

    Fills `dictionaries` with each namespace's highest-ranked compression dictionary in use.
    """
    levels = [BlockBuilder(warmth) for warmth in range(OLDER + LEVELS)]
    since = (clock.wall_ms() - RECENT_MS) << LOGICAL_BITS
    has_journal = bool(namespaces.strictest_journal())
    pause = partial(scheduler.pause, "snapshot")
    # The journal that continues this snapshot may complete these.
    for key, staged in shard.staging.everything():
        for row in part_rows(key, staged) if namespaces.of(key).journal else ():
            yield SnapshotBlock(PARTS, JOURNALED, [row])
            await pause()
    await pause()
    for store, level, keys in _keys_by_level(shard):
        alive = held_rows(store, shard.compression, keys, clock.now_ms())
        if dictionaries is not None and shard.compression.is_on:
            collect_dictionaries(alive, dictionaries)
        journaled: list[HeldRow] = []
        if not store.evicts:
            journaled, alive = alive, []
        elif has_journal:
            is_journaled = [bool(namespaces.of(key).journal) for key, _ in alive]
            journaled = list(compress(alive, is_journaled))
            alive = list(compress(alive, map(not_, is_journaled)))
        recent, older = split_by_age(alive, since)
        for warmth, found in (
            (JOURNALED, journaled),
            (JOURNALED + 1 + level, recent),
            (OLDER + level, older),
        ):
            for block in levels[warmth].add(found):
                if block is not None:
                    yield block
                await pause()
        await pause()
    for builder in levels:
        if (last := builder.take()).rows:
            yield last
    await pause()
    async for block in _deletions(
        scheduler, TOMBSTONES, shard.tombstones.keys(), partial(_tombstone_rows, shard)
    ):
        yield block
    range_tombstones = list(shard.range_tombstones)
    async for block in _deletions(
        scheduler,
        RANGE_TOMBSTONES,
        range_tombstones,
        lambda some: map(range_tombstone_row, map(to_stored, some)),
    ):
        yield block


async def _deletions(
    scheduler: Scheduler,
    kind: str,
    items: list[_Item],
    rows_of: Callable[[list[_Item]], Iterable[SnapshotRow]],
) -> AsyncIterator[SnapshotBlock]:
    for first in range(0, len(items), DELETIONS_PER_BLOCK):
        rows: list[SnapshotRow] = []
        for start in range(first, min(len(items), first + DELETIONS_PER_BLOCK), DELETIONS_PER_STEP):
            await scheduler.pause("snapshot")
            rows += rows_of(items[start : start + DELETIONS_PER_STEP])
        yield SnapshotBlock(kind, 0, rows)


def _tombstone_rows(shard: Shard, keys: list[str]) -> list[SnapshotRow]:
    return [tombstone_row(key, version) for key in keys if (version := shard.tombstones.version(key))]


def _keys_by_level(shard: Shard) -> Iterator[tuple[Store, int, list[str]]]:
    """Yields the keys of each segment in LEVELS parts, the hottest first, each with its store and level."""
    for store in shard.store.parts.values():
        for level, keys in store.ranked_key_parts(LEVELS):
            if keys:
                yield store, level, keys
