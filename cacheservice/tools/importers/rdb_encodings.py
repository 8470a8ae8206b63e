"""The encodings that RDB is made of: lengths, strings, layouts of values, and compact collections.

This file is compiled. rdb.py is not: its generator expressions would become lists of whole collections.
"""

import os
from collections.abc import Callable, Iterator
from struct import iter_unpack
from typing import Any, BinaryIO, Final

from mypy_extensions import mypyc_attr

from cacheservice.tools.importers.lzf import decompress
from cacheservice.tools.importers.source import (
    SourceFailed,
)

# Primitives: lengths and strings. Files are read in chunks, and every size is checked before allocation.


_PIECE_BYTES: Final = 256 * 1024
_INTEGER_BYTES: Final = (1, 2, 4)
"""Size of an integer-encoded string, by its encoding number."""
_LZF: Final = 3
_LARGEST: Final = 2**64


@mypyc_attr(native_class=False)
class UnreadableRdb(SourceFailed):
    """The RDB data is corrupt or truncated, or uses an unknown encoding."""


class RdbReader:
    """Buffered reader of RDB lengths and strings. All methods raise UnreadableRdb for invalid data."""

    def __init__(self, file: BinaryIO, piece_bytes: int = _PIECE_BYTES) -> None:
        """Starts at the file's current position. `piece_bytes` is the read-ahead size."""
        self._file = file
        self._piece_bytes = piece_bytes
        self._chunk = b""
        self._at = 0
        self._next_chunk = file.tell()
        """File offset of the end of the buffered chunk."""
        self._end = file.seek(0, os.SEEK_END)
        file.seek(self._next_chunk)

    @property
    def position(self) -> int:
        """File offset of the next byte to read."""
        return self._next_chunk - len(self._chunk) + self._at

    def take(self, size: int) -> bytes:
        end = self._at + size
        if end <= len(self._chunk):
            data = self._chunk[self._at : end]
            self._at = end
            return data
        self._check_left(size)
        start = self._chunk[self._at :]
        self._chunk = self._read(max(self._piece_bytes, size - len(start)))
        self._at = size - len(start)
        if self._at > len(self._chunk):
            raise self.error("the file has become shorter")
        return start + self._chunk[: self._at]

    def skip(self, size: int) -> None:
        if self._at + size <= len(self._chunk):
            self._at += size
            return
        self._check_left(size)
        self.go_to(self.position + size)

    def go_to(self, position: int) -> None:
        self._next_chunk = self._file.seek(position)
        self._chunk, self._at = b"", 0

    def byte(self) -> int:
        if self._at == len(self._chunk):
            return self.take(1)[0]
        self._at += 1
        return self._chunk[self._at - 1]

    def length(self) -> int:
        """Reads an integer in RDB's variable-size length encoding."""
        first = self.byte()
        if first < 0x40:
            return first
        if first < 0x80:
            return (first & 0x3F) << 8 | self.byte()
        if first == 0x80:
            return int.from_bytes(self.take(4))
        if first == 0x81:
            return int.from_bytes(self.take(8))
        raise self.error(f"invalid length encoding {first:#x}")

    def string(self) -> bytes:
        """Reads a string without a size limit, such as a key."""
        return self.string_up_to(_LARGEST) or b""

    def string_up_to(self, limit: int) -> bytes | None:
        """Reads a string of at most `limit` bytes. Skips a larger one, and returns None."""
        encoding, size, whole = self._start_of_string()
        if whole > limit:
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
        """Reads a string's header. Returns its encoding (None for raw), stored size and decoded size."""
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
        raise self.error(f"invalid string encoding {first:#x}")

    def _read(self, size: int) -> bytes:
        data = self._file.read(size)
        self._next_chunk += len(data)
        return data

    def _check_left(self, size: int) -> None:
        if size > self._end - self.position:
            raise self.error("the file ends too early")


# Layouts ("shapes") of values and records, for skipping them. They cover Redis 8.8 and Valkey 9.1.


STRING: Final = "string"
LENGTH: Final = "length"
DECIMAL: Final = "decimal"
"""A number as text, with its size in a byte before it. Sizes from 253 to 255 stand for NaN and infinities."""
MODULE: Final = "module"
"""Module data: a sequence of type-tagged fields that ends with the tag 0."""

Shape = tuple[Any, ...]
"""Layout of an RDB value, as a sequence of parts.

A part is STRING, LENGTH, DECIMAL, MODULE, a number of bytes, `Many`, or a dict of Shapes by a leading tag.
"""


class Many:
    """A repeated part of an RDB layout: a count, then the parts `after`, then `each` that many times."""

    def __init__(self, *each: Any, after: Shape = ()) -> None:
        self.each: Shape = each
        self.after = after


_MODULE_PARTS: Final[dict[int, Shape]] = {1: (LENGTH,), 2: (LENGTH,), 3: (4,), 4: (8,), 5: (STRING,)}
_LONGEST_DECIMAL: Final = 252


def _stream(version: int) -> Shape:
    """Returns the layout of a Redis stream in encoding version 1 to 5."""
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
"""Type name and layout of a value, by its RDB type byte."""
VALKEY_VALUES: Final = {
    **{kind: value for kind, value in VALUES.items() if kind <= 21},
    22: ("hash", (Many(STRING, STRING, 8),)),
}

RECORDS: Final[dict[int, Shape]] = {
    244: (LENGTH, LENGTH, LENGTH),  # a slot of a cluster
    245: (STRING,),  # a library of functions
    247: (LENGTH, MODULE),  # auxiliary data of a module
    248: (LENGTH,),  # LRU idle time of the next key
    249: (1,),  # LFU frequency of the next key
    250: (STRING, STRING),  # AUX metadata
    251: (LENGTH, LENGTH),  # the number of keys
}
"""Layouts of metadata records, by opcode."""
REDIS_RECORDS: Final = {**RECORDS, 243: (Many(4, MODULE),)}
VALKEY_RECORDS: Final = {**RECORDS, 243: (STRING, Many(LENGTH, LENGTH))}


def dialect(*, is_valkey: bool) -> tuple[dict[int, tuple[str, Shape]], dict[int, Shape]]:
    """Returns the layout tables for values and for metadata records, of Redis or of Valkey 9 and later."""
    return (VALKEY_VALUES, VALKEY_RECORDS) if is_valkey else (VALUES, REDIS_RECORDS)


def skip(reader: RdbReader, shape: Shape) -> None:
    """Advances the reader past one value with the given layout. Raises UnreadableRdb."""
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
            skip(reader, _read_variant(reader, part))
        elif part is DECIMAL:
            size = reader.byte()
            reader.skip(size if size <= _LONGEST_DECIMAL else 0)
        else:
            while kind := reader.length():
                if kind not in _MODULE_PARTS:
                    raise reader.error(f"a module's value has the unknown part {kind}")
                skip(reader, _MODULE_PARTS[kind])


def _read_variant(reader: RdbReader, shapes: dict[int, Shape]) -> Shape:
    choice = reader.length()
    if choice not in shapes:
        raise reader.error(f"{choice} should be one of {', '.join(map(str, shapes))}")
    return shapes[choice]


# Compact encodings of small collections. Each parser yields the entries, with integers in decimal, and raises
# ValueError for corrupt data.


_COMPACT_END: Final = 0xFF
_UNKNOWN_COUNT: Final = 0xFFFF
_LISTPACK_INTEGERS: Final = {0xF1: 2, 0xF2: 3, 0xF3: 4, 0xF4: 8}
_ZIPLIST_INTEGERS: Final = {0xFE: 1, 0xC0: 2, 0xF0: 3, 0xD0: 4, 0xE0: 8}
"""Size of an integer entry, by its encoding byte."""
_INTSET_FORMATS: Final = {2: "<h", 4: "<i", 8: "<q"}


def listpack(data: bytes) -> Iterator[bytes]:
    """Yields the entries of a listpack (Redis 7+): 4-byte size, 2-byte count, entries, end marker."""
    return _entries(data, 6, _listpack_entry)


def ziplist(data: bytes) -> Iterator[bytes]:
    """Yields the entries of a ziplist (up to Redis 6): size, tail offset, count, entries, end marker."""
    return _entries(data, 10, _ziplist_entry)


def zipmap(data: bytes) -> Iterator[bytes]:
    """Yields the alternating fields and values of a zipmap, the hash encoding up to Redis 2.4.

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
        raise ValueError("a zipmap has the wrong size")


def intset(data: bytes) -> Iterator[bytes]:
    """Yields the members of an intset in decimal. Layout: 4-byte width, 4-byte count, integers."""
    width, count = _number(data, 0, 4), _number(data, 4, 4)
    if width not in _INTSET_FORMATS or len(data) != 8 + width * count:
        raise ValueError("an intset has the wrong size")
    for (each,) in iter_unpack(_INTSET_FORMATS[width], memoryview(data)[8:]):
        yield b"%d" % each


def _entries(data: bytes, start: int, entry_at: Callable[[bytes, int], tuple[bytes, int]]) -> Iterator[bytes]:
    end = len(data) - 1
    if end < start or _number(data, 0, 4) != len(data) or data[end] != _COMPACT_END:
        raise ValueError("a listpack or ziplist has the wrong size")
    at, count = start, 0
    try:
        while at < end:
            entry, at = entry_at(data, at)
            count += 1
            yield entry
    except IndexError:
        at = len(data)
    if at != end or _number(data, start - 2, 2) not in (count, _UNKNOWN_COUNT):
        raise ValueError("a listpack or ziplist has the wrong number of entries")


def _listpack_entry(data: bytes, at: int) -> tuple[bytes, int]:
    """Decodes the listpack entry at offset `at`. Returns it and the offset of the next entry."""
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
    # Skip the trailing back-length, of seven bits per byte. Some writers pad it with a zero byte.
    return data[start:end], end + ((end - at).bit_length() + 6) // 7 + (data[end] == 0)


def _ziplist_entry(data: bytes, at: int) -> tuple[bytes, int]:
    """Decodes the ziplist entry at offset `at`. Returns it and the offset of the next entry."""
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
