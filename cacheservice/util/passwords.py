"""The passwords of the Redis port, from a file that may change."""

import logging
import os
import re
from hashlib import sha256
from typing import BinaryIO

from cacheservice.util.files import WatchedFile
from cacheservice.util.text_files import NotText, decode_text

_log = logging.getLogger(__name__)

_SETTING = "redis_password_file"


class Passwords:
    """Each line of the file is a password. Only digests are kept, so a comparison's time reveals none."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Raises ValueError if the file is unreadable, or has no password or one that is not as it looks."""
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
    try:
        lines = re.split(r"\r\n?|\n", decode_text(file.read()))
    except NotText as error:
        raise ValueError(f"{_SETTING}: {file.name}: {error}") from None
    passwords = {number: line for number, line in enumerate(lines, 1) if line.strip(" \t")}
    if not passwords:
        raise ValueError(f"{_SETTING}: {file.name} has no password")
    for number, password in passwords.items():
        if flaw := _flaw_of(password, is_alone=len(passwords) == 1):
            raise ValueError(f"{_SETTING}: line {number} of {file.name} {flaw}")
    return frozenset(sha256(each.encode()).digest() for each in passwords.values())


def _flaw_of(password: str, *, is_alone: bool) -> str:
    """Says why a line is not the password that a person sees in it, without quoting it; "" if it is."""
    if password != password.strip():
        return "begins or ends with a space, which would be part of the password: remove it"
    if not password.isprintable():
        return "has a control character or an invisible one, which would be part of the password: remove it"
    if password.startswith("#") and not is_alone:
        return "begins with # like a comment, but each line is a password: remove it, or choose another"
    return ""
