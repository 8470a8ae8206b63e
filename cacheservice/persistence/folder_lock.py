"""Keeps two processes from using one data folder."""

import fcntl
import logging
import os
import time
from contextlib import suppress
from pathlib import Path

from cacheservice.persistence.names import LOCK, UnusableFiles
from cacheservice.util.files import sync_folder

_log = logging.getLogger(__name__)


def is_locked(folder: Path) -> bool:
    """Whether a process holds the lock of `lock_folder`."""
    try:
        with open(os.open(folder / LOCK, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _lock_exclusively(descriptor: int, folder: Path) -> None:
    """Waits up to 10 s for shared locks, which only `is_locked` takes. Raises BlockingIOError."""
    for attempts_left in reversed(range(1_000)):
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if not attempts_left or is_locked(folder):
                raise
            time.sleep(0.01)
        else:
            return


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
        _lock_exclusively(descriptor, path)
    except BlockingIOError:
        os.close(descriptor)
        raise UnusableFiles(f"another process uses {path}: each cluster needs its own data_dir") from None
    except OSError as error:
        _log.warning("%s cannot be locked; make sure that no other process uses it: %s", path, error)
    return descriptor
