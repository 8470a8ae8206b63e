"""Collects whole entries for a page of a scan. Unlike columns, these include stale and negative entries."""

from collections.abc import Iterable
from typing import Final

from cacheservice.limits import PIECE_BYTES, PIECE_ELEMENTS
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.collections.encoding import kind_at
from cacheservice.node.collections.forms import to_packed
from cacheservice.node.collections.large import Large, large_in
from cacheservice.node.collections.pieces import end_of_piece
from cacheservice.node.collections.stored import start_of
from cacheservice.node.export.index import POINT_BYTES, sort_key
from cacheservice.node.export.pieces import Piece
from cacheservice.node.shard.compression import Compression, size_of
from cacheservice.store import CompressedEntry, Packed, dead_before
from cacheservice.store.entry import (
    FLAGS,
    Freshness,
    freshness,
    is_absent,
    is_collection,
    tags_of,
    value_start,
)

FRAMING_BYTES: Final = 128
_COSTLY_RANGE: Final = 128
"""Number of keys from which cutting a range costs more than another page."""


class Listed:
    def __init__(self, key: str, stored: bytes, held: Packed | CompressedEntry, now: int) -> None:
        self.key = key
        self.stored = stored
        self.held = held
        """The stored entry, with its dictionary if it is compressed."""
        self.now = now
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
        if self.rows + len(found) <= self._max_rows and self._add_all(found, dead, now):
            # The next range would probably be cut, and so be sorted and looked up twice.
            self.is_full = len(found) >= _COSTLY_RANGE and self.rows + len(found) > self._max_rows
            return end
        for order in sorted([sort_key(start[0], key) for key, stored in found.items() if stored >= dead]):
            key = order[POINT_BYTES:]
            self._offer(key, found[key], now)
            if self.is_full:
                return order
        return end

    def _add_all(self, found: dict[bytes, bytes], dead: bytes, now: int) -> bool:
        """Adds the entries if all of them fit, which saves sorting them. Returns whether they did."""
        rows, room = self.rows, self._room
        for key, stored in found.items():
            if stored >= dead:
                self._offer(key, stored, now)
                if self.is_full:
                    del self.entries[rows:]
                    self._room, self.is_full = room, False
                    return False
        return True

    def takes(self, _stored: bytes, _now: int, /) -> bool:
        return True

    def add_piece(self, key: str, stored: bytes, large: Large, start: int, now: int) -> Piece:
        """Makes the elements from `start` on the page's only entry, as many as one upload step takes."""
        stop = end_of_piece(large.rows, start, PIECE_ELEMENTS, PIECE_BYTES)
        self._offer(key.encode(), stored, now)
        self.piece_value = to_packed(large, start, stop)
        self.piece = piece = Piece(start, stop, stop == large.rows.count, large.rows.size + large.order.size)
        return piece

    def _offer(self, key: bytes, stored: bytes, now: int) -> None:
        """Adds an entry that is not dead, or sets `is_full` if it does not fit."""
        if stored[FLAGS]:
            if not kind_of(stored):
                return
            if self.with_values and large_in(stored) is not None:
                self.without_values.add(key.decode())
            self._room -= sum([len(tag) for tag in tags_of(stored)])
        start = value_start(stored)
        self._room -= FRAMING_BYTES + len(key) + (size_of(stored) - start if self.with_values else 0)
        self.is_full = self.rows == self._max_rows or (self.rows > 0 and self._room < 0)
        if not self.is_full:
            held = self._compression.attach_dictionary(stored)
            self.entries.append(Listed(key.decode(), stored, held, now))

    def write_contents(self, _wall_ms: int, /) -> Iterable[int]:
        """Does nothing: entries are listed as they are stored."""
        return ()


class Keys:
    """The keys of a page at an integer cursor."""

    def __init__(self) -> None:
        self.keys: list[str] = []
        self.kinds: dict[str, str] = {}
        """The kinds of those that are collections."""
        self.size = 0
        """Bytes that they take in a message, at most."""

    def add(self, key: str, kind: str = "value") -> None:
        self.keys.append(key)
        self.size += FRAMING_BYTES + (len(key) if key.isascii() else len(key.encode()))
        if kind != "value":
            self.kinds[key] = kind

    def extend(self, other: Keys) -> None:
        self.keys += other.keys
        self.kinds.update(other.kinds)
        self.size += other.size

    def add_own(self, found: list[tuple[str, bytes]], ownership: Ownership, node_id: str, now: int) -> None:
        """Adds the keys of the fresh entries of which the node is the primary."""
        dead = dead_before(now + 1)
        for key, stored in found:
            if stored >= dead and (kind := fresh_kind(stored, now)) and ownership.primary_of(key) == node_id:
                self.add(key, kind)


def fresh_kind(stored: bytes, now: int) -> str:
    """Returns `kind_of` an entry that is not dead, or "" if it is stale or negative."""
    if not stored[FLAGS]:
        return "value"
    return "" if is_absent(stored) or freshness(stored, now) is not Freshness.FRESH else kind_of(stored)


def kind_of(stored: bytes) -> str:
    """Returns "value" or a kind of collection; "" for an empty one, which is kept for its request ids."""
    if not is_collection(stored):
        return "value"
    start = start_of(stored, value_start(stored))
    return kind_at(stored, start) if start < len(stored) else ""
