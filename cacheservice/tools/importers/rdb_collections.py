"""Reads hashes, lists, sets and sorted sets, as RDB files and the answers to DUMP have them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from math import inf, isnan, nan
from struct import unpack
from typing import Final

from cacheservice.limits import MAX_COLLECTION_BYTES, MAX_COLLECTION_ELEMENTS
from cacheservice.tools.importers.packing import (
    TOO_MANY,
    TOO_MANY_BYTES,
    Field,
    Unfit,
    packed_hash,
    packed_list,
    packed_set,
    packed_sorted_set,
)
from cacheservice.tools.importers.rdb_compact import intset, listpack, ziplist, zipmap
from cacheservice.tools.importers.rdb_reader import RdbReader
from cacheservice.tools.importers.source import MAX_SOURCE_VALUE_BYTES, TOO_LARGE

_MAX_READ_BYTES: Final = MAX_COLLECTION_BYTES + 40 * MAX_COLLECTION_ELEMENTS
"""Size of its strings above which a collection cannot fit. They include what is between compact entries."""
_SPECIAL_SCORES: Final = {253: nan, 254: inf, 255: -inf}
_PLAIN_NODE, _PACKED_NODE = 1, 2

Compact = Callable[[bytes], Iterator[bytes]]


class Hash(dict[bytes, tuple[bytes, int]]):
    """The value of each field, and when it expires, in milliseconds since 1970; 0 for never."""


class SortedSet(dict[bytes, float]):
    """The score of each member."""


Elements = Hash | SortedSet | set[bytes] | deque[bytes]


class _Parts:
    """Reads the parts of one collection. Raises Unfit before it reads more than a cluster would take."""

    def __init__(self, reader: RdbReader) -> None:
        self.reader = reader
        self._bytes_left = _MAX_READ_BYTES

    def each(self) -> range:
        """Reads the number of elements that follow."""
        count = self.reader.length()
        if count > MAX_COLLECTION_ELEMENTS:
            raise Unfit(TOO_MANY)
        return range(count)

    def string(self) -> bytes:
        string = self.reader.string_up_to(self._bytes_left)
        if string is None:
            raise Unfit(TOO_MANY_BYTES)
        self._bytes_left -= len(string)
        return string

    def time(self) -> int:
        return int.from_bytes(self.reader.take(8), "little", signed=True)

    def rows(self, form: Compact, width: int) -> Iterator[tuple[bytes, ...]]:
        """Reads a compact string, in which each element has `width` entries."""
        entries = _at_most(form(self.string()), width * MAX_COLLECTION_ELEMENTS)
        if len(entries) % width:
            raise ValueError("the last element of a collection is incomplete")
        return zip(*[iter(entries)] * width, strict=True)


def _at_most(entries: Iterable[bytes], most: int = MAX_COLLECTION_ELEMENTS) -> list[bytes]:
    found = list(islice(entries, most + 1))
    if len(found) > most:
        raise Unfit(TOO_MANY)
    return found


def _quicklist(parts: _Parts) -> Iterator[bytes]:
    """Nodes that are listpacks, or a single large element."""
    for _ in parts.each():
        container = parts.reader.length()
        if container == _PLAIN_NODE:
            yield parts.string()
        elif container == _PACKED_NODE:
            yield from listpack(parts.string())
        else:
            raise ValueError(f"a list has a node of the unknown kind {container}")


def _decimal(reader: RdbReader) -> bytes | float:
    size = reader.byte()
    return _SPECIAL_SCORES[size] if size in _SPECIAL_SCORES else reader.take(size)


def _score(written: bytes | float) -> float:
    score = float(written)
    if isnan(score):
        raise ValueError("a score is not a number")
    return score


def _expiring_fields(parts: _Parts) -> Iterator[Field]:
    """Redis writes the earliest time, and for each field 0, or 1 more than how much later it expires."""
    earliest = parts.time()
    for _ in parts.each():
        later = parts.reader.length()
        yield parts.string(), parts.string(), earliest + later - 1 if later else 0


def _expiring_listpack(parts: _Parts) -> Iterator[Field]:
    parts.time()
    return ((name, value, int(expires)) for name, value, expires in parts.rows(listpack, 3))


_LISTS: Final[dict[int, Callable[[_Parts], Iterable[bytes]]]] = {
    1: lambda parts: (parts.string() for _ in parts.each()),
    10: lambda parts: ziplist(parts.string()),
    14: lambda parts: (entry for _ in parts.each() for entry in ziplist(parts.string())),
    18: _quicklist,
}
_SETS: Final[dict[int, Callable[[_Parts], Iterable[bytes]]]] = {
    2: lambda parts: (parts.string() for _ in parts.each()),
    11: lambda parts: intset(parts.string()),
    20: lambda parts: listpack(parts.string()),
}
_SORTED_SETS: Final[dict[int, Callable[[_Parts], Iterable[tuple[bytes, bytes | float]]]]] = {
    3: lambda parts: ((parts.string(), _decimal(parts.reader)) for _ in parts.each()),
    5: lambda parts: ((parts.string(), unpack("<d", parts.reader.take(8))[0]) for _ in parts.each()),
    12: lambda parts: ((member, score) for member, score in parts.rows(ziplist, 2)),
    17: lambda parts: ((member, score) for member, score in parts.rows(listpack, 2)),
}
_HASHES: Final[dict[int, Callable[[_Parts], Iterable[Field]]]] = {
    4: lambda parts: ((parts.string(), parts.string(), 0) for _ in parts.each()),
    9: lambda parts: ((name, value, 0) for name, value in parts.rows(zipmap, 2)),
    13: lambda parts: ((name, value, 0) for name, value in parts.rows(ziplist, 2)),
    16: lambda parts: ((name, value, 0) for name, value in parts.rows(listpack, 2)),
    # Valkey's, in which -1 stands for never.
    22: lambda parts: ((parts.string(), parts.string(), max(0, parts.time())) for _ in parts.each()),
    24: _expiring_fields,
    25: _expiring_listpack,
}

COLLECTION_TYPES: Final = frozenset({*_LISTS, *_SETS, *_SORTED_SETS, *_HASHES})
"""The types of rdb_shapes.py that can be read: all that Redis has written since version 2.0."""


def read_elements(reader: RdbReader, value_type: int, kind: str) -> Elements | bytearray:
    """Reads a string, or a value of one of COLLECTION_TYPES. `kind` is the name of the type.

    Raises UnreadableRdb; or Unfit, and then is somewhere within the value.
    """
    if kind == "string":
        if (string := reader.string_up_to(MAX_SOURCE_VALUE_BYTES)) is None:
            raise Unfit(TOO_LARGE)
        return bytearray(string)
    parts = _Parts(reader)
    try:
        if value_type in _HASHES:
            return Hash((name, (value, expires)) for name, value, expires in _HASHES[value_type](parts))
        if value_type in _SETS:
            return set(_at_most(_SETS[value_type](parts)))
        if value_type in _LISTS:
            return deque(_at_most(_LISTS[value_type](parts)))
        if value_type in _SORTED_SETS:
            return SortedSet((member, _score(score)) for member, score in _SORTED_SETS[value_type](parts))
    except ValueError as error:
        raise reader.error(str(error)[:100]) from None
    raise Unfit(kind)


def packed_elements(elements: Elements, wall_ms: int) -> bytes:
    """Returns the collection as the functions of packing.py do. Raises Unfit."""
    if isinstance(elements, Hash):
        return packed_hash(((name, *field) for name, field in elements.items()), wall_ms)
    if isinstance(elements, SortedSet):
        return packed_sorted_set(elements)
    return packed_set(elements) if isinstance(elements, set) else packed_list(list(elements))
