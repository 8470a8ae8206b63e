"""Collects whole entries for a page of a scan. Unlike columns, these include stale and negative entries."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from cacheservice.limits import PIECE_BYTES, PIECE_ELEMENTS
from cacheservice.node.collections.forms import to_packed
from cacheservice.node.collections.large import Large, large_in
from cacheservice.node.collections.pieces import end_of_piece
from cacheservice.node.collections.stored import start_of
from cacheservice.node.export.index import POINT_BYTES, sort_key
from cacheservice.node.export.pieces import Piece
from cacheservice.node.shard.compression import Compression
from cacheservice.store import Entry, contents_bytes, dead_before, unpack

FRAMING_BYTES = 128


class Listed(NamedTuple):
    key: str
    entry: Entry
    held_bytes: int
    """Stored size of the value, with the contents of a large collection."""
    now: int
    """When the entry was read, as of Clock.now_ms."""


class EntryPage:
    """Up to `max_rows` entries, and `max_bytes` of keys, tags and requested values. The first always fits."""

    def __init__(self, compression: Compression, max_rows: int, max_bytes: int, *, with_values: bool) -> None:
        self.entries: list[Listed] = []
        self.with_values = with_values
        self.is_full = False
        self.large_key = ""
        """Always empty: a scan lists a large collection without its value, for which the caller may ask."""
        self.without_values: set[str] = set()
        """The keys of these collections, if values are wanted."""
        self.piece: Piece | None = None
        self.piece_value = b""
        self._compression = compression
        self._max_rows = max_rows
        self._room = max_bytes

    @property
    def rows(self) -> int:
        return len(self.entries)

    def add(self, found: dict[bytes, bytes], start: bytes, end: bytes, now: int) -> bytes:
        """Adds all stored entries of a range. Returns `end`, or where to resume if they do not fit."""
        dead = dead_before(now + 1)
        for order in sorted(sort_key(start[0], key) for key, stored in found.items() if stored >= dead):
            key = order[POINT_BYTES:]
            self.offer(key.decode(), found[key], now)
            if self.is_full:
                return order
        return end

    def takes(self, _stored: bytes, _now: int, /) -> bool:
        return True

    def add_piece(self, key: str, stored: bytes, large: Large, start: int, now: int) -> Piece:
        """Makes the elements from `start` on the page's only entry, as many as one upload step takes."""
        stop = end_of_piece(large.rows, start, PIECE_ELEMENTS, PIECE_BYTES)
        self.offer(key, stored, now)
        self.piece_value = to_packed(large, start, stop)
        self.piece = piece = Piece(start, stop, stop == large.rows.count, large.rows.size + large.order.size)
        return piece

    def offer(self, key: str, stored: bytes, now: int) -> None:
        """Adds an entry that is not dead, or sets `is_full` if it does not fit."""
        if self.with_values and large_in(stored) is not None:
            self.without_values.add(key)
        original = self._compression.decompress(stored)
        entry = unpack(original)
        if entry.collection and start_of(entry.value, 0) == len(entry.value):
            return  # An empty collection, kept only for its request ids.
        self._room -= FRAMING_BYTES + len(key.encode()) + sum(map(len, entry.tags))
        self._room -= len(entry.value) if self.with_values else 0
        self.is_full = self.rows == self._max_rows or (self.rows > 0 and self._room < 0)
        if not self.is_full:
            held_bytes = len(entry.value) - len(original) + len(stored) + contents_bytes(stored)
            self.entries.append(Listed(key, entry, held_bytes, now))

    def write_contents(self, _wall_ms: int, /) -> Iterable[int]:
        """Does nothing: collections are listed as they are stored."""
        return ()
