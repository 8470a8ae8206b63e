"""Manages a node's data folder: creates snapshots and journals, rotates them, and limits their disk usage.

A node deletes a snapshot or journal only if it holds a receipt for that file; see `Inventory`. All functions
block, and must run in a worker thread.
"""

import errno
import logging
import os
import shutil
from collections.abc import Iterable
from contextlib import suppress
from itertools import count
from pathlib import Path
from threading import Lock
from typing import Final

from cacheservice.node.namespaces import Namespaces
from cacheservice.node.replication.forked_writes import SavedWrites
from cacheservice.node.shard.stats.hourly_reads import HourOfReads
from cacheservice.persistence.blocks import SnapshotBlock, SnapshotTime
from cacheservice.persistence.disk_clock import DiskClock, Reading
from cacheservice.persistence.format import (
    Footer,
    InvalidFile,
    JournalHeader,
    JournalReader,
    JournalWriter,
    SnapshotReader,
    SnapshotWriter,
)
from cacheservice.persistence.inventory import Inventory, make_private, round_mtime
from cacheservice.persistence.manifest import MANIFEST_FILES, ManifestFile
from cacheservice.persistence.names import (
    DIGITS,
    FAILED,
    GAP,
    INTENTS,
    JOURNAL,
    PROBE,
    SNAPSHOT,
    UNFINISHED,
    number_of,
)
from cacheservice.store import Dictionary
from cacheservice.util.files import create_private, stamp_of, sync_folder

_log = logging.getLogger(__name__)

_SET_ASIDE: Final = ".unused"
_FULL: Final = (errno.ENOSPC, errno.EDQUOT)
JOURNAL_RESERVE_BYTES: Final = 16 << 20
"""Free bytes required to start a journal file. Old snapshots are deleted to provide them."""


class VolumeFull(OSError):
    """The journal cannot grow, because the volume's remaining space is reserved for the next snapshot."""

    def __init__(self) -> None:
        super().__init__(errno.ENOSPC, "no space left except the reserve for the next snapshot")


class DataFolder:
    """Creates, opens and rotates the snapshots and journals of one node.

    File names are increasing numbers, normally the start time in milliseconds since 1970. The journal with a
    snapshot's number has the changes since that snapshot started.
    """

    def __init__(
        self,
        path: Path,
        cluster_id: str,
        node_id: str,
        kept: int,
        share: float,
        *,
        memory_layout: str = "",
        skips_unusable: bool = False,
    ) -> None:
        """Opens a locked folder that retains up to `kept` snapshots, within the fraction `share` of the
        volume.

        Raises UnusableFiles (see Inventory), and OSError if the folder cannot be listed or written.
        """
        self._path = path
        self._cluster_id = cluster_id
        self._node_id = node_id
        self._kept = kept
        self._share = share
        self._freeing_space = Lock()
        """Prevents a thread from reporting a full volume while another is still deleting files."""
        self._checked_size = 0
        """Size in bytes up to which the snapshot that is being written is known to stay within the share."""
        self._unfinished: Path | None = None
        self.inventory = Inventory(path, cluster_id, node_id, memory_layout, skips_unusable=skips_unusable)
        self.manifest = ManifestFile(path, cluster_id, node_id)
        self.clock: DiskClock | None = None
        """Dates new files. The restore sets it."""
        self.intents_path = path / INTENTS
        self.is_new = not (self.manifest.content.vote or self.manifest.content.files)
        """Whether the node has not used this folder before, so that an operator has put any files there."""
        self._listing = Lock()
        for copy, error in self.manifest.unusable.items():
            self.inventory.reject(copy, error)
            self._set_aside(copy, "a new file takes its place")
        for name in (*MANIFEST_FILES, INTENTS):
            with suppress(FileNotFoundError):
                make_private(path / name)
        self.inventory.clean_up()
        self._check_writable()

    def latest(self) -> SnapshotReader | None:
        """Opens the latest snapshot. Raises UnusableFiles."""
        for path in reversed(self.inventory.restorable(SNAPSHOT)):
            try:
                return SnapshotReader(path)
            except (InvalidFile, OSError) as error:
                self.inventory.reject(path, error)
        return None

    def is_from_elsewhere(self, snapshot: Path) -> bool:
        """Whether an operator has put a snapshot here: it has no receipt, and is not in the manifest."""
        return snapshot not in self._snapshots() and snapshot.name not in self.manifest.content.files

    def add_to_manifest(self, path: Path, version: int = 0) -> None:
        """Records that recovery needs a file. A snapshot replaces all earlier files. Raises OSError."""
        since = number_of(path) if path.suffix == SNAPSHOT else 0
        with self._listing:
            names = {name for name in self.manifest.content.files if number_of(Path(name)) >= since}
            self.manifest.update(
                files=tuple(sorted({*names, path.name})),
                version=version or self.manifest.content.version,
                is_final=False,
            )

    def has_new_durable(self, namespaces: Namespaces) -> bool:
        """Whether a namespace is durable now, but was not when the files were written."""
        durable = _durable(namespaces)
        before = self.manifest.content.durable or durable
        return any(durable.get(name, durable[""]) > before.get(name, before[""]) for name in durable | before)

    def set_durable(self, namespaces: Namespaces, taken: SnapshotTime) -> None:
        """Records which namespaces are durable. If one was not before, marks the journal as incomplete."""
        durable, is_new = _durable(namespaces), self.has_new_durable(namespaces)
        if durable != self.manifest.content.durable and (not is_new or self.mark_gap(taken)):
            with suppress(OSError):  # The next update includes it.
                self.manifest.update(durable=durable)

    def save_time(self, now: SnapshotTime) -> None:
        """Records the folder's clock in the manifest. Raises OSError."""
        self.manifest.update(clock=self._reading(now))

    def _reading(self, time: SnapshotTime) -> Reading:
        if self.clock is None:
            raise RuntimeError("no file can be dated before the restore has started the folder's clock")
        return self.clock.at(time)

    def begin(self, taken: SnapshotTime) -> SnapshotWriter:
        """Creates the file of a new snapshot. Raises OSError."""
        self._checked_size = 0
        self._free_space(_size_of(self._snapshots()[-1:]))
        self._unfinished = self._path / f"{self._next_name(taken)}{UNFINISHED}"
        return SnapshotWriter(self._unfinished)

    def begin_journal(self, taken: SnapshotTime, snapshot: SnapshotWriter | None) -> JournalWriter:
        """Creates a journal, which continues the snapshot if one is given. Raises OSError."""
        self._free_space(JOURNAL_RESERVE_BYTES)
        if shutil.disk_usage(self._path).free < JOURNAL_RESERVE_BYTES:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        name = self._next_name(taken) if snapshot is None else snapshot.path.stem
        header = JournalHeader(
            cluster_id=self._cluster_id,
            node_id=self._node_id,
            wall_ms=taken.wall_ms,
            now_ms=taken.now_ms,
            clock=self._reading(taken),
        )
        path = self._path / f"{name}{JOURNAL}"
        with self.inventory.creating(path, taken):
            writer = JournalWriter(path, header)
            try:
                sync_folder(self._path)
            except OSError:
                writer.close()
                path.unlink()
                raise
        return writer

    def mark_gap(self, taken: SnapshotTime, suffix: str = GAP) -> bool:
        """Creates an empty marker file: the journal lacks changes up to `taken`. Returns False on errors."""
        with suppress(OSError):
            path = self._path / f"{self._next_name(taken)}{suffix}"
            create_private(path).close()
            self._remove_gaps(path, suffix)
            sync_folder(self._path)
            return True
        return False

    def has_gap(self) -> bool:
        """Whether there is a GAP marker, or a needed file is missing, skipped or from elsewhere."""
        inventory = self.inventory
        since = max(map(number_of, inventory.restorable(SNAPSHOT)), default=0)
        listed = {self._path / name for name in self.manifest.content.files}
        found = {*inventory.restorable(SNAPSHOT), *inventory.restorable(JOURNAL)}
        foreign = found.difference(listed, inventory.removable(SNAPSHOT), inventory.removable(JOURNAL))
        is_changed = any(number_of(path) >= since for path in (listed - found) | foreign)
        return is_changed or inventory.has_rejected or bool(inventory.gaps())

    def reserve_space(self, size: int) -> None:
        """Ensures that the volume has room for a snapshot of `size` bytes, deleting old snapshots if needed.

        Call it before a journal grows: journals that fill the volume could never be compacted. An unfinished
        snapshot counts towards `size`. Raises VolumeFull if there is not enough room.
        """
        size += JOURNAL_RESERVE_BYTES
        if shutil.disk_usage(self._path).free >= size:
            return
        size -= _size_of([self._unfinished])
        self._free_space(size)
        if shutil.disk_usage(self._path).free < size:
            raise VolumeFull

    def usable_bytes(self, workers: int) -> int:
        """Returns the node's own files, and its part of the volume's free space. Raises OSError."""
        usage = shutil.disk_usage(self._path)
        own = self._used() + _size_of(self.inventory.removable(JOURNAL))
        return min(usage.total // workers, usage.free // workers + own)

    def journals(self, snapshot: SnapshotReader | None) -> list[JournalReader]:
        """Opens the journals to replay after `snapshot` (all journals if it is None), oldest first.

        Raises UnusableFiles.
        """
        found: list[JournalReader] = []
        for path in self.inventory.restorable(JOURNAL):
            if snapshot is not None and number_of(path) < number_of(snapshot.path):
                continue
            try:
                found.append(JournalReader(path))
            except (InvalidFile, OSError) as error:
                self.inventory.reject(path, error)
        return found

    def journal_size(self) -> int:
        """Returns the bytes of the node's journals since its latest snapshot, superseded ones included."""
        since = max(map(number_of, self._snapshots()), default=0)
        return _size_of(path for path in self.inventory.removable(JOURNAL) if number_of(path) >= since)

    def add(self, writer: SnapshotWriter, block: SnapshotBlock) -> None:
        """Appends a block to a snapshot. Raises OSError, also if snapshots exceed their share of the
        volume."""
        writer.add(block)
        if writer.size <= self._checked_size:
            return
        self._free_space(0)
        self._checked_size = writer.size + self._allowed() - self._used()
        if writer.size > self._checked_size:
            raise OSError(errno.ENOSPC, f"snapshots may use {self._allowed() >> 20:,} MiB of the volume")

    def complete(
        self,
        writer: SnapshotWriter,
        taken: SnapshotTime,
        hours: Iterable[HourOfReads] = (),
        dictionaries: Iterable[Dictionary] = (),
        version: int = 0,
        writes: SavedWrites | None = None,
        noeviction: int = 0,
    ) -> tuple[Path, Footer]:
        """Finishes a snapshot, gives it its final name, and rotates out old files. Raises OSError."""
        footer = writer.finish(
            self._cluster_id,
            self._node_id,
            taken,
            self._reading(taken),
            hours,
            dictionaries,
            version,
            writes,
            noeviction,
        )
        path = writer.path.with_suffix(SNAPSHOT)
        with self.inventory.creating(path, taken, round_mtime(writer.path)):
            _rename(writer.path, path)
        sync_folder(self._path)
        self.add_to_manifest(path, version)
        self.inventory.remove_before(number_of(self._snapshots()[-self._kept :][0]))
        self._remove_gaps(path, GAP)
        self._remove_gaps(path, FAILED)
        return path, footer

    def discard(self, writer: SnapshotWriter) -> None:
        """Removes the file of a snapshot that could not be finished."""
        writer.close()
        writer.path.unlink(missing_ok=True)

    def clear(self) -> None:
        """Durably deletes all snapshots, so that none is restored again. Raises OSError.

        Snapshots without a receipt are renamed instead.
        """
        self.inventory.remove_before(self.inventory.next_number(), (SNAPSHOT,))
        for path in self.inventory.restorable(SNAPSHOT):
            self._set_aside(path, "it would be out of date after a crash, as snapshot_seconds is 0")
        sync_folder(self._path)

    def _set_aside(self, path: Path, reason: str) -> None:
        names = (path.with_name(f"{path.name}{_SET_ASIDE}{number or ''}") for number in count())
        renamed = _rename(path, next(name for name in names if not os.path.lexists(name)))
        self.inventory.passed_over[renamed] = self.inventory.passed_over.pop(path, reason)
        _log.warning("%s is renamed to %s: %s", path, renamed.name, reason)

    def _check_writable(self) -> None:
        """Raises OSError if no file can be created, unless the volume is full: a running node can free
        space."""
        try:
            create_private(self._path / PROBE).close()
            (self._path / PROBE).unlink()
        except OSError as error:
            if error.errno not in _FULL:
                raise

    def _snapshots(self) -> list[Path]:
        """Returns the snapshots that this node wrote and may delete, oldest first."""
        return self.inventory.removable(SNAPSHOT)

    def _next_name(self, taken: SnapshotTime) -> str:
        return f"{max(taken.wall_ms, self.inventory.next_number()):0{DIGITS}}"

    def _remove_gaps(self, before: Path, suffix: str) -> None:
        for path in self.inventory.gaps(suffix):
            if number_of(path) < number_of(before):
                path.unlink(missing_ok=True)

    def _used(self) -> int:
        """Returns the total size of the node's own snapshots in bytes.

        Journals are not counted, or they could block the snapshot that would replace them.
        """
        return _size_of([*self._snapshots(), self._unfinished])

    def _allowed(self) -> int:
        return int(shutil.disk_usage(self._path).total * self._share)

    def _free_space(self, size: int) -> None:
        """Deletes the oldest snapshots, but never the newest, until `size` more bytes fit."""
        with self._freeing_space:
            for following in self._snapshots()[1:]:
                left = self._allowed() - self._used()
                if min(left, shutil.disk_usage(self._path).free) >= size:
                    return
                self.inventory.remove_before(number_of(following))


def _durable(namespaces: Namespaces) -> dict[str, bool]:
    return {name: namespaces.awaits_disk(f"{name}:") for name in ("", *namespaces.by_name)}


def _size_of(paths: Iterable[Path | None]) -> int:
    return sum(stamp[2] for path in paths if path is not None and (stamp := stamp_of(path)) is not None)


def _rename(path: Path, name: Path) -> Path:
    """Renames a file. Raises FileExistsError instead of replacing an existing one."""
    if os.path.lexists(name):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(name))
    return path.rename(name)
