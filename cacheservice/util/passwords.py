"""The passwords of the Redis port, from a file that may change."""

from __future__ import annotations

import logging
import os
from hashlib import sha256
from typing import BinaryIO

from cacheservice.util.files import WatchedFile

_log = logging.getLogger(__name__)

_SETTING = "redis_password_file"


class Passwords:
    """Each line of the file is a password. Only digests are kept, so a comparison's time reveals none."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Raises ValueError if the file is unreadable or has no password."""
        self._file = WatchedFile(path, _SETTING, _digests_in)

    def accepts(self, password: bytes) -> bool:
        return sha256(password).digest() in self._file.content

    def reload_if_changed(self) -> None:
        try:
            if self._file.reload_if_changed():
                _log.info("loaded new passwords from %s", _SETTING)
        except ValueError as error:
            _log.error("%s; keeping the previous passwords", error)


def _digests_in(file: BinaryIO) -> frozenset[bytes]:
    digests = frozenset(sha256(line).digest() for line in file.read().splitlines() if line.strip())
    if not digests:
        raise ValueError(f"{_SETTING}: {file.name} has no password")
    return digests
