"""The header that all encoded collections share.

    kind   uint8   SORTED_SET, HASH, LIST or SET
    form   uint8   ENCODING_VERSION, or LARGE for a summary; see large.py
    flags  uint16  which optional columns follow
    count  uint32  number of rows in each column; never 0, because nothing is stored of an empty collection

The columns of the kind follow, one after the other. The encoding is canonical: equal contents have equal
bytes, so that replicas can be compared.
"""

from struct import Struct
from typing import Final

from librt.strings import BytesWriter

from cacheservice.errors import CollectionTooLarge, WrongKind
from cacheservice.limits import MAX_ELEMENTS_AT_ONCE
from cacheservice.node.collections.numbers import (
    IS_LITTLE_ENDIAN,
    uint16_at,
    uint32_at,
    write_uint16,
    write_uint32,
)

SORTED_SET: Final = 0xF5
HASH: Final = 0xF6
LIST: Final = 0xF7
SET: Final = 0xF8
"""The first byte of each kind of collection. No UTF-8 text begins with any of the four."""

ENCODING_VERSION: Final = 1 if IS_LITTLE_ENDIAN else 129
"""Version of the encoding. Numbers use native byte order, so that columns can be read in place."""

LARGE: Final = ENCODING_VERSION + 1

HEADER: Final = Struct("=BBHI")
_HEADER_BYTES: Final = HEADER.size
_FLAGS_AT: Final = 2
_COUNT_AT: Final = 4
_NO_COLUMNS: Final = bytes(16)
"""The columns of an empty collection of any kind: at most two empty sequences of packed strings."""

_NAMES: Final[dict[int, str]] = {SORTED_SET: "sorted_set", HASH: "hash", LIST: "list", SET: "set"}


def header_writer(kind: int, form: int, flags: int, count: int) -> BytesWriter:
    """Begins a collection with its HEADER. Compiled, this is much faster than its `pack`."""
    out = BytesWriter()
    out.append(kind)
    out.append(form)
    write_uint16(out, flags)
    write_uint32(out, count)
    return out


def packed_header(kind: int, flags: int, count: int) -> bytes:
    """Returns the header of a small collection."""
    return header_writer(kind, ENCODING_VERSION, flags, count).getvalue()


def count_in(packed: bytes, start: int) -> int:
    """Returns the number of elements of the collection at offset `start`; 0 if the data ends there."""
    return uint32_at(packed, start + _COUNT_AT) if start < len(packed) else 0


def has_expiring_fields(packed: bytes, start: int) -> bool:
    """Whether the data at offset `start` is a hash with a column of expiry times."""
    return start < len(packed) and packed[start] == HASH and uint16_at(packed, start + _FLAGS_AT) > 0


def is_large(packed: bytes, start: int) -> bool:
    """Whether the collection at offset `start` is the summary of a large one."""
    return start + 1 < len(packed) and packed[start + 1] == LARGE


def kind_at(packed: bytes, start: int) -> str:
    """Returns the kind of the data at offset `start`: sorted_set, hash, list, set, or else value."""
    return _NAMES.get(packed[start], "value") if start < len(packed) else "value"


def wrong_kind(found: str, wanted: str) -> WrongKind:
    """Returns the error for a key that holds the data type `found` where `wanted` is required."""
    return WrongKind(f"the key holds {_describe_kind(found)}, not {_describe_kind(wanted)}", found=found)


def check_kind(found: int, wanted: int) -> None:
    """Raises WrongKind unless two kinds of collection are the same."""
    if found != wanted:
        raise wrong_kind(_NAMES[found], _NAMES[wanted])


def _describe_kind(name: str) -> str:
    return "a plain value" if name == "value" else f"a {name.replace('_', ' ')}"


def parse_header(packed: bytes, start: int, kind: int) -> tuple[bytes, int, int, int]:
    """Parses the header of the collection at offset `start`; it is empty if `packed` ends there.

    Returns the buffer with the columns, their offset, the flags and the row count. Raises WrongKind for
    another kind, an unknown encoding version, or a plain value.
    """
    if start == len(packed):
        return _NO_COLUMNS, 0, 0, 0
    found = form = 0
    if len(packed) >= start + _HEADER_BYTES:
        found, form = packed[start], packed[start + 1]
        if found == kind and form == ENCODING_VERSION:
            flags, count = uint16_at(packed, start + _FLAGS_AT), uint32_at(packed, start + _COUNT_AT)
            return packed, start + _HEADER_BYTES, flags, count
    if found == kind:
        name = _describe_kind(_NAMES[kind])
        raise WrongKind(
            f"the key holds {name} in encoding {form}, but this node supports only {ENCODING_VERSION}"
        )
    raise wrong_kind(kind_at(packed, start), _NAMES[kind])


def check_count(count: int) -> None:
    """Raises CollectionTooLarge if a packed collection from outside has too many elements to check."""
    if count > MAX_ELEMENTS_AT_ONCE:
        raise CollectionTooLarge(
            f"the value has {count:,} elements, but one message may have at most {MAX_ELEMENTS_AT_ONCE:,}"
        )
