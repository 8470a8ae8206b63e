"""Decides when a node writes snapshots, and writes them while it serves."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Collection
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from pathlib import Path

from cacheservice.clock import Clock
from cacheservice.errors import FailedPrecondition, NotReady, ResourceExhausted
from cacheservice.membership import Member
from cacheservice.node.node import Node
from cacheservice.node.shard.journal import Journal
from cacheservice.persistence.capture import capture
from cacheservice.persistence.companions import CompanionWatch
from cacheservice.persistence.file import SnapshotWriter
from cacheservice.persistence.folder import SnapshotFolder, lock_folder
from cacheservice.persistence.inventory import UnusableFiles, warn_of_other_folders
from cacheservice.persistence.journal import JournalKeeper, JournalStats
from cacheservice.persistence.restorer import Restorer, RestoreStats
from cacheservice.persistence.restoring import SnapshotTime
from cacheservice.persistence.worker import in_thread, step_aside
from cacheservice.server.config import Settings
from cacheservice.store import Dictionary

_log = logging.getLogger(__name__)

LAST_SECONDS = 20.0
"""Time that a stopping node has for its last snapshot, beside what is left of drain_seconds."""
GIVE_UP_SECONDS = 1.0
"""Time that a snapshot has to end after it was cancelled for lack of time."""
UNSETTLED_PAUSE_SECONDS = 1.0
LOOK_SECONDS = 1.0
"""Time between two looks at who serves beside the node."""


@dataclass(frozen=True, slots=True)
class WrittenSnapshot:
    """A snapshot in a file."""

    path: Path
    entries: int
    size: int
    """Size of the file in bytes."""
    wall_ms: int
    """When it was begun, in milliseconds since 1970."""


@dataclass(slots=True)
class SnapshotStats:
    """What has become of this process's snapshots."""

    restored: RestoreStats
    written: int = 0
    failed: int = 0
    is_failing: bool = False
    """Whether the last attempt to write a snapshot has failed."""
    latest: WrittenSnapshot | None = None
    """The latest snapshot, which may be of an earlier process."""
    passed_over: int = 0
    """Number of files and folders in data_dir that the node did not write or cannot use, and leaves alone."""
    journal: JournalStats = field(default_factory=JournalStats)


class Snapshots:
    """The snapshots of one node. Without the setting data_dir there are none."""

    def __init__(self, settings: Settings, clock: Clock, workers: int = 0) -> None:
        """`workers` is the number of workers of the parent process, if this node is one of them.

        Raises UnusableFiles if the folder or a file in it cannot be used, or another process uses it.
        """
        self._clock = clock
        self._node_id = settings.node_id
        self._seconds = settings.snapshot_seconds
        self._data_dir = settings.data_dir
        self._workers = [f"{settings.node_id.rpartition('-w')[0]}-w{number}" for number in range(workers)]
        self._folder: SnapshotFolder | None = None
        self._lock: int | None = None
        self.restorer = self._open(settings)
        self.stats = SnapshotStats(self.restorer.stats)
        self._note_found()
        self._watch: CompanionWatch | None = None
        """Exists once the node has restored its files."""
        self._is_in_use = False
        """Whether the node takes part in the cluster, and knows what happens."""
        self._members: Callable[[], Collection[Member]] = tuple
        self._companions = self.restorer.before
        self._has_news = asyncio.Event()
        self._is_noted = asyncio.Event()
        """Set unless the companions have changed since the last attempt to write them."""
        self._is_noted.set()
        self._is_whole = False
        """Whether the node has held everything that it owns, so that a snapshot may replace earlier ones."""
        self._writing: asyncio.Task[WrittenSnapshot] | None = None
        self._is_needed = asyncio.Event()
        """Set if the next snapshot must not wait for its time."""
        self._most_bytes = int(settings.max_memory)
        self._journal: JournalKeeper | None = None
        """Exists once the node has restored its files, if any namespace has a journal."""
        self._has_journal = asyncio.Event()

    def _open(self, settings: Settings) -> Restorer:
        if settings.data_dir is None:
            return Restorer(None, self._clock, settings)
        path = settings.data_dir / settings.node_id
        try:
            self._lock = lock_folder(path)
            self._folder = SnapshotFolder(
                path,
                settings.cluster_id,
                settings.node_id,
                settings.snapshots_kept,
                settings.snapshot_share,
                skips_unusable=settings.skip_unusable_files,
            )
            return Restorer(self._folder, self._clock, settings)
        except OSError as error:
            self._unlock()
            if isinstance(error, UnusableFiles):
                raise
            raise UnusableFiles(
                f"the node does not start, because it cannot use {path}: {error}. It must be a folder that "
                f"user {os.geteuid()} can list and write; correct its rights or its volume, or data_dir"
            ) from None

    def _unlock(self) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def _note_found(self) -> None:
        found = self.restorer.snapshot
        self.stats.latest = None
        if found is not None:
            self.stats.latest = WrittenSnapshot(
                found.path, found.record.entries, found.size, found.record.wall_ms
            )

    async def restore(self, node: Node, members: Callable[[], Collection[Member]]) -> None:
        """Same as Restorer.restore. Then begins the journal, if any namespace has one.

        Without a schedule, the snapshot of the last stop is removed; what is unread comes from the open file.
        After a crash, it would bring back values from the time of that stop.
        """
        self._is_whole = await self.restorer.restore(node, members)
        self._note_found()
        if self._folder is not None and self._data_dir is not None:
            in_use = {
                self._node_id,
                *self._workers,
                *(each.node_id for each in members() if each.is_reachable),
            }
            others = await in_thread(warn_of_other_folders, self._data_dir, in_use)
            self.stats.passed_over = others + len(self._folder.inventory.passed_over)
        if self._folder is not None and not self._seconds:
            try:
                await in_thread(self._folder.clear)
            except OSError as error:
                _log.error("the snapshot cannot be removed, and will be out of date after a crash: %s", error)
        self.stats.journal.size = self.restorer.stats.journal_size
        self._watch, self._members = CompanionWatch(node, self._clock, self._companions), members
        self._is_in_use = True
        namespaces = node.shard.namespaces
        if self._folder is not None and namespaces.strictest_journal():
            node.shard.journal = Journal(self._node_id, namespaces)
            self._journal = JournalKeeper(
                node.shard.journal,
                self._folder,
                self._clock,
                self.stats.journal,
                self._most_bytes,
                self._is_needed,
                lambda: sum(part.bytes for part in node.shard.store.parts.values()),
            )
            await self._journal.begin(starts_over=not self._is_whole)
            self._has_journal.set()

    async def keep_journal(self) -> None:
        """Puts what is in the journal on the disk; never returns."""
        await self._has_journal.wait()
        if self._journal is not None:
            await self._journal.run()

    async def end_restoring(self, seconds: float) -> None:
        """Must be called before the node leaves the ring. Restores for `seconds` what is still unread, so
        that it is handed over and in the last snapshot."""
        if self.restorer.has_not_served:
            # So its snapshot lacks nothing.
            self._is_whole = False
        await self.restorer.end(seconds)

    async def close(self) -> None:
        """Must be called when the node has stopped."""
        await self.restorer.close(GIVE_UP_SECONDS)
        if self._journal is not None:
            await self._journal.close()
        self._unlock()

    def settled(self) -> None:
        """Must be called when the node has received everything that it owns, after each ring change."""
        if self._is_in_use:
            self._is_whole = True
            self._look()

    async def note_companions(self) -> None:
        """Keeps the files with the companions up to date; never returns."""
        has_failed = False
        while self._folder is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOK_SECONDS):
                    await self._has_news.wait()
            self._look()
            if self._has_news.is_set() or has_failed:
                self._has_news.clear()
                try:
                    await in_thread(self._folder.note_companions, self._companions)
                    has_failed = False
                except OSError as error:
                    if not has_failed:
                        _log.error("cannot note which nodes serve beside this one: %s", error)
                    has_failed = True
                if not self._has_news.is_set():
                    self._is_noted.set()
        await asyncio.Event().wait()

    async def run(self, node: Node) -> None:
        """Writes snapshots on schedule; never returns."""
        pause = self._seconds
        while self._folder is not None and self._seconds:
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await self._is_needed.wait()
            self._is_needed.clear()
            is_due = self._is_whole and node.is_settled and not self.restorer.is_reading
            pause = self._seconds if is_due else UNSETTLED_PAUSE_SECONDS
            if is_due:
                await self._try(node)
        await asyncio.Event().wait()

    async def write(self, node: Node) -> WrittenSnapshot:
        """Writes a snapshot that has all earlier writes: one that is being written already has to end first.

        Raises FailedPrecondition without data_dir, NotReady if the node has yet to receive entries, and
        ResourceExhausted if the file cannot be written.
        """
        if self._folder is None:
            raise FailedPrecondition("this node writes no snapshots, because it has no data_dir")
        earlier = self._writing
        if earlier is not None and not earlier.done():
            await asyncio.wait((earlier,))
        if not self._is_whole or self.restorer.is_reading:
            raise NotReady("this node has yet to receive entries; its earlier snapshot has more")
        if self._writing is None or self._writing is earlier:
            self._writing = asyncio.create_task(self._write(node, self._folder))
        try:
            return await asyncio.shield(self._writing)
        except OSError as error:
            raise ResourceExhausted(f"the snapshot could not be written: {error}") from error

    async def write_last(self, node: Node, until: float) -> None:
        """Writes a snapshot of a node that is about to stop, until that time of the loop or a bit longer."""
        self._look()
        self._is_in_use = False
        if self._folder is None or not self._is_whole:
            return
        until = max(until, asyncio.get_running_loop().time() + LAST_SECONDS)
        try:
            async with asyncio.timeout_at(until):
                # One that is being written lacks what was written since it was begun.
                await self._give_up()
                await self._try(node)
                await self._is_noted.wait()
        except TimeoutError:
            _log.error("there was not enough time for a last snapshot; the one before is kept")
            # If the volume hangs, this one never ends.
            with suppress(TimeoutError):
                async with asyncio.timeout(GIVE_UP_SECONDS):
                    await self._give_up()
        self._is_whole = False

    def _look(self) -> None:
        if self._watch is None or self._folder is None:
            return
        if self._is_in_use and self._watch.look(self._members()):
            self._is_needed.set()
        if self._watch.companions != self._companions:
            self._companions = self._watch.companions
            self._is_noted.clear()
            self._has_news.set()

    async def _give_up(self) -> None:
        """Ends the snapshot that is being written, if any."""
        if self._writing is not None:
            if not self._writing.cancelling():
                # Cancelled again, it would not wait for its thread, but close the file in this one.
                self._writing.cancel()
            await asyncio.wait((self._writing,))

    async def _try(self, node: Node) -> None:
        try:
            await self.write(node)
        except ResourceExhausted as error:
            _log.error("%s", error)

    async def _write(self, node: Node, folder: SnapshotFolder) -> WrittenSnapshot:
        began = self._clock.now_ms()
        taken = SnapshotTime.of(self._clock)
        self._look()
        outlived = self._watch.outlived() if self._watch else []
        begun: list[SnapshotWriter] = []
        dictionaries: dict[str, Dictionary] = {}
        try:
            try:
                # The thread goes on if a stopping node cancels this. What it has opened must be closed, too.
                await in_thread(lambda: begun.append(folder.begin(taken)))
                [writer] = begun
                if self._journal is not None:
                    await self._journal.begin_next(writer)
                async with aclosing(capture(node.shard, self._clock, dictionaries, step_aside)) as blocks:
                    async for block in blocks:
                        await in_thread(folder.add, writer, block)
                hours = node.shard.hourly_reads().hours()
                path, record = await in_thread(folder.complete, writer, taken, hours, dictionaries.values())
            except BaseException:
                for writer in begun:
                    folder.discard(writer)
                raise
        except OSError:
            self.stats.failed += 1
            self.stats.is_failing = True
            raise
        if self._watch is not None:
            self._watch.has_written(outlived)
            self._look()
        self.stats.written += 1
        self.stats.is_failing = False
        self.stats.latest = WrittenSnapshot(path, record.entries, writer.size, record.wall_ms)
        seconds = (self._clock.now_ms() - began) / 1_000
        _log.info(
            "wrote %d entries to %s, %d MiB in %.1f s", record.entries, path, writer.size >> 20, seconds
        )
        return self.stats.latest
