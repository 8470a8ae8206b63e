"""The namespace and the tenant of a key, and the keys that stand for Redis's names.

Redis's names are any bytes, while keys, fields and members are non-empty UTF-8. A name stays as it is, with
three exceptions:

- A byte XX that is not part of valid UTF-8 becomes the private-use character U+10FFXX (compare PEP 383).
- A character from U+10FF00 on is escaped byte by byte in the same way, so that no two names collide.
- A name of zero or more NULs gets one more NUL, so that the empty name exists and sorts first.
"""

from codecs import utf_8_decode
from collections.abc import Iterable
from typing import Final

FOLLOWER_NAMESPACE: Final = "cacheservice-follow"
"""Holds the checkpoints of `cacheservice follow`, which are true only for the cluster that has them."""
RESERVED: Final = "\U0010ff00"
"""A character that `to_text` never returns, for keys that must not collide with any converted name."""
DATABASE_MARK: Final = "@db"
"""Begins the namespaces of the Redis databases other than 0; see resp/database.py."""
ESCAPED_MARK: Final = DATABASE_MARK + RESERVED
DATABASE_0: Final = DATABASE_MARK + "0"
"""Stands for all keys of database 0 among colocated namespaces."""
DATABASES: Final = 16
"""Number of Redis databases."""
DATABASE_0_TAG: Final = ""
"""Stands for all keys of database 0 in an invalidation between nodes or regions. No real tag is empty."""
TENANT_MARK: Final = "@t="
"""With the name after it, the *mark* that a tenant's keys have; see client/keys/tenants.py."""
MAX_COUNTED_NAMESPACES: Final = 100

_BASE: Final = ord(RESERVED)
_LEAD_BYTE: Final = RESERVED.encode()[0]
_ASCII: Final = bytes(range(0x80))
_SURROGATE_BASE: Final = 0xDC00
_UNESCAPES: Final = {_BASE + byte: _SURROGATE_BASE + byte for byte in range(0x80, 0x100)}
_ESCAPES: Final = {surrogate: chr(escape) for escape, surrogate in _UNESCAPES.items()} | {
    code: "".join([chr(_BASE + byte) for byte in chr(code).encode()]) for code in range(_BASE, _BASE + 0x100)
}


def namespace_of(key: str) -> str:
    """Returns the part of the key before its first colon; "" if it has no colon."""
    namespace, colon, _ = key.partition(":")
    return namespace if colon else ""


def tenant_of(key: str) -> str:
    """Returns the mark of the key's tenant, which follows its first colon or ends it; "" if it has none."""
    colon = key.find(":")
    if colon < 0:
        start = key.rfind(TENANT_MARK)
        return key[start:] if start >= 0 else ""
    end = key.find(":", colon + 1)
    mark = key[colon + 1 : end] if end > 0 else ""
    return mark if mark.startswith(TENANT_MARK) else ""


class NamespaceCounts:
    """Counts keys by namespace. Beyond `named` and MAX_COUNTED_NAMESPACES others, they count as "*"."""

    def __init__(self, named: Iterable[str] = ()) -> None:
        self.counts: dict[str, int] = {}
        self._named = frozenset(named)
        self._room = MAX_COUNTED_NAMESPACES

    def add(self, key: str) -> None:
        name = namespace_of(key)
        count = self.counts.get(name, 0)
        if not count and name not in self._named:
            if self._room:
                self._room -= 1
            else:
                name, count = "*", self.counts.get("*", 0)
        self.counts[name] = count + 1


def to_text(name: bytes) -> str:
    """Returns the key for a name. An escaped byte takes four bytes in UTF-8; the length is not checked."""
    text = name.decode("latin-1")  # Compiled, only `str` has a fast `isascii`.
    if not text.isascii():
        return name.decode("utf-8", "surrogateescape").translate(_ESCAPES)
    return text + "\0" if _is_all_nul(name) else text


def to_bytes(text: str) -> bytes:
    """Returns the name of a key: the inverse of `to_text`."""
    return unescape(text.encode())


def prefix_to_text(prefix: bytes) -> str:
    """Returns text with which the keys of all names with this prefix begin.

    A character that is cut off at the end is left out, so other keys may begin with the text, too.
    """
    return utf_8_decode(prefix, "surrogateescape", False)[0].translate(_ESCAPES)


def escape(name: bytes) -> bytes:
    """Returns `to_text(name)` in UTF-8, as collections store fields and members."""
    return name if name.isascii() and not _is_all_nul(name) else to_text(name).encode()


def max_escaped_size(name: bytes) -> int:
    """Returns an upper bound of the size of `escape(name)`, in a fraction of its time."""
    return 1 + len(name) + (0 if name.isascii() else 3 * len(name.translate(None, _ASCII)))


def unescape(stored: bytes) -> bytes:
    """Returns the name of a stored field or member: the inverse of `escape`."""
    if _LEAD_BYTE in stored:
        return stored.decode().translate(_UNESCAPES).encode("utf-8", "surrogateescape")
    return stored[1:] if _is_all_nul(stored) else stored


def is_in_database_0(key: str) -> bool:
    """Whether Redis clients see the key in database 0."""
    return not key.startswith(DATABASE_MARK) or key.startswith(ESCAPED_MARK)


def _is_all_nul(name: bytes) -> bool:
    return not name or (name[0] == 0 and name.count(0) == len(name))
