"""Files that are private and durable, and files that are read again when they change."""

from __future__ import annotations

import os
from collections.abc import Callable
from io import FileIO
from typing import BinaryIO, Generic, TypeVar

Content = TypeVar("Content")
Stamp = tuple[int, int, int]


def create_private(path: str | os.PathLike[str]) -> FileIO:
    """Creates a file that only this user may read, and opens it for writing, without a buffer.

    Raises FileExistsError if the name is taken, also by a symbolic link.
    """
    return FileIO(path, "x", opener=lambda name, flags: os.open(name, flags, 0o600))


def sync_folder(path: str | os.PathLike[str]) -> None:
    """Waits until the names in the folder are on the disk. Raises OSError."""
    folder = os.open(path, os.O_RDONLY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)


def stamp_of(path: str | os.PathLike[str]) -> Stamp | None:
    """Returns values that change when the file, or the file that a link points to, is replaced or written, or
    gets other permissions."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return (status.st_ctime_ns, status.st_ino, status.st_size)


class WatchedFile(Generic[Content]):
    """What `read` returns for the open file at `path`.

    Raises ValueError if the file cannot be read, with the name of the `field` that has the path, and whatever
    `read` raises.
    """

    def __init__(self, path: str | os.PathLike[str], field: str, read: Callable[[BinaryIO], Content]) -> None:
        self._path = os.fspath(path)
        self._field = field
        self._read = read
        self._stamp = stamp_of(path)
        self.content = self._open()

    def look(self) -> bool:
        """Reads the file if it has changed since the last look, and returns whether it has.

        If this raises an error, the previous content stays.
        """
        stamp = stamp_of(self._path)
        if stamp == self._stamp:
            return False
        self._stamp = stamp
        self.content = self._open()
        return True

    def _open(self) -> Content:
        try:
            with open(self._path, "rb") as file:
                return self._read(file)
        except OSError as error:
            raise ValueError(f"{self._field}: cannot read {self._path}: {error.strerror}") from None
