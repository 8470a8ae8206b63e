"""Writes snapshots of a node while it serves, and restores the latest one when all nodes were gone."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncGenerator, Callable, Collection, Iterator
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TypeVar

from cacheservice.clock import Clock
from cacheservice.config import Settings
from cacheservice.errors import FailedPrecondition, NotReady, ResourceExhausted
from cacheservice.membership import Member
from cacheservice.node.node import Node
from cacheservice.node.rebalancing.prefetch import prefetched
from cacheservice.node.shard.journal import Journal
from cacheservice.node.snapshots.capture import capture
from cacheservice.node.snapshots.late import LateRestore
from cacheservice.node.snapshots.restoring import (
    Companions,
    SnapshotTime,
    ahead_of,
    companions_of,
    let_ahead,
    outlived_by,
    restore,
)
from cacheservice.server.snapshots.file import SnapshotWriter, UnusableSnapshot
from cacheservice.server.snapshots.folder import SnapshotFolder
from cacheservice.server.snapshots.found import FoundFiles
from cacheservice.server.snapshots.journal import JournalKeeper, JournalStats
from cacheservice.server.snapshots.worker import in_thread

_Item = TypeVar("_Item")

_log = logging.getLogger(__name__)

LAST_SECONDS = 20.0
"""Time that a stopping node has for its last snapshot, beside what is left of drain_seconds."""
GIVE_UP_SECONDS = 1.0
"""Time that a snapshot has to end after it was cancelled for lack of time."""
UNSETTLED_PAUSE_SECONDS = 1.0
READ_AHEAD = 4
"""Number of blocks that a thread reads at a time. With one, the event loop waits a quarter of its time."""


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

    written: int = 0
    failed: int = 0
    restored: int = 0
    """Number of entries that came from a snapshot."""
    latest: WrittenSnapshot | None = None
    journal: JournalStats = field(default_factory=JournalStats)


class Snapshots:
    """The snapshots of one node. Without the setting data_dir there are none."""

    def __init__(self, settings: Settings, clock: Clock) -> None:
        """Raises OSError if the folder cannot be used, or another process uses it."""
        self.stats = SnapshotStats()
        self._clock = clock
        self._node_id = settings.node_id
        self._seconds = settings.snapshot_seconds
        self._restore_ms = settings.restore_timeout_seconds * 1_000
        self._folder: SnapshotFolder | None = None
        if settings.data_dir is not None:
            self._folder = SnapshotFolder(
                settings.data_dir / settings.node_id,
                settings.cluster_id,
                settings.node_id,
                settings.snapshots_kept,
                settings.snapshot_share,
            )
        self._lock = self._folder.lock() if self._folder else None
        self._found = FoundFiles(self._folder) if self._folder else None
        since = None if self._found is None else self._found.whole_since
        self.found_ms = 0 if since is None else since.wall_ms
        """When the snapshot was begun that this process found, in milliseconds since 1970; 0 for none."""
        self._before = self._folder.companions() if self._folder else {}
        """The companions of the last process."""
        self._companions = Companions()
        self._has_news = asyncio.Event()
        self._is_in_use = False
        """Whether the node takes part in the cluster, and knows what happens."""
        self._is_whole = False
        """Whether the node has held everything that it owns, so that a snapshot may replace earlier ones."""
        self._late: LateRestore | None = None
        self._reading: asyncio.Task[None] | None = None
        """Runs `_late`, and closes the files."""
        self._writing: asyncio.Task[WrittenSnapshot] | None = None
        self._is_needed = asyncio.Event()
        """Set if the next snapshot must not wait for its time."""
        self._most_bytes = int(settings.max_memory)
        self._journal: JournalKeeper | None = None
        """Exists once the node has restored its files, if any namespace has a journal."""
        self._has_journal = asyncio.Event()

    @property
    def serves_early(self) -> bool:
        """Whether this process has begun to serve before it had read all of its snapshot."""
        return self._late is not None and self._late.has_begun

    @property
    def _is_reading(self) -> bool:
        return self._late is not None and not self._late.is_over

    async def restore(self, node: Node, members: Callable[[], Collection[Member]]) -> None:
        """Restores the latest usable files, unless a member knows better; see `outlived_by`. Then begins the
        journal, if any namespace has one.

        Must be called before the node enters the ring. What there is no time for is restored after that.
        """
        if self._folder is not None:
            node.invalidations.expect_returns()
        while self._found is not None:
            found, self._found = self._found, None
            try:
                async with AsyncExitStack() as files:
                    files.callback(found.close)
                    await self._restore(node, found, members, files)
            except (UnusableSnapshot, OSError) as error:
                self._found = await in_thread(found.without_snapshot, error)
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
        if self._late is None or self._reading is None:
            return
        if self._late.has_begun:
            await asyncio.wait((self._reading,), timeout=seconds)
        else:
            # It has not served, so its snapshot lacks nothing.
            self._is_whole = False
        self.stop_restoring()

    def stop_restoring(self) -> None:
        """Leaves out what is still unread, because the node has no more time."""
        if self._late is not None:
            self._late.stop("the node stops")

    async def close(self) -> None:
        """Must be called when the node has stopped."""
        if self._found is not None:
            self._found.close()
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.wait((self._reading,), timeout=GIVE_UP_SECONDS)
        if self._journal is not None:
            await self._journal.close()
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def settled(self, members: Collection[Member]) -> None:
        """Must be called when the node has received everything that it owns, after each ring change."""
        if not self._is_in_use:
            return
        self._is_whole = True
        companions = companions_of(self._node_id, members)
        if companions != self._companions:
            self._companions = companions
            self._has_news.set()

    async def note_companions(self) -> None:
        """Keeps the file with the companions up to date; never returns."""
        while True:
            await self._has_news.wait()
            self._has_news.clear()
            if self._folder is not None:
                try:
                    await in_thread(self._folder.note_companions, self._companions)
                except OSError as error:
                    _log.error("cannot note which nodes serve beside this one: %s", error)

    async def run(self, node: Node) -> None:
        """Writes snapshots on schedule; never returns.

        Without a schedule, the snapshot of the last stop is removed once the node has all that it owns, or
        serves while it reads the open file. After a crash, it would bring back values from the time of that
        stop.
        """
        pause = self._seconds
        while self._folder is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(pause or UNSETTLED_PAUSE_SECONDS):
                    await self._is_needed.wait()
            self._is_needed.clear()
            is_due = self._is_whole and node.is_settled and not self._is_reading
            pause = self._seconds if is_due else UNSETTLED_PAUSE_SECONDS
            if (is_due or (self.serves_early and self._is_in_use)) and not self._seconds:
                await in_thread(self._folder.clear)
                break
            if is_due:
                await self._try(node)
        await asyncio.Event().wait()

    async def write(self, node: Node) -> WrittenSnapshot:
        """Writes a snapshot. If one is being written already, waits for that.

        Raises FailedPrecondition without data_dir, NotReady if the node has yet to receive entries, and
        ResourceExhausted if the file cannot be written.
        """
        if self._folder is None:
            raise FailedPrecondition("this node writes no snapshots, because it has no data_dir")
        if not self._is_whole or self._is_reading:
            raise NotReady("this node has yet to receive entries; its earlier snapshot has more")
        if self._writing is None or self._writing.done():
            self._writing = asyncio.create_task(self._write(node, self._folder))
        try:
            return await asyncio.shield(self._writing)
        except OSError as error:
            raise ResourceExhausted(f"the snapshot could not be written: {error}") from error

    async def write_last(self, node: Node, until: float) -> None:
        """Writes a snapshot of a node that is about to stop, until that time of the loop or a bit longer."""
        self._is_in_use = False
        if self._folder is None or not self._is_whole:
            return
        until = max(until, asyncio.get_running_loop().time() + LAST_SECONDS)
        try:
            async with asyncio.timeout_at(until):
                # One that is being written lacks what was written since it was begun.
                await self._give_up()
                await self._try(node)
        except TimeoutError:
            _log.error("there was not enough time for a last snapshot; the one before is kept")
            # If the volume hangs, this one never ends.
            with suppress(TimeoutError):
                async with asyncio.timeout(GIVE_UP_SECONDS):
                    await self._give_up()
        self._is_whole = False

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
        begun: list[SnapshotWriter] = []
        try:
            try:
                # The thread goes on if a stopping node cancels this. What it has opened must be closed, too.
                await in_thread(lambda: begun.append(folder.begin(taken)))
                [writer] = begun
                if self._journal is not None:
                    await self._journal.begin_next(writer)
                async with aclosing(capture(node.shard, self._clock)) as blocks:
                    async for block in blocks:
                        await in_thread(folder.add, writer, block)
                hours = node.shard.hourly_reads().hours()
                path, record = await in_thread(folder.complete, writer, taken, hours)
            except BaseException:
                for writer in begun:
                    folder.discard(writer)
                raise
        except OSError:
            self.stats.failed += 1
            raise
        self.stats.written += 1
        self.stats.latest = WrittenSnapshot(path, record.entries, writer.size, record.wall_ms)
        seconds = (self._clock.now_ms() - began) / 1_000
        _log.info(
            "wrote %d entries to %s, %d MiB in %.1f s", record.entries, path, writer.size >> 20, seconds
        )
        return self.stats.latest

    async def _restore(
        self, node: Node, found: FoundFiles, members: Callable[[], Collection[Member]], files: AsyncExitStack
    ) -> None:
        """Takes `files` over if it goes on reading."""
        if found.snapshot is not None:
            # What was read is of use even if others have later entries.
            hours = await in_thread(found.snapshot.hours)
            shift = found.snapshot.record.taken.shift_to(self._clock)
            node.shard.hourly_reads().put_back(hours, shift)
        latest = found.began
        if latest is None:
            return

        def outlived(since: SnapshotTime = latest) -> str:
            return outlived_by(since, self._before, members(), self._clock.wall_ms())

        began = self._clock.now_ms()
        late = None
        journal_size = await in_thread(lambda: found.journal_size)
        if not outlived():
            taken = latest
            if found.snapshot is not None:
                taken = found.snapshot.record.taken
                await in_thread(found.snapshot.verify)
                node.shard.store.reserve(found.snapshot.record.entries)
            blocks = await files.enter_async_context(aclosing(_read(found.blocks(outlived))))
            changes = await files.enter_async_context(aclosing(_read(found.changes())))
            wait = partial(self._let_ahead, members)
            late = await restore(node, self._clock, taken, blocks, outlived, self._restore_ms, changes, wait)
        if late is None and (who := outlived()):
            _log.info("starting without %s, because %s has later entries", found, who)
            return
        self._is_whole = True
        self.stats.restored = len(node.shard.store)
        self.stats.journal.size = journal_size
        if late is None:
            self._tell_restored(found, began)
            return
        _log.info("serving with %d entries of %s; the others follow", self.stats.restored, found)
        self._late = late
        self._reading = asyncio.create_task(self._restore_late(late, found, began, files.pop_all()))

    async def _let_ahead(self, members: Callable[[], Collection[Member]]) -> None:
        if others := ahead_of(self.found_ms, members()):
            _log.info("waiting for %s to restore later snapshots", ", ".join(others))
            if others := await let_ahead(self.found_ms, members):
                _log.warning("serving without %s, which may have later entries", ", ".join(others))

    async def _restore_late(
        self, late: LateRestore, found: FoundFiles, began: int, files: AsyncExitStack
    ) -> None:
        async with files:
            try:
                await late.run()
            except (UnusableSnapshot, OSError) as error:
                late.stopped_because = f"it cannot be read: {error}"
            if late.stopped_because:
                _log.warning("the rest of %s is left out, because %s", found, late.stopped_because)
            self.stats.restored += late.count
            self._tell_restored(found, began)

    def _tell_restored(self, found: FoundFiles, began: int) -> None:
        seconds = (self._clock.now_ms() - began) / 1_000
        _log.info("restored %d entries from %s in %.1f s", self.stats.restored, found, seconds)


async def _read(items: Iterator[_Item]) -> AsyncGenerator[_Item]:
    """Yields what the iterator does, which reads a file. A thread reads on meanwhile."""

    async def several() -> AsyncGenerator[list[_Item]]:
        while some := await in_thread(lambda: list(islice(items, READ_AHEAD))):
            yield some

    async with aclosing(prefetched(several())) as coming:
        async for some in coming:
            for item in some:
                yield item
