"""How `cached` and the adapters escape and shorten keys and tags.

`cacheservice follow` must arrive at the same names, so a new rule also belongs in its `Template.render`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

from cacheservice.limits import MAX_TAG_BYTES

MAX_SPELLED_BYTES: Final = 1024
"""Maximum size of a shortened key. With another size, a program would not invalidate an older one's keys."""
_HASH_MARK: Final = "#"
_HASH_BYTES: Final = 64
_MAX_CHARACTER_BYTES: Final = 4
_MAX_UNHASHED_BYTES: Final = MAX_SPELLED_BYTES - _MAX_CHARACTER_BYTES
"""Maximum size of a key without a hash, in bytes. Keys with a hash are longer, so the two never collide."""
_SEPARATOR: Final = ":"
_MARKED: Final = re.compile(r"None|'.*|\w+\(.*\)|", re.DOTALL)
"""Text forms of values other than str. A str that looks like one of them is quoted."""
_HASH_ROOM: Final = 65 + 4
"""Bytes kept free for a hash. Hashed keys are longer than all others, so the two never collide."""


@dataclass(frozen=True, slots=True)
class KeyLayout:
    """The literal texts of a key template, between which its fields go.

    The character that ends a field is escaped within it, so every key can be parsed in only one way.
    """

    literals: tuple[str, ...]
    escaped: re.Pattern[str]

    @classmethod
    def of(cls, texts: Iterable[str]) -> KeyLayout:
        literals = list(texts)
        ends = {"%"}
        for position in range(1, len(literals) - 1):
            end = next((c for c in literals[position] if not c.isalnum() and c != "%"), None)
            if end is None:
                literals[position] += _SEPARATOR
            ends.add(end or _SEPARATOR)
        escaped = re.compile(f"[{re.escape(''.join(sorted(ends)))}\ud800-\udfff]")
        return cls(tuple(literals), escaped)

    def join(self, fields: Iterable[str]) -> str:
        key = self.literals[0]
        for position, text in enumerate(fields, 1):
            key += self.escaped.sub(_escape, text) + self.literals[position]
        return key


def quote_if_ambiguous(text: str) -> str:
    """Quotes a str argument that looks like a value of another type, such as "None"."""
    return f"'{text}'" if _MARKED.fullmatch(text) else text


def _escape(match: re.Match[str]) -> str:
    return "".join(f"%{byte:02X}" for byte in match[0].encode(errors="surrogatepass"))


def bounded(key: str) -> str:
    """Returns the key, or its beginning and a hash if it is too long."""
    data = key.encode(errors="surrogatepass")
    if len(data) <= _MAX_UNHASHED_BYTES:
        return key
    begin = data[: MAX_SPELLED_BYTES - _HASH_BYTES - len(_HASH_MARK)].decode(errors="ignore")
    return f"{begin}{_HASH_MARK}{sha256(data).hexdigest()}"


def shorten(text: str, max_bytes: int = MAX_SPELLED_BYTES) -> str:
    """Returns a key or tag of at most `max_bytes`: the text itself, or its prefix and a hash of the whole."""
    longest = max_bytes - _HASH_ROOM
    if text.isascii() and len(text) <= longest:
        return text
    data = text.encode(errors="surrogatepass")
    if len(data) <= longest:
        return text
    return f"{data[:longest].decode(errors='ignore')}#{sha256(data).hexdigest()}"


def shorten_tag(tag: str) -> str:
    """Returns the tag, shortened with a hash if it is too long, and without characters that nodes reject."""
    printable = tag if tag.isprintable() else ascii(tag)
    return printable if len(printable.encode()) <= MAX_TAG_BYTES else shorten(printable, MAX_TAG_BYTES)
