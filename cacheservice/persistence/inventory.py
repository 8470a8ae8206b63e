"""Decides which files of a data folder a node may read, and which it may delete.

A receipt shows that the node has written a file itself. A node deletes no other.
"""

import json
import logging
import os
import re
import stat
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from threading import Lock
from typing import Final, NamedTuple

from xxhash import xxh3_64_hexdigest

from cacheservice.persistence.blocks import SnapshotTime
from cacheservice.persistence.folder_lock import is_locked
from cacheservice.persistence.format import (
    FIRST_LINE,
    EmptyJournal,
    Footer,
    InvalidFile,
    JournalHeader,
    JournalReader,
    SnapshotReader,
)
from cacheservice.persistence.manifest import MANIFEST_FILES, ManifestFile
from cacheservice.persistence.names import (
    DIGITS,
    FAILED,
    GAP,
    INTENTS,
    JOURNAL,
    LOCK,
    LOST_AND_FOUND,
    PROBE,
    SNAPSHOT,
    UNFINISHED,
    UnusableFiles,
    number_of,
)
from cacheservice.util.files import create_private, sync_folder

_log = logging.getLogger(__name__)

_NUMBERED: Final = re.compile(rf"([0-9]{{{DIGITS},}})\.(?:snapshot|journal|unfinished|gap|failed)")
_RECEIPT: Final = re.compile(r"receipt-[0-9]+-[0-9a-f]{16}-[0-9a-f]{16}")
_MAX_LISTED: Final = 20
_NO_RECEIPT: Final = (
    "this node has no record of writing it (docs/operations/persistence.md#files-that-a-node-cannot-use)"
)


class _Identity(NamedTuple):
    """The node that wrote a snapshot or journal, and when."""

    node_id: str
    taken: SnapshotTime
    modified: int = 0
    """A snapshot's modification time, set by `round_mtime`. Distinguishes the original from a copy."""


class Inventory:
    """Tracks which snapshots and journals in a node's folder may be restored, and which may be deleted.

    A file may be deleted only while it matches a receipt. The node creates the receipt just before the file,
    and destroys it if it cannot use the whole file (`keep`). Copies, renamed files and other nodes' files
    match no receipt. Receipts are empty, so that they are created atomically and need no free blocks. Their
    name is `receipt-NUMBER-FINGERPRINT-LAYOUT`, with hashes of the file's name and identity, and of the
    writer's `PersistenceConfig.memory_layout`.
    """

    def __init__(
        self, path: Path, cluster_id: str, node_id: str, memory_layout: str, *, skips_unusable: bool
    ) -> None:
        """Scans the folder, reading only headers and footers. Changes nothing.

        Raises UnusableFiles if a file that is needed for recovery is unusable, unless `skips_unusable` is
        set. Raises OSError if the folder cannot be listed.
        """
        self.passed_over: dict[Path, str] = {}
        """Files that are never removed, with the reason."""
        self.has_rejected = False
        """Whether the node starts without all or part of a needed file."""
        self._path = path
        self._cluster_id = cluster_id
        self._node_id = node_id
        self._layout = xxh3_64_hexdigest(memory_layout.encode())
        self._skips_unusable = skips_unusable
        self._restorable: set[Path] = set()
        self._receipts: dict[Path, Path] = {}
        """The receipt of each file that may be deleted."""
        self._verified: set[Path] = set()
        """Removable files that this process has written, or has read completely."""
        self._leftovers: list[Path] = []
        """Unfinished files of a killed process, and receipts that match no file."""
        self._removing = Lock()
        self._scan(sorted(path.iterdir()))

    def restorable(self, suffix: str) -> list[Path]:
        """Returns the snapshots or journals that may be restored, the earliest first."""
        return _ordered(self._restorable, suffix)

    def removable(self, suffix: str) -> list[Path]:
        """Returns the snapshots or journals (by `suffix`) that have a receipt, oldest first."""
        return _ordered(self._receipts, suffix)

    def kept_snapshots(self) -> list[Path]:
        """Returns the snapshots that are still there, and that only an operator can remove."""
        return sorted(
            path for path in list(self.passed_over) if SNAPSHOT in path.name and os.path.lexists(path)
        )

    def next_number(self) -> int:
        """Returns a file number above all numbers in the folder. Raises OSError."""
        numbers = [number_of(path) + 1 for path in self._path.iterdir() if _NUMBERED.fullmatch(path.name)]
        return max(numbers, default=0)

    def gaps(self, suffix: str = GAP) -> list[Path]:
        """Returns the files that mark gaps in the journal. Raises OSError."""
        found = (path for path in self._path.iterdir() if path.suffix == suffix)
        return [path for path in found if _NUMBERED.fullmatch(path.name) and _is_empty(path)]

    def clean_up(self) -> None:
        """Deletes leftovers of a killed process, restricts permissions, and logs the files that are kept."""
        for path in self._leftovers:
            path.unlink(missing_ok=True)
        for path in (self._path, *self._receipts):
            make_private(path)
        restored = self.restorable(SNAPSHOT)[-1:]
        since = number_of(restored[0]) if restored else 0
        by_reason: dict[tuple[str, str], list[Path]] = {}
        for path, reason in self.passed_over.items():
            is_needed = path in self._restorable and number_of(path) >= since
            is_replaced = path in self._restorable and not is_needed
            why = (
                f"{reason}, and {restored[0].name} is later (docs/operations/backup.md)"
                if is_replaced
                else reason
            )
            by_reason.setdefault(("reading" if is_needed else "ignoring", why), []).append(path)
        for (action, reason), paths in by_reason.items():
            _log.warning("%s %s, which will not be removed: %s", action, format_list(paths), reason)
        if earlier := [path for path in self.removable(SNAPSHOT) if path not in restored]:
            _log.info("keeping %s as a fallback: %s is newer", format_list(earlier), restored[0].name)

    @contextmanager
    def creating(self, path: Path, taken: SnapshotTime, modified: int = 0) -> Iterator[None]:
        """Issues the receipt for a file that the `with` block creates. Raises OSError.

        The receipt comes first, so that a crash leaves no file that would never be deleted.
        """
        with self._removing:
            # JournalWriter.end deletes journals that stayed empty.
            for journal in self.removable(JOURNAL)[-2:]:
                with suppress(OSError):
                    if _is_missing(journal):
                        self._forget(journal)
        prefix = _receipt_prefix(path, _Identity(self._node_id, taken, modified))
        receipt = self._path / f"{prefix}-{self._layout}"
        create_private(receipt).close()
        try:
            yield
        except BaseException:
            receipt.unlink()
            raise
        with self._removing:
            self._receipts[path] = receipt
            self._verified.add(path)
            self._restorable.add(path)

    def has_other_layout(self, path: Path) -> bool:
        """Whether this node wrote the file while it had different memory settings."""
        return path in self._receipts and not self._receipts[path].name.endswith(self._layout)

    def verified(self, path: Path) -> None:
        """Records that all checksums of a file were verified, so that deleting it needs no second pass."""
        self._verified.add(path)

    def keep(self, path: Path, reason: str) -> None:
        """Protects a file from deletion, also by later processes, by destroying its receipt. Logs
        `reason`."""
        self._destroy_receipt(path)
        self.passed_over[path] = reason
        _log.warning("%s will not be removed: %s", path, reason)

    def reject(self, path: Path, error: Exception, *, is_partly_valid: bool = False) -> None:
        """Handles a needed but unusable file: raises UnusableFiles, or with `skips_unusable` keeps the
        file."""
        if not self._skips_unusable:
            raise startup_error({path: reason_of(error)}) from None
        self.has_rejected = True
        if not is_partly_valid:
            self._restorable.discard(path)
        lacking = "the damaged part" if is_partly_valid else "it"
        self.keep(path, f"{reason_of(error)}; the node starts without {lacking}")

    def remove_before(self, number: int, suffixes: Collection[str] = (SNAPSHOT, JOURNAL)) -> None:
        """Deletes the files numbered below `number` that still match their receipts. Raises OSError."""
        with self._removing:
            old = [path for each in suffixes for path in self.removable(each) if number_of(path) < number]
            if old:
                # The directory entry of the snapshot that replaces these files must be durable first.
                sync_folder(self._path)
            for path in old:
                if self._may_remove(path):
                    path.unlink(missing_ok=True)
                    self._forget(path)

    def _scan(self, paths: list[Path]) -> None:
        receipts = {path for path in paths if _RECEIPT.fullmatch(path.name) and _is_empty(path)}
        identities: dict[Path, _Identity] = {}
        unusable: dict[Path, str] = {}
        for path in paths:
            if path in receipts or path.name in (LOCK, INTENTS, *MANIFEST_FILES, LOST_AND_FOUND):
                continue
            if _is_leftover(path):
                self._leftovers.append(path)
            elif _NUMBERED.fullmatch(path.name) and path.suffix in (SNAPSHOT, JOURNAL):
                try:
                    identities[path] = self._identity_of(path)
                except EmptyJournal as error:
                    self.passed_over[path] = str(error)
                except (InvalidFile, OSError) as error:
                    unusable[path] = reason_of(error)
            elif not (_NUMBERED.fullmatch(path.name) and path.suffix in (GAP, FAILED) and _is_empty(path)):
                self.passed_over[path] = f"a node reads only NUMBER{SNAPSHOT} and NUMBER{JOURNAL}"
        self._classify(identities, receipts, unusable)
        self._leftovers += receipts.difference(self._receipts.values())
        since = max(map(number_of, self.restorable(SNAPSHOT)), default=0)
        needed = {path: reason for path, reason in unusable.items() if number_of(path) >= since}
        if needed and not self._skips_unusable:
            raise startup_error(needed)
        self.passed_over |= unusable

    def _classify(
        self, identities: dict[Path, _Identity], receipts: set[Path], unusable: dict[Path, str]
    ) -> None:
        """Matches readable files with receipts, and adds other nodes' files to `unusable`.

        Another node's file is restorable if it precedes all of this node's files: the folder was renamed.
        """
        by_prefix = {receipt.name.rpartition("-")[0]: receipt for receipt in receipts}
        own = [number_of(path) for path, identity in identities.items() if identity.node_id == self._node_id]
        for path, identity in identities.items():
            if identity.node_id != self._node_id:
                reason = f"it belongs to node {identity.node_id!r}"
                if own and number_of(path) >= min(own):
                    unusable[path] = reason
                    continue
                self.passed_over[path] = reason
            elif receipt := by_prefix.get(_receipt_prefix(path, identity)):
                self._receipts[path] = receipt
            else:
                self.passed_over[path] = _NO_RECEIPT
            self._restorable.add(path)

    def _identity_of(self, path: Path, *, verifies: bool = False) -> _Identity:
        """Reads a file's identity. Raises InvalidFile, also for another cluster's file, and OSError."""
        if not stat.S_ISREG(path.stat().st_mode):
            raise InvalidFile("it is not a regular file")
        metadata: JournalHeader | Footer
        if path.suffix == JOURNAL:
            journal = JournalReader(path)
            metadata, modified = journal.header, 0
            if verifies and (damage := journal.damage() or journal.damaged_end()):
                raise InvalidFile(damage)
        else:
            with closing(SnapshotReader(path)) as snapshot:
                metadata, modified = snapshot.footer, _whole_mtime(path)
                if verifies:
                    snapshot.verify()
        if metadata.cluster_id != self._cluster_id:
            raise InvalidFile(
                f"it belongs to cluster {metadata.cluster_id!r}, but cluster_id is {self._cluster_id!r}"
            )
        return _Identity(metadata.node_id, metadata.taken, modified)

    def _may_remove(self, path: Path) -> bool:
        """Checks a file against its receipt again: it may have been replaced or damaged since startup."""
        try:
            prefix = _receipt_prefix(path, self._identity_of(path, verifies=path not in self._verified))
            receipt = self._receipts.get(path)
            if receipt is None or not receipt.name.startswith(prefix):
                raise InvalidFile(_NO_RECEIPT)
        except FileNotFoundError:
            self._forget(path)
        except InvalidFile as error:
            self.keep(path, str(error))
        except OSError as error:
            _log.warning("%s cannot be removed yet: %s", path, reason_of(error))
        else:
            return True
        return False

    def _forget(self, path: Path) -> None:
        self._restorable.discard(path)
        self._verified.discard(path)
        self._destroy_receipt(path)

    def _destroy_receipt(self, path: Path) -> None:
        if receipt := self._receipts.pop(path, None):
            try:
                receipt.unlink(missing_ok=True)
            except OSError as error:
                _log.error("cannot delete %s, the receipt for %s: %s", receipt, path.name, error.strerror)


def _receipt_prefix(path: Path, identity: _Identity) -> str:
    """Returns the name of a file's receipt, without the layout. Raises OSError."""
    taken = identity.taken
    fields = (path.name, path.is_symlink(), identity.node_id, taken.wall_ms, taken.now_ms, identity.modified)
    return f"receipt-{path.stem}-{xxh3_64_hexdigest(json.dumps(fields).encode())}"


def round_mtime(path: Path) -> int:
    """Sets a file's modification time to a whole second, if permitted, and returns `_whole_mtime`.

    Network file systems may revise a time that they chose themselves, and archivers drop fractions.
    """
    with suppress(OSError):
        seconds = int(path.stat().st_mtime)
        os.utime(path, (seconds, seconds))
    return _whole_mtime(path)


def _whole_mtime(path: Path) -> int:
    """Returns a file's modification time in seconds since 1970, or 0 if it is not a whole second."""
    seconds, fraction = divmod(path.stat().st_mtime_ns, 10**9)
    return 0 if fraction else seconds


def reason_of(error: Exception) -> str:
    """Describes why a file cannot be used, without its name."""
    return f"it cannot be read ({error.strerror or error})" if isinstance(error, OSError) else str(error)


def startup_error(reasons: Mapping[Path, str] | Mapping[str, str]) -> UnusableFiles:
    """Returns the error for files that a node needs and cannot use."""
    return UnusableFiles(
        "cannot start, because it would lack the contents of "
        f"{format_list(f'{path}: {reason}' for path, reason in reasons.items())}. These files are unchanged. "
        f"Correct the cause (such as file access for user {os.geteuid()}, cluster_id, or the version of "
        "cacheservice). To do without these files, move them out of the folder, or start once with "
        "--skip-unusable-files true (docs/operations/persistence.md#files-that-a-node-cannot-use)"
    )


def format_list(items: Iterable[object]) -> str:
    """Joins up to 20 items for a log message, followed by the number of omitted items."""
    names = [str(item) for item in items]
    more = f" and {len(names) - _MAX_LISTED:,} more" if len(names) > _MAX_LISTED else ""
    return "; ".join(names[:_MAX_LISTED]) + more


def warn_of_other_folders(data_dir: Path, in_use: Collection[str]) -> int:
    """Warns about snapshots and journals in `data_dir` that belong to none of the node ids in `in_use`.

    Returns the number of such files and folders.
    """
    try:
        others = [path for path in sorted(data_dir.iterdir()) if path.name not in (*in_use, LOST_AND_FOUND)]
    except OSError as error:
        _log.warning("%s may have files of other nodes: %s", data_dir, reason_of(error))
        return 0
    found = [path for path in others if _may_have_entries(path)]
    if found:
        _log.warning(
            "ignoring %s: a node restores only the folder that is named after its node_id. If node_id, "
            "the address or the number of workers has changed, docs/operations/backup.md "
            "says how to get these entries",
            format_list(found),
        )
    return len(found)


def unused_journaled_folders(data_dir: Path, cluster_id: str) -> list[Path]:
    """Returns the readable folders in `data_dir` that have journaled entries of the cluster, and no lock."""
    try:
        folders = [path for path in sorted(data_dir.iterdir()) if os.access(path, os.R_OK | os.X_OK)]
    except OSError:
        return []  # `warn_of_other_folders` reports it.
    return [path for path in folders if _is_journaled(path, cluster_id) and not is_locked(path)]


def _is_journaled(folder: Path, cluster_id: str) -> bool:
    for path in folder.glob(f"*{JOURNAL}"):
        with suppress(InvalidFile, EmptyJournal, OSError):
            if path.is_file() and JournalReader(path).header.cluster_id == cluster_id:
                return True
    # After an orderly stop, the final snapshot may have replaced all journals.
    manifest = ManifestFile(folder, cluster_id, folder.name).content
    return any(manifest.durable.values()) and _may_have_entries(folder)


def _may_have_entries(path: Path) -> bool:
    try:
        return any(
            each.suffix in (SNAPSHOT, JOURNAL) for each in (path.iterdir() if path.is_dir() else [path])
        )
    except OSError:
        return True


def _ordered(paths: Collection[Path], suffix: str) -> list[Path]:
    # Iterates over a copy, because another thread may change `paths`.
    return sorted((path for path in list(paths) if path.suffix == suffix), key=number_of)


def _is_missing(path: Path) -> bool:
    """Whether a path does not exist. Unlike `Path.exists`, raises OSError if the check fails."""
    try:
        path.lstat()
    except FileNotFoundError:
        return True
    return False


def _is_empty(path: Path) -> bool:
    try:
        status = path.lstat()
    except FileNotFoundError:
        return False
    return stat.S_ISREG(status.st_mode) and not status.st_size


def _is_leftover(path: Path) -> bool:
    """Whether a file is a temporary or empty file left by a killed process, and can safely be deleted."""
    is_numbered = _NUMBERED.fullmatch(path.name) is not None
    with suppress(OSError):
        if not stat.S_ISREG(path.lstat().st_mode):
            return False
        if is_numbered and path.suffix == UNFINISHED:
            with path.open("rb") as file:
                # After a power cut, zeros may stand for data that had not reached the disk.
                start = file.read(len(FIRST_LINE)).rstrip(b"\0")
            return FIRST_LINE.startswith(start)
        return path.name == PROBE or (is_numbered and path.suffix == JOURNAL and _is_empty(path))
    return False


def make_private(path: Path) -> None:
    """Removes the group and world permissions of a path.

    Kubernetes grants some when it mounts a volume with fsGroup.
    """
    mode = stat.S_IMODE(path.stat().st_mode)
    if mode & 0o077:
        try:
            path.chmod(mode & ~0o077)
        except OSError as error:
            _log.warning("%s remains accessible to other users (mode %o): %s", path, mode, error.strerror)
