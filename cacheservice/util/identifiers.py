"""Tells a name that a programmer has chosen from what identifies a user or a session."""

import re
from typing import Final

_ADDRESS: Final = re.compile(r".(@|%40)|^\W*(\d\W*){4,}$")
"""An email address, or a number without letters, as in an IP address."""
_RUN: Final = re.compile(r"[A-Za-z0-9]{12,}")
_WORD: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+|\d+")
_MAX_DIGITS: Final = 4
_MIN_WORDS: Final = 7
_MIN_WORD_LENGTH: Final = 2.8


def looks_like_an_id(name: str) -> bool:
    """Whether the text looks like an address, a long number, a hash or a random token."""
    if _ADDRESS.search(name) or sum(map(str.isdigit, name)) > _MAX_DIGITS:
        return True
    return any(map(_is_random, _RUN.findall(name)))


def _is_random(run: str) -> bool:
    """Random text changes between digits, capitals and small letters more often than words do."""
    words = _WORD.findall(run)
    if len(words) >= _MIN_WORDS and len(run) < _MIN_WORD_LENGTH * len(words):
        return True
    return len(run) >= 20 and run.islower() and not run.rstrip("0123456789").isalpha()
