"""Selects and renames keys during an import (--match and --map)."""

from collections.abc import Sequence
from typing import NamedTuple, Self


class KeyPattern(NamedTuple):
    """A key pattern with at most one wildcard `*`. All other characters are literal."""

    before: bytes
    after: bytes | None
    """The bytes after the wildcard; None if the pattern has none."""

    @classmethod
    def of(cls, text: str) -> Self:
        """Parses a pattern. Raises ValueError if it has more than one `*`."""
        if text.count("*") > 1:
            raise ValueError(f"{text!r} has more than one *")
        before, star, after = text.encode(errors="surrogateescape").partition(b"*")
        return cls(before, after if star else None)

    def match(self, key: bytes) -> bytes | None:
        """Returns the part of the key that the wildcard matches; None if the key does not match."""
        if self.after is None:
            return b"" if key == self.before else None
        is_long_enough = len(key) >= len(self.before) + len(self.after)
        if is_long_enough and key.startswith(self.before) and key.endswith(self.after):
            return key[len(self.before) : len(key) - len(self.after)]
        return None

    def substitute(self, found: bytes) -> bytes:
        return self.before if self.after is None else self.before + found + self.after


class KeyRules:
    """Decides which source keys are imported, and under which names."""

    def __init__(self, match: Sequence[str] = (), rename: Sequence[str] = ()) -> None:
        """Parses the rules. Raises ValueError if one is malformed.

        A key must match one of the `match` patterns, if there are any. `rename` has rules of the form
        OLD=NEW; the first match applies.
        """
        self._match = [KeyPattern.of(text) for text in match]
        self._rename = [_rule(text) for text in rename]

    def selects(self, key: bytes) -> bool:
        return not self._match or any(pattern.match(key) is not None for pattern in self._match)

    def renamed(self, key: bytes) -> bytes:
        for old, new in self._rename:
            found = old.match(key)
            if found is not None:
                return new.substitute(found)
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
