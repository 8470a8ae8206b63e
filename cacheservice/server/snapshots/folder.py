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
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from threading import Lock
from typing import Annotated, Final

from pydantic import Field, TypeAdapter, ValidationError

from cacheservice.files import stamp_of
from cacheservice.node.shard.hourly_reads import HourOfReads
from cacheservice.node.snapshots.blocks import SnapshotBlock
from cacheservice.node.snapshots.companions import Companions
from cacheservice.node.snapshots.restoring import SnapshotTime
from cacheservice.server.snapshots.file import (
    ClosingRecord,
    SnapshotReader,
    SnapshotWriter,
    UnusableSnapshot,
    write_all,
)
from cacheservice.server.snapshots.journal_file import JournalReader, JournalWriter, OpeningRecord
from cacheservice.store import Dictionary

_log = logging.getLogger(__name__)

COMPLETE: Final = ".snapshot"
JOURNAL: Final = ".journal"
UNFINISHED: Final = ".unfinished"
GAP: Final = ".gap"
SET_ASIDE: Final = ".unusable"
LOCK: Final = "lock"
_COMPANIONS: Final = "companions.json"
_OUTLIVED: Final = "outlived.json"
_PROCESSES: Final = TypeAdapter(tuple[Annotated[int, Field(ge=0, lt=2**64)], ...])
_DIGITS: Final = 15
JOURNAL_ROOM: Final = 16 << 20
"""Number of free bytes without which no journal is begun. Earlier snapshots are removed for them."""


class VolumeFull(OSError):
    """What is left of the volume is for the next snapshot."""

    def __init__(self) -> None:
        super().__init__(errno.ENOSPC, "no space left beside that for the next snapshot")


class SnapshotFolder:
    """Snapshots and journals of one node. Their names are numbers that grow: the time when each was begun.

    The journal with the number of a snapshot has what was written since that was begun.
    """

    def __init__(self, path: Path, cluster_id: str, node_id: str, kept: int, share: float) -> None:
        """Keeps `kept` snapshots, in at most `share` of the volume. Raises OSError if it cannot be used."""
        self._path = path
        self._cluster_id = cluster_id
        self._node_id = node_id
        self._kept = kept
        self._share = share
        self._making_room = Lock()
        """Whoever finds no room must not do so while another thread is still removing files."""
        self._fits = 0
        """Size in bytes up to which the snapshot that is being written is known to stay within the share."""
        path.mkdir(parents=True, exist_ok=True)
        for file in path.glob(f"*{UNFINISHED}"):
            # Of a process that was killed.
            file.unlink()

    def lock(self) -> int:
        """Keeps others from using the folder until the returned descriptor is closed, or this process ends.

        Raises OSError if another process uses it.
        """
        descriptor = os.open(self._path / LOCK, os.O_RDWR | os.O_CREAT, 0o644)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            raise OSError(f"another process uses {self._path}: each cluster needs its own data_dir") from None
        except OSError as error:
            _log.warning(
                "%s cannot be locked; make sure that no other process uses it: %s", self._path, error
            )
        return descriptor

    def latest(self) -> SnapshotReader | None:
        """Opens the latest snapshot whose beginning and end are sound, and sets aside later ones."""
        for path in reversed(self._complete()):
            try:
                reader = SnapshotReader(path)
            except (UnusableSnapshot, OSError) as error:
                self.set_aside(path, error)
                continue
            if self._is_own(path, reader.record.cluster_id):
                return reader
            reader.close()
        return None

    def set_aside(self, path: Path, reason: Exception) -> None:
        """Renames a file so that no node reads it again. The latest one is kept, for people to look at."""
        _log.error("the file %s is set aside, because %s", path, reason)
        path.rename(path.with_suffix(SET_ASIDE))
        for file in sorted(self._path.glob(f"*{SET_ASIDE}"))[:-1]:
            file.unlink()

    def note_companions(self, companions: Companions) -> None:
        """Remembers them for the next process, also if this one is killed. Raises OSError."""
        for name, content in ((_COMPANIONS, companions.epochs), (_OUTLIVED, companions.outlived)):
            path = self._path / f"{name}{UNFINISHED}"
            with path.open("wb", buffering=0) as file:
                write_all(file, json.dumps(content).encode())
                os.fsync(file.fileno())
            path.rename(self._path / name)
        self._sync()

    def companions(self) -> Companions:
        """Returns what was noted last, as far as that can be read."""
        epochs: dict[str, int] = {}
        with suppress(OSError, ValidationError):
            epochs = TypeAdapter(dict[str, int]).validate_json((self._path / _COMPANIONS).read_bytes())
            return Companions(epochs, _PROCESSES.validate_json((self._path / _OUTLIVED).read_bytes()))
        return Companions(epochs)

    def begin(self, taken: SnapshotTime) -> SnapshotWriter:
        """Creates the file of a new snapshot. Raises OSError."""
        self._fits = 0
        complete = self._complete()
        if complete:
            self._make_room(complete[-1].stat().st_size)
        return SnapshotWriter(self._path / f"{self._next_name(taken)}{UNFINISHED}")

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
        self._sync()
        return writer

    def note_gap(self, taken: SnapshotTime) -> None:
        """Remembers, if it can, that the journal lacks changes up to that time. That takes no space."""
        with suppress(OSError):
            path = self._path / f"{self._next_name(taken)}{GAP}"
            path.touch()
            self._remove_gaps(path)
            self._sync()

    def has_gap(self) -> bool:
        """Whether the journal has lacked changes since the latest snapshot was begun."""
        return bool(self._numbered(GAP))

    def leave_room(self, size: int) -> None:
        """Makes sure that a snapshot of that size fits, or the rest of the one that is being written.

        Must be called before a journal grows: nothing could replace the journals that fill a whole volume.
        Removes earlier snapshots if necessary. Raises VolumeFull if that is not enough.
        """
        size += JOURNAL_ROOM
        if shutil.disk_usage(self._path).free >= size:
            return
        size -= self._size_of((UNFINISHED,))
        self._make_room(size)
        if shutil.disk_usage(self._path).free < size:
            raise VolumeFull

    def journals(self, snapshot: SnapshotReader | None) -> list[JournalReader]:
        """Opens the journals that continue the snapshot, or all if there is none, the earliest first.

        Those before one that starts over are left out.
        """
        found: list[JournalReader] = []
        for path in self._numbered(JOURNAL):
            if snapshot is not None and path.stem < snapshot.path.stem:
                continue
            try:
                reader = JournalReader(path)
            except (UnusableSnapshot, OSError) as error:
                self.set_aside(path, error)
                continue
            if not self._is_own(path, reader.opening.cluster_id):
                continue
            if reader.opening.starts_over:
                found.clear()
            found.append(reader)
        return found

    def _is_own(self, path: Path, cluster_id: str) -> bool:
        """Whether a file is of this cluster.

        Others stay where they are: whoever has mistyped the cluster's name only has to correct it.
        """
        if cluster_id != self._cluster_id:
            _log.error("the file %s is left out, because it is of the cluster %r", path, cluster_id)
        return cluster_id == self._cluster_id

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
        path = writer.path.rename(writer.path.with_suffix(COMPLETE))
        self._sync()
        for old in self._complete()[: -self._kept]:
            old.unlink()
        self._remove_covered()
        self._remove_gaps(path)
        return path, record

    def discard(self, writer: SnapshotWriter) -> None:
        """Removes the file of a snapshot that could not be finished."""
        writer.close()
        writer.path.unlink(missing_ok=True)

    def clear(self) -> None:
        """Removes all snapshots, also for after a power cut. Raises OSError."""
        for path in self._complete():
            path.unlink()
        self._sync()

    def _complete(self) -> list[Path]:
        """Returns the snapshots in the order in which they were begun."""
        return self._numbered(COMPLETE)

    def _numbered(self, suffix: str) -> list[Path]:
        # Unlike glob, iterdir raises an error if the folder may not be read.
        return sorted(
            path for path in self._path.iterdir() if path.suffix == suffix and path.stem.isdecimal()
        )

    def _next_name(self, taken: SnapshotTime) -> str:
        numbers = (int(path.stem) for suffix in (COMPLETE, JOURNAL, GAP) for path in self._numbered(suffix))
        return f"{max([taken.wall_ms, *(number + 1 for number in numbers)]):0{_DIGITS}}"

    def _remove_covered(self) -> None:
        """Removes the journals of which all snapshots have what was written."""
        oldest = min((path.stem for path in self._complete()), default="")
        for path in self._numbered(JOURNAL):
            if path.stem < oldest:
                path.unlink(missing_ok=True)

    def _remove_gaps(self, before: Path) -> None:
        for path in self._numbered(GAP):
            if path.stem < before.stem:
                path.unlink(missing_ok=True)

    def _used(self) -> int:
        """Returns the size of all snapshots.

        Journals do not count: a snapshot that they leave no share for could never replace them.
        """
        return self._size_of((COMPLETE, UNFINISHED, SET_ASIDE))

    def _size_of(self, suffixes: Collection[str]) -> int:
        stamps = (stamp_of(path) for path in self._path.iterdir() if path.suffix in suffixes)
        return sum(stamp[2] for stamp in stamps if stamp is not None)

    def _allowed(self) -> int:
        return int(shutil.disk_usage(self._path).total * self._share)

    def _make_room(self, size: int) -> None:
        """Removes the oldest snapshots, but never the last one, until `size` more bytes fit."""
        with self._making_room:
            for old in self._complete()[:-1]:
                left = self._allowed() - self._used()
                if min(left, shutil.disk_usage(self._path).free) >= size:
                    return
                old.unlink(missing_ok=True)
                self._remove_covered()

    def _sync(self) -> None:
        """Makes sure that the folder on the disk has the new name."""
        folder = os.open(self._path, os.O_RDONLY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)
