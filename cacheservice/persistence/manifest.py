"""The manifest of a data folder: its id, the node's vote on the configuration, and the files to restore.

`manifest.1` and `manifest.2` are two copies of the folder's id, the node's vote on the configuration, and the
names of the files that it needs. Each takes 1 MiB from the start. They are overwritten in place, which works
on a full volume unless its file system copies on write. If a needed file is missing or from elsewhere, the
node does not count as up to date.

The files manifest.1 and manifest.2 are copies, which are overwritten in place, one after the other. Each has
three lines: "cacheservice manifest 2", the XXH3 checksum (64 bits) of the third line as 16 hexadecimal
digits, and the `Manifest` as JSON, with bytes in base64. What follows is padding up to RESERVED_BYTES, and is
ignored. The first copy with a valid checksum counts.
"""

import os
import secrets
import stat
from contextlib import suppress
from pathlib import Path
from threading import Lock
from typing import Final

from pydantic import BaseModel, ConfigDict, Field, ValidationError
from xxhash import xxh3_64_hexdigest

from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.persistence.disk_clock import Reading
from cacheservice.persistence.format import InvalidFile, write_all
from cacheservice.util.files import sync_folder

MANIFEST_FILES: Final = ("manifest.1", "manifest.2")
RESERVED_BYTES: Final = 1 << 20
"""Space that each copy takes from the start, so that a node can still vote when its volume is full.

Two thirds of it are for the largest `GivenUp.written`, in base64.
"""
_FIRST_LINE: Final = b"cacheservice manifest 2"


class Manifest(BaseModel):
    """The state that a node leaves for its next process, beside snapshots and journals."""

    model_config = ConfigDict(frozen=True, ser_json_bytes="base64", val_json_bytes="base64")

    cluster_id: str
    node_id: str
    disk: int = Field(default_factory=lambda: 1 + secrets.randbits(60))
    """Random id of the data folder, by which other nodes tell a restart from a replaced volume."""
    vote: bytes = b""
    """A serialized `cacheservice.peer.v1.Vote`."""
    files: tuple[str, ...] = ()
    """Names of the latest snapshot, and of the later journals that have records."""
    version: int = 0
    """The node's hybrid logical clock when that snapshot began."""
    is_final: bool = False
    """Whether that snapshot was taken after all members had stopped accepting writes."""
    is_outbox_empty: bool = False
    """With `is_final`: `ClusterObserver.is_empty` when the node stopped."""
    durable: dict[str, bool] = {}
    """Whether writes wait for the journal, by namespace; "" stands for all other keys."""
    modes: dict[str, tuple[JournalMode, bool]] = {}
    """The `modes_of` the files. It changes after the first snapshot with new settings, `durable` before."""
    clock: Reading | None = None
    """The folder's clock at the last start, orderly stop or step of the wall clock."""

    def written_under(self, current: Namespaces) -> Namespaces:
        """Returns the `journal` and `is_strict` with which the files were written; `current` if unknown."""
        modes = self.modes or modes_of(current)
        by_name = {name: NamespacePolicy(journal=mode[0], is_strict=mode[1]) for name, mode in modes.items()}
        return Namespaces(by_name.pop(""), by_name)


def modes_of(namespaces: Namespaces) -> dict[str, tuple[JournalMode, bool]]:
    """Returns `journal` and `is_strict` of the default, under "", and of the namespaces that differ."""
    policies = {"": namespaces.default, **namespaces.by_name}
    modes = {name: (policy.journal, policy.is_strict) for name, policy in policies.items()}
    return {name: mode for name, mode in modes.items() if not name or mode != modes[""]}


class ManifestFile:
    """Keeps two copies of the manifest, and overwrites one after the other, so that one is always valid."""

    def __init__(self, folder: Path, cluster_id: str, node_id: str) -> None:
        """Reads the manifest. If it is missing, unusable or another node's, the folder counts as new."""
        self.content = Manifest(cluster_id=cluster_id, node_id=node_id)
        self.unusable: dict[Path, Exception] = {}
        """The copies that must not be overwritten, with the reason."""
        self._paths = [folder / name for name in MANIFEST_FILES]
        self._writing = Lock()
        self._staging = Lock()
        self._staged: dict[str, object] | None = None
        found: list[Manifest] = []
        damaged: dict[Path, Exception] = {}
        for path in self._paths:
            try:
                if manifest := _read(path):
                    found.append(manifest)
                else:
                    damaged[path] = InvalidFile("it is damaged")
            except FileNotFoundError:
                pass
            except (InvalidFile, OSError) as error:
                self.unusable[path] = error
        if len(damaged) == len(self._paths):  # A crash tears only one.
            self.unusable = damaged
        if found and (found[0].cluster_id, found[0].node_id) == (cluster_id, node_id):
            self.content = found[0]
        self._torn = next(iter(damaged), None)

    def update(self, **fields: object) -> None:
        """Changes fields of the manifest, and blocks until it is durable. Raises OSError."""
        self.stage(**fields)
        self.sync()

    def stage(self, **fields: object) -> None:
        """Queues changes for the next `sync`, without waiting for the disk."""
        with self._staging:
            self._staged = (self._staged or {}) | fields

    def sync(self) -> None:
        """Blocks until all changes are durable, also those whose write has failed before. Raises OSError."""
        with self._writing:
            with self._staging:
                fields, self._staged = self._staged, None
            if fields is None and self._torn is None:
                return
            self.content = self.content.model_copy(update=fields)
            text = self.content.model_dump_json().encode()
            data = b"\n".join((_FIRST_LINE, xxh3_64_hexdigest(text).encode(), text, b""))
            for path in sorted(self._paths, key=lambda path: path != self._torn):
                self._torn = path
                _overwrite(path, data)
            self._torn = None


def _read(path: Path) -> Manifest | None:
    """Returns None for a torn copy. Raises InvalidFile and OSError."""
    if not stat.S_ISREG(path.lstat().st_mode):
        raise InvalidFile("it is not a regular file")
    first_line, checksum, text, _ = (path.read_bytes() + b"\n\n\n").split(b"\n", 3)
    if checksum != xxh3_64_hexdigest(text).encode():
        return None
    if first_line != _FIRST_LINE:
        raise InvalidFile("it was written by another version")
    try:
        return Manifest.model_validate_json(text)
    except ValidationError:
        raise InvalidFile("it was written by another version") from None


def _overwrite(path: Path, data: bytes) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600), "wb", buffering=0) as file:
        if os.fstat(file.fileno()).st_size < RESERVED_BYTES:
            sync_folder(path.parent)
        write_all(file, data)
        with suppress(OSError):  # An earlier version has reserved less, and the volume may be full by now.
            write_all(file, b" " * (RESERVED_BYTES - file.seek(0, os.SEEK_END)))
        os.fsync(file.fileno())
