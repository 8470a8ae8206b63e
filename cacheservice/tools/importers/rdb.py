"""Parses RDB, the snapshot format of Redis and Valkey, in files and in replies to DUMP."""

from __future__ import annotations

import os
import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from io import BytesIO
from itertools import islice
from math import inf, isnan, nan
from struct import iter_unpack, unpack
from typing import Any, BinaryIO, Final, NamedTuple

from crcmod import mkCrcFun

from cacheservice.limits import MAX_COLLECTION_BYTES, MAX_COLLECTION_ELEMENTS
from cacheservice.tools.importers.lzf import decompress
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
from cacheservice.tools.importers.source import MAX_SOURCE_VALUE_BYTES, TOO_LARGE, SourceFailed, SourceValue

# The building blocks of an RDB file, the snapshot format of Redis and Valkey: lengths and strings.
#
# Reads piece by piece, so that memory does not depend on the size of the file. Every size in it is checked
# before anything is allocated.


_PIECE_BYTES: Final = 256 * 1024
_INTEGER_BYTES: Final = (1, 2, 4)
"""Sizes of integers that stand for a string, by the number that announces them."""
_LZF: Final = 3
_LARGEST: Final = 2**64


class UnreadableRdb(SourceFailed):
    """The file is damaged, incomplete, or has something that this version does not know."""


class RdbReader:
    """Reads a file from its current position on. All methods raise UnreadableRdb."""

    def __init__(self, file: BinaryIO, piece_bytes: int = _PIECE_BYTES) -> None:
        """`piece_bytes` is how much is read ahead."""
        self._file = file
        self._piece_bytes = piece_bytes
        self._piece = b""
        self._at = 0
        self._next_piece = file.tell()
        """Position in the file after the piece."""
        self._end = file.seek(0, os.SEEK_END)
        file.seek(self._next_piece)

    @property
    def position(self) -> int:
        """Number of bytes before the next one."""
        return self._next_piece - len(self._piece) + self._at

    def take(self, size: int) -> bytes:
        end = self._at + size
        if end <= len(self._piece):
            data = self._piece[self._at : end]
            self._at = end
            return data
        self._check_left(size)
        start = self._piece[self._at :]
        self._piece = self._read(max(self._piece_bytes, size - len(start)))
        self._at = size - len(start)
        if self._at > len(self._piece):
            raise self.error("the file has become shorter")
        return start + self._piece[: self._at]

    def skip(self, size: int) -> None:
        if self._at + size <= len(self._piece):
            self._at += size
            return
        self._check_left(size)
        self.go_to(self.position + size)

    def go_to(self, position: int) -> None:
        self._next_piece = self._file.seek(position)
        self._piece, self._at = b"", 0

    def byte(self) -> int:
        if self._at == len(self._piece):
            return self.take(1)[0]
        self._at += 1
        return self._piece[self._at - 1]

    def length(self) -> int:
        """Reads a length, which is also how most other numbers are written."""
        first = self.byte()
        if first < 0x40:
            return first
        if first < 0x80:
            return (first & 0x3F) << 8 | self.byte()
        if first == 0x80:
            return int.from_bytes(self.take(4))
        if first == 0x81:
            return int.from_bytes(self.take(8))
        raise self.error(f"there is no length that begins with {first:#x}")

    def string(self) -> bytes:
        """Reads a string of any size, as a key is."""
        return self.string_up_to(_LARGEST) or b""

    def string_up_to(self, most: int) -> bytes | None:
        """Reads a string of at most `most` bytes. Skips a larger one, and returns None."""
        encoding, size, whole = self._start_of_string()
        if whole > most:
            self.skip(size)
            return None
        data = self.take(size)
        if encoding is None:
            return data
        if encoding != _LZF:
            return b"%d" % int.from_bytes(data, "little", signed=True)
        try:
            return decompress(data, whole)
        except ValueError as error:
            raise self.error(str(error)) from None

    def skip_string(self) -> None:
        _, size, _ = self._start_of_string()
        self.skip(size)

    def error(self, problem: str) -> UnreadableRdb:
        return UnreadableRdb(f"{problem}, at byte {self.position}")

    def _start_of_string(self) -> tuple[int | None, int, int]:
        """Returns how the string is encoded (None: as it is), and its size in the file and in memory."""
        first = self.byte()
        if first < 0xC0:
            self._at -= 1
            size = self.length()
            return None, size, size
        encoding = first & 0x3F
        if encoding < len(_INTEGER_BYTES):
            return encoding, _INTEGER_BYTES[encoding], _INTEGER_BYTES[encoding]
        if encoding == _LZF:
            return encoding, self.length(), self.length()
        raise self.error(f"there is no string that begins with {first:#x}")

    def _read(self, size: int) -> bytes:
        data = self._file.read(size)
        self._next_piece += len(data)
        return data

    def _check_left(self, size: int) -> None:
        if size > self._end - self.position:
            raise self.error("the file ends too early")


# What the parts of an RDB file consist of, so that those without a counterpart here can be skipped.
#
# The types of Redis up to 8.8 and of Valkey up to 9.1 are known.


STRING: Final = "string"
LENGTH: Final = "length"
DECIMAL: Final = "decimal"
"""A number as text, with its size in a byte before it. Sizes from 253 to 255 stand for NaN and infinities."""
MODULE: Final = "module"
"""Parts that say of themselves what they are, up to one that ends them."""

Shape = tuple[Any, ...]
"""Parts in their order: one of the above, a number of bytes, `Many`, or a dict of Shapes, of which a length
chooses one."""


class Many:
    """Parts that are repeated as often as a length says, and what is between that length and them."""

    def __init__(self, *each: Any, after: Shape = ()) -> None:
        self.each: Shape = each
        self.after = after


_MODULE_PARTS: Final[dict[int, Shape]] = {1: (LENGTH,), 2: (LENGTH,), 3: (4,), 4: (8,), 5: (STRING,)}
_LONGEST_DECIMAL: Final = 252


def _stream(version: int) -> Shape:
    """Redis has extended streams four times."""
    entry_id = (LENGTH, LENGTH)
    ids_and_count = (*entry_id, *entry_id, LENGTH) if version >= 2 else ()
    consumer = Many(STRING, 8, *((8,) if version >= 3 else ()), Many(16))
    group = Many(
        STRING,
        *entry_id,
        *((LENGTH,) if version >= 2 else ()),
        Many(16, 8, LENGTH),
        consumer,
        *((Many(16),) if version >= 5 else ()),
    )
    producers = Many(STRING, Many(STRING, *entry_id))
    idempotence = (LENGTH, LENGTH, producers, LENGTH, LENGTH) if version >= 4 else ()
    return Many(STRING, STRING), LENGTH, *entry_id, *ids_and_count, group, *idempotence


_ARRAY_VALUE: Final = {0: (STRING,), 1: (8,), 2: (8,), 3: (STRING,)}

VALUES: Final[dict[int, tuple[str, Shape]]] = {
    0: ("string", (STRING,)),
    1: ("list", (Many(STRING),)),
    2: ("set", (Many(STRING),)),
    3: ("zset", (Many(STRING, DECIMAL),)),
    4: ("hash", (Many(STRING, STRING),)),
    5: ("zset", (Many(STRING, 8),)),
    7: ("module", (LENGTH, MODULE)),
    9: ("hash", (STRING,)),
    10: ("list", (STRING,)),
    11: ("set", (STRING,)),
    12: ("zset", (STRING,)),
    13: ("hash", (STRING,)),
    14: ("list", (Many(STRING),)),
    15: ("stream", _stream(1)),
    16: ("hash", (STRING,)),
    17: ("zset", (STRING,)),
    18: ("list", (Many(LENGTH, STRING),)),
    19: ("stream", _stream(2)),
    20: ("set", (STRING,)),
    21: ("stream", _stream(3)),
    24: ("hash", (8, Many(LENGTH, STRING, STRING))),
    25: ("hash", (8, STRING)),
    26: ("stream", _stream(4)),
    27: ("stream", _stream(5)),
    28: ("array", (Many(LENGTH, _ARRAY_VALUE, after=({0: (), 1: (LENGTH,)},)),)),
}
"""Names and shapes of values, by the byte before the key."""
VALKEY_VALUES: Final = {
    **{kind: value for kind, value in VALUES.items() if kind <= 21},
    22: ("hash", (Many(STRING, STRING, 8),)),
}

RECORDS: Final[dict[int, Shape]] = {
    244: (LENGTH, LENGTH, LENGTH),  # a slot of a cluster
    245: (STRING,),  # a library of functions
    247: (LENGTH, MODULE),  # what a module keeps beside the keys
    248: (LENGTH,),  # when the next key was used last
    249: (1,),  # how often
    250: (STRING, STRING),  # about the server
    251: (LENGTH, LENGTH),  # the number of keys
}
"""Shapes of what is neither a key nor needed, by the first byte."""
REDIS_RECORDS: Final = {**RECORDS, 243: (Many(4, MODULE),)}
VALKEY_RECORDS: Final = {**RECORDS, 243: (STRING, Many(LENGTH, LENGTH))}


def dialect(*, is_valkey: bool) -> tuple[dict[int, tuple[str, Shape]], dict[int, Shape]]:
    """Returns the values and the records of Redis, or those of Valkey from version 9 on."""
    return (VALKEY_VALUES, VALKEY_RECORDS) if is_valkey else (VALUES, REDIS_RECORDS)


def skip(reader: RdbReader, shape: Shape) -> None:
    """Skips what has this shape. Raises UnreadableRdb."""
    for part in shape:
        if part is STRING:
            reader.skip_string()
        elif part is LENGTH:
            reader.length()
        elif isinstance(part, int):
            reader.skip(part)
        elif isinstance(part, Many):
            count = reader.length()
            skip(reader, part.after)
            for _ in range(count):
                skip(reader, part.each)
        elif isinstance(part, dict):
            skip(reader, _chosen(reader, part))
        elif part is DECIMAL:
            size = reader.byte()
            reader.skip(size if size <= _LONGEST_DECIMAL else 0)
        else:
            while kind := reader.length():
                if kind not in _MODULE_PARTS:
                    raise reader.error(f"a module's value has the unknown part {kind}")
                skip(reader, _MODULE_PARTS[kind])


def _chosen(reader: RdbReader, shapes: dict[int, Shape]) -> Shape:
    choice = reader.length()
    if choice not in shapes:
        raise reader.error(f"{choice} should be one of {', '.join(map(str, shapes))}")
    return shapes[choice]


# The forms in which Redis and Valkey keep small collections in one string: listpack, ziplist and intset.
#
# Each function yields the entries, numbers as their digits, and raises ValueError if the string is damaged.


_COMPACT_END: Final = 0xFF
_UNKNOWN_COUNT: Final = 0xFFFF
_LISTPACK_INTEGERS: Final = {0xF1: 2, 0xF2: 3, 0xF3: 4, 0xF4: 8}
_ZIPLIST_INTEGERS: Final = {0xFE: 1, 0xC0: 2, 0xF0: 3, 0xD0: 4, 0xE0: 8}
"""Sizes of integers, by the byte that announces them."""
_INTSET_FORMATS: Final = {2: "<h", 4: "<i", 8: "<q"}


def listpack(data: bytes) -> Iterator[bytes]:
    """From Redis 7 on: the size in 4 bytes, the number of entries in 2, the entries, and _COMPACT_END."""
    return _entries(data, 6, _listpack_entry)


def ziplist(data: bytes) -> Iterator[bytes]:
    """Up to Redis 6: as a listpack, with the place of the last entry in 4 bytes after the size."""
    return _entries(data, 10, _ziplist_entry)


def zipmap(data: bytes) -> Iterator[bytes]:
    """Hashes up to Redis 2.4: a count in 1 byte, fields and values, and _COMPACT_END.

    Each has its size in 1 byte, or in 4 after 254. A value's size is followed by the number of unused bytes
    after the value.
    """
    at, is_value = 1, False
    while at < len(data) - 1:
        size, at = (_number(data, at + 1, 4), at + 5) if data[at] == 254 else (data[at], at + 1)
        unused, at = (_number(data, at, 1), at + 1) if is_value else (0, at)
        yield data[at : at + size]
        at, is_value = at + size + unused, not is_value
    if data[at:] != bytes([_COMPACT_END]):
        raise ValueError("a zipmap has not the size that it should have")


def intset(data: bytes) -> Iterator[bytes]:
    """The size of each integer and their number, in 4 bytes each, and the integers."""
    width, count = _number(data, 0, 4), _number(data, 4, 4)
    if width not in _INTSET_FORMATS or len(data) != 8 + width * count:
        raise ValueError("an intset has not the size that it should have")
    return (b"%d" % each for (each,) in iter_unpack(_INTSET_FORMATS[width], memoryview(data)[8:]))


def _entries(data: bytes, start: int, entry_at: Callable[[bytes, int], tuple[bytes, int]]) -> Iterator[bytes]:
    end = len(data) - 1
    if end < start or _number(data, 0, 4) != len(data) or data[end] != _COMPACT_END:
        raise ValueError("a listpack or ziplist has not the size that it should have")
    at, count = start, 0
    try:
        while at < end:
            entry, at = entry_at(data, at)
            count += 1
            yield entry
    except IndexError:
        at = len(data)
    if at != end or _number(data, start - 2, 2) not in (count, _UNKNOWN_COUNT):
        raise ValueError("a listpack or ziplist has not the entries that it should have")


def _listpack_entry(data: bytes, at: int) -> tuple[bytes, int]:
    """Returns the entry, and where the next one begins. Each ends with its size, for reading backwards."""
    first = data[at]
    if first < 0x80:
        return b"%d" % first, at + 2
    if first < 0xC0:
        end = at + 1 + (first & 0x3F)
        return data[at + 1 : end], end + 1
    if first < 0xE0:
        number = (first & 0x1F) << 8 | data[at + 1]
        return b"%d" % (number - 0x2000 if number & 0x1000 else number), at + 3
    if first < 0xF0:
        start, size = at + 2, (first & 0x0F) << 8 | data[at + 1]
    elif first == 0xF0:
        start, size = at + 5, _number(data, at + 1, 4)
    elif size := _LISTPACK_INTEGERS.get(first, 0):
        return _digits(data, at + 1, size), at + size + 2
    else:
        raise ValueError(f"no entry of a listpack begins with {first:#x}")
    end = start + size
    # Each byte has seven bits of the size. Some writers use one byte more than that needs, which is zero.
    return data[start:end], end + ((end - at).bit_length() + 6) // 7 + (data[end] == 0)


def _ziplist_entry(data: bytes, at: int) -> tuple[bytes, int]:
    """Returns the entry, and where the next one begins. Each begins with the size of the one before."""
    at += 5 if data[at] == 0xFE else 1
    first = data[at]
    if first < 0x40:
        start, size = at + 1, first
    elif first < 0x80:
        start, size = at + 2, (first & 0x3F) << 8 | data[at + 1]
    elif first == 0x80:
        start, size = at + 5, int.from_bytes(data[at + 1 : at + 5])
    elif 0xF1 <= first <= 0xFD:
        return b"%d" % (first - 0xF1), at + 1
    elif size := _ZIPLIST_INTEGERS.get(first, 0):
        return _digits(data, at + 1, size), at + size + 1
    else:
        raise ValueError(f"no entry of a ziplist begins with {first:#x}")
    return data[start : start + size], start + size


def _number(data: bytes, at: int, size: int) -> int:
    return int.from_bytes(data[at : at + size], "little")


def _digits(data: bytes, at: int, size: int) -> bytes:
    return b"%d" % int.from_bytes(data[at : at + size], "little", signed=True)


# Reads hashes, lists, sets and sorted sets, as RDB files and the answers to DUMP have them.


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


# Reads what DUMP answers: a value as an RDB file has it, the version of that format, and a checksum.


_FIRST_OF_VALKEY: Final = 80
"""The version from which on Valkey has types of its own."""


class UnknownType(Unfit):
    """The value is encoded in a way that this version does not know."""


def dumped_value(dump: bytes, expires_ms: int, wall_ms: int) -> SourceValue | None:
    """Returns None for a hash whose fields have all expired at `wall_ms`. Raises Unfit or UnreadableRdb."""
    value = dumped_elements(dump)
    if isinstance(value, bytearray):
        return SourceValue(bytes(value), expires_ms)
    packed = packed_elements(value, wall_ms)
    return SourceValue(packed, expires_ms, is_collection=True) if packed else None


def dumped_elements(dump: bytes) -> Elements | bytearray:
    """Returns the value as `read_elements` does. Raises Unfit or UnreadableRdb."""
    values, records = dialect(is_valkey=int.from_bytes(dump[-10:-8], "little") >= _FIRST_OF_VALKEY)
    reader = RdbReader(BytesIO(dump))
    while (value_type := reader.byte()) in records:
        skip(reader, records[value_type])
    if value_type not in values:
        raise UnknownType(f"type {value_type} of a later version")
    return read_elements(reader, value_type, values[value_type][0])


# Checks an RDB file of Redis or Valkey, and lists its keys.


_TITLE: Final = re.compile(rb"(?:[^\x00-\x08\n]*\n)*?(REDIS(\d{4})|VALKEY\d{3})")
"""Lines before it are messages that were redirected with the data, such as redis-cli's about passwords."""
_AFTER_THE_END: Final = re.compile(rb"([0-9a-f]{40})?([ -~]{10,}\n)*")
"""The marker that `redis-cli --rdb -` cannot cut off a pipe, and its last messages."""
_HEAD_BYTES: Final = 4_096
_TITLE_BYTES: Final = 9
_FIRST_WITH_CHECKSUM: Final = 5
_CHECKSUM_BYTES: Final = 8
_CRC_CHUNK_BYTES: Final = 1024 * 1024
_END: Final = 255
_DATABASE: Final = 254
_EXPIRES_SECONDS: Final = 253
_EXPIRES_MS: Final = 252
_ABOUT: Final = 250
_SLOT: Final = 244

_crc = mkCrcFun(0x1AD93D23594C935A9, initCrc=0, rev=True)
"""CRC-64 with the polynomial of David T. Jones."""


class UnknownRdbType(UnreadableRdb):
    """The file has a type that this version does not know. It need not be damaged."""


class RdbLayout(NamedTuple):
    """Where a file has its RDB data, and what that tells about the file."""

    start: int
    end: int
    values: Mapping[int, tuple[str, Shape]]
    """The names and shapes of its types."""
    has_commands: bool
    """Whether commands follow the end, as in an AOF."""
    is_base: bool
    """Whether it was written as the base of an appendonlydir."""
    is_of_a_cluster: bool
    """Known from Redis 7.4 and Valkey 8 on."""


class RdbKey(NamedTuple):
    """What an RDB file has before a value."""

    name: bytes
    value_type: int
    kind: str
    """The name of its type."""
    shape: Shape
    database: int
    expires_ms: int
    """When it expires, in milliseconds since 1970; 0 for never."""


def has_title(head: bytes) -> bool:
    """Whether a file that begins with these bytes has RDB data."""
    return _TITLE.match(head) is not None


def check(file: BinaryIO) -> RdbLayout:
    """Reads all of the RDB data, and compares its checksum unless it has none.

    Raises UnreadableRdb if the file is damaged or incomplete, so that nothing of it is imported.
    """
    file.seek(0)
    if not (title := _TITLE.match(file.read(_HEAD_BYTES))):
        raise UnreadableRdb("this is no RDB file")
    start = file.seek(title.start(1))
    reader = RdbReader(file)
    about: dict[bytes, bytes | None] = {}
    try:
        for key in keys_of(reader, about.__setitem__):
            skip(reader, key.shape)
        size = reader.position - start
        has_checksum = not title[2] or int(title[2]) >= _FIRST_WITH_CHECKSUM
        expected = int.from_bytes(reader.take(_CHECKSUM_BYTES), "little") if has_checksum else 0
        if expected and _checksum(file, start, size) != expected:
            raise UnreadableRdb("its checksum is wrong")
        end = file.seek(reader.position)
        rest = file.read(_HEAD_BYTES)
        has_commands = rest.startswith((b"*", b"#"))
        if not has_commands and (len(rest) == _HEAD_BYTES or not _AFTER_THE_END.fullmatch(rest)):
            raise reader.error("other data follows its end")
    except UnknownRdbType:
        raise
    except UnreadableRdb as error:
        has_passed_a_terminal = title[0].endswith(b"\r\n" + title[1])
        hint = " (a terminal has changed it: use kubectl or docker exec without -t)" * has_passed_a_terminal
        raise UnreadableRdb(f"the file is damaged or incomplete: {error}{hint}") from None
    values, _ = dialect(is_valkey=not title[2])
    return RdbLayout(start, end, values, has_commands, about.get(b"aof-base") == b"1", b"slot-info" in about)


def _checksum(file: BinaryIO, start: int, size: int) -> int:
    file.seek(start)
    found = 0
    while piece := file.read(min(size, _CRC_CHUNK_BYTES)):
        found = _crc(piece, found)
        size -= len(piece)
    return found


def keys_of(
    reader: RdbReader, note: Callable[[bytes, bytes | None], None] = lambda *_: None
) -> Iterator[RdbKey]:
    """Yields all keys, from the beginning of the file on. Before the next one, the value has to be read or
    skipped. `note` gets the name and value of each field about the server. Raises UnreadableRdb."""
    values, records = dialect(is_valkey=reader.take(_TITLE_BYTES).startswith(b"VALKEY"))
    database = expires_ms = 0
    while (first := reader.byte()) != _END:
        if first in values:
            kind, shape = values[first]
            yield RdbKey(reader.string(), first, kind, shape, database, expires_ms)
            expires_ms = 0
        elif first == _EXPIRES_MS:
            expires_ms = int.from_bytes(reader.take(8), "little", signed=True)
        elif first == _EXPIRES_SECONDS:
            expires_ms = int.from_bytes(reader.take(4), "little", signed=True) * 1_000
        elif first == _DATABASE:
            database = reader.length()
        elif first == _ABOUT:
            note(reader.string_up_to(_HEAD_BYTES) or b"", reader.string_up_to(_HEAD_BYTES))
        elif first in records:
            if first == _SLOT:
                note(b"slot-info", None)  # As Valkey calls it.
            skip(reader, records[first])
        else:
            raise UnknownRdbType(
                f"type {first} is unknown, at byte {reader.position}: the file may be of a later version;"
                " import from the server instead"
            )
