"""The forms in which Redis and Valkey keep small collections in one string: listpack, ziplist and intset.

Each function yields the entries, numbers as their digits, and raises ValueError if the string is damaged.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from struct import iter_unpack
from typing import Final

_END: Final = 0xFF
_UNKNOWN_COUNT: Final = 0xFFFF
_LISTPACK_INTEGERS: Final = {0xF1: 2, 0xF2: 3, 0xF3: 4, 0xF4: 8}
_ZIPLIST_INTEGERS: Final = {0xFE: 1, 0xC0: 2, 0xF0: 3, 0xD0: 4, 0xE0: 8}
"""Sizes of integers, by the byte that announces them."""
_INTSET_FORMATS: Final = {2: "<h", 4: "<i", 8: "<q"}


def listpack(data: bytes) -> Iterator[bytes]:
    """From Redis 7 on: the size in 4 bytes, the number of entries in 2, the entries, and _END."""
    return _entries(data, 6, _listpack_entry)


def ziplist(data: bytes) -> Iterator[bytes]:
    """Up to Redis 6: as a listpack, with the place of the last entry in 4 bytes after the size."""
    return _entries(data, 10, _ziplist_entry)


def zipmap(data: bytes) -> Iterator[bytes]:
    """Hashes up to Redis 2.4: a count in 1 byte, fields and values, and _END.

    Each has its size in 1 byte, or in 4 after 254. A value's size is followed by the number of unused bytes
    after the value.
    """
    at, is_value = 1, False
    while at < len(data) - 1:
        size, at = (_number(data, at + 1, 4), at + 5) if data[at] == 254 else (data[at], at + 1)
        unused, at = (_number(data, at, 1), at + 1) if is_value else (0, at)
        yield data[at : at + size]
        at, is_value = at + size + unused, not is_value
    if data[at:] != bytes([_END]):
        raise ValueError("a zipmap has not the size that it should have")


def intset(data: bytes) -> Iterator[bytes]:
    """The size of each integer and their number, in 4 bytes each, and the integers."""
    width, count = _number(data, 0, 4), _number(data, 4, 4)
    if width not in _INTSET_FORMATS or len(data) != 8 + width * count:
        raise ValueError("an intset has not the size that it should have")
    return (b"%d" % each for (each,) in iter_unpack(_INTSET_FORMATS[width], memoryview(data)[8:]))


def _entries(data: bytes, start: int, entry_at: Callable[[bytes, int], tuple[bytes, int]]) -> Iterator[bytes]:
    end = len(data) - 1
    if end < start or _number(data, 0, 4) != len(data) or data[end] != _END:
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
