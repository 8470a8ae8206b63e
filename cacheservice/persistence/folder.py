"""The folder with a node's files: which of them count, how many are kept, and how much room they take.

Everything here blocks, and belongs in a worker thread.
"""

from __future__ import annotations

import errno
import fcntl
import json
import logging
import os
import shutil
import stat
from collections.abc import Iterable
from contextlib import suppress
from itertools import count
from pathlib import Path
from threading import Lock
from typing import Annotated, Final, TypeVar

from pydantic import Field, TypeAdapter, ValidationError

from cacheservice.files import create_private, stamp_of, sync_folder
from cacheservice.node.shard.stats.hourly_reads import HourOfReads
from cacheservice.persistence.blocks import SnapshotBlock
from cacheservice.persistence.companions import Companions
from cacheservice.persistence.file import (
    ClosingRecord,
    SnapshotReader,
    SnapshotWriter,
    UnusableSnapshot,
    write_all,
)
from cacheservice.persistence.inventory import (
    COMPANIONS,
    COMPLETE,
    DIGITS,
    GAP,
    JOURNAL,
    LOCK,
    OUTLIVED,
    PROBE,
    UNFINISHED,
    Inventory,
    UnusableFiles,
    number_of,
)
from cacheservice.persistence.journal_file import JournalReader, JournalWriter, OpeningRecord
from cacheservice.persistence.restoring import SnapshotTime
from cacheservice.store import Dictionary

_log = logging.getLogger(__name__)

_Content = TypeVar("_Content")

_SET_ASIDE: Final = ".unused"
_EPOCHS: Final = TypeAdapter(dict[str, int])
_PROCESSES: Final = TypeAdapter(tuple[Annotated[int, Field(ge=0, lt=2**64)], ...])
_FULL: Final = (errno.ENOSPC, errno.EDQUOT)
JOURNAL_ROOM: Final = 16 << 20
"""Number of free bytes without which no journal is begun. Earlier snapshots are removed for them."""


class VolumeFull(OSError):
    """What is left of the volume is for the next snapshot."""

    def __init__(self) -> None:
        super().__init__(errno.ENOSPC, "no space left beside that for the next snapshot")


def lock_folder(path: Path) -> int:
    """Creates the folder if necessary, and locks it until the returned descriptor is closed.

    Raises UnusableFiles if another process uses it, and OSError.
    """
    for folder in (path.parent, path):
        if not folder.is_dir():
            folder.mkdir(0o700, parents=True, exist_ok=True)
            # The parent of data_dir need not be readable.
            with suppress(PermissionError):
                sync_folder(folder.parent)
    descriptor = os.open(path / LOCK, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        raise UnusableFiles(f"another process uses {path}: each cluster needs its own data_dir") from None
    except OSError as error:
        _log.warning("%s cannot be locked; make sure that no other process uses it: %s", path, error)
    return descriptor


class SnapshotFolder:
    """Snapshots and journals of one node. Their names are numbers that grow: the time when each was begun.

    The journal with the number of a snapshot has what was written since that was begun.
    """

    def __init__(
        self,
        path: Path,
        cluster_id: str,
        node_id: str,
        kept: int,
        share: float,
        *,
        skips_unusable: bool = False,
    ) -> None:
        """Keeps `kept` snapshots, in at most `share` of the volume. The folder must be locked.

        Raises UnusableFiles (see Inventory), and OSError if the folder cannot be listed or written.
        """
        self._path = path
        self._cluster_id = cluster_id
        self._node_id = node_id
        self._kept = kept
        self._share = share
        self._making_room = Lock()
        """Whoever finds no room must not do so while another thread is still removing files."""
        self._fits = 0
        """Size in bytes up to which the snapshot that is being written is known to stay within the share."""
        self._unfinished: Path | None = None
        self.inventory = Inventory(path, cluster_id, node_id, skips_unusable=skips_unusable)
        self.companions = Companions(
            self._noted(COMPANIONS, _EPOCHS, {}), self._noted(OUTLIVED, _PROCESSES, ())
        )
        """As the last process has noted them."""
        self.inventory.take_over()
        self._check_writable()

    def latest(self) -> SnapshotReader | None:
        """Opens the latest snapshot. Raises UnusableFiles."""
        for path in reversed(self.inventory.restorable(COMPLETE)):
            try:
                return SnapshotReader(path)
            except (UnusableSnapshot, OSError) as error:
                self.inventory.reject(path, error)
        return None

    def note_companions(self, companions: Companions) -> None:
        """Remembers them for the next process, also if this one is killed. Raises OSError."""
        for name, content in ((COMPANIONS, companions.epochs), (OUTLIVED, companions.outlived)):
            path = self._path / f"{name}{UNFINISHED}"
            path.unlink(missing_ok=True)
            with create_private(path) as file:
                write_all(file, json.dumps(content).encode())
                os.fsync(file.fileno())
            path.rename(self._path / name)
        sync_folder(self._path)

    def begin(self, taken: SnapshotTime) -> SnapshotWriter:
        """Creates the file of a new snapshot. Raises OSError."""
        self._fits = 0
        self._make_room(_size_of(self._complete()[-1:]))
        self._unfinished = self._path / f"{self._next_name(taken)}{UNFINISHED}"
        return SnapshotWriter(self._unfinished)

    def begin_journal(
        self, taken: SnapshotTime, snapshot: SnapshotWriter | None, *, starts_over: bool
    ) -> JournalWriter:
        """Creates a journal, which continues the snapshot if one is given. Raises OSError."""
        self._make_room(JOURNAL_ROOM)
        if shutil.disk_usage(self._path).free < JOURNAL_ROOM:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        name = self._next_name(taken) if snapshot is None else snapshot.path.stem
        opening = OpeningRecord(
            cluster_id=self._cluster_id,
            node_id=self._node_id,
            wall_ms=taken.wall_ms,
            now_ms=taken.now_ms,
            starts_over=starts_over,
        )
        writer = JournalWriter(self._path / f"{name}{JOURNAL}", opening)
        try:
            sync_folder(self._path)
        except OSError:
            writer.close()
            writer.path.unlink()
            raise
        self.inventory.add(writer.path)
        return writer

    def note_gap(self, taken: SnapshotTime) -> None:
        """Remembers, if it can, that the journal lacks changes up to that time. That takes no space."""
        with suppress(OSError):
            path = self._path / f"{self._next_name(taken)}{GAP}"
            create_private(path).close()
            self._remove_gaps(path)
            sync_folder(self._path)

    def has_gap(self) -> bool:
        """Whether the journal has lacked changes since the latest snapshot was begun."""
        return bool(self.inventory.gaps())

    def leave_room(self, size: int) -> None:
        """Makes sure that a snapshot of that size fits, or the rest of the one that is being written.

        Must be called before a journal grows: nothing could replace the journals that fill a whole volume.
        Removes earlier snapshots if necessary. Raises VolumeFull if that is not enough.
        """
        size += JOURNAL_ROOM
        if shutil.disk_usage(self._path).free >= size:
            return
        size -= _size_of([self._unfinished])
        self._make_room(size)
        if shutil.disk_usage(self._path).free < size:
            raise VolumeFull

    def journals(self, snapshot: SnapshotReader | None) -> list[JournalReader]:
        """Opens the journals that continue the snapshot, or all if there is none, the earliest first.

        Those before one that starts over are left out. Raises UnusableFiles.
        """
        found: list[JournalReader] = []
        for path in self.inventory.restorable(JOURNAL):
            if snapshot is not None and number_of(path) < number_of(snapshot.path):
                continue
            try:
                reader = JournalReader(path)
            except (UnusableSnapshot, OSError) as error:
                self.inventory.reject(path, error)
                continue
            if reader.opening.starts_over:
                found.clear()
            found.append(reader)
        return found

    def add(self, writer: SnapshotWriter, block: SnapshotBlock) -> None:
        """Writes the block. Raises OSError, also if the snapshots would exceed their share of the volume."""
        writer.add(block)
        if writer.size <= self._fits:
            return
        self._make_room(0)
        self._fits = writer.size + self._allowed() - self._used()
        if writer.size > self._fits:
            raise OSError(errno.ENOSPC, f"snapshots may use {self._allowed() >> 20:,} MiB of the volume")

    def complete(
        self,
        writer: SnapshotWriter,
        taken: SnapshotTime,
        hours: Iterable[HourOfReads] = (),
        dictionaries: Iterable[Dictionary] = (),
    ) -> tuple[Path, ClosingRecord]:
        """Finishes the snapshot, which then replaces the oldest one. Raises OSError."""
        record = writer.finish(self._cluster_id, self._node_id, taken, hours, dictionaries)
        path = _rename(writer.path, writer.path.with_suffix(COMPLETE))
        self.inventory.add(path)
        sync_folder(self._path)
        self.inventory.remove_before(number_of(self._complete()[-self._kept :][0]))
        self._remove_gaps(path)
        return path, record

    def discard(self, writer: SnapshotWriter) -> None:
        """Removes the file of a snapshot that could not be finished."""
        writer.close()
        writer.path.unlink(missing_ok=True)

    def clear(self) -> None:
        """Makes sure that no snapshot is restored again, also after a power cut. Raises OSError.

        Snapshots that the node may not remove get another name.
        """
        self.inventory.remove_before(self.inventory.next_number(), (COMPLETE,))
        for path in self.inventory.restorable(COMPLETE):
            self._set_aside(path, "it would be out of date after a crash, as snapshot_seconds is 0")
        sync_folder(self._path)

    def _noted(self, name: str, form: TypeAdapter[_Content], default: _Content) -> _Content:
        """Reads a file of `note_companions`. Raises UnusableFiles, and OSError."""
        path = self._path / name
        try:
            if not stat.S_ISREG(path.lstat().st_mode):
                raise UnusableSnapshot("it is not a regular file")
            try:
                return form.validate_json(path.read_bytes())
            except ValidationError:
                raise UnusableSnapshot("it is damaged, or of another version") from None
        except FileNotFoundError:
            return default
        except (UnusableSnapshot, OSError) as error:
            self.inventory.reject(path, error)
            self._set_aside(path, "the node needs its name")
            return default

    def _set_aside(self, path: Path, reason: str) -> None:
        names = (path.with_name(f"{path.name}{_SET_ASIDE}{number or ''}") for number in count())
        renamed = _rename(path, next(name for name in names if not os.path.lexists(name)))
        _log.warning("%s is renamed to %s: %s", path, renamed.name, reason)

    def _check_writable(self) -> None:
        """A full volume passes: the node can make room only if it runs."""
        try:
            create_private(self._path / PROBE).close()
            (self._path / PROBE).unlink()
        except OSError as error:
            if error.errno not in _FULL:
                raise

    def _complete(self) -> list[Path]:
        """Returns the node's own snapshots in the order in which they were begun."""
        return self.inventory.removable(COMPLETE)

    def _next_name(self, taken: SnapshotTime) -> str:
        return f"{max(taken.wall_ms, self.inventory.next_number()):0{DIGITS}}"

    def _remove_gaps(self, before: Path) -> None:
        for path in self.inventory.gaps():
            if number_of(path) < number_of(before):
                path.unlink(missing_ok=True)

    def _used(self) -> int:
        """Returns the size of the node's own snapshots.

        Journals do not count: a snapshot that they leave no share for could never replace them.
        """
        return _size_of([*self._complete(), self._unfinished])

    def _allowed(self) -> int:
        return int(shutil.disk_usage(self._path).total * self._share)

    def _make_room(self, size: int) -> None:
        """Removes the oldest snapshots, but never the last one, until `size` more bytes fit."""
        with self._making_room:
            for following in self._complete()[1:]:
                left = self._allowed() - self._used()
                if min(left, shutil.disk_usage(self._path).free) >= size:
                    return
                self.inventory.remove_before(number_of(following))


def _size_of(paths: Iterable[Path | None]) -> int:
    return sum(stamp[2] for path in paths if path is not None and (stamp := stamp_of(path)) is not None)


def _rename(path: Path, name: Path) -> Path:
    """Raises FileExistsError instead of replacing a file."""
    if os.path.lexists(name):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(name))
    return path.rename(name)
