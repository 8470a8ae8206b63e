"""Reads a node's snapshot and journals at startup, and feeds them to the rules in recovery.py."""

import asyncio
import logging
import struct
from collections.abc import AsyncGenerator, Callable, Collection, Iterator
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import dataclass, field
from itertools import islice, takewhile
from math import inf
from pathlib import Path
from typing import TypeVar

from cacheservice.clock import Clock
from cacheservice.membership import Member
from cacheservice.node.cluster.configuration import FINAL, INCOMPLETE
from cacheservice.node.cluster.messages import Recovered
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.node import Node
from cacheservice.node.shard.shard import Shard
from cacheservice.persistence.blocks import (
    CHANGED,
    FUTURE_VERSION,
    JOURNALED,
    NO_ROOM,
    RANGE_TOMBSTONES,
    JournalBlock,
    SkippedEntries,
    SnapshotBlock,
    SnapshotTime,
    range_tombstone_from,
)
from cacheservice.persistence.config import PersistenceConfig
from cacheservice.persistence.disk_clock import DiskClock, Uptime
from cacheservice.persistence.files import DataFolder
from cacheservice.persistence.format import InvalidFile, JournalReader, SnapshotReader
from cacheservice.persistence.intent_log import IntentLog, OutdatedEntries
from cacheservice.persistence.inventory import format_list, reason_of, startup_error
from cacheservice.persistence.names import FAILED, JOURNAL, UnusableFiles
from cacheservice.persistence.recovery import (
    BackgroundRestore,
    FinalSnapshot,
    Recovery,
    Stage,
    regrouped,
    restore,
)
from cacheservice.persistence.threads import in_thread, prefaulting_heap
from cacheservice.util.prefetch import prefetched

_log = logging.getLogger(__name__)

_Item = TypeVar("_Item")
READ_AHEAD = 4
"""Number of blocks that a thread reads at a time. With one, the event loop waits a quarter of its time."""
TYPICAL_COMPRESSION_RATIO = 4
"""Typical ratio of the entries' size in memory to their size in a snapshot."""


def _verify_range_tombstones(blocks: Iterator[SnapshotBlock]) -> None:
    """Raises InvalidFile for an invalidation that this version cannot apply. They are in the first blocks."""
    for block in takewhile(lambda block: block.kind == RANGE_TOMBSTONES, blocks):
        try:
            for row in block.rows:
                range_tombstone_from(row)
        except ValueError, struct.error:
            raise InvalidFile("it has a kind of invalidation that only a later version can read") from None


class RecoveryFiles:
    """The files to recover from: the latest usable snapshot, if any, and the journals that follow it."""

    def __init__(self, folder: DataFolder) -> None:
        """Opens the folder's latest snapshot and its journals. Raises UnusableFiles."""
        self._folder = folder
        self._times: dict[Path, SnapshotTime] = {}
        self.snapshot = folder.latest()
        try:
            self.journals = folder.journals(self.snapshot)
        except OSError:
            self.close()
            raise

    @property
    def latest_time(self) -> SnapshotTime | None:
        """Start time of the newest snapshot or journal; None if there are no files."""
        times = [] if self.snapshot is None else [self.snapshot.footer.taken]
        times += [journal.header.taken for journal in self.journals]
        return max(times, key=lambda time: time.wall_ms, default=None)

    @property
    def base_time(self) -> SnapshotTime | None:
        """Start time of the snapshot or journal on which recovery builds; None if there are no files.

        Later journals do not prove that this node's data is newer than a peer's, because the node may have
        been down between them.
        """
        if self.snapshot is not None:
            return self.snapshot.footer.taken
        return self.journals[0].header.taken if self.journals else None

    def may_resume(self, recovery: Recovery, outdated: OutdatedEntries) -> bool:
        """See `Recovery.may_resume`. False without a snapshot, or for a backup."""
        if self.snapshot is None or self._folder.is_from_elsewhere(self.snapshot.path):
            return False
        footer, manifest = self.snapshot.footer, self._folder.manifest.content
        closed_wall_ms = manifest.clock.wall_ms if manifest.clock is not None and outdated.is_closed else 0
        if closed_wall_ms and manifest.is_final:  # The node had stopped serving when the snapshot began.
            closed_wall_ms = footer.wall_ms
        return recovery.may_resume(footer.version, footer.wall_ms, closed_wall_ms)

    @property
    def paths(self) -> list[Path]:
        return [file.path for file in (self.snapshot, *self.journals) if file is not None]

    @property
    def has_other_layout(self) -> bool:
        """Whether the memory settings have changed since the newest file was written, or are unknown."""
        inventory, newest = self._folder.inventory, self.paths[-1]
        is_backup = self.snapshot is not None and self._folder.is_from_elsewhere(self.snapshot.path)
        return inventory.has_other_layout(newest) or (
            is_backup and newest not in inventory.removable(JOURNAL)
        )

    def __str__(self) -> str:
        return format_list(self.paths)

    def verify(self) -> bool:
        """Verifies the files' checksums and range tombstones. Raises UnusableFiles if damaged or too new.

        With skip_unusable_files, returns False instead if a file must be skipped entirely.
        """
        inventory = self._folder.inventory
        files: list[SnapshotReader | JournalReader] = [] if self.snapshot is None else [self.snapshot]
        for file in [*files, *self.journals]:
            damage = end = ""
            try:
                if isinstance(file, JournalReader):
                    damage = file.damage()
                    end = file.damaged_end()
                    _verify_range_tombstones(file.range_tombstones())
                else:
                    file.verify()
                    _verify_range_tombstones(file.blocks())
            except (InvalidFile, OSError) as error:
                inventory.reject(file.path, error)
                return False
            if damage:
                inventory.reject(file.path, InvalidFile(damage), is_partly_valid=True)
            elif end:
                # A power cut can garble unacknowledged writes, so this does not prevent the start.
                inventory.keep(file.path, end)
            else:
                inventory.verified(file.path)
        return True

    def start_clock(self, clock: Clock, uptime: Uptime) -> DiskClock:
        """Continues the folder's clock from these files. If they are to be restored, call `verify` first."""
        times = [file.time() for file in (self.snapshot, *self.journals) if file is not None]
        started = self._folder.clock = DiskClock(clock, uptime, times, self._folder.manifest.content.clock)
        self._times = dict(zip(self.paths, started.file_times, strict=True))
        return started

    def time_of(self, file: SnapshotReader | JournalReader) -> SnapshotTime:
        """Returns the start time of a file, with the shifts that `start_clock` has found."""
        return self._times.get(file.path) or file.time().taken

    def keep_if_partly_restored(self, left_out: SkippedEntries) -> None:
        """Protects the files from deletion if a corrected clock or memory setting might restore more entries.

        Ordinary entries that do not fit count as evicted, and so do all under unchanged settings. A full
        cache would otherwise keep more files with every restart, or every change of a setting.
        """
        inventory = self._folder.inventory
        for path in self.paths:
            if FUTURE_VERSION in left_out.by_reason:
                inventory.keep(path, "this machine's clock is too far behind to restore all entries")
            elif left_out.has_irreplaceable and inventory.has_other_layout(path):
                inventory.keep(
                    path, "the memory settings have changed, and journaled or noeviction entries do not fit"
                )

    def keep_snapshot(self, reason: str) -> None:
        """Protects the snapshot from deletion, and logs `reason`."""
        if self.snapshot is not None:
            self._folder.inventory.keep(self.snapshot.path, reason)

    def close(self) -> None:
        if self.snapshot is not None:
            self.snapshot.close()

    def has_noeviction_first(self, namespaces: Namespaces) -> bool:
        """Whether the snapshot has all volatile `noeviction` entries among the journaled ones."""
        return self.snapshot is None or namespaces.noeviction_digest() in (0, self.snapshot.footer.noeviction)

    def blocks(self, *, is_superseded: bool) -> Iterator[SnapshotBlock]:
        """Yields the journals' range tombstones, then the snapshot.

        If the snapshot `is_superseded`, only its blocks of journaled and `noeviction` entries are read.
        """
        for journal in self.journals:
            yield from journal.range_tombstones()
        if self.snapshot is None:
            return
        for block in self.snapshot.blocks():
            if is_superseded and block.warmth > JOURNALED:
                break
            yield block

    def changes(self) -> Iterator[JournalBlock]:
        """Yields the writes and deletions of all journals, oldest first, and logs any damage."""
        for journal in self.journals:
            taken = self.time_of(journal)
            yield from ((taken, block) for _, block in journal.changes())
            if journal.damaged_bytes:
                lost = "are damaged, so some of the latest changes are lost"
                _log.error("%s: %d bytes %s", journal.path, journal.damaged_bytes, lost)
            if journal.torn_bytes:
                lost = "are incomplete after a crash, or damaged; the changes in them are not restored"
                _log.warning("%s: the last %d bytes %s", journal.path, journal.torn_bytes, lost)


@dataclass(slots=True)
class RestoreStats:
    """Counts of the data that this process restored at startup, for metrics."""

    entries: int = 0
    left_out: SkippedEntries = field(default_factory=SkippedEntries)


class _FileSkipped(Exception):
    """An unusable file was skipped, so recovery must start again with the remaining files."""


class Restorer:
    """Restores the latest snapshot and its journals, partly before serving and partly in the background."""

    def __init__(
        self, folder: DataFolder | None, clock: Clock, config: PersistenceConfig, uptime: Uptime
    ) -> None:
        """Opens the latest files in `folder`, which is None if persistence is off. Raises OSError."""
        self.stats = RestoreStats(left_out=SkippedEntries(config.max_value_bytes))
        self._clock = clock
        self._uptime = uptime
        self._timeout_ms = config.restore_timeout_seconds * 1_000
        self._wait_seconds = config.restore_wait_seconds
        self._folder = folder
        self._config = config
        self._uncertain_ms = 0
        self._resumes = False
        """Whether the files have the whole state of a process that stopped for a restart, and is awaited."""
        self._has_noeviction = False
        """Whether all volatile `noeviction` entries of the files are restored, unless they have changed."""
        self._final: FinalSnapshot | None = None
        self._outdated: OutdatedEntries | None = None
        self._evicted: set[str] = set()
        """The keys that were evicted before the journal began."""
        self.intent_log: IntentLog | None = None
        """The write-intent log, once `restore` has opened it."""
        self._found = RecoveryFiles(folder) if folder else None
        self.snapshot = None if self._found is None else self._found.snapshot
        """The latest snapshot of earlier processes, whether it is restored or not."""
        since = None if self._found is None else self._found.base_time
        self.snapshot_ms = 0 if since is None else since.wall_ms
        """Snapshot time to announce in gossip, in milliseconds since 1970; 0 if no files were found."""
        self._recovery: Recovery | None = None
        self._background: BackgroundRestore | None = None
        self._reading: asyncio.Task[None] | None = None
        """Task that runs the background restore and then closes the files."""

    @property
    def is_serving_early(self) -> bool:
        """Whether this process has begun to serve before it had read all of its snapshot."""
        return self._background is not None and self._background.has_begun

    @property
    def has_not_served(self) -> bool:
        """Whether a background restore is pending because the node has not entered the ring yet."""
        return self._background is not None and not self._background.has_begun

    @property
    def has_other_modes(self) -> bool:
        """See `OutdatedEntries.has_other_modes`. Valid between `restore` and `journal_outdated`."""
        return self._outdated is not None and self._outdated.has_other_modes

    @property
    def is_reading(self) -> bool:
        return self._background is not None and not self._background.is_over

    @property
    def awaited(self) -> list[str] | None:
        """The nodes that `restore` waits for, or will wait for; None before it is called."""
        if self._recovery is None:
            return None
        return self._recovery.node_ids if self._recovery.stage in (Stage.GATHERING, Stage.LOADING) else []

    async def restore(self, node: Node, members: Callable[[], Collection[Member]]) -> bool:
        """Restores the latest usable files. Returns False if there are none, or a member has newer data.

        Call it before the node enters the ring. Entries that remain after restore_timeout_seconds are
        restored in the background. Raises UnusableFiles if a file is unreadable or damaged.
        """
        folder, is_restored = self._folder, False
        if folder is None:
            return False
        if self.snapshot is not None:
            # Versions are fencing tokens. A snapshot lacks expired entries, and the clock may be behind.
            node.shard.version_above(self.snapshot.footer.version)
        node.shard.disk.begin_restore(self._evicted.add)
        recovery = self._recovery = Recovery(
            node, self._clock, members, is_final=folder.manifest.content.is_final
        )
        await recovery.poll()
        while self._found is not None:
            found, self._found = self._found, None
            try:
                async with AsyncExitStack() as files:
                    files.callback(found.close)
                    snapshot = None if found.snapshot is None else found.snapshot.path
                    self._outdated = await in_thread(
                        OutdatedEntries, folder, snapshot, self._config, node.namespaces
                    )
                    is_restored = await self._restore(node, found, self._outdated, recovery, files)
            except _FileSkipped:
                self._found = await in_thread(RecoveryFiles, folder)
                self.snapshot = self._found.snapshot
            except UnusableFiles:
                raise
            except (InvalidFile, OSError) as error:
                raise startup_error({str(found): reason_of(error)}) from None
        if folder.clock is None:
            found.start_clock(self._clock, self._uptime)
        manifest = folder.manifest.content
        restored = FINAL if manifest.is_final else manifest.version or self.snapshot_ms
        has_gap = await self._check_gap(node, folder)
        try:
            if await in_thread(folder.inventory.gaps, FAILED):
                restored, self._resumes, self._has_noeviction = min(restored, INCOMPLETE), False, False
        except OSError as error:
            raise startup_error({"its folder": reason_of(error)}) from None
        await self._open_intent_log(node, folder.intents_path)
        node.observer.restarted(was_empty=manifest.is_final and manifest.is_outbox_empty)
        restored = restored if is_restored else min(self.snapshot_ms, INCOMPLETE)
        # Entries without room count as evicted. Any others that were left out are still on other nodes.
        left_out = self.stats.left_out
        is_whole = is_restored and not has_gap and left_out.by_reason.keys() <= {NO_ROOM}
        has_noeviction_entries = self._has_noeviction and manifest.is_final and self.snapshot is not None
        await recovery.finish(
            Recovered(restored, has_gap, self._uncertain_ms, has_noeviction_entries=has_noeviction_entries),
            self._wait_seconds * 1_000,
            resumes=self._resumes and is_whole and not left_out.has_future_invalidation,
            final=self._final,
        )
        if manifest.is_final:  # The first vote clears it too, but writes do not wait for a slow disk.
            with suppress(OSError):
                await in_thread(folder.manifest.update, is_final=False)
        await self._save_time(folder)
        return is_restored

    async def _save_time(self, folder: DataFolder) -> None:
        """Keeps the entries that this restore found expired from returning, as a journal's header does."""
        try:
            await in_thread(folder.save_time, SnapshotTime.of(self._clock))
        except OSError as error:
            _log.error("cannot save the time, so the present snapshot will not survive a crash: %s", error)
            if self.intent_log is not None:
                self.intent_log.give_up(snapshot=True, journal=True)

    async def _open_intent_log(self, node: Node, path: Path) -> None:
        store, disk = node.shard.store, node.shard.disk
        if self._outdated is not None:
            try:
                self.intent_log = await in_thread(
                    IntentLog,
                    path,
                    self._outdated,
                    store,
                    disk,
                    node.scheduler,
                    node.namespaces,
                    self._unrestored,
                )
            except OSError as error:
                raise UnusableFiles(f"cannot start, because it cannot write {path}: {error}") from None
            disk.attach_intents(self.intent_log.intents)

    def _unrestored(self) -> int:
        """Counts the entries that were left out although they are not outdated."""
        left_out, has_stopped = self.stats.left_out, bool(self._background and self._background.stop_reason)
        return left_out.total - left_out.by_reason.get(CHANGED, 0) + has_stopped

    def journal_outdated(self, shard: Shard) -> None:
        """Records in the shard's new journal, if any, which of its entries `restore` has left out."""
        outdated, self._outdated = self._outdated, None
        if outdated is not None and shard.disk.journal is not None:
            outdated.record_in(shard.disk.journal, shard.disk.intents)
            for key in self._evicted:
                if not shard.knows(key):
                    shard.disk.journal.missed(key)
        self._evicted.clear()

    async def end(self, seconds: float) -> None:
        """Gives a running background restore up to `seconds` to finish, then stops it."""
        if self._reading is not None and self.is_serving_early:
            await asyncio.wait((self._reading,), timeout=seconds)
        self.stop()

    def stop(self) -> None:
        """Stops the background restore, if any, and skips the unread entries."""
        if self._background is not None:
            self._background.stop("the node stops")

    async def close(self, seconds: float) -> None:
        """Cancels the background restore, and waits up to `seconds` for its files to close."""
        if self._found is not None:
            self._found.close()
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.wait((self._reading,), timeout=seconds)

    async def _restore(
        self,
        node: Node,
        found: RecoveryFiles,
        outdated: OutdatedEntries,
        recovery: Recovery,
        files: AsyncExitStack,
    ) -> bool:
        """Restores the files in `found`. Returns False if there are none, or they are superseded.

        If a background restore is needed, it takes over the cleanup callbacks in `files`.
        """
        if found.snapshot is not None:
            # Statistics of the most read keys are useful even if the entries are stale.
            hours = await in_thread(found.snapshot.hours)
            shift = found.snapshot.footer.taken.shift_to(self._clock)
            node.shard.hourly_reads().restore(hours, shift)
        latest = found.latest_time
        if latest is None:
            return False
        self._resumes = found.may_resume(recovery, outdated) and not outdated.has_other_modes
        changed, has_journal = outdated.content.snapshot.current, node.namespaces.strictest_journal()
        has_noeviction = node.namespaces.noeviction_digest() > 0
        if recovery.stage is Stage.RUNNING and not self._resumes:
            (changed.add_all_cached if has_noeviction and recovery.is_same_cluster else changed.add_all)()
        is_superseded, has_noeviction = changed.has_all, has_noeviction and changed.spares_noeviction
        if is_superseded:
            _warn_of_superseded(found, outdated, recovery, bool(has_journal), has_noeviction)
            if not (has_journal or has_noeviction):
                return False
        began, left_out, timeout_ms = self._clock.now_ms(), self.stats.left_out, self._timeout_ms
        if not await in_thread(found.verify):
            raise _FileSkipped
        if has_journal and self._folder is not None and await self._check_gap(node, self._folder):
            timeout_ms = inf  # A namespace may have become durable since the snapshot.
        if outdated.has_other_modes:
            timeout_ms = inf  # A new snapshot must replace the files before the node serves.
        if is_mixed := has_noeviction and not found.has_noeviction_first(node.namespaces):
            timeout_ms = inf  # Such an entry must not miss because it is not read yet.
        if self._resumes:
            timeout_ms = inf  # No handoff will bring the rest, and the other nodes serve meanwhile.
        if recovery.must_merge:
            timeout_ms = inf  # An entry that is not read yet would count as deleted.
        self._uncertain_ms = found.start_clock(self._clock, self._uptime).uncertain_ms
        taken, entries, size = latest, 0, 0
        if found.snapshot is not None:
            taken, entries = found.time_of(found.snapshot), found.snapshot.footer.entries
            size = TYPICAL_COMPRESSION_RATIO * sum(block.size for block in found.snapshot.footer.blocks)
            node.shard.store.reserve(entries)
            self._final = FinalSnapshot(taken, await in_thread(found.snapshot.writes))
            for dictionary in found.snapshot.dictionaries():
                node.shard.compression.adopt(dictionary)
        store_bytes = node.shard.store.max_bytes
        files.enter_context(prefaulting_heap(min(size, store_bytes)))
        current = outdated.filter_snapshot(
            found.blocks(is_superseded=is_superseded and not is_mixed), left_out
        )
        written = await files.enter_async_context(aclosing(_read(current)))
        grouped = regrouped(written, entries, store_bytes, node.scheduler)
        blocks = await files.enter_async_context(aclosing(grouped))
        journaled = ((time, outdated.filter(block)) for time, block in found.changes())
        changes = await files.enter_async_context(aclosing(_read(journaled)))
        background = await restore(
            node, self._clock, taken, blocks, timeout_ms, changes, left_out, outdated.written_under
        )
        self._check_losses(node, found)
        if len(node.shard.store) or background is not None:
            self._check_range_tombstones(found)
        self.stats.entries = len(node.shard.store)
        self._has_noeviction = has_noeviction and not left_out.has_irreplaceable
        self._background = background
        await in_thread(found.keep_if_partly_restored, left_out)
        if background is None:
            self._log_restored(found, began)
            return not is_superseded
        _log.info(
            "serving with %d entries of %s; restoring the rest in the background", self.stats.entries, found
        )
        self._reading = asyncio.create_task(
            self._restore_in_background(background, found, began, files.pop_all())
        )
        return True

    def _check_losses(self, node: Node, found: RecoveryFiles) -> None:
        """Raises UnusableFiles if durable entries were left out, other than by the evictions of a full cache.

        The node would count as in sync without them, and its journal would drop them for good.
        """
        shard, namespaces = node.shard, node.namespaces
        lost = [key for key in self._evicted if namespaces.awaits_disk(key) and not shard.knows(key)]
        self.stats.left_out.has_irreplaceable |= bool(lost)
        if not lost or self._config.skip_unusable_files:
            return
        is_behind = FUTURE_VERSION in self.stats.left_out.by_reason
        if is_behind or found.has_other_layout:
            raise UnusableFiles(
                f"cannot start, because it would lose {len(lost):,} durable entries of {found}: "
                f"{FUTURE_VERSION if is_behind else NO_ROOM}. These files are unchanged. Correct the cause, "
                "or give the entries up by starting once with --skip-unusable-files true"
            )

    def _check_range_tombstones(self, found: RecoveryFiles) -> None:
        """Raises UnusableFiles if restored entries may have been invalidated."""
        if self.stats.left_out.has_future_invalidation and not self._config.skip_unusable_files:
            raise UnusableFiles(
                f"cannot start, because an invalidation in {found} is over ten years ahead of the clock. "
                "Correct the clock, or ignore the invalidation with --skip-unusable-files true"
            )

    async def _check_gap(self, node: Node, folder: DataFolder) -> bool:
        """Whether the files may lack writes of the namespaces that are durable now."""
        try:
            return folder.has_new_durable(node.namespaces) or await in_thread(folder.has_gap)
        except OSError as error:
            raise startup_error({"its folder": reason_of(error)}) from None

    async def _restore_in_background(
        self, background: BackgroundRestore, found: RecoveryFiles, began: int, files: AsyncExitStack
    ) -> None:
        async with files:
            try:
                await background.run()
            except (InvalidFile, OSError) as error:
                background.stop_reason = reason_of(error)
                await in_thread(found.keep_snapshot, background.stop_reason)
            if self.stats.left_out.has_irreplaceable:  # They may be from before an earlier change of a share.
                await in_thread(found.keep_snapshot, "journaled or noeviction entries do not fit")
            if background.stop_reason and found.snapshot is not None:
                reason = f"the rest was not read, because {background.stop_reason}"
                self.stats.left_out.add_unread(reason, found.snapshot.footer.entries)
            self.stats.entries += background.count
            self._log_restored(found, began)

    def _log_restored(self, found: RecoveryFiles, began: int) -> None:
        seconds = (self._clock.now_ms() - began) / 1_000
        _log.info("restored %d entries from %s in %.1f s", self.stats.entries, found, seconds)
        for reason, count in list(self.stats.left_out.by_reason.items()):
            _log.warning("left out %d entries of %s: %s", count, found, reason)
        if oversized := self.stats.left_out.oversized:
            _log.warning(
                "%d restored values are larger than max_value_bytes: "
                "they cannot be read or replicated if they exceed max_message_bytes",
                oversized,
            )


async def _read(items: Iterator[_Item]) -> AsyncGenerator[_Item]:
    """Yields the items of a blocking iterator, reading ahead in a worker thread."""

    async def batches() -> AsyncGenerator[list[_Item]]:
        while batch := await in_thread(lambda: list(islice(items, READ_AHEAD))):
            yield batch

    async with aclosing(prefetched(batches())) as prefetching:
        async for batch in prefetching:
            for item in batch:
                yield item


def _warn_of_superseded(
    found: RecoveryFiles,
    outdated: OutdatedEntries,
    recovery: Recovery,
    has_journal: bool,
    has_noeviction: bool,
) -> None:
    """Logs why at most the journaled and `noeviction` entries of the files are restored."""
    if recovery.stage is Stage.RUNNING:
        reason = f"{recovery.node_ids[0]} has newer data"
    elif outdated.doubt:
        reason = (
            f"the write-intent log {outdated.doubt}, so entries may have been replaced or deleted "
            "since, and restore_after_crash is false"
        )
    else:
        reason = "the write-intent log cannot list all changes since"
    kinds = " and ".join(["journaled"] * has_journal + ["noeviction"] * has_noeviction)
    kept = 'entries with journal = "write"' if outdated.doubt else f"{kinds} entries"
    action = f"restoring only the {kept} of" if kinds else "starting without"
    _log.warning("%s %s, because %s", action, found, reason)
