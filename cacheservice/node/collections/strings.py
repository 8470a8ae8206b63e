"""Packed strings: an immutable sequence of byte strings within a bytes object.

    width    uint32                the length of every string; 0 if they differ, and if all are empty
    offsets  uint32 * (count + 1)  only if the width is 0: where each string starts in the data, and the end
    data                           the strings, one after the other

Ids mostly have the same length. Then there are no offsets to store, nor to compute at each write.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Collection
from itertools import accumulate
from operator import le
from struct import Struct
from sys import byteorder
from typing import Final

from cacheservice.node.collections.edit import Cut, Part, spliced

_WIDTH: Final = Struct("=I")
_OFFSET_BYTES: Final = 4
_LANES: Final = 4096
_ONES: Final = int.from_bytes((1).to_bytes(_OFFSET_BYTES, byteorder) * _LANES, byteorder)
"""A column of ones as a single number. n times this number adds n to each offset of a column at once."""

BULK_LOOKUP_THRESHOLD: Final = 64
"""For this many lookups or more, it is faster to unpack all strings first."""
NO_STRINGS: Final = bytes(_WIDTH.size + _OFFSET_BYTES)
"""An empty sequence."""


class PackedStrings:
    """The `count` strings that are packed in `buffer` from `start` on."""

    __slots__ = ("_buffer", "_count", "_data", "_offsets", "_width", "end")

    def __init__(self, buffer: bytes, start: int, count: int) -> None:
        width: int = _WIDTH.unpack_from(buffer, start)[0]
        data = start + _WIDTH.size
        self._buffer = buffer
        self._count = count
        self._width = width
        self._offsets: memoryview[int] | None = None
        if width:
            self.end = data + width * count
            """Offset in the buffer after the last string."""
        else:
            offsets = memoryview(buffer)[data : data + _OFFSET_BYTES * (count + 1)].cast("I")
            data += _OFFSET_BYTES * (count + 1)
            self._offsets = offsets
            self.end = data + offsets[count]
        self._data = data

    def __getitem__(self, row: int) -> bytes:
        """Returns the string in `row`; 0 <= row < count. O(1)."""
        offsets, start = self._offsets, self._data
        if offsets is None:
            start += self._width * row
            return self._buffer[start : start + self._width]
        return self._buffer[start + offsets[row] : start + offsets[row + 1]]

    def slice(self, start: int, stop: int) -> list[bytes]:
        """Returns the strings in these rows; 0 <= start <= stop <= count. O(stop - start)."""
        buffer, offsets, data, width = self._buffer, self._offsets, self._data, self._width
        if offsets is None:
            return [buffer[data + width * row : data + width * (row + 1)] for row in range(start, stop)]
        ends: list[int] = offsets[start : stop + 1].tolist()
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
        if len(strings) >= BULK_LOOKUP_THRESHOLD:
            stored = self.slice(0, count)
            rows = [bisect_left(stored, string) for string in strings]
        else:
            rows = [self.place(string, 0, count) for string in strings]
        pairs = zip(strings, rows, strict=True)
        return [row if row < count and self[row] == string else ~row for string, row in pairs]

    def spliced(self, cuts: list[Cut], new: list[bytes]) -> list[Part]:
        """Replaces row ranges by the `new` strings; returns the edit's parts. At least one must remain.

        If the lengths differ, it takes 8 ns for each string behind the first cut, to move its offset.
        """
        width = self._width if self._count else len(new[0])
        if width and not [string for string in new if len(string) != width]:
            return [_WIDTH.pack(width), *spliced((self._data, self.end), width, cuts, b"".join(new))]
        old, data = self._all_offsets(), self._data
        parts: list[Part] = []
        ends: list[bytes | memoryview[int]] = [bytes(_OFFSET_BYTES)]
        row = used = moved = 0
        for start, stop, added in cuts:
            strings = new[used : used + added]
            parts += ((data + old[row], data + old[start]), *strings)
            ends.append(_shift_offsets(old[row + 1 : start + 1], moved))
            new_ends = array("I", accumulate(map(len, strings), initial=old[start] + moved))
            ends.append(memoryview(new_ends)[1:])
            moved = new_ends[added] - old[stop]
            used += added
            row = stop
        parts.append((data + old[row], self.end))
        ends.append(_shift_offsets(old[row + 1 :], moved))
        offsets = b"".join(ends)
        width = _common_width(offsets)
        if width:
            return [_WIDTH.pack(width), *parts]
        # The offsets before the first cut are unchanged.
        same = _OFFSET_BYTES * (cuts[0][0] + 1) if self._count and self._offsets is not None else 0
        start = data - _OFFSET_BYTES * (self._count + 1)
        return [_WIDTH.pack(0), (start, start + same), offsets[same:], *parts]

    def _all_offsets(self) -> memoryview[int]:
        if self._offsets is not None:
            return self._offsets
        return memoryview(array("I", range(0, self._width * self._count + 1, self._width)))


def end_of(buffer: bytes, start: int, count: int) -> int:
    """Validates `count` (at least 1) untrusted packed strings; returns their end offset, or 0 if malformed.

    PackedStrings can then be created from them. O(1), but O(count) if their lengths differ.
    """
    data = start + _WIDTH.size
    if data > len(buffer):
        return 0
    width: int = _WIDTH.unpack_from(buffer, start)[0]
    if width:
        return data + width * count
    column = buffer[data : data + _OFFSET_BYTES * (count + 1)]
    if len(column) < _OFFSET_BYTES * (count + 1):
        return 0
    offsets = memoryview(column).cast("I")
    if offsets[0] or not all(map(le, offsets, offsets[1:])) or _common_width(column):
        return 0
    return data + len(column) + offsets[count]


def _shift_offsets(offsets: memoryview[int], number: int) -> bytes | memoryview[int]:
    """Adds the number to each offset."""
    if not number:
        return offsets
    parts = []
    for start in range(0, len(offsets), _LANES):
        lanes = offsets[start : start + _LANES]
        ones = _ONES >> 8 * _OFFSET_BYTES * (_LANES - len(lanes))
        parts.append((int.from_bytes(lanes, byteorder) + number * ones).to_bytes(lanes.nbytes, byteorder))
    return b"".join(parts)


def _common_width(column: bytes) -> int:
    """Returns the length that all strings in an offset column share; 0 if they differ or all are empty."""
    offsets = memoryview(column).cast("I")
    width, end = offsets[1], offsets[-1]
    if not width or width * (len(offsets) - 1) != end:
        return 0
    return width if column == array("I", range(0, end + 1, width)).tobytes() else 0
