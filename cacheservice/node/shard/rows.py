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
    texts: list[str] = []
    parts: list[bytes] = []
    for text, data in rows:
        texts.append(text)
        parts.append(data)
    encoded = "".join(texts).encode()
    lengths = [len(text) for text in texts] + [len(data) for data in parts]
    sizes = _SIZES.pack(len(texts), len(encoded)) + pack(f"<{len(lengths)}I", *lengths)
    return b"".join([sizes, encoded, *parts])


def unpack_rows(block: bytes) -> list[SnapshotRow]:
    """Decodes a block made by `pack_rows` into (key, value) rows."""
    sizes: tuple[int, ...] = _SIZES.unpack_from(block)
    count, size = sizes
    lengths: tuple[int, ...] = unpack_from(f"<{2 * count}I", block, _SIZES.size)
    start = _SIZES.size + 8 * count
    texts = block[start : start + size].decode()
    rows: list[SnapshotRow] = []
    begin, first = 0, start + size
    for row in range(count):
        end, last = begin + lengths[row], first + lengths[count + row]
        rows.append((texts[begin:end], block[first:last]))
        begin, first = end, last
    return rows
