"""Puts what a node notes in its journal on the disk: together what waits together, in a thread."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from cacheservice.clock import Clock
from cacheservice.node.shard.journal import Journal, PendingRecords
from cacheservice.persistence.blocks import SnapshotTime, blocks_of
from cacheservice.persistence.files import DataFolder, VolumeFull, number_of
from cacheservice.persistence.format import JournalWriter, SnapshotWriter
from cacheservice.persistence.threads import run_in

_log = logging.getLogger(__name__)

FLUSH_SECONDS = 0.5
"""Interval at which notes are put on the disk for which no caller waits."""
STUCK_SECONDS = 5.0
"""Time after which a disk that does not answer counts as failed."""
RETRY_SECONDS = 1.0


@dataclass(slots=True)
class JournalStats:
    """The state of a node's journal."""

    size: int = 0
    """Bytes written since the last snapshot was begun."""
    lost: int = 0
    """Number of changes that could not be put on the disk."""
    failed: int = 0
    """Number of writes to the disk that failed, even if the next file took their changes."""
    is_failing: bool = False


class JournalFlusher:
    """Writes a file for each interval between two snapshots. If one fails, it goes on in another.

    Once the disk can be used again after a failure, a snapshot is needed: it has what is missing here.
    """

    def __init__(
        self,
        journal: Journal,
        folder: DataFolder,
        clock: Clock,
        stats: JournalStats,
        snapshot_bytes: int,
        needs_snapshot: asyncio.Event,
        held_bytes: Callable[[], int],
    ) -> None:
        """Sets `needs_snapshot` also after each `snapshot_bytes`, so that the volume does not fill up.

        `held_bytes` returns the size of all entries, and so the most that the next snapshot can need.
        """
        self._journal = journal
        self._folder = folder
        self._clock = clock
        self._stats = stats
        self._snapshot_bytes = snapshot_bytes
        self._needs_snapshot = needs_snapshot
        self._held_bytes = held_bytes
        self._writer: JournalWriter | None = None
        self._lock = asyncio.Lock()
        self._retry_at = 0.0
        self._starts_over = False
        self._first_number = 0
        """Number of the file that starts over, if there is one."""
        # Others may occupy the threads of the event loop, such as searches for the addresses of seeds.
        self._thread = ThreadPoolExecutor(1, "journal")

    async def begin(self, *, starts_over: bool) -> None:
        """Begins the first file. With `starts_over`, those of earlier processes do not count any longer."""
        self._starts_over = starts_over
        try:
            async with self._lock:
                await self._open(None)
        except OSError as error:
            self._failed(error)

    async def begin_next(self, snapshot: SnapshotWriter) -> None:
        """Begins the file that continues the snapshot, which must be captured after that.

        Raises OSError, also if the first file could not be begun yet. That one may start over; this one must
        not, because the snapshot counts.
        """
        async with self._lock:
            if self._starts_over:
                raise OSError(f"the journal has yet to begin: {self._journal.failure}")
            if number_of(snapshot.path) < self._first_number:
                raise OSError("the journal has begun only after the snapshot, and would make it void")
            await self._open(snapshot)
            self._stats.size = 0

    async def run(self) -> None:
        """Puts notes on the disk as soon as a caller waits for that; never returns."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(FLUSH_SECONDS):
                    await self._journal.sync_requested.wait()
            await self._flush()

    async def close(self) -> None:
        """Puts the last notes on the disk, unless that takes too long."""
        with suppress(TimeoutError):
            async with asyncio.timeout(STUCK_SECONDS):
                await self._flush()
        if self._writer is not None:
            self._writer.close()
        self._thread.shutdown(wait=False)

    async def _flush(self) -> None:
        notes = self._journal.take()
        is_due = self._journal.failure and asyncio.get_running_loop().time() >= self._retry_at
        if self._journal.failure and not is_due:
            self._drop(notes)
        elif not notes.size and not is_due:
            notes.settle()
        else:
            committing = asyncio.create_task(self._commit(notes))
            done, _ = await asyncio.wait((committing,), timeout=STUCK_SECONDS)
            while not done:
                self._failed(TimeoutError(f"no answer within {STUCK_SECONDS:g} s"))
                self._drop(notes)
                done, _ = await asyncio.wait((committing,), timeout=FLUSH_SECONDS)
                notes = PendingRecords() if done else self._journal.take()
            committing.result()

    async def _commit(self, notes: PendingRecords) -> None:
        try:
            async with self._lock:
                await self._append(notes)
        except OSError as error:
            self._failed(error)
            self._drop(notes)
            await self._mark_gap()
            return
        notes.settle()
        if self._journal.failure:
            self._journal.failure = ""
            self._stats.is_failing = False
            await self._mark_gap()
            self._needs_snapshot.set()
            _log.warning("the journal is written again, after %d changes were lost", self._stats.lost)

    async def _mark_gap(self) -> None:
        await run_in(self._thread, partial(self._folder.mark_gap, SnapshotTime.of(self._clock)))

    async def _append(self, notes: PendingRecords) -> None:
        if self._writer is not None:
            try:
                await self._write(self._writer, notes)
            except VolumeFull:
                raise
            except OSError as error:
                # After a failed fsync, the next one may succeed although something is missing.
                _log.warning("the journal goes on in another file: %s: %s", self._writer.path, error)
                self._stats.failed += 1
                failed, self._writer = self._writer, None
                await run_in(self._thread, failed.end)
            else:
                return
        await self._open(None)
        if self._writer is not None:
            await self._write(self._writer, notes)

    async def _write(self, writer: JournalWriter, notes: PendingRecords) -> None:
        before = writer.size
        needed = self._held_bytes() + notes.size

        def append() -> None:
            self._folder.reserve_space(needed)
            writer.append(blocks_of(notes))

        await run_in(self._thread, append)
        self._stats.size += writer.size - before
        if self._stats.size >= self._snapshot_bytes:
            self._needs_snapshot.set()

    async def _open(self, snapshot: SnapshotWriter | None) -> None:
        """Replaces the file by a new one. If that fails, the old one is kept."""
        taken = SnapshotTime.of(self._clock)

        def replace() -> None:
            # All in the thread, which goes on if a stopping node cancels the snapshot.
            begun = self._folder.begin_journal(taken, snapshot, starts_over=self._starts_over)
            before, self._writer = self._writer, begun
            if self._starts_over:
                self._starts_over, self._first_number = False, number_of(begun.path)
            if before is not None:
                before.end()

        await run_in(self._thread, replace)

    def _failed(self, error: OSError) -> None:
        reason = error.strerror or str(error)
        if not self._journal.failure:
            _log.error("the journal cannot be written; writes that have to be in it are refused: %s", reason)
            if isinstance(error, VolumeFull):
                self._needs_snapshot.set()
        self._journal.failure = reason
        self._stats.failed += 1
        self._stats.is_failing = True
        self._retry_at = asyncio.get_running_loop().time() + RETRY_SECONDS

    def _drop(self, notes: PendingRecords) -> None:
        self._stats.lost += len(notes.entries) + len(notes.removals) + len(notes.fences)
        notes.settle(self._journal.failure)
