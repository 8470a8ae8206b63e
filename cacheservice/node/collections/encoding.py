"""How a collection begins, whatever its kind.

    kind   uint8   SORTED_SET, HASH, LIST or SET
    form   uint8   FORM
    flags  uint16  which optional columns follow
    count  uint32  number of rows in each column; never 0, because nothing is stored of an empty collection

The columns of the kind follow, one after the other. Equal contents have equal bytes, whatever led there, so
that replicas can be compared.
"""

from __future__ import annotations

from struct import Struct
from sys import byteorder
from typing import Final

from cacheservice.errors import CollectionTooLarge, WrongKind
from cacheservice.limits import MAX_COLLECTION_ELEMENTS
from cacheservice.node.collections.strings import NO_STRINGS

SORTED_SET: Final = 0xF5
HASH: Final = 0xF6
LIST: Final = 0xF7
SET: Final = 0xF8
"""No text in UTF-8 begins with one of these bytes."""

FORM: Final = 1 if byteorder == "little" else 129
"""Version of the form. Numbers are in the machine's byte order, so that columns are read where they lie."""

HEADER: Final = Struct("=BBHI")
_NO_COLUMNS: Final = 2 * NO_STRINGS
"""The columns of a collection without rows. No kind has more than two that take up space then."""

_NAMES: Final[dict[int, str]] = {SORTED_SET: "sorted_set", HASH: "hash", LIST: "list", SET: "set"}


def count_in(packed: bytes, start: int) -> int:
    """Returns the number of rows of the collection that begins at `start`; 0 if nothing does."""
    return int(HEADER.unpack_from(packed, start)[3]) if start < len(packed) else 0


def kind_at(packed: bytes, start: int) -> str:
    """Returns what begins at `start`: sorted_set, hash, list or set, or value for anything else."""
    return _NAMES.get(packed[start], "value") if start < len(packed) else "value"


def wrong_kind(found: str, wanted: str) -> WrongKind:
    """Returns the error for a key that holds something of another kind than `wanted`; see `kind_at`."""
    return WrongKind(f"the key holds {_words(found)}, not {_words(wanted)}", found=found)


def _words(name: str) -> str:
    return "a plain value" if name == "value" else f"a {name.replace('_', ' ')}"


def opened(packed: bytes, start: int, kind: int) -> tuple[bytes, int, int, int]:
    """Opens the collection that begins at `start` in `packed`, an empty one if nothing does.

    Returns the bytes that contain its columns, where these begin, its flags and its count. Raises WrongKind
    if it is of another kind or form, or no collection.
    """
    if start == len(packed):
        return _NO_COLUMNS, 0, 0, 0
    found = form = 0
    if len(packed) >= start + HEADER.size:
        found, form, flags, count = HEADER.unpack_from(packed, start)
        if found == kind and form == FORM:
            return packed, start + HEADER.size, flags, count
    if found == kind:
        name = _words(_NAMES[kind])
        raise WrongKind(f"the key holds {name} in form {form}, but this node knows form {FORM}")
    raise wrong_kind(kind_at(packed, start), _NAMES[kind])


def check_size(size: int, max_bytes: int) -> None:
    """Raises CollectionTooLarge if a collection would have more than `max_bytes`."""
    if size > max_bytes:
        raise CollectionTooLarge(
            f"the collection would have {size:,} bytes, more than max_collection_bytes ({max_bytes:,})"
        )


def check_count(count: int) -> None:
    """Raises CollectionTooLarge if a collection would have too many members, fields or elements."""
    if count > MAX_COLLECTION_ELEMENTS:
        raise CollectionTooLarge(
            f"the collection would have {count:,} elements, but may have at most {MAX_COLLECTION_ELEMENTS:,}"
        )
