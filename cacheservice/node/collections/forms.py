"""Converts collections between their two forms: packed into the entry while small, and trees when large."""

from array import array
from collections.abc import Iterator
from typing import Final

from cacheservice.node.collections.edit import Edit, take_rows
from cacheservice.node.collections.encoding import HASH, HEADER, LIST, SET, SORTED_SET
from cacheservice.node.collections.hashes import (
    NEVER,
    TIME_BYTES,
    HashView,
    LargeHash,
    PackedHash,
    decode_field,
    encode_field,
)
from cacheservice.node.collections.large import Large, large_in
from cacheservice.node.collections.lists import PackedList
from cacheservice.node.collections.sets import PackedSet
from cacheservice.node.collections.sorted_sets import SCORE_BYTES, PackedSortedSet, decode_score, encode_score
from cacheservice.node.collections.strings import ColumnReader
from cacheservice.node.collections.tree import decode_rows, encode_row, replacement, rows_between

MAX_PACKED_BYTES = 32 * 1024
"""Size above which a collection becomes large. It is packed again when its rows take a quarter of that."""
UNLIMITED: Final = 1 << 60


def open_hash(packed: bytes, start: int, now: int, max_bytes: int = UNLIMITED) -> HashView:
    """Opens the hash at offset `start` of an entry, in either form. Raises WrongKind."""
    large = large_in(packed)
    return PackedHash(packed, start, now=now) if large is None else LargeHash(large, max_bytes, now=now)


def fitted(edit: Edit) -> Edit:
    """Returns the edit of a collection in the form that suits its new size. It may convert `edit` itself."""
    large = edit.large
    if large is None:
        if edit.size <= MAX_PACKED_BYTES:
            return edit
        converted = _unpacked(ColumnReader(edit.take_parts()))
        edit.parts, edit.large = [converted.summary()], converted
        return edit
    return (
        edit if 4 * large.rows.size > MAX_PACKED_BYTES else Edit(b"", [to_packed(large, 0, large.rows.count)])
    )


def to_large(packed: bytes) -> Large:
    """Returns a packed collection as a large one, whose only pending delta builds it. O(n log n)."""
    return _unpacked(ColumnReader([packed]))


def _unpacked(columns: ColumnReader) -> Large:
    """Frees each string once it has its row, because together they may be as large as a message."""
    kind, _, flags, count = HEADER.unpack(columns.read(HEADER.size))
    order: list[bytes] = []
    rows: Iterator[bytes]
    if kind in (LIST, SET):
        rows = take_rows(columns.strings(count), 0, count, kind == SET)
    elif kind == HASH:
        rows = _hash_rows(columns, count, flags > 0, order)
    elif kind == SORTED_SET:
        rows = _sorted_set_rows(columns, count, order)
    else:
        raise ValueError(f"unknown kind of collection: {kind}")
    splices = replacement(0, 0, rows)
    order.sort()
    return Large(kind).edited(splices, replacement(0, 0, take_rows(order, 0, len(order), True)))


def _hash_rows(columns: ColumnReader, count: int, has_times: bool, order: list[bytes]) -> Iterator[bytes]:
    """Yields the rows of the tree ROWS, and adds the keys of the tree ORDER to `order`."""
    times: list[int] = array("Q", columns.read(TIME_BYTES * count)).tolist() if has_times else [NEVER] * count
    fields = columns.strings(count)
    values = columns.strings(count)
    for row, time in enumerate(times):
        yield encode_row(fields[row], encode_field((values[row], time)))
        if time != NEVER:
            order.append(time.to_bytes(TIME_BYTES) + fields[row])
        fields[row] = values[row] = b""


def _sorted_set_rows(columns: ColumnReader, count: int, order: list[bytes]) -> Iterator[bytes]:
    """Like `_hash_rows`."""
    scores = array("d", columns.read(SCORE_BYTES * count))
    columns.read(count)  # The fingerprints.
    members = columns.strings(count)
    for rank in sorted(range(count), key=members.__getitem__):
        score = encode_score(scores[rank])
        yield encode_row(members[rank], score)
        order.append(score + members[rank])
        members[rank] = b""


def to_packed(large: Large, start: int, stop: int) -> bytes:
    """Returns a range of the tree ROWS as a packed collection; b"" if it is empty. Expired fields stay."""
    keys, values = decode_rows(rows_between(large.rows, start, stop))
    edit: Edit | None
    if large.kind == LIST:
        edit = PackedList().push_back(values)
    elif large.kind == SET:
        edit = PackedSet().add(keys)[0]
    elif large.kind == HASH:
        edit = PackedHash(now=-1).set({key: decode_field(values[row]) for row, key in enumerate(keys)})[0]
    elif large.kind == SORTED_SET:
        edit = PackedSortedSet().add({key: decode_score(values[row]) for row, key in enumerate(keys)})[0]
    else:
        raise ValueError(f"unknown kind of collection: {large.kind}")
    return b"" if edit is None else edit.value()
