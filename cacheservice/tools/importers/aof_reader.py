"""Reads the append-only files (AOF) of Redis and Valkey: their commands, and the manifest that lists them."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final

from cacheservice.tools.importers.source import SourceFailed

_LINE_BYTES: Final = 1_024
_MAX_MANIFEST_BYTES: Final = 1024 * 1024


class AofReader:
    """The commands of a file, from its current position on."""

    def __init__(self, file: BinaryIO) -> None:
        self.incomplete_bytes = 0
        """Size of the unfinished command or transaction at the end, once `commands` is exhausted."""
        self._file = file
        self._start = file.tell()
        self._size = file.seek(0, os.SEEK_END)

    def commands(self) -> Iterator[list[bytes]]:
        """Yields the commands, except those of an unfinished transaction. Raises SourceFailed."""
        complete = self._file.seek(self._start)
        transaction: list[list[bytes]] | None = None
        while command := self._command():
            name = command[0].lower()
            if name == b"multi":
                transaction = []
            elif transaction is not None and name != b"exec":
                transaction.append(command)
            else:
                yield from [command] if transaction is None else transaction
                transaction, complete = None, self._file.tell()
        is_whole = command is not None and transaction is None
        self.incomplete_bytes = 0 if is_whole else self._size - complete

    def _command(self) -> list[bytes] | None:
        """Returns an empty list at the end of the file, and None if the file ends within the command."""
        line = self._file.readline(_LINE_BYTES)
        while line.startswith(b"#") and line.endswith(b"\n"):  # An annotation, such as a timestamp.
            line = self._file.readline(_LINE_BYTES)
        if not line:
            return []
        if (count := self._number(line, b"*")) is None:
            return None
        if not count:
            raise self._damaged()
        command: list[bytes] = []
        for _ in range(count):
            size = self._number(self._file.readline(_LINE_BYTES), b"$")
            if size is None or size + 2 > self._size - self._file.tell():
                return None
            command.append(self._file.read(size))
            if self._file.read(2) != b"\r\n":
                raise self._damaged()
        return command

    def _number(self, line: bytes, prefix: bytes) -> int | None:
        if line.startswith(prefix) and line.endswith(b"\r\n") and line[1:-2].isdigit():
            return int(line[1:-2])
        if not line.endswith(b"\n") and self._file.tell() == self._size:
            return None
        raise self._damaged()

    def _damaged(self) -> SourceFailed:
        return SourceFailed(f"the file is damaged: it has no command before byte {self._file.tell()}")


def manifest_of(path: Path) -> Path | None:
    """Returns the manifest if the path is one, an appendonlydir, or the folder above that.

    Raises SourceFailed for another folder.
    """
    if not path.is_dir():
        return path if path.suffix == ".manifest" else None
    for pattern in ("*.manifest", "*/*.manifest"):
        found = [each for each in path.glob(pattern) if not each.name.startswith("temp-")]
        if len(found) == 1:
            return found[0]
        if found:
            raise SourceFailed(f"the folder has {len(found)} manifests: name one of them")
    raise SourceFailed("the folder has no manifest, so it is no appendonlydir: name a file in it")


def listed_files(manifest: Path) -> list[Path]:
    """Returns the base and the increments, in the order in which they are loaded. Raises SourceFailed."""
    with manifest.open("rb") as file:
        text = file.read(_MAX_MANIFEST_BYTES).decode(errors="surrogateescape")
    names: dict[str, list[str]] = {"b": [], "i": [], "h": []}
    for number, line in enumerate(text.splitlines(), 1):
        try:
            if words := [] if line.startswith("#") else shlex.split(line):
                fields = dict(zip(words[::2], words[1::2], strict=True))
                if "/" in fields["file"]:
                    raise ValueError
                names[fields["type"]].append(fields["file"])
        except (KeyError, ValueError):
            raise SourceFailed(f"line {number} of {manifest.name} does not name a file of an AOF") from None
    if len(names["b"]) > 1 or not (names["b"] or names["i"]):
        raise SourceFailed(f"{manifest.name} has to list a file, and one base at most")
    return [manifest.parent / name for name in (*names["b"], *names["i"])]
