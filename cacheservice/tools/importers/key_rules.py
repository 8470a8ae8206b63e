"""Which keys are imported, and what they are called in the cluster."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Self


class KeyPattern(NamedTuple):
    """Text in which a single `*`, if there is one, stands for any bytes. Everything else means itself."""

    before: bytes
    after: bytes | None
    """None if there is no `*`."""

    @classmethod
    def of(cls, text: str) -> Self:
        """Raises ValueError if there is more than one `*`."""
        if text.count("*") > 1:
            raise ValueError(f"{text!r} has more than one *")
        before, star, after = text.encode(errors="surrogateescape").partition(b"*")
        return cls(before, after if star else None)

    def found_in(self, key: bytes) -> bytes | None:
        """Returns what the `*` stands for in the key; None if the key does not match."""
        if self.after is None:
            return b"" if key == self.before else None
        is_long_enough = len(key) >= len(self.before) + len(self.after)
        if is_long_enough and key.startswith(self.before) and key.endswith(self.after):
            return key[len(self.before) : len(key) - len(self.after)]
        return None

    def filled(self, found: bytes) -> bytes:
        return self.before if self.after is None else self.before + found + self.after


class KeyRules:
    """The rules of one import."""

    def __init__(self, match: Sequence[str] = (), rename: Sequence[str] = ()) -> None:
        """`match` are patterns, of which a key has to match one; without any, all keys are imported.

        `rename` are rules OLD=NEW, of which the first that matches a key counts. Raises ValueError for
        anything else.
        """
        self._match = [KeyPattern.of(text) for text in match]
        self._rename = [_rule(text) for text in rename]

    def selects(self, key: bytes) -> bool:
        return not self._match or any(pattern.found_in(key) is not None for pattern in self._match)

    def renamed(self, key: bytes) -> bytes:
        for old, new in self._rename:
            found = old.found_in(key)
            if found is not None:
                return new.filled(found)
        return key


def _rule(text: str) -> tuple[KeyPattern, KeyPattern]:
    if text.count("=") != 1:
        raise ValueError(f"{text!r} is not OLD=NEW, as in 'session:*=sess:*'")
    old, new = map(KeyPattern.of, text.split("="))
    if (old.after is None) is not (new.after is None):
        raise ValueError(f"{text!r} needs a * on both sides, or on none")
    if new == KeyPattern(b"", None):
        raise ValueError(f"{text!r} has no name after the =")
    return old, new
