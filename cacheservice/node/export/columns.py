"""Writes entries into column buffers, in the layout of Apache Arrow. cache.proto describes the columns."""

from __future__ import annotations

from typing import Final

from librt.strings import BytesWriter, write_f64_le, write_i32_le, write_i64_le

from cacheservice.node.collections.encoding import count_in, kind_at
from cacheservice.node.collections.hashes import PackedHash
from cacheservice.node.collections.lists import PackedList
from cacheservice.node.collections.sets import PackedSet
from cacheservice.node.collections.sorted_sets import PackedSortedSet
from cacheservice.node.collections.stored import start_of
from cacheservice.node.export.index import sort_key
from cacheservice.node.shard.compression import size_of
from cacheservice.node.shard.shard import Shard
from cacheservice.store.entry import (
    FLAGS,
    Freshness,
    created_at,
    freshness,
    is_absent,
    is_collection,
    tags_of,
    ttl_of,
    value_of,
    value_start,
    version_of,
)

_STRINGS: Final = ("key", "value", "kind", "tags", "members", "elements")
_LISTS: Final = ("tags", "members", "elements", "scores")
COLUMNS: Final = (*_STRINGS, "scores", "size", "ttl_ms", "age_ms", "version")
KINDS: Final = ("value", "hash", "list", "set", "sorted_set")
_CELL_BYTES: Final = 8
"""Allowance for a number or for offsets, per row and column, and per element of a collection."""


class ColumnWriter:
    """The buffers of one column. Those that its type lacks stay empty."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.data = BytesWriter()
        self.offsets = BytesWriter()
        self.list_offsets = BytesWriter()
        self._items = 0
        if name in _STRINGS:
            write_i32_le(self.offsets, 0)
        if name in _LISTS:
            write_i32_le(self.list_offsets, 0)

    def add_string(self, string: bytes) -> None:
        self.data.write(string)
        write_i32_le(self.offsets, len(self.data))

    def add_strings(self, strings: list[bytes]) -> None:
        for string in strings:
            self.add_string(string)
        self._end_list(len(strings))

    def add_floats(self, numbers: list[float]) -> None:
        for number in numbers:
            write_f64_le(self.data, number)
        self._end_list(len(numbers))

    def _end_list(self, length: int) -> None:
        self._items += length
        write_i32_le(self.list_offsets, self._items)


class PageWriter:
    """Collects fresh entries of `kinds` (all if empty), up to `max_bytes`. The first may have any size."""

    def __init__(self, shard: Shard, names: list[str], kinds: list[str], max_bytes: int) -> None:
        self.columns = [ColumnWriter(name) for name in names]
        self.rows = 0
        self.is_full = False
        self._shard = shard
        self._kinds = kinds or list(KINDS)
        self._takes_values = "value" in self._kinds
        self._room = max_bytes
        self._has_values = "value" in names
        self._has_elements = "members" in names or "elements" in names or "scores" in names

    def add(self, keys: list[str], start: bytes, end: bytes, now: int, wall_ms: int) -> bytes:
        """Adds the entries of all keys of a range. Returns `end`, or where to resume if the page is full."""
        store = self._shard.store
        found: list[str] = []
        entries: list[bytes] = []
        size = 0
        for key in keys:
            stored = store.peek(key, now)
            if stored is not None and self._takes(stored, now):
                found.append(key)
                entries.append(stored)
                size += self._size(key, stored)
        if size > self._room:
            self.is_full = True
            ordered = sorted([(sort_key(start[:1], key), key, entries[i]) for i, key in enumerate(found)])
            found, entries, size = [], [], 0
            for order, key, entry in ordered:
                size += self._size(key, entry)
                if size > self._room and (self.rows or found):
                    end = order
                    break
                found.append(key)
                entries.append(entry)
        self._room -= size
        self.rows += len(found)
        for column in self.columns:
            self._write(column, found, entries, now, wall_ms)
        return end

    def _takes(self, stored: bytes, now: int) -> bool:
        if stored[FLAGS] and (is_absent(stored) or freshness(stored, now) is not Freshness.FRESH):
            return False
        if is_collection(stored):
            return _contents_at(stored) < len(stored) and _kind(stored) in self._kinds
        return self._takes_values

    def _size(self, key: str, stored: bytes) -> int:
        size = len(key.encode()) + _CELL_BYTES * len(self.columns)
        if not is_collection(stored):
            return size + (size_of(stored) if self._has_values else value_start(stored))
        if self._has_elements:
            return size + len(stored) + _CELL_BYTES * count_in(stored, _contents_at(stored))
        return size + value_start(stored)

    def _write(
        self, column: ColumnWriter, keys: list[str], entries: list[bytes], now: int, wall_ms: int
    ) -> None:
        name, compression = column.name, self._shard.compression
        if name == "key":
            for key in keys:
                column.add_string(key.encode())
        elif name == "value":
            for stored in entries:
                column.add_string(b"" if is_collection(stored) else value_of(compression.decompress(stored)))
        else:
            for stored in entries:
                _write_cell(column, stored, now, wall_ms)


def _write_cell(column: ColumnWriter, stored: bytes, now: int, wall_ms: int) -> None:
    name = column.name
    if name == "size":
        write_i64_le(column.data, size_of(stored) - _contents_at(stored))
    elif name == "ttl_ms":
        write_i64_le(column.data, ttl_of(stored, now))
    elif name == "age_ms":
        write_i64_le(column.data, max(0, now - created_at(stored)))
    elif name == "version":
        column.data.write(version_of(stored).to_bytes(8, "little"))
    elif name == "kind":
        column.add_string(_kind(stored).encode())
    elif name == "tags":
        column.add_strings([tag.encode() for tag in tags_of(stored)])
    elif name == "members":
        column.add_strings(_members(stored, wall_ms))
    elif name == "elements":
        column.add_strings(_elements(stored, wall_ms))
    else:
        column.add_floats(_scores(stored))


def _contents_at(stored: bytes) -> int:
    return start_of(stored, value_start(stored)) if is_collection(stored) else value_start(stored)


def _kind(stored: bytes) -> str:
    return kind_at(stored, _contents_at(stored)) if is_collection(stored) else "value"


def _members(stored: bytes, wall_ms: int) -> list[bytes]:
    kind, start = _kind(stored), _contents_at(stored)
    if kind == "hash":
        return [item[0] for item in PackedHash(stored, start, now=wall_ms).items()]
    if kind == "sorted_set":
        ranking = PackedSortedSet(stored, start)
        return [ranking.member_at(rank) for rank in range(ranking.size)]
    return PackedSet(stored, start).page() if kind == "set" else []


def _elements(stored: bytes, wall_ms: int) -> list[bytes]:
    kind, start = _kind(stored), _contents_at(stored)
    if kind == "hash":
        return [item[1][0] for item in PackedHash(stored, start, now=wall_ms).items()]
    return PackedList(stored, start).elements() if kind == "list" else []


def _scores(stored: bytes) -> list[float]:
    if _kind(stored) != "sorted_set":
        return []
    ranking = PackedSortedSet(stored, _contents_at(stored))
    return [ranking.score_at(rank) for rank in range(ranking.size)]
