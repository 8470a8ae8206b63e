"""Packed strings: an immutable sequence of byte strings within a bytes object.

    width    uint32                the length of every string; 0 if they differ, and if all are empty
    offsets  uint32 * (count + 1)  only if the width is 0: where each string starts in the data, and the end
    data                           the strings, one after the other

Ids mostly have the same length. Then there are no offsets to store, nor to compute at each write.
"""

from array import array
from bisect import bisect_left
from collections.abc import Collection
from operator import le
from sys import byteorder
from typing import Final

from librt.strings import BytesWriter, read_i32_le, read_i64_le, write_i32_le, write_i64_le
from mypy_extensions import i64, mypyc_attr

from cacheservice.node.collections.edit import Cut, Part, spliced
from cacheservice.node.collections.numbers import IS_LITTLE_ENDIAN, uint32_at, uint32_bytes, write_uint32

_ZERO: Final = bytes(4)
_WIDTH_BYTES: Final = 4
_MAX_JOINED_BYTES: Final = 256 * 1024
"""More new strings than this stay parts of their own in an edit, which saves a copy of them."""
_OFFSET_BYTES: Final = 4
_LANES: Final = 4096
_LANES_BYTES: Final = _OFFSET_BYTES * _LANES
_ONES: Final = int.from_bytes((1).to_bytes(_OFFSET_BYTES, byteorder) * _LANES, byteorder)
"""A column of ones as a single number. n times this number adds n to each offset of a column at once."""
_HAS_FAST_LOOPS: Final = IS_LITTLE_ENDIAN and not hasattr(uint32_at, "__code__")
"""Compiled, a loop over the offsets is several times faster than that sum; interpreted, it is much slower."""

BULK_LOOKUP_THRESHOLD: Final = 64
"""For this many lookups or more, it is faster to unpack all strings first."""


@mypyc_attr(acyclic=True, free_list_len=1)
class PackedStrings:
    """The `count` strings that are packed in `buffer` from `start` on."""

    __slots__ = ("_buffer", "_count", "_data", "_offsets", "_width", "end")

    def __init__(self, buffer: bytes, start: int, count: int) -> None:
        width = uint32_at(buffer, start)
        data = start + _WIDTH_BYTES
        self._buffer = buffer
        self._count = count
        self._width = width
        self._offsets = data
        """Where the column of offsets begins in the buffer, if the width is 0."""
        if width:
            self.end = data + width * count
            """Offset in the buffer after the last string."""
        else:
            data += _OFFSET_BYTES * (count + 1)
            self.end = data + uint32_at(buffer, data - _OFFSET_BYTES)
        self._data = data

    def __getitem__(self, row: int) -> bytes:
        """Returns the string in `row`; 0 <= row < count. O(1)."""
        buffer, start = self._buffer, self._data
        if self._width:
            start += self._width * row
            return buffer[start : start + self._width]
        place = self._offsets + _OFFSET_BYTES * row
        return buffer[start + uint32_at(buffer, place) : start + uint32_at(buffer, place + _OFFSET_BYTES)]

    def slice(self, start: int, stop: int) -> list[bytes]:
        """Returns the strings in these rows; 0 <= start <= stop <= count. O(stop - start)."""
        buffer, first, data, width = self._buffer, self._offsets, self._data, self._width
        if width:
            return [buffer[data + width * row : data + width * (row + 1)] for row in range(start, stop)]
        column = buffer[first + _OFFSET_BYTES * start : first + _OFFSET_BYTES * (stop + 1)]
        ends: list[int] = array("I", column).tolist()
        return [buffer[data + ends[row] : data + ends[row + 1]] for row in range(stop - start)]

    def place(self, string: bytes, low: int, high: int) -> int:
        """Returns the insertion point of `string` within rows [low, high), like bisect_left.

        The rows must be in ascending order. O(log(high - low)).
        """
        while low < high:
            middle = (low + high) // 2
            if self[middle] < string:
                low = middle + 1
            else:
                high = middle
        return low

    def search(self, strings: Collection[bytes]) -> list[int]:
        """Returns the row of each string, or the complement (~) of its insertion point if it is absent.

        All rows must be in ascending order. O(log count) for each string.
        """
        count = self._count
        stored = self.slice(0, count) if len(strings) >= BULK_LOOKUP_THRESHOLD else None
        rows: list[int] = []
        for string in strings:
            row = self.place(string, 0, count) if stored is None else bisect_left(stored, string)
            rows.append(row if row < count and self[row] == string else ~row)
        return rows

    def unchanged(self) -> list[Part]:
        """Returns the parts of an edit that keeps the strings."""
        return [(self._offsets - _WIDTH_BYTES, self.end)]

    def spliced(self, cuts: list[Cut], new: list[bytes]) -> list[Part]:
        """Replaces row ranges by the `new` strings; returns the edit's parts. At least one must remain.

        If the lengths differ, it has to move the offset of each string behind the first cut.
        """
        width = self._width if self._count else len(new[0])
        is_short = width * len(new) <= _MAX_JOINED_BYTES
        if width and is_short and all(len(string) == width for string in new):
            return [uint32_bytes(width), *spliced((self._data, self.end), width, cuts, b"".join(new))]
        old, data = self._all_offsets(), self._data
        parts: list[Part] = []
        ends: list[bytes] = [_ZERO]
        row = used = moved = kept_from = 0
        for start, stop, added in cuts:
            kept_to = uint32_at(old, _OFFSET_BYTES * start)
            parts.append((data + kept_from, data + kept_to))
            ends.append(_shift_offsets(old[_OFFSET_BYTES * (row + 1) : _OFFSET_BYTES * (start + 1)], moved))
            end = kept_to + moved
            column = BytesWriter()  # An object for each offset would take 30 times the memory.
            for index in range(used, used + added):
                end += len(new[index])
                parts.append(new[index])
                write_uint32(column, end)
            ends.append(column.getvalue())
            kept_from = uint32_at(old, _OFFSET_BYTES * stop)
            moved = end - kept_from
            used += added
            row = stop
        parts.append((data + kept_from, self.end))
        ends.append(_shift_offsets(old[_OFFSET_BYTES * (row + 1) :], moved))
        offsets = b"".join(ends)
        width = _common_width(offsets)
        if width:
            return [uint32_bytes(width), *parts]
        # The offsets before the first cut are unchanged.
        same = _OFFSET_BYTES * (cuts[0][0] + 1) if self._count and not self._width else 0
        return [_ZERO, (self._offsets, self._offsets + same), offsets[same:], *parts]

    def _all_offsets(self) -> bytes:
        if self._width:
            return array("I", range(0, self._width * self._count + 1, self._width)).tobytes()
        return self._buffer[self._offsets : self._data]


class ColumnReader:
    """Reads a packed collection from its unjoined parts, and keeps none that it has passed."""

    def __init__(self, parts: list[bytes]) -> None:
        parts.reverse()
        self._parts = parts
        self._at = 0

    def read(self, size: int) -> bytes:
        """Returns the next bytes. If they are a whole part, they are not copied."""
        found: list[bytes] = []
        while size:
            part, at = self._parts[-1], self._at
            if at + size < len(part):
                self._at += size
                found.append(part[at : at + size])
                break
            self._parts.pop()
            self._at, size = 0, size - len(part) + at
            if part:
                found.append(part[at:] if at else part)
        return b"".join(found)

    def strings(self, count: int) -> list[bytes]:
        """Reads a column of packed strings."""
        if width := uint32_at(self.read(_WIDTH_BYTES), 0):
            return [self.read(width) for _ in range(count)]
        ends = array("I", self.read(_OFFSET_BYTES * (count + 1)))
        return [self.read(ends[row + 1] - ends[row]) for row in range(count)]


def end_of(buffer: bytes, start: int, count: int) -> int:
    """Validates `count` (at least 1) untrusted packed strings; returns their end offset, or 0 if malformed.

    PackedStrings can then be created from them. O(1), but O(count) if their lengths differ.
    """
    data = start + _WIDTH_BYTES
    if data > len(buffer):
        return 0
    width = uint32_at(buffer, start)
    if width:
        return data + width * count
    column = buffer[data : data + _OFFSET_BYTES * (count + 1)]
    if len(column) < _OFFSET_BYTES * (count + 1):
        return 0
    offsets = memoryview(column).cast("I")
    if offsets[0] or not all(map(le, offsets, offsets[1:])) or _common_width(column):
        return 0
    return data + len(column) + offsets[count]


def _shift_offsets(column: bytes, number: int) -> bytes:
    """Adds the number to each offset of a column."""
    if not number or not column:
        return column
    if _HAS_FAST_LOOPS:
        shifted = BytesWriter()
        shifted.write(column)  # Reserves the memory, which is cheaper than growing step by step.
        shifted.truncate(0)
        # Two at a time. Each sum is an offset again, so none carries into its neighbour.
        pair: i64 = number
        pair *= 0x1_0000_0001
        last: i64 = len(column) - _OFFSET_BYTES
        at: i64 = 0
        while at < last:
            write_i64_le(shifted, read_i64_le(column, at) + pair)
            at += 2 * _OFFSET_BYTES
        if at == last:
            write_i32_le(shifted, read_i32_le(column, at) + number)
        return shifted.getvalue()
    parts = []
    for start in range(0, len(column), _LANES_BYTES):
        lanes = column[start : start + _LANES_BYTES]
        ones = _ONES >> 8 * (_LANES_BYTES - len(lanes))
        parts.append((int.from_bytes(lanes, byteorder) + number * ones).to_bytes(len(lanes), byteorder))
    return b"".join(parts)


def _common_width(column: bytes) -> int:
    """Returns the length that all strings in an offset column share; 0 if they differ or all are empty."""
    width, end = uint32_at(column, _OFFSET_BYTES), uint32_at(column, len(column) - _OFFSET_BYTES)
    if not width or width * (len(column) // _OFFSET_BYTES - 1) != end:
        return 0
    return width if column == array("I", range(0, end + 1, width)).tobytes() else 0
