"""The write-intent log: a memory-mapped file that tells a restore which entries on the disk are outdated.

The kernel keeps the pages of a killed process, so the log is complete until the machine reboots. An orderly
stop syncs it, and makes it valid for any boot.

The log takes 1/64 of `max_memory`, between 256 KiB and 16 MiB. Keys are in a Bloom filter, so some unchanged
entries are left out too: with 16 MiB, 0.02 % after changes to a million keys, and 10 % after ten million.
Until its next snapshot, a node counts *all* entries as changed

- if invalidations fill their part of the log, some 60,000 with 16 MiB;
- if it has restarted while the cluster went on;
- after a handoff, if it has evicted entries since the snapshot, because a handoff compares only the entries
  in memory.

The file `intents` has a header of 80 bytes: the line "cacheservice intents 1", the boot id or "closed", the
number of the snapshot that it continues, and the file's size. A section for the journal and one for the
snapshot follow. Each has two sets of changes, and a byte that selects one. A set is a list of range
tombstones and a Bloom filter of keys, or says that all keys, or all but the `noeviction` ones, have changed
(node/shard/disk/intents.py). A range tombstone of an unknown kind makes all entries without `journal =
"write"` count as changed.

If the file is truncated while it is mapped, or a copy-on-write volume fills up, the process gets SIGBUS.
"""

import asyncio
import errno
import logging
import mmap
import os
import struct
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from cacheservice.clock import uptime
from cacheservice.node.namespaces import Guarantee, JournalMode, Namespaces
from cacheservice.node.shard.disk.disk import Disk
from cacheservice.node.shard.disk.intents import UnsavedChanges, WriteIntents
from cacheservice.node.shard.disk.journal import Journal
from cacheservice.persistence.blocks import (
    CHANGED,
    ENTRIES,
    JOURNALED,
    PARTS,
    RANGE_TOMBSTONES,
    REPLACED,
    SkippedEntries,
    SnapshotBlock,
    range_tombstone_row,
)
from cacheservice.persistence.config import PersistenceConfig
from cacheservice.persistence.files import DataFolder
from cacheservice.persistence.manifest import modes_of
from cacheservice.persistence.names import number_of
from cacheservice.persistence.threads import in_thread
from cacheservice.store import PartitionedStore, Store
from cacheservice.util.files import sync_folder
from cacheservice.util.scheduler import Scheduler

_log = logging.getLogger(__name__)

MIN_BYTES: Final = 256 << 10
MAX_BYTES: Final = 16 << 20
MEMORY_PER_BYTE: Final = 64
"""Ratio of max_memory to the size of the log, within MIN_BYTES and MAX_BYTES."""
CLOSE_SECONDS: Final = 3.0
_MAX_JOURNAL_BYTES: Final = 512 << 10
_UNAVAILABLE: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.ENODEV)
"""Errors after which a node keeps its log in memory: the volume is full, or cannot map files."""
_FIRST_LINE: Final = b"cacheservice intents 1\n"
_BOOT: Final = slice(24, 64)
_SNAPSHOT: Final = slice(64, 72)
_SIZE: Final = slice(72, 80)
_CLOSED: Final = b"closed".ljust(40)


class _Content:
    """The parts of a log."""

    def __init__(self, data: bytearray | mmap.mmap) -> None:
        self.data, view = data, memoryview(data)
        split = min(len(data) // 4, _MAX_JOURNAL_BYTES) + 8
        self.journal = UnsavedChanges(view[_SIZE.stop : split])
        self.snapshot = UnsavedChanges(view[split:])
        self.since = int.from_bytes(data[_SNAPSHOT])
        """Number of the earliest snapshot that the log covered when it was opened."""
        self.range_tombstones = list(
            dict.fromkeys(self.snapshot.current.range_tombstones() + self.journal.current.range_tombstones())
        )

    @property
    def is_closed(self) -> bool:
        """Whether an orderly stop has synced the log, so that it is valid in any boot."""
        return self.data[_BOOT] == _CLOSED

    @property
    def has_changes(self) -> bool:
        return not (self.snapshot.current.is_empty and self.journal.current.is_empty)


def _boot() -> bytes:
    return uptime()[0].encode()[:40].ljust(40)


def _read(folder: DataFolder) -> _Content | None:
    """Returns None if the log is missing or invalid. Raises UnusableFiles if it cannot be read."""
    try:
        with folder.intents_path.open("rb") as file:
            data = bytearray(file.read(min(os.fstat(file.fileno()).st_size, MAX_BYTES + 1)))
        if data.startswith(_FIRST_LINE) and MIN_BYTES <= len(data) == int.from_bytes(data[_SIZE]):
            return _Content(data)
    except FileNotFoundError, ValueError, struct.error:
        pass
    except OSError as error:
        folder.inventory.reject(folder.intents_path, error)
    return None


def _empty(number: int, config: PersistenceConfig) -> _Content:
    """Returns a new log in memory, for the changes since the snapshot with this number."""
    size = min(max(config.max_memory // MEMORY_PER_BYTE // MIN_BYTES, 1) * MIN_BYTES, MAX_BYTES)
    data = bytearray(_FIRST_LINE.ljust(size, b"\0"))
    data[_SNAPSHOT], data[_SIZE] = number.to_bytes(8), size.to_bytes(8)
    return _Content(data)


def _doubt(
    found: _Content | None, number: int, config: PersistenceConfig, *, is_backup: bool
) -> tuple[str, bool]:
    """Returns why the log may lack changes since the snapshot with this number; "" if it has them all.

    Also returns whether the operator has chosen that snapshot, so that it is restored in any case.
    """
    if (found is None or found.since != number) and is_backup:
        return "is not that of this backup", True
    if found is None:
        return "is missing or damaged", False
    if not found.is_closed and not (found.data[_BOOT] == _boot() and _boot().strip()):
        return "was not closed, and is not from this boot of the machine", False
    if found.since > number:
        return "belongs to a later snapshot", config.skip_unusable_files
    return "", False


class OutdatedEntries:
    """Filters a snapshot and its journals by the log that earlier processes have left."""

    def __init__(
        self, folder: DataFolder, snapshot: Path | None, config: PersistenceConfig, namespaces: Namespaces
    ) -> None:
        """Reads the log, and changes no file. Blocks, and raises UnusableFiles."""
        self._namespaces = namespaces
        self.written_under = folder.manifest.content.written_under(namespaces)
        self.has_other_modes = modes_of(self.written_under) != modes_of(namespaces)
        """Whether `journal` or `consistency` has changed for any key since the node last served."""
        self._journaled: set[str] = set()
        """The keys that were left out because their last change had not reached the journal."""
        found, number = _read(folder), 0 if snapshot is None else number_of(snapshot)
        is_backup = snapshot is not None and folder.is_from_elsewhere(snapshot)
        policies = namespaces.default, *namespaces.by_name.values()
        self._skips_namespaces = is_backup and not all(each.restores_backups for each in policies)
        doubt, is_excused = _doubt(found, number, config, is_backup=is_backup)
        is_allowed = is_excused or config.restore_after_crash or (folder.is_new and found is None)
        is_final = folder.manifest.content.is_final and (found is None or found.is_closed)
        self.doubt = "" if is_allowed or is_final else doubt
        """Why all entries without `journal = "write"` count as outdated; "" if they do not."""
        self.is_closed = found is not None and found.is_closed and not doubt
        """Whether an orderly stop has recorded all changes since the snapshot."""
        has_changes = found is not None and found.has_changes
        self.continues_log = not doubt and (has_changes or not is_final)
        self.content = found if found is not None and self.continues_log else _empty(number, config)
        if self.doubt:
            self.content.snapshot.current.add_all()
            self.content.journal.current.add_all()

    def filter_snapshot(
        self, blocks: Iterable[SnapshotBlock], left_out: SkippedEntries
    ) -> Iterator[SnapshotBlock]:
        """Yields the log's range tombstones, and then the blocks without their outdated entries."""
        yield SnapshotBlock(
            RANGE_TOMBSTONES, 0, list(map(range_tombstone_row, self.content.range_tombstones))
        )
        for block in blocks:
            current = self.filter(block)
            if self._skips_namespaces and block.kind in (ENTRIES, REPLACED, PARTS):
                kept = [row for row in current.rows if self._namespaces.of(row[0]).restores_backups]
                current = current._replace(rows=kept)
            left_out.add(CHANGED, 0 if block.kind == PARTS else len(block.rows) - len(current.rows))
            yield current

    def filter(self, block: SnapshotBlock) -> SnapshotBlock:
        """Returns a block of a snapshot or journal without its outdated entries."""
        snapshot, journal = self.content.snapshot.current, self.content.journal.current
        if block.kind not in (ENTRIES, REPLACED, PARTS) or (snapshot.is_empty and journal.is_empty):
            return block
        is_outdated = self._is_journal_outdated if block.warmth == JOURNALED else self._is_outdated
        return block._replace(rows=[row for row in block.rows if not is_outdated(row[0])])

    def _is_outdated(self, key: str) -> bool:
        """Judges an entry that had no journal when it was saved. It may have got one since."""
        if self._has_changed_since_snapshot(key):
            return True
        return bool(self.written_under.of(key).journal) and self._is_journal_outdated(key)

    def _is_journal_outdated(self, key: str) -> bool:
        mode = min(self._namespaces.of(key).journal, self.written_under.of(key).journal)
        if mode is not JournalMode.WRITE and self.content.journal.current.may_have(key):
            self._journaled.add(key)
            return True
        return not mode and self._has_changed_since_snapshot(key)

    def _has_changed_since_snapshot(self, key: str) -> bool:
        is_noeviction = self._namespaces.of(key).placed_by is Guarantee.NOEVICTION
        return self.content.snapshot.current.may_have(key, is_noeviction=is_noeviction)

    def record_in(self, journal: Journal, intents: WriteIntents | None) -> None:
        """Journals the changes that the last process could not, because the next flush ends their intents."""
        for tombstone in self.content.journal.current.range_tombstones():
            journal.invalidated(tombstone)
        while self._journaled:
            journal.dropped(key := self._journaled.pop(), 0)
            if intents is not None:
                intents.changed(key)


class IntentLog:
    """The log of a running node. Tell it when snapshots and journal flushes begin and succeed."""

    def __init__(
        self,
        path: Path,
        outdated: OutdatedEntries,
        store: Store | PartitionedStore,
        disk: Disk,
        scheduler: Scheduler,
        namespaces: Namespaces,
        unrestored: Callable[[], int],
    ) -> None:
        """Continues or replaces the log. Blocks, and raises OSError.

        `unrestored` returns the number of entries that the restore has had no room or time for.
        """
        self._path, self._unrestored = path, unrestored
        self._store = store
        self._disk = disk
        self._scheduler = scheduler
        self._namespaces = namespaces
        self._unrestored_at_start = unrestored()
        data: bytearray | mmap.mmap
        try:
            if not outdated.continues_log:
                path.unlink(missing_ok=True)
            data = self._map(outdated.content.data)
        except OSError as error:
            if error.errno not in _UNAVAILABLE:
                raise
            path.unlink(missing_ok=True)
            sync_folder(path.parent)
            _log.error('only entries with journal = "write" will survive a crash: %s: %s', path, error)
            data = bytearray(outdated.content.data)
            data[_BOOT] = _boot()
        self._content = content = _Content(data)
        self.intents = WriteIntents(content.snapshot, content.journal, namespaces, self._compared)
        self._evicted_at_begin = self._evicted_at_snapshot = (0, 0)
        self._has_gap = self._has_gap_since_begin = False
        """Whether the journal lacks changes since the start of the last successful, or begun, snapshot."""

    def _map(self, content: bytearray | mmap.mmap) -> mmap.mmap:
        with open(os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "r+b") as file:
            # Allocates every block: on a full volume, a store into a hole would raise SIGBUS.
            file.write(content)
            file.seek(_BOOT.start)
            file.write(_boot())
            file.flush()
            os.fsync(file.fileno())
            sync_folder(self._path.parent)
            return mmap.mmap(file.fileno(), 0)

    async def retry_file(self) -> None:
        """Moves the log from memory into its file, if the volume has had no room so far."""
        old = self._content
        if isinstance(old.data, mmap.mmap):
            return
        try:
            data = await in_thread(self._map, bytearray(len(old.data)))
        except OSError:
            with suppress(OSError):
                await in_thread(self._path.unlink)
            return
        start = len(_FIRST_LINE)
        data[start:] = old.data[start:]
        new = self._content = _Content(data)
        if len(old.journal.recording) > 1:  # A flush is running.
            new.journal.continue_save()
        data[:start] = _FIRST_LINE  # Last, because it makes the file valid.
        self.intents = WriteIntents(new.snapshot, new.journal, self._namespaces, self._compared)
        self._disk.attach_intents(self.intents)
        _log.info("%s could be written; entries will survive a crash again", self._path)

    async def prepare_snapshot(self) -> None:
        """Does the long part of `begin_snapshot` in steps. No other snapshot may be in progress."""
        for _ in self._content.snapshot.prepare_save():
            await self._scheduler.pause("snapshot")

    def begin_snapshot(self) -> None:
        self._content.snapshot.begin_save()
        self._evicted_at_begin, self._has_gap_since_begin = self._evicted(), False

    def snapshot_written(self, path: Path) -> None:
        self._content.data[_SNAPSHOT] = number_of(path).to_bytes(8)
        self._content.snapshot.saved()
        self._evicted_at_snapshot, self._has_gap = self._evicted_at_begin, self._has_gap_since_begin

    @property
    def needs_snapshot(self) -> bool:
        """Whether a new snapshot would let more entries survive a crash."""
        content = self._content
        return self._has_gap or not (
            content.snapshot.current.is_empty and isinstance(content.data, mmap.mmap)
        )

    def begin_flush(self) -> None:
        self._content.journal.begin_save()

    def flushed(self) -> None:
        if not self._has_gap:
            self._content.journal.saved()

    def mark_gap(self) -> None:
        """Keeps the intents of journaled keys until the next snapshot, because the journal lacks changes."""
        self._has_gap = self._has_gap_since_begin = True

    def _compared(self) -> None:
        """Gives up files with entries that are not in memory: these may have missed writes unnoticed."""
        evicted, before = self._evicted(), self._evicted_at_snapshot
        self.give_up(snapshot=evicted[0] != before[0], journal=evicted[1] != before[1])

    def give_up(self, *, snapshot: bool, journal: bool) -> None:
        """Counts all entries without a journal, or with "second", as changed until the next snapshot."""
        if snapshot:
            for changes in self._content.snapshot.recording:
                changes.add_all()
        if journal:
            self.mark_gap()
            for changes in self._content.journal.recording:
                changes.add_all()

    def _evicted(self) -> tuple[int, int]:
        """Counts the entries that may be only in the snapshot, and only in the journal, without a mark.

        For the journal every eviction counts, because it is attached later than this log.
        """
        store, namespaces = self._store, self._namespaces
        keys = [f"{name}:" for name in ("", *namespaces.by_name)]
        journaled = {store.part_of(key) for key in keys if namespaces.of(key).journal is JournalMode.SECOND}
        return (
            self._unrestored() + self._disk.unlogged_evictions,
            self._unrestored_at_start + sum(store.parts[name].stats.evictions for name in journaled),
        )

    async def close(self, save_time: Callable[[], None]) -> None:
        """Makes the log valid for any boot, if the disk works. No change may be acknowledged afterwards.

        `save_time` must succeed first: after a reboot, nothing else tells which entries had expired.
        """
        self._disk.detach_intents()
        with suppress(OSError):
            async with asyncio.timeout(CLOSE_SECONDS):
                await asyncio.to_thread(save_time)
                await asyncio.to_thread(self._sync)
                self._content.data[_BOOT] = _CLOSED
                await asyncio.to_thread(self._sync)

    def _sync(self) -> None:
        data = self._content.data
        if sys.platform != "linux" and isinstance(data, mmap.mmap):
            data.flush()  # On Linux, fsync includes mapped pages, and it releases the GIL.
        with self._path.open("rb") as file:
            os.fsync(file.fileno())
