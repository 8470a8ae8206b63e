"""Writes entries into column buffers, in the layout of Apache Arrow. driver.proto describes the columns."""

from collections.abc import Iterator
from random import Random
from typing import Final

from librt.strings import BytesWriter, write_f64_le, write_i32_le, write_i64_le

from cacheservice.limits import PIECE_BYTES
from cacheservice.node.collections.encoding import SORTED_SET, count_in, kind_at
from cacheservice.node.collections.large import Large, large_in
from cacheservice.node.collections.pieces import end_of_piece
from cacheservice.node.collections.stored import StoredCollection, start_of
from cacheservice.node.export.entries import fresh_kind, kind_of
from cacheservice.node.export.index import POINT_BYTES, sort_key
from cacheservice.node.export.pieces import Piece
from cacheservice.node.shard.compression import Compression, size_of
from cacheservice.store import CompressedEntry, Packed
from cacheservice.store.entry import (
    FLAGS,
    created_at,
    dead_before,
    is_collection,
    tags_of,
    ttl_of,
    value_of,
    value_start,
    version_of,
)

_STRINGS: Final = ("key", "value", "kind", "tags", "members", "elements")
_CONTENTS: Final = ("members", "elements", "scores")
_LISTS: Final = ("tags", *_CONTENTS)
COLUMNS: Final = (*_STRINGS, "scores", "size", "ttl_ms", "age_ms", "version")
KINDS: Final = ("value", "hash", "list", "set", "sorted_set")
_CELL_BYTES: Final = 8
"""Allowance for a number or for offsets, per row and column, and per element of a collection."""
_CELLS_PER_STEP: Final = 512
"""Number of rows of one column, or of elements of a collection, that are written at once."""
_VALUE_BYTES_PER_STEP: Final = 128 * 1024
_PIECE_BYTES: Final = 64 * 1024
"""Size of the pieces of a column's data. malloc maps larger buffers anew each time, with page faults."""


class ColumnWriter:
    """The buffers of one column. Those that its type lacks stay empty."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.data = BytesWriter()
        self.offsets = BytesWriter()
        self.list_offsets = BytesWriter()
        self._items = 0
        self._pieces: list[bytes] = []
        """The data before that in `data`."""
        self._string_bytes = 0
        if name in _STRINGS:
            write_i32_le(self.offsets, 0)
        if name in _LISTS:
            write_i32_le(self.list_offsets, 0)

    def add_string(self, string: bytes) -> None:
        self._string_bytes += len(string)
        write_i32_le(self.offsets, self._string_bytes)
        if len(self.data) + len(string) > _PIECE_BYTES:
            self._pieces.append(self.data.getvalue())
            self.data.truncate(0)
        if len(string) > _PIECE_BYTES:
            self._pieces.append(string)
        else:
            self.data.write(string)

    def pieces(self) -> list[bytes]:
        """Returns all data."""
        return [*self._pieces, self.data.getvalue()]

    def add_strings(self, strings: list[bytes]) -> None:
        for string in strings:
            self.add_string(string)
        self._items += len(strings)

    def add_floats(self, numbers: list[float]) -> None:
        for number in numbers:
            write_f64_le(self.data, number)
        self._items += len(numbers)

    def end_list(self) -> None:
        write_i32_le(self.list_offsets, self._items)


class PageWriter:
    """Collects fresh entries of `kinds` (all if empty), up to `max_bytes`. The first may have any size."""

    def __init__(
        self, compression: Compression, random: Random, names: list[str], kinds: list[str], max_bytes: int
    ) -> None:
        self.columns = [ColumnWriter(name) for name in names]
        self.rows = 0
        self.is_full = False
        self.large_key = ""
        """Set if `add` has ended with a large collection whose contents are wanted."""
        self.piece: Piece | None = None
        self._compression = compression
        self._random = random
        self._kinds = kinds or list(KINDS)
        self._takes_values = "value" in self._kinds
        self._room = max_bytes
        self._piece_bytes = max(PIECE_BYTES, max_bytes) // 2
        self._has_values = "value" in names
        self._contents = [column for column in self.columns if column.name in _CONTENTS]
        self._unwritten: list[bytes] = []
        """The entries that `write_contents` has yet to write."""
        self._unwritten_values: list[Packed | CompressedEntry] = []
        """Those entries with their compression dictionaries, which the store may drop between two steps."""
        self._read_at = 0

    def add(self, found: dict[bytes, bytes], start: bytes, end: bytes, now: int) -> bytes:
        """Adds all stored entries of a range. Returns `end`, or where to resume if they do not fit."""
        keys: list[bytes] = []
        entries: list[bytes] = []
        size, dead = 0, dead_before(now + 1)
        for key, stored in found.items():
            if stored >= dead and self.takes(stored, now):
                keys.append(key)
                entries.append(stored)
                size += self._size(key, stored)
        self.is_full = 2 * size > self._room  # The next range would probably have to be sorted and cut.
        if size > self._room or (self._contents and any(large_in(stored) is not None for stored in entries)):
            self.is_full = True
            keys, end = self._first_that_fit(keys, found, start[0], end)
            entries = [found[key] for key in keys]
        self._room -= size
        self._add_rows(keys, entries, now)
        return end

    def add_piece(self, key: str, stored: bytes, large: Large, start: int, now: int) -> Piece:
        """Makes the elements from `start` on the page's only row, as many as fit."""
        tree = large.order if large.kind == SORTED_SET else large.rows
        stop = end_of_piece(tree, start, self._piece_bytes // _CELL_BYTES, self._piece_bytes)
        self._add_rows([key.encode()], [stored], now)
        self.piece = piece = Piece(start, stop, stop == tree.count, large.rows.size + large.order.size)
        return piece

    def _add_rows(self, keys: list[bytes], entries: list[bytes], now: int) -> None:
        self.rows += len(keys)
        self._unwritten, self._read_at = entries, now
        for column in self.columns:
            if column.name == "key":
                for key in keys:
                    column.add_string(key)
            elif column.name == "value":
                self._unwritten_values = self._compression.attach_dictionaries(entries)

    def write_contents(self, wall_ms: int) -> Iterator[int]:
        """Completes `add` with all columns but the keys. Yields the number of cells of each step.

        Stored entries are immutable, so writes between the steps do not show.
        """
        for column in self.columns:
            row = len(self._unwritten) if column.name == "key" or column.name in _CONTENTS else 0
            while row < len(self._unwritten):
                row, cells = self._write(column, row)
                yield cells
        piece = self.piece
        for column in self._contents:
            for stored in self._unwritten:
                if is_collection(stored):
                    opened = StoredCollection(stored, value_start(stored), 0, wall_ms, self._random)
                    end = count_in(stored, opened.start) if piece is None else piece.stop
                    for first in range(0 if piece is None else piece.start, end, _CELLS_PER_STEP):
                        stop = min(end, first + _CELLS_PER_STEP)
                        _write_elements(column, opened, first, stop)
                        yield stop - first
                column.end_list()
        self._unwritten, self._unwritten_values = [], []

    def _first_that_fit(
        self, keys: list[bytes], found: dict[bytes, bytes], section: int, end: bytes
    ) -> tuple[list[bytes], bytes]:
        fitting: list[bytes] = []
        size = 0
        for order in sorted([sort_key(section, key) for key in keys]):
            key = order[POINT_BYTES:]
            if self._contents and large_in(found[key]) is not None:
                self.large_key = key.decode()
                return fitting, order + b"\0"
            size += self._size(key, found[key])
            if size > self._room and (self.rows or fitting):
                return fitting, order
            fitting.append(key)
        return fitting, end

    def takes(self, stored: bytes, now: int) -> bool:
        return fresh_kind(stored, now) in self._kinds if stored[FLAGS] else self._takes_values

    def _size(self, key: bytes, stored: bytes) -> int:
        size = len(key) + _CELL_BYTES * len(self.columns)
        if not is_collection(stored):
            return size + (size_of(stored) if self._has_values else value_start(stored))
        if self._contents:
            return size + len(stored) + _CELL_BYTES * count_in(stored, _contents_at(stored))
        return size + value_start(stored)

    def _write(self, column: ColumnWriter, first: int) -> tuple[int, int]:
        """Writes some rows from `first` on. Returns the next row, and the work done, counted in cells."""
        stop, size = min(len(self._unwritten), first + _CELLS_PER_STEP), 0
        if column.name != "value":
            for stored in self._unwritten[first:stop]:
                _write_cell(column, stored, self._read_at)
            return stop, stop - first
        for row in range(first, stop):
            held = self._unwritten_values[row]
            packed = held.decompressed() if isinstance(held, CompressedEntry) else held
            column.add_string(b"" if is_collection(packed) else value_of(packed))
            size += len(packed)
            if size >= _VALUE_BYTES_PER_STEP:
                return row + 1, _CELLS_PER_STEP
        return stop, stop - first


def _write_cell(column: ColumnWriter, stored: bytes, now: int) -> None:
    name = column.name
    if name == "size":
        large = large_in(stored)
        size = size_of(stored) - _contents_at(stored) if large is None else large.rows.size
        write_i64_le(column.data, size)
    elif name == "ttl_ms":
        write_i64_le(column.data, ttl_of(stored, now))
    elif name == "age_ms":
        write_i64_le(column.data, max(0, now - created_at(stored)))
    elif name == "version":
        column.data.write(version_of(stored).to_bytes(8, "little"))
    elif name == "kind":
        column.add_string(kind_of(stored).encode())
    elif name == "tags":
        column.add_strings([tag.encode() for tag in tags_of(stored)])
        column.end_list()
    else:
        raise ValueError(f"unknown column: {name}")


def _write_elements(column: ColumnWriter, stored: StoredCollection, first: int, stop: int) -> None:
    name, kind = column.name, kind_at(stored.packed, stored.start)
    if kind == "hash" and name != "scores":
        items = stored.as_hash().items(first, stop)
        column.add_strings([item[0] if name == "members" else item[1][0] for item in items])
    elif kind == "list" and name == "elements":
        column.add_strings(stored.as_list().elements(first, stop))
    elif kind == "set" and name == "members":
        column.add_strings(stored.as_set().members(first, stop))
    elif kind == "sorted_set" and name == "members":
        column.add_strings(stored.as_sorted_set().by_rank(first, stop, scored=False)[0])
    elif kind == "sorted_set" and name == "scores":
        column.add_floats(stored.as_sorted_set().by_rank(first, stop)[1])
    elif kind not in ("hash", "list", "set", "sorted_set"):
        raise ValueError(f"unknown kind of collection: {kind}")


def _contents_at(stored: bytes) -> int:
    return start_of(stored, value_start(stored)) if is_collection(stored) else value_start(stored)
