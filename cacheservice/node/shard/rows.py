"""Texts with data, packed as bytes: in snapshots and journals, and where many of them are kept."""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct, pack, unpack_from
from typing import Final

SnapshotRow = tuple[str, bytes]
"""A text and its data."""

_SIZES: Final = Struct("<II")


def pack_rows(rows: Iterable[SnapshotRow]) -> bytes:
    """Returns the number of rows, the size of all texts, the length of each text in characters and of each
    data in bytes, then the texts and the data.

    All texts are encoded as one, which takes less time.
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
    """Returns the rows that `pack_rows` was given."""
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
