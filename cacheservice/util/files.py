"""Files that are private and durable, and files that are read again when they change."""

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
    """Calls fsync on a folder, so that files created, renamed or deleted in it stay so. Raises OSError."""
    folder = os.open(path, os.O_RDONLY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)


def stamp_of(path: str | os.PathLike[str]) -> Stamp | None:
    """Returns a file's (ctime, inode, size) for detecting changes, following links; None if `stat` fails."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return (status.st_ctime_ns, status.st_ino, status.st_size)


class WatchedFile(Generic[Content]):
    """Caches the parsed content of a file, and reloads it on request if the file has changed.

    `read` parses the open file, and its errors propagate. If the file cannot be opened or read, raises a
    ValueError that names `field`, the setting that holds the path.
    """

    def __init__(self, path: str | os.PathLike[str], field: str, read: Callable[[BinaryIO], Content]) -> None:
        self._path = os.fspath(path)
        self._field = field
        self._read = read
        self._stamp = stamp_of(path)
        self.content = self._open()

    def reload_if_changed(self) -> bool:
        """Reloads the file if it has changed, and returns whether it has. On an error, keeps the old
        content."""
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
