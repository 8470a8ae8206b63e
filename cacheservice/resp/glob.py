"""Redis's glob-style patterns, as in KEYS, MATCH and PSUBSCRIBE."""

from __future__ import annotations

import re
from typing import Final

from cacheservice.errors import InvalidArgument
from cacheservice.limits import MAX_KEY_BYTES

MAX_PATTERN_BYTES: Final = 2 * MAX_KEY_BYTES
"""Enough for the longest key with every byte escaped."""

_TOKEN: Final = re.compile(rb"(\*+)|(\?)|\[(\^?)((?:\\.|[^\]]-.|[^\]])*+)\]?|\\?(.)", re.DOTALL)
_RANGE: Final = re.compile(rb"\\(.)|(.)(?:-(.))?", re.DOTALL)


class Glob:
    """A pattern of `*`, `?`, `[a-z]`, `[^a]` and backslash escapes. Raises InvalidArgument if it is too long.

    Matching takes time linear in the name's length, however many stars there are: the text between two stars
    is matched at its first occurrence only (Cox, "Glob Matching Can Be Simple And Fast Too", 2017).
    """

    def __init__(self, pattern: bytes) -> None:
        if len(pattern) > MAX_PATTERN_BYTES:
            raise InvalidArgument.of("pattern", f"at most {MAX_PATTERN_BYTES} bytes", f"{len(pattern)} bytes")
        self.prefix = b""
        """The literal text with which every matching name starts."""
        segments = [b""]
        is_literal = True
        for star, any_byte, negation, members, literal in _TOKEN.findall(pattern):
            is_literal = is_literal and bool(literal)
            if is_literal:
                self.prefix += literal
            if star:
                segments.append(b"")
            elif literal:
                segments[-1] += re.escape(literal)
            else:
                segments[-1] += b"." if any_byte else _byte_class(negation, members)
        middle = b"".join(b"(?>.*?%b)" % segment for segment in segments[1:-1])
        last = b".*" + segments[-1] if len(segments) > 1 else b""
        self._expression = re.compile(segments[0] + middle + last, re.DOTALL)

    def matches(self, name: bytes) -> bool:
        return self._expression.fullmatch(name) is not None


def _byte_class(negation: bytes, members: bytes) -> bytes:
    if not members:
        return b"." if negation else b"(?!)"
    ranges = [b"".join(ends) for ends in _RANGE.findall(members)]
    return b"[%b%b]" % (negation, b"".join(b"\\x%02x-\\x%02x" % (min(ends), max(ends)) for ends in ranges))
