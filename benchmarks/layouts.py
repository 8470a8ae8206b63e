"""Prototypes of ways to keep small entries, for `benchmarks.store_layouts`, which compiles this file.

They only add and read: they neither evict nor grow. Keys have at most 255 bytes, entries less than 64 KiB.
"""

from __future__ import annotations

from array import array
from typing import Final

SEGMENT_BITS: Final = 20
_IN_SEGMENT: Final = (1 << SEGMENT_BITS) - 1
_SIZES_BYTES: Final = 3


class Layout:
    """A dict with two objects for each entry, as in the store."""

    def __init__(self, places: int) -> None:
        """`places` is the size of the index, if that has a fixed one: a power of two."""
        self.mask = places - 1
        self._entries: dict[str, bytes] = {}

    def add(self, key: str, packed: bytes) -> None:
        self._entries[key] = packed

    def get(self, key: str) -> bytes | None:
        return self._entries.get(key)

    def get_many(self, keys: list[str]) -> list[bytes | None]:
        return [self.get(key) for key in keys]


class KeysInside(Layout):
    """One object for each entry, which begins with the key, in a table with linear probing."""

    def __init__(self, places: int) -> None:
        super().__init__(places)
        self._table = [b""] * places

    def add(self, key: str, packed: bytes) -> None:
        text = key.encode()
        place = hash(key) & self.mask
        while self._table[place]:
            place = place + 1 & self.mask
        self._table[place] = text + packed + len(text).to_bytes()

    def get(self, key: str) -> bytes | None:
        text = key.encode()
        place = hash(key) & self.mask
        while entry := self._table[place]:
            if entry.startswith(text) and entry[-1] == len(text):
                return entry[len(text) : -1]
            place = place + 1 & self.mask
        return None


class Segments(Layout):
    """Many entries in one object, and an index of their positions (Yang et al., "Segcache", NSDI 2021)."""

    def __init__(self, places: int) -> None:
        super().__init__(places)
        self._index = array("Q", [0]) * places
        self._segments = [b""]
        self._open = bytearray()

    def add(self, key: str, packed: bytes) -> None:
        text = key.encode()
        record = len(text).to_bytes() + len(packed).to_bytes(2) + text + packed
        if len(self._open) + len(record) > _IN_SEGMENT:
            self._seal()
        place = hash(key) & self.mask
        while self._index[place]:
            place = place + 1 & self.mask
        self._index[place] = len(self._segments) << SEGMENT_BITS | len(self._open)
        self._open += record

    def _seal(self) -> None:
        self._segments.append(bytes(self._open))
        self._open = bytearray()

    def get(self, key: str) -> bytes | None:
        text = key.encode()
        place = hash(key) & self.mask
        while position := self._index[place]:
            if position >> SEGMENT_BITS == len(self._segments):
                self._seal()
            segment, at = self._segments[position >> SEGMENT_BITS], position & _IN_SEGMENT
            start = at + _SIZES_BYTES + segment[at]
            if segment[at + _SIZES_BYTES : start] == text:
                return segment[start : start + (segment[at + 1] << 8 | segment[at + 2])]
            place = place + 1 & self.mask
        return None
