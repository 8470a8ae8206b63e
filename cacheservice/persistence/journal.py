"""Writes the journal with group commit, in a background thread, and judges the disk by its commits.

A disk whose commits keep being late is *slow*: it loses nothing, so writes wait for it. After an error, or a
commit that hangs, it has *failed*: records are lost, so writes that must be durable are refused.

Writes that wait at the same time share one `fsync`. With `journal = "write"`, a replica confirms a write only
once it is on its own disk, and a moved entry is on the new owner's disk before the old one drops it.
Evictions are journaled too, because an entry that is only on the disk would miss later writes.

Each snapshot replaces the journal before it, and is written early if the journal exceeds `max_memory`. The
journal leaves room on the volume for that snapshot, and counts as failing when only this reserve is left.
After a disk error it counts as failing until a new snapshot has covered the lost changes.

Two empty files mark what a journal lacks. `NUMBER.failed` makes a restart prefer other nodes' entries with
`journal = "second"`. `NUMBER.gap` means that files were skipped or missing, or that a namespace has just got
its journal. The node then does not count as up to date.
"""

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import ceil

from cacheservice.clock import Clock
from cacheservice.node.cluster.peers import timeout_for_size_ms
from cacheservice.node.shard.disk.journal import Journal, PendingRecords
from cacheservice.persistence.blocks import SnapshotTime, blocks_of
from cacheservice.persistence.files import DataFolder, VolumeFull
from cacheservice.persistence.format import JournalWriter, SnapshotWriter
from cacheservice.persistence.intent_log import IntentLog
from cacheservice.persistence.names import FAILED, number_of
from cacheservice.persistence.threads import run_in

_log = logging.getLogger(__name__)

FLUSH_SECONDS = 0.5
"""Interval at which pending records are flushed if no caller waits for them."""
STUCK_SECONDS = 5.0
"""Time after which a hanging disk write counts as failed."""
SLOW_STEPS = 8
"""Lateness at which a disk counts as slow, in halves of FLUSH_SECONDS. Each timely commit takes one off."""
RETRY_SECONDS = 1.0
CLOCK_STEP_MS = 1_000
"""Step of the wall clock at which the time is saved, or a restore would take the step for an outage."""


@dataclass(slots=True)
class JournalStats:
    """Counters and status of a node's journal, for metrics."""

    size: int = 0
    """Bytes written since the last snapshot started."""
    lost: int = 0
    """Number of changes that could not be written to disk."""
    failed: int = 0
    """Number of failed disk writes, including those that were retried successfully in a new file."""
    is_failing: bool = False


class JournalFlusher:
    """Flushes pending journal records to disk, starting a new file at each snapshot and after each error.

    When the disk recovers from a failure, it requests a snapshot to cover the lost changes. The journal
    counts as failing until then: a retry would be confirmed for a change that is only in memory.
    """

    def __init__(
        self,
        journal: Journal,
        folder: DataFolder,
        intent_log: IntentLog,
        clock: Clock,
        stats: JournalStats,
        snapshot_bytes: int,
        needs_snapshot: asyncio.Event,
        held_bytes: Callable[[], int],
        late_ms: int,
    ) -> None:
        """Creates a flusher that sets `needs_snapshot` whenever the journal has grown by `snapshot_bytes`.

        `held_bytes` returns the total size of the node's entries; that much disk space is kept free for the
        next snapshot. A commit is late after `late_ms`, plus a second for each MiB.
        """
        self._journal = journal
        self._folder = folder
        self._intent_log = intent_log
        self._clock = clock
        self._stats = stats
        self._snapshot_bytes = snapshot_bytes
        self._needs_snapshot = needs_snapshot
        self._held_bytes = held_bytes
        self._late_ms = late_ms
        self._lateness = 0
        """From 0 to SLOW_STEPS. While it is above 0, an idle disk is probed with empty commits."""
        self._writer: JournalWriter | None = None
        self._lock = asyncio.Lock()
        self._flushing = asyncio.Lock()
        self._committing: asyncio.Task[None] | None = None
        self._retry_at = 0.0
        """The event loop time at which a failed disk is tried again; 0 while it works."""
        self._has_failed_since_snapshot_began = True
        self._wall_offset_ms = clock.wall_ms() - clock.now_ms()
        """Lead of the wall clock over the monotonic one when the time was last saved."""
        self._number = 0
        """Number of the latest journal file. Files are replayed in the order of their numbers."""
        self._listed: JournalWriter | None = None
        """The last journal file that was added to the manifest."""
        # A dedicated thread, because DNS lookups and other work may occupy the default executor.
        self._thread = ThreadPoolExecutor(1, "journal")

    async def begin(self) -> None:
        """Creates the process's first journal file."""
        try:
            async with self._lock:
                await self._open(None)
        except OSError as error:
            self._failed(error)

    async def begin_next(self, snapshot: SnapshotWriter) -> None:
        """Rotates to the journal file that continues `snapshot`. Call it before capturing the entries.

        Raises OSError.
        """
        async with self._lock:
            await self._open(snapshot if number_of(snapshot.path) > self._number else None)
            self._stats.size = 0
            self._has_failed_since_snapshot_began = self._retry_at > 0
        if self._retry_at:
            await self._mark_failed()

    def snapshot_written(self) -> None:
        """Ends a failure, if the snapshot of the last `begin_next` covers all lost records."""
        if self._journal.failure and not self._has_failed_since_snapshot_began:
            self._journal.recovered()
            self._stats.is_failing = False
            _log.warning("the journal works again, after %d changes were lost", self._stats.lost)

    async def run(self) -> None:
        """Flushes whenever a caller waits for durability, and every FLUSH_SECONDS. Never returns."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(FLUSH_SECONDS):
                    await self._journal.sync_requested.wait()
            await self.flush()

    async def close(self) -> None:
        """Flushes the pending records, waiting at most STUCK_SECONDS, and closes the journal file."""
        with suppress(TimeoutError):
            async with asyncio.timeout(STUCK_SECONDS):
                await self.flush()
                async with self._lock:  # An earlier commit may be opening a file.
                    pass
        if self._writer is not None:
            self._writer.close()
        self._thread.shutdown(wait=False)

    async def flush(self) -> None:
        """Writes the pending records, and ends their write intents."""
        async with self._flushing:
            self._intent_log.begin_flush()
            await self._flush_records(self._journal.take())
            # The commit of a cancelled flush may still be running. If it fails, its intents must stay.
            if self._committing is not None and not self._committing.done():
                await asyncio.wait((self._committing,))
            self._intent_log.flushed()

    async def _flush_records(self, records: PendingRecords) -> None:
        is_due = 0 < self._retry_at <= asyncio.get_running_loop().time()
        if self._retry_at and not is_due:
            self._drop(records)
        elif not (
            records.size or records.needs_time or is_due or self._lateness or self._has_clock_stepped()
        ):
            records.complete(self._journal.failure)
        else:
            committing = self._committing = asyncio.create_task(self._commit(records))
            done = await self._watch(committing, records.size)
            while not done:
                self._failed(TimeoutError(f"no response within {STUCK_SECONDS:g} s"))
                self._drop(records)
                await asyncio.wait((committing,), timeout=FLUSH_SECONDS)
                done = committing.done()
                records = PendingRecords() if done else self._journal.take()
            committing.result()

    async def _watch(self, commit: asyncio.Task[None], size: int) -> bool:
        """Whether the commit ends within STUCK_SECONDS. Waits in steps, so a paused process uses up one."""
        step_seconds = FLUSH_SECONDS / 2
        timely_steps = ceil(timeout_for_size_ms(self._late_ms, size) / 1_000 / step_seconds)
        for step in range(1, ceil(STUCK_SECONDS / step_seconds) + 1):
            await asyncio.wait((commit,), timeout=step_seconds)
            if commit.done():
                if step <= timely_steps:
                    self._add_lateness(-1)
                return True
            if step >= timely_steps:
                self._add_lateness(1)
        return False

    def _add_lateness(self, steps: int) -> None:
        self._lateness = min(max(self._lateness + steps, 0), SLOW_STEPS)
        if self._lateness == SLOW_STEPS and not self._journal.is_slow:
            self._journal.became_slow()
            _log.warning("the disk is slow: journal commits take over %d ms", self._late_ms)
        elif not self._lateness and self._journal.is_slow:
            self._journal.caught_up()
            _log.warning("the disk is no longer slow")

    async def _commit(self, records: PendingRecords) -> None:
        try:
            async with self._lock:
                await self._append(records)
        except OSError as error:
            self._failed(error)
            await self._mark_failed()
            self._drop(records)
            return
        records.complete(self._journal.failure)
        if self._retry_at:
            await self._mark_failed()
            self._retry_at = 0.0
            self._needs_snapshot.set()

    async def _mark_failed(self) -> None:
        await run_in(self._thread, partial(self._folder.mark_gap, SnapshotTime.of(self._clock), FAILED))

    def _has_clock_stepped(self) -> bool:
        return abs(self._clock.wall_ms() - self._clock.now_ms() - self._wall_offset_ms) >= CLOCK_STEP_MS

    async def _append(self, records: PendingRecords) -> None:
        if self._has_clock_stepped():
            now = SnapshotTime.of(self._clock)
            await run_in(self._thread, partial(self._folder.save_time, now))
            self._wall_offset_ms = now.wall_ms - now.now_ms
        if self._writer is not None:
            try:
                await self._write(self._writer, records)
            except VolumeFull:
                raise
            except OSError as error:
                # After a failed fsync, a second one may succeed although data was lost.
                _log.warning("the journal continues in a new file: %s: %s", self._writer.path, error)
                self._stats.failed += 1
                failed, self._writer = self._writer, None
                await run_in(self._thread, failed.end)
            else:
                return
        await self._open(None)
        if self._writer is not None:
            await self._write(self._writer, records)

    async def _write(self, writer: JournalWriter, records: PendingRecords) -> None:
        before = writer.size
        needed = self._held_bytes() + records.size
        now_ms = self._clock.now_ms() if records.size or records.needs_time or self._lateness else 0

        def append() -> None:
            # A write on this disk is found again only if the disk also knows the write's term.
            self._folder.manifest.sync()
            self._folder.reserve_space(needed)
            writer.append(blocks_of(records), now_ms, is_atomic=records.is_atomic)
            if records.size and writer is not self._listed:
                self._folder.add_to_manifest(writer.path)
                self._listed = writer

        await run_in(self._thread, append)
        self._stats.size += writer.size - before
        if self._stats.size >= self._snapshot_bytes:
            self._needs_snapshot.set()

    async def _open(self, snapshot: SnapshotWriter | None) -> None:
        """Switches to a new journal file. If creating it fails, the current file stays in use."""
        taken = SnapshotTime.of(self._clock)

        def replace() -> None:
            # Runs entirely in the thread, so that cancelling the snapshot cannot interrupt the switch.
            begun = self._folder.begin_journal(taken, snapshot)
            before, self._writer, self._number = self._writer, begun, number_of(begun.path)
            if before is not None:
                before.end()

        await run_in(self._thread, replace)

    def _failed(self, error: OSError) -> None:
        reason = error.strerror or str(error)
        if not self._retry_at:
            _log.error("the journal cannot be written; writes that must be durable are refused: %s", reason)
            if isinstance(error, VolumeFull):
                self._needs_snapshot.set()
        self._journal.failed(reason)
        self._stats.failed += 1
        self._stats.is_failing = self._has_failed_since_snapshot_began = True
        self._retry_at = asyncio.get_running_loop().time() + RETRY_SECONDS

    def _drop(self, records: PendingRecords) -> None:
        self._stats.lost += len(records.entries) + len(records.removals) + len(records.range_tombstones)
        if records.size:
            self._intent_log.mark_gap()
        records.complete(self._journal.failure)
