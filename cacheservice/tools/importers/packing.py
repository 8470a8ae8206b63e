"""Encodes imported collections in the nodes' storage format, in pieces of a bounded size.

Each function reads its elements once. It raises UnsupportedValue, and never truncates, if one is not allowed.
"""

import os
import weakref
from collections.abc import Callable, Iterable, Iterator
from tempfile import TemporaryFile
from typing import IO, Final, TypeVar

from cacheservice.keys import escape
from cacheservice.limits import MAX_MEMBER_BYTES, MAX_TTL_SECONDS, PIECE_BYTES, PIECE_ELEMENTS
from cacheservice.node.collections.edit import Edit
from cacheservice.node.collections.hashes import NEVER, PackedHash
from cacheservice.node.collections.lists import PackedList
from cacheservice.node.collections.sets import PackedSet
from cacheservice.node.collections.sorted_sets import SCORE_BYTES, PackedSortedSet

NAME_SIZE: Final = f"member or field must be at most {MAX_MEMBER_BYTES:,} bytes"
MAX_HELD_BYTES = 4 * 1024 * 1024
"""Size of a collection's pieces above which the others go to a temporary file."""

Field = tuple[bytes, bytes, int]
"""A hash field: name, value, and expiry time in milliseconds since 1970 (0 for never)."""
Row = TypeVar("Row")


class UnsupportedValue(Exception):
    """The cluster cannot store this source value. The message is the reason shown in the import report."""


class Pieces:
    """The packed collections that make up one; none if it is empty. Methods raise OSError."""

    def __init__(self) -> None:
        self.size = 0
        """Size of all pieces in bytes."""
        self.contents_bytes = 0
        """The least memory that the collection takes on a node."""
        self._held: list[bytes] = []
        self._file: IO[bytes] | None = None
        self._sizes: list[int] = []
        """Those of the pieces in the file."""

    def __len__(self) -> int:
        return len(self._held) + len(self._sizes)

    def __iter__(self) -> Iterator[bytes]:
        yield from self._held
        offset = 0
        for size in self._sizes:
            assert self._file is not None
            yield os.pread(self._file.fileno(), size, offset)
            offset += size

    def append(self, piece: bytes) -> None:
        self.size += len(piece)
        if self.size <= MAX_HELD_BYTES:
            self._held.append(piece)
            return
        if self._file is None:
            self._file = TemporaryFile()  # noqa: SIM115
            weakref.finalize(self, self._file.close)
        self._file.write(piece)
        self._file.flush()
        self._sizes.append(len(piece))


def packed_list(elements: Iterable[bytes]) -> Pieces:
    return _in_pieces(elements, len, lambda some: PackedList().push_back(some))


def packed_set(members: Iterable[bytes]) -> Pieces:
    return _in_pieces(map(_stored_name, members), len, lambda some: PackedSet().add(some)[0])


def packed_sorted_set(scores: Iterable[tuple[bytes, float]]) -> Pieces:
    """Encodes a sorted set for storage. Scores must not be NaN."""
    pieces = _in_pieces(
        ((_stored_name(name), score) for name, score in scores),
        lambda row: len(row[0]) + SCORE_BYTES,
        lambda some: PackedSortedSet().add(dict(some))[0],
    )
    pieces.contents_bytes *= 2  # A large one has its members in two orders.
    return pieces


def packed_hash(fields: Iterable[Field], wall_ms: int) -> Pieces:
    """Encodes a hash for storage, without the fields that have expired at `wall_ms`."""
    latest = wall_ms + int(MAX_TTL_SECONDS * 1_000)
    alive = (
        (_stored_name(name), (value, min(expires, latest) if expires else NEVER))
        for name, value, expires in fields
        if not expires or expires > wall_ms
    )
    return _in_pieces(
        alive,
        lambda row: len(row[0]) + len(row[1][0]),
        lambda some: PackedHash(now=wall_ms).set(dict(some))[0],
    )


def _stored_name(name: bytes) -> bytes:
    stored = escape(name)
    if len(stored) > MAX_MEMBER_BYTES:
        raise UnsupportedValue(NAME_SIZE)
    return stored


def _in_pieces(
    rows: Iterable[Row], size_of: Callable[[Row], int], pack: Callable[[list[Row]], Edit | None]
) -> Pieces:
    pieces = Pieces()
    for some, size in _chunks(rows, size_of):
        edit = pack(some)
        assert edit is not None
        pieces.append(edit.value())
        pieces.contents_bytes += size
    return pieces


def _chunks(rows: Iterable[Row], size_of: Callable[[Row], int]) -> Iterator[tuple[list[Row], int]]:
    some: list[Row] = []
    total = 0
    for row in rows:
        size = size_of(row)
        if some and (len(some) == PIECE_ELEMENTS or total + size > PIECE_BYTES):
            yield some, total
            some, total = [], 0
        some.append(row)
        total += size
    if some:
        yield some, total
