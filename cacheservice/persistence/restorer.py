"""Reads the files of a node's earlier processes. What comes back of them is decided in node/snapshots."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Collection, Iterator
from contextlib import AsyncExitStack, aclosing
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import TypeVar

from cacheservice.clock import Clock
from cacheservice.membership import Member
from cacheservice.node.node import Node
from cacheservice.node.rebalancing.transfer import prefetched
from cacheservice.persistence.blocks import (
    FUTURE_VERSION,
    NO_ROOM,
    SUPERSEDED,
    TOO_LARGE,
    JournalBlock,
    SkippedEntries,
    SnapshotBlock,
    SnapshotTime,
)
from cacheservice.persistence.config import PersistenceConfig
from cacheservice.persistence.files import DataFolder, UnusableFiles, format_list, reason_of, startup_error
from cacheservice.persistence.format import InvalidFile, JournalReader, SnapshotReader
from cacheservice.persistence.recovery import (
    JOURNAL_GAP_MS,
    NEWER_SNAPSHOT_WAIT_SECONDS,
    BackgroundRestore,
    LastKnownPeers,
    joining_with_newer_snapshot,
    missing_peers,
    regrouped,
    restore,
    should_skip,
    superseded_by,
    wait_for,
)
from cacheservice.persistence.threads import in_thread, prefaulting_heap

_log = logging.getLogger(__name__)


class RecoveryFiles:
    """The latest usable files of the folder. There may be journals alone, or nothing at all."""

    def __init__(self, folder: DataFolder) -> None:
        """Raises UnusableFiles."""
        self._folder = folder
        self.snapshot = folder.latest()
        try:
            self.journals = folder.journals(self.snapshot)
        except OSError:
            self.close()
            raise

    @property
    def began(self) -> SnapshotTime | None:
        """When the latest of the files was begun; None if there is none."""
        times = [] if self.snapshot is None else [self.snapshot.footer.taken]
        times += [journal.header.taken for journal in self.journals]
        return max(times, key=lambda time: time.wall_ms, default=None)

    @property
    def base_time(self) -> SnapshotTime | None:
        """When the file was begun that the others continue; None if there is none.

        They cannot show that a snapshot is out of date, although the last of them may be much later: the node
        was away in between.
        """
        if self.journals and (self.snapshot is None or self.journals[0].header.starts_over):
            return self.journals[0].header.taken
        return None if self.snapshot is None else self.snapshot.footer.taken

    @property
    def journal_size(self) -> int:
        """Size of all journals in bytes. Raises OSError."""
        return sum(journal.path.stat().st_size for journal in self.journals)

    @property
    def paths(self) -> list[Path]:
        return [file.path for file in (self.snapshot, *self.journals) if file is not None]

    def __str__(self) -> str:
        return format_list(self.paths)

    def verify(self) -> bool:
        """Reads all files, and compares them with their checksums. Raises UnusableFiles if one is not sound.

        If the node skips unusable files instead, returns False for one of which nothing can be restored.
        """
        inventory = self._folder.inventory
        files: list[SnapshotReader | JournalReader] = [] if self.snapshot is None else [self.snapshot]
        for file in [*files, *self.journals]:
            damage = end = ""
            try:
                if isinstance(file, JournalReader):
                    damage = file.damage()
                    end = file.damaged_end()
                else:
                    file.verify()
            except (InvalidFile, OSError) as error:
                inventory.reject(file.path, error)
                return False
            if damage:
                inventory.reject(file.path, InvalidFile(damage), is_partly_valid=True)
            elif end:
                # A power cut can do that to changes which nobody was promised, so the node starts.
                inventory.keep(file.path, end)
            else:
                inventory.verified(file.path)
        return True

    def keep_if_partly_restored(self, skipped: Collection[str], *, has_unread: bool) -> None:
        """Protects the files from deletion if a corrected clock or memory setting might restore more entries.

        `skipped` has the reasons for which entries were skipped so far. With unchanged settings, entries that
        do not fit count as evicted: a full cache would otherwise keep more files with every restart.
        """
        inventory = self._folder.inventory
        may_not_fit = has_unread or NO_ROOM in skipped or TOO_LARGE in skipped
        for path in self.paths:
            if FUTURE_VERSION in skipped:
                inventory.keep(path, "this machine's clock is too far behind to restore all entries")
            elif may_not_fit and inventory.has_other_layout(path):
                inventory.keep(path, "the memory settings have changed, and not all entries may fit")

    def keep_snapshot(self, reason: str) -> None:
        """Makes sure that the snapshot is not removed."""
        if self.snapshot is not None:
            self._folder.inventory.keep(self.snapshot.path, reason)

    def close(self) -> None:
        if self.snapshot is not None:
            self.snapshot.close()

    def blocks(
        self, superseder: Callable[[SnapshotTime], str], left_out: SkippedEntries
    ) -> Iterator[SnapshotBlock]:
        """Yields the fences of the journals, and the blocks of the snapshot; see `should_skip`."""
        for journal in self.journals:
            yield from journal.fences()
        if self.snapshot is None:
            return
        starts_over = bool(self.journals) and self.journals[0].header.starts_over
        is_superseded = bool(superseder(self.snapshot.footer.taken))
        for block in self.snapshot.blocks():
            if not should_skip(block, is_superseded=is_superseded, starts_over=starts_over):
                yield block
            else:
                left_out.add(SUPERSEDED, len(block.rows))

    def changes(self) -> Iterator[JournalBlock]:
        """Yields what was written and removed since the snapshot was begun."""
        for journal in self.journals:
            yield from journal.changes()
            if journal.damaged_bytes:
                lost = "are damaged, so some of the latest changes are lost"
                _log.error("%s: %d bytes %s", journal.path, journal.damaged_bytes, lost)
            if journal.torn_bytes:
                lost = "are incomplete after a crash, or damaged; the changes in them are not restored"
                _log.warning("%s: the last %d bytes %s", journal.path, journal.torn_bytes, lost)


_Item = TypeVar("_Item")


READ_AHEAD = 4
"""Number of blocks that a thread reads at a time. With one, the event loop waits a quarter of its time."""
TYPICAL_COMPRESSION_RATIO = 4
"""Size of entries in memory relative to that in a file."""


@dataclass(slots=True)
class RestoreStats:
    """What this process has restored."""

    entries: int = 0
    journal_size: int = 0
    """Size of the journals in bytes."""
    left_out: SkippedEntries = field(default_factory=SkippedEntries)


class _FileSkipped(Exception):
    """A file has turned out to be unusable, and the node goes on with the others."""


class Restorer:
    """Restores the latest snapshot and its journals: some before the node serves, the rest meanwhile."""

    def __init__(self, folder: DataFolder | None, clock: Clock, config: PersistenceConfig) -> None:
        """Raises OSError."""
        self.stats = RestoreStats(left_out=SkippedEntries(config.max_value_bytes))
        self._clock = clock
        self._timeout_ms = config.restore_timeout_seconds * 1_000
        self._wait_seconds = config.restore_wait_seconds
        self._folder = folder
        has_gap = folder is not None and folder.has_gap()
        self._found = RecoveryFiles(folder) if folder else None
        self.snapshot = None if self._found is None else self._found.snapshot
        """The latest snapshot of earlier processes, whether it is restored or not."""
        since = None if self._found is None else self._found.base_time
        self.snapshot_ms = 0 if since is None else since.wall_ms
        """When the snapshot was begun that this process found, in milliseconds since 1970; 0 for none."""
        if since is not None and has_gap:
            self.snapshot_ms = JOURNAL_GAP_MS
        self.last_peers = folder.peers if folder else LastKnownPeers()
        """The companions of the last process."""
        self._background: BackgroundRestore | None = None
        self._reading: asyncio.Task[None] | None = None
        """Runs `_background`, and closes the files."""

    @property
    def is_serving_early(self) -> bool:
        """Whether this process has begun to serve before it had read all of its snapshot."""
        return self._background is not None and self._background.has_begun

    @property
    def has_not_served(self) -> bool:
        """Whether the rest of the snapshot was left for when the node serves, which it has not done yet."""
        return self._background is not None and not self._background.has_begun

    @property
    def is_reading(self) -> bool:
        return self._background is not None and not self._background.is_over

    async def restore(self, node: Node, members: Callable[[], Collection[Member]]) -> bool:
        """Restores the latest usable files. Returns False if there are none, or if a member knows better; see
        `superseded_by`.

        Must be called before the node enters the ring. What there is no time for is restored after that.
        Raises UnusableFiles if a file cannot be read, or is damaged.
        """
        if self._found is not None:
            node.invalidations.expect_returns()
        is_restored = False
        while self._found is not None and self._folder is not None:
            found, self._found = self._found, None
            try:
                async with AsyncExitStack() as files:
                    files.callback(found.close)
                    is_restored = await self._restore(node, found, members, files)
            except _FileSkipped:
                self._found = await in_thread(RecoveryFiles, self._folder)
                self.snapshot = self._found.snapshot
            except UnusableFiles:
                raise
            except (InvalidFile, OSError) as error:
                raise startup_error({str(found): reason_of(error)}) from None
        if not is_restored:
            # Alone in the ring, it would take their keys for missing.
            await self._wait_for_newer_snapshots(members, lambda: "")
        return is_restored

    async def end(self, seconds: float) -> None:
        """Goes on for `seconds` at most if the node serves, and then stops."""
        if self._reading is not None and self.is_serving_early:
            await asyncio.wait((self._reading,), timeout=seconds)
        self.stop()

    def stop(self) -> None:
        """Leaves out what is still unread, because the node has no more time."""
        if self._background is not None:
            self._background.stop("the node stops")

    async def close(self, seconds: float) -> None:
        """Closes the files, and waits for that for `seconds` at most."""
        if self._found is not None:
            self._found.close()
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.wait((self._reading,), timeout=seconds)

    async def _restore(
        self,
        node: Node,
        found: RecoveryFiles,
        members: Callable[[], Collection[Member]],
        files: AsyncExitStack,
    ) -> bool:
        """Takes `files` over if it goes on reading. Returns False if they are not restored."""
        if found.snapshot is not None:
            # What was read is of use even if others have later entries.
            hours = await in_thread(found.snapshot.hours)
            shift = found.snapshot.footer.taken.shift_to(self._clock)
            node.shard.hourly_reads().put_back(hours, shift)
        latest = found.began
        if latest is None:
            return False

        def superseder(since: SnapshotTime = latest) -> str:
            return superseded_by(node.node_id, since, self.last_peers, members(), self._clock.wall_ms())

        def missing() -> list[str]:
            return missing_peers(node.node_id, self.last_peers, members())

        async def wait() -> None:
            await _wait(missing, superseder, self._wait_seconds, "start again")
            await self._wait_for_newer_snapshots(members, superseder)

        began = self._clock.now_ms()
        background, left_out = None, self.stats.left_out
        journal_size = await in_thread(lambda: found.journal_size)
        if not superseder():
            if not await in_thread(found.verify):
                raise _FileSkipped
            taken, entries, size = latest, 0, 0
            if found.snapshot is not None:
                taken, entries = found.snapshot.footer.taken, found.snapshot.footer.entries
                size = TYPICAL_COMPRESSION_RATIO * sum(block.size for block in found.snapshot.footer.blocks)
                node.shard.store.reserve(entries)
                for dictionary in found.snapshot.dictionaries():
                    node.shard.compression.adopt(dictionary)
            store_bytes = node.shard.store.max_bytes
            files.enter_context(prefaulting_heap(min(size, store_bytes)))
            written = await files.enter_async_context(aclosing(_read(found.blocks(superseder, left_out))))
            blocks = await files.enter_async_context(aclosing(regrouped(written, entries, store_bytes)))
            changes = await files.enter_async_context(aclosing(_read(found.changes())))
            background = await restore(
                node, self._clock, taken, blocks, superseder, self._timeout_ms, changes, wait, left_out
            )
        if background is None and (member_id := superseder()):
            left_out.clear()
            _log.warning("starting without %s, because %s has later entries", found, member_id)
            return False
        self.stats.entries = len(node.shard.store)
        self.stats.journal_size = journal_size
        self._background = background
        await in_thread(found.keep_if_partly_restored, left_out.by_reason, has_unread=background is not None)
        if background is None:
            self._log_restored(found, began)
            return True
        _log.info("serving with %d entries of %s; the others follow", self.stats.entries, found)
        self._reading = asyncio.create_task(
            self._restore_in_background(background, found, began, files.pop_all())
        )
        return True

    async def _wait_for_newer_snapshots(
        self, members: Callable[[], Collection[Member]], superseder: Callable[[], str]
    ) -> None:
        await _wait(
            lambda: joining_with_newer_snapshot(self.snapshot_ms, members()),
            superseder,
            NEWER_SNAPSHOT_WAIT_SECONDS,
            "restore later snapshots",
        )

    async def _restore_in_background(
        self, background: BackgroundRestore, found: RecoveryFiles, began: int, files: AsyncExitStack
    ) -> None:
        async with files:
            try:
                await background.run()
            except (InvalidFile, OSError) as error:
                background.stop_reason = reason_of(error)
                await in_thread(found.keep_snapshot, background.stop_reason)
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
                "%d restored values are larger than max_value_bytes: other nodes may refuse their copies, "
                "and they cannot be read if they exceed max_message_bytes",
                oversized,
            )


async def _wait(
    awaited: Callable[[], list[str]], superseder: Callable[[], str], seconds: float, action: str
) -> None:
    """Same as `wait_for`, and logs it."""
    if awaited() and not superseder():
        _log.info("waiting for %s to %s, for %g s at most", ", ".join(awaited()), action, seconds)
        if others := await wait_for(awaited, superseder, seconds):
            _log.warning("serving without %s, which may have later entries", ", ".join(others))


async def _read(items: Iterator[_Item]) -> AsyncGenerator[_Item]:
    """Yields what the iterator does, which reads a file. A thread reads on meanwhile."""

    async def batches() -> AsyncGenerator[list[_Item]]:
        while batch := await in_thread(lambda: list(islice(items, READ_AHEAD))):
            yield batch

    async with aclosing(prefetched(batches())) as prefetching:
        async for batch in prefetching:
            for item in batch:
                yield item
