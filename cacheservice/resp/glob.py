"""Redis's glob-style patterns, as in KEYS, MATCH and PSUBSCRIBE."""

import re
from typing import Final

from cacheservice.errors import InvalidArgument
from cacheservice.limits import MAX_KEY_BYTES

MAX_PATTERN_BYTES: Final = 2 * MAX_KEY_BYTES
"""Enough for the longest key with every byte escaped."""
MAX_STARS: Final = 64
MAX_SEARCHED_BYTES: Final = 40
"""Limit of text with wildcards between two stars, which is tried at each position. Enough for a UUID."""

_TOKEN: Final = re.compile(rb"(\*+)|(\?)|\[(\^?)((?:\\.|[^\]]-.|[^\]])*+)\]?|\\?(.)", re.DOTALL)
_RANGE: Final = re.compile(rb"\\(.)|(.)(?:-(.))?", re.DOTALL)


class Glob:
    """A pattern of `*`, `?`, `[a-z]`, `[^a]` and backslash escapes. Raises InvalidArgument beyond the limits.

    Matching takes time linear in the name's length, however many stars there are: the text between two stars
    is matched at its first occurrence only (Cox, "Glob Matching Can Be Simple And Fast Too", 2017).
    """

    def __init__(self, pattern: bytes) -> None:
        if len(pattern) > MAX_PATTERN_BYTES:
            raise InvalidArgument.of("pattern", f"at most {MAX_PATTERN_BYTES} bytes", f"{len(pattern)} bytes")
        self.prefix = b""
        """The literal text with which every matching name starts."""
        segments = [_Segment()]
        for star, any_byte, negation, members, literal in _TOKEN.findall(pattern):
            if star:
                segments.append(_Segment())
            elif literal:
                segments[-1].parts.append(re.escape(literal))
                if len(segments) == 1 and segments[0].is_literal:
                    self.prefix += literal
            else:
                segments[-1].parts.append(b"." if any_byte else _byte_class(negation, members))
                segments[-1].is_literal = False
        if len(segments) > MAX_STARS + 1:
            raise InvalidArgument.of("a pattern's stars", f"at most {MAX_STARS}", str(len(segments) - 1))
        for each in segments[1:-1]:
            if len(each.parts) > MAX_SEARCHED_BYTES and not each.is_literal:
                field = "text with ? or [] between two stars"
                raise InvalidArgument.of(field, f"at most {MAX_SEARCHED_BYTES} bytes", str(len(each.parts)))
        self._first, *self._middle = [re.compile(b"".join(each.parts), re.DOTALL) for each in segments]
        self._last = self._middle.pop() if self._middle else None
        self._last_bytes = len(segments[-1].parts)
        self.is_prefix = len(segments) == 2 and segments[0].is_literal and not self._last_bytes
        """Whether all names with `prefix` match."""

    def select(self, names: list[bytes]) -> list[bytes]:
        """Returns the names that match."""
        if not self.is_prefix:
            return list(filter(self.matches, names))
        return [name for name in names if name.startswith(self.prefix)] if self.prefix else names

    def matches(self, name: bytes) -> bool:
        if self._last is None:
            return self._first.fullmatch(name) is not None
        end = len(name) - self._last_bytes
        found = self._first.match(name, 0, end)
        for segment in self._middle:
            if found is None:
                return False
            found = segment.search(name, found.end(), end)
        return found is not None and self._last.match(name, end) is not None


class _Segment:
    """The text before, between or after stars, as a regular expression for each byte."""

    def __init__(self) -> None:
        self.parts: list[bytes] = []
        self.is_literal = True


def _byte_class(negation: bytes, members: bytes) -> bytes:
    if not members:
        return b"." if negation else b"(?!)"
    ranges = [b"".join(ends) for ends in _RANGE.findall(members)]
    return b"[%b%b]" % (negation, b"".join(b"\\x%02x-\\x%02x" % (min(ends), max(ends)) for ends in ranges))
