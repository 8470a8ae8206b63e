"""Binary encoding of (key, value) rows, used by snapshots, journals and read statistics."""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct, pack, unpack_from
from typing import Final

SnapshotRow = tuple[str, bytes]
"""A key and its binary value."""

_SIZES: Final = Struct("<II")


def pack_rows(rows: Iterable[SnapshotRow]) -> bytes:
    """Encodes (key, value) rows as one block.

    Layout: the row count, the total size of the keys, each key's length in characters, each value's length in
    bytes, the keys, the values. The keys are encoded as a single UTF-8 string, which is faster.
    """
    keys: list[str] = []
    values: list[bytes] = []
    for key, value in rows:
        keys.append(key)
        values.append(value)
    encoded = "".join(keys).encode()
    lengths = [len(key) for key in keys] + [len(value) for value in values]
    sizes = _SIZES.pack(len(keys), len(encoded)) + pack(f"<{len(lengths)}I", *lengths)
    return b"".join([sizes, encoded, *values])


def unpack_rows(block: bytes) -> list[SnapshotRow]:
    """Decodes a block made by `pack_rows` into (key, value) rows."""
    sizes: tuple[int, ...] = _SIZES.unpack_from(block)
    count, size = sizes
    lengths: tuple[int, ...] = unpack_from(f"<{2 * count}I", block, _SIZES.size)
    start = _SIZES.size + 8 * count
    keys = block[start : start + size].decode()
    rows: list[SnapshotRow] = []
    begin, first = 0, start + size
    for row in range(count):
        end, last = begin + lengths[row], first + lengths[count + row]
        rows.append((keys[begin:end], block[first:last]))
        begin, first = end, last
    return rows
