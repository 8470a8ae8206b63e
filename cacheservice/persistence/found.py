"""What earlier processes of a node have left: a snapshot, and the journals that continue it.

Everything here blocks, and belongs in a worker thread.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator

from cacheservice.persistence.blocks import SnapshotBlock
from cacheservice.persistence.file import SnapshotReader, UnusableSnapshot
from cacheservice.persistence.folder import SnapshotFolder
from cacheservice.persistence.inventory import named
from cacheservice.persistence.journal_file import JournalReader
from cacheservice.persistence.left_out import SUPERSEDED, LeftOut
from cacheservice.persistence.restoring import JournalBlock, SnapshotTime, is_left_out

_log = logging.getLogger(__name__)


class FoundFiles:
    """The latest usable files of the folder. There may be journals alone, or nothing at all."""

    def __init__(self, folder: SnapshotFolder) -> None:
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
        times = [] if self.snapshot is None else [self.snapshot.record.taken]
        times += [journal.opening.taken for journal in self.journals]
        return max(times, key=lambda time: time.wall_ms, default=None)

    @property
    def whole_since(self) -> SnapshotTime | None:
        """When the file was begun that the others continue; None if there is none.

        They cannot show that a snapshot is out of date, although the last of them may be much later: the node
        was away in between.
        """
        if self.journals and (self.snapshot is None or self.journals[0].opening.starts_over):
            return self.journals[0].opening.taken
        return None if self.snapshot is None else self.snapshot.record.taken

    @property
    def journal_size(self) -> int:
        """Size of all journals in bytes. Raises OSError."""
        return sum(journal.path.stat().st_size for journal in self.journals)

    def __str__(self) -> str:
        """Names the files, for the log."""
        snapshot = [] if self.snapshot is None else [str(self.snapshot.path)]
        return named([*snapshot, *(journal.path for journal in self.journals)])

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
            except (UnusableSnapshot, OSError) as error:
                inventory.reject(file.path, error)
                return False
            if damage:
                inventory.reject(file.path, UnusableSnapshot(damage), is_partly_sound=True)
            elif end:
                # A power cut can do that to changes which nobody was promised, so the node starts.
                inventory.keep(file.path, end)
            else:
                inventory.verified(file.path)
        return True

    def keep_snapshot(self, reason: str) -> None:
        """Makes sure that the snapshot is not removed."""
        if self.snapshot is not None:
            self._folder.inventory.keep(self.snapshot.path, reason)

    def close(self) -> None:
        if self.snapshot is not None:
            self.snapshot.close()

    def blocks(self, outlived: Callable[[SnapshotTime], str], left_out: LeftOut) -> Iterator[SnapshotBlock]:
        """Yields the fences of the journals, and the blocks of the snapshot; see `is_left_out`."""
        for journal in self.journals:
            yield from journal.fences()
        if self.snapshot is None:
            return
        starts_over = bool(self.journals) and self.journals[0].opening.starts_over
        is_outlived = bool(outlived(self.snapshot.record.taken))
        for block in self.snapshot.blocks():
            if not is_left_out(block, is_outlived=is_outlived, starts_over=starts_over):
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
