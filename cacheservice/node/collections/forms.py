"""Converts collections between their two forms: packed into the entry while small, and trees when large."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from cacheservice.node.collections.edit import Edit
from cacheservice.node.collections.encoding import HASH, LIST, SET, SORTED_SET, count_in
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
from cacheservice.node.collections.sorted_sets import PackedSortedSet, decode_score, encode_score
from cacheservice.node.collections.tree import decode_rows, encode_row, replacement, rows_between

MAX_PACKED_BYTES = 32 * 1024
"""Size above which a collection becomes large. It is packed again when its rows take a quarter of that."""
UNLIMITED: Final = 1 << 60
_UNPACKED_BYTES: Final = 32 * 1024
"""About how much of a packed collection is unpacked at a time."""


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
        packed = edit.value()
        edit.parts = [packed]  # Frees the former ones, which may be as large as a message.
        converted = to_large(packed)
        edit.parts, edit.large = [converted.summary()], converted
        return edit
    return (
        edit if 4 * large.rows.size > MAX_PACKED_BYTES else Edit(b"", [to_packed(large, 0, large.rows.count)])
    )


def to_large(packed: bytes) -> Large:
    """Returns a packed collection as a large one, whose only pending delta builds it. O(n log n)."""
    order: list[bytes] = []
    rows = replacement(0, 0, _rows(packed, order))
    order.sort()
    for index, key in enumerate(order):
        order[index] = encode_row(key, b"")
    return Large(packed[0]).edited(rows, replacement(0, 0, order))


def _rows(packed: bytes, order: list[bytes]) -> Iterator[bytes]:
    """Yields the rows of the tree ROWS, and adds the keys of the tree ORDER to `order`."""
    kind, count = packed[0], count_in(packed, 0)
    step = 1 + count * _UNPACKED_BYTES // len(packed)
    if kind == LIST:
        for start in range(0, count, step):
            for element in PackedList(packed).elements(start, start + step):
                yield encode_row(b"", element)
    elif kind == SET:
        members = PackedSet(packed)
        for row in range(count):
            yield encode_row(members.member_at(row), b"")
    elif kind == HASH:
        for start in range(0, count, step):
            for field, content in PackedHash(packed, now=-1).items(start, min(count, start + step)):
                yield encode_row(field, encode_field(content))
                if content[1] != NEVER:
                    order.append(content[1].to_bytes(TIME_BYTES) + field)
    elif kind == SORTED_SET:
        ranked, scores = PackedSortedSet(packed).by_rank()
        encoded = {member: encode_score(scores[rank]) for rank, member in enumerate(ranked)}
        ranked.sort(reverse=True)
        while ranked:
            member = ranked.pop()
            score = encoded.pop(member)
            yield encode_row(member, score)
            order.append(score + member)
    else:
        raise ValueError(f"unknown kind of collection: {kind}")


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
