"""Reads the files of a node's earlier processes. What comes back of them is decided in node/snapshots."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Collection, Iterator
from contextlib import AsyncExitStack, aclosing
from dataclasses import dataclass, field
from itertools import islice
from typing import TypeVar

from cacheservice.clock import Clock
from cacheservice.membership import Member
from cacheservice.node.node import Node
from cacheservice.node.rebalancing.transfer import prefetched
from cacheservice.persistence.companions import Companions
from cacheservice.persistence.file import UnusableSnapshot
from cacheservice.persistence.folder import SnapshotFolder
from cacheservice.persistence.found import FoundFiles
from cacheservice.persistence.inventory import UnusableFiles, reason_of, refusal
from cacheservice.persistence.late import LateRestore
from cacheservice.persistence.left_out import LeftOut
from cacheservice.persistence.restoring import (
    AHEAD_SECONDS,
    WITH_GAP_MS,
    SnapshotTime,
    ahead_of,
    missing_from,
    outlived_by,
    restore,
    wait_for,
)
from cacheservice.persistence.slices import regrouped
from cacheservice.persistence.worker import in_thread
from cacheservice.server.config import Settings
from cacheservice.server.process.memory import growing_heap

_Item = TypeVar("_Item")

_log = logging.getLogger(__name__)

READ_AHEAD = 4
"""Number of blocks that a thread reads at a time. With one, the event loop waits a quarter of its time."""
USUAL_EXPANSION = 4
"""Size of entries in memory relative to that in a file."""


@dataclass(slots=True)
class RestoreStats:
    """What this process has restored."""

    entries: int = 0
    journal_size: int = 0
    """Size of the journals in bytes."""
    left_out: LeftOut = field(default_factory=LeftOut)


class _SkippedFile(Exception):
    """A file has turned out to be unusable, and the node goes on with the others."""


class Restorer:
    """Restores the latest snapshot and its journals: some before the node serves, the rest meanwhile."""

    def __init__(self, folder: SnapshotFolder | None, clock: Clock, settings: Settings) -> None:
        """Raises OSError."""
        self.stats = RestoreStats(left_out=LeftOut(int(settings.max_value_bytes)))
        self._clock = clock
        self._timeout_ms = settings.restore_timeout_seconds * 1_000
        self._wait_seconds = settings.restore_wait_seconds
        self._folder = folder
        has_gap = folder is not None and folder.has_gap()
        self._found = FoundFiles(folder) if folder else None
        self.snapshot = None if self._found is None else self._found.snapshot
        """The latest snapshot of earlier processes, whether it is restored or not."""
        since = None if self._found is None else self._found.whole_since
        self.found_ms = 0 if since is None else since.wall_ms
        """When the snapshot was begun that this process found, in milliseconds since 1970; 0 for none."""
        if since is not None and has_gap:
            self.found_ms = WITH_GAP_MS
        self.before = folder.companions if folder else Companions()
        """The companions of the last process."""
        self._late: LateRestore | None = None
        self._reading: asyncio.Task[None] | None = None
        """Runs `_late`, and closes the files."""

    @property
    def serves_early(self) -> bool:
        """Whether this process has begun to serve before it had read all of its snapshot."""
        return self._late is not None and self._late.has_begun

    @property
    def has_not_served(self) -> bool:
        """Whether the rest of the snapshot was left for when the node serves, which it has not done yet."""
        return self._late is not None and not self._late.has_begun

    @property
    def is_reading(self) -> bool:
        return self._late is not None and not self._late.is_over

    async def restore(self, node: Node, members: Callable[[], Collection[Member]]) -> bool:
        """Restores the latest usable files. Returns False if there are none, or if a member knows better; see
        `outlived_by`.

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
            except _SkippedFile:
                self._found = await in_thread(FoundFiles, self._folder)
                self.snapshot = self._found.snapshot
            except UnusableFiles:
                raise
            except (UnusableSnapshot, OSError) as error:
                raise refusal({str(found): reason_of(error)}) from None
        if not is_restored:
            # Alone in the ring, it would take their keys for missing.
            await self._let_ahead(members, lambda: "")
        return is_restored

    async def end(self, seconds: float) -> None:
        """Goes on for `seconds` at most if the node serves, and then stops."""
        if self._reading is not None and self.serves_early:
            await asyncio.wait((self._reading,), timeout=seconds)
        self.stop()

    def stop(self) -> None:
        """Leaves out what is still unread, because the node has no more time."""
        if self._late is not None:
            self._late.stop("the node stops")

    async def close(self, seconds: float) -> None:
        """Closes the files, and waits for that for `seconds` at most."""
        if self._found is not None:
            self._found.close()
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.wait((self._reading,), timeout=seconds)

    async def _restore(
        self, node: Node, found: FoundFiles, members: Callable[[], Collection[Member]], files: AsyncExitStack
    ) -> bool:
        """Takes `files` over if it goes on reading. Returns False if they are not restored."""
        if found.snapshot is not None:
            # What was read is of use even if others have later entries.
            hours = await in_thread(found.snapshot.hours)
            shift = found.snapshot.record.taken.shift_to(self._clock)
            node.shard.hourly_reads().put_back(hours, shift)
        latest = found.began
        if latest is None:
            return False

        def outlived(since: SnapshotTime = latest) -> str:
            return outlived_by(node.node_id, since, self.before, members(), self._clock.wall_ms())

        def missing() -> list[str]:
            return missing_from(node.node_id, self.before, members())

        async def wait() -> None:
            await _wait(missing, outlived, self._wait_seconds, "start again")
            await self._let_ahead(members, outlived)

        began = self._clock.now_ms()
        late, left_out = None, self.stats.left_out
        journal_size = await in_thread(lambda: found.journal_size)
        if not outlived():
            if not await in_thread(found.verify):
                raise _SkippedFile
            taken, entries, size = latest, 0, 0
            if found.snapshot is not None:
                taken, entries = found.snapshot.record.taken, found.snapshot.record.entries
                size = USUAL_EXPANSION * sum(block.size for block in found.snapshot.record.blocks)
                node.shard.store.reserve(entries)
                for dictionary in found.snapshot.dictionaries():
                    node.shard.compression.adopt(dictionary)
            room = node.shard.store.max_bytes
            files.enter_context(growing_heap(min(size, room)))
            written = await files.enter_async_context(aclosing(_read(found.blocks(outlived, left_out))))
            blocks = await files.enter_async_context(aclosing(regrouped(written, entries, room)))
            changes = await files.enter_async_context(aclosing(_read(found.changes())))
            late = await restore(
                node, self._clock, taken, blocks, outlived, self._timeout_ms, changes, wait, left_out
            )
        if late is None and (who := outlived()):
            left_out.clear()
            _log.warning("starting without %s, because %s has later entries", found, who)
            return False
        self.stats.entries = len(node.shard.store)
        self.stats.journal_size = journal_size
        if late is None:
            self._tell_restored(found, began)
            return True
        _log.info("serving with %d entries of %s; the others follow", self.stats.entries, found)
        self._late = late
        self._reading = asyncio.create_task(self._restore_late(late, found, began, files.pop_all()))
        return True

    async def _let_ahead(
        self, members: Callable[[], Collection[Member]], outlived: Callable[[], str]
    ) -> None:
        await _wait(
            lambda: ahead_of(self.found_ms, members()), outlived, AHEAD_SECONDS, "restore later snapshots"
        )

    async def _restore_late(
        self, late: LateRestore, found: FoundFiles, began: int, files: AsyncExitStack
    ) -> None:
        async with files:
            try:
                await late.run()
            except (UnusableSnapshot, OSError) as error:
                late.stopped_because = reason_of(error)
                found.keep_snapshot(late.stopped_because)
            if late.stopped_because and found.snapshot is not None:
                reason = f"the rest was not read, because {late.stopped_because}"
                self.stats.left_out.add_unread(reason, found.snapshot.record.entries)
            self.stats.entries += late.count
            self._tell_restored(found, began)

    def _tell_restored(self, found: FoundFiles, began: int) -> None:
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
    awaited: Callable[[], list[str]], outlived: Callable[[], str], seconds: float, what: str
) -> None:
    """Same as `wait_for`, and logs it."""
    if awaited() and not outlived():
        _log.info("waiting for %s to %s, for %g s at most", ", ".join(awaited()), what, seconds)
        if others := await wait_for(awaited, outlived, seconds):
            _log.warning("serving without %s, which may have later entries", ", ".join(others))


async def _read(items: Iterator[_Item]) -> AsyncGenerator[_Item]:
    """Yields what the iterator does, which reads a file. A thread reads on meanwhile."""

    async def several() -> AsyncGenerator[list[_Item]]:
        while some := await in_thread(lambda: list(islice(items, READ_AHEAD))):
            yield some

    async with aclosing(prefetched(several())) as coming:
        async for some in coming:
            for item in some:
                yield item
