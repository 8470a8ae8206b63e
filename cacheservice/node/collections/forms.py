"""Converts collections between their two forms: packed into the entry while small, and trees when large."""

from __future__ import annotations

from typing import Final

from cacheservice.node.collections.edit import Edit, edit_to
from cacheservice.node.collections.encoding import HASH, LIST, SET, SORTED_SET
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
from cacheservice.node.collections.tree import decode_rows, encode_row, rows_between

MAX_PACKED_BYTES = 32 * 1024
"""Size above which a collection becomes large. It is packed again when its rows take a quarter of that."""
UNLIMITED: Final = 1 << 60


def open_hash(packed: bytes, start: int, now: int, max_bytes: int = UNLIMITED) -> HashView:
    """Opens the hash at offset `start` of an entry, in either form. Raises WrongKind."""
    large = large_in(packed)
    return PackedHash(packed, start, now=now) if large is None else LargeHash(large, max_bytes, now=now)


def fitted(edit: Edit) -> Edit:
    """Returns the edit of a collection in the form that suits its new size."""
    large = edit.large
    if large is None:
        return edit if edit.size <= MAX_PACKED_BYTES else edit_to(to_large(edit.value()))
    return (
        edit if 4 * large.rows.size > MAX_PACKED_BYTES else Edit(b"", [to_packed(large, 0, large.rows.count)])
    )


def to_large(packed: bytes) -> Large:
    """Returns a packed collection as a large one, whose only pending delta builds it. O(n log n)."""
    kind = packed[0]
    order: list[bytes] = []
    if kind == LIST:
        rows = [encode_row(b"", element) for element in PackedList(packed).elements()]
    elif kind == SET:
        rows = [encode_row(member, b"") for member in PackedSet(packed).page()]
    elif kind == HASH:
        items = PackedHash(packed, now=-1).items()
        rows = [encode_row(field, encode_field(content)) for field, content in items]
        order = sorted([each[1].to_bytes(TIME_BYTES) + field for field, each in items if each[1] != NEVER])
    elif kind == SORTED_SET:
        members, scores = PackedSortedSet(packed).by_rank()
        encoded = {member: encode_score(scores[rank]) for rank, member in enumerate(members)}
        rows = [encode_row(member, encoded[member]) for member in sorted(members)]
        order = [score + member for member, score in encoded.items()]
    else:
        raise ValueError(f"unknown kind of collection: {kind}")
    ordered = b"".join([encode_row(key, b"") for key in order])
    joined = b"".join(rows)
    rows.clear()  # They may be as large as a message.
    return Large(kind).edited([(0, 0, joined)], [(0, 0, ordered)] if order else [])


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
