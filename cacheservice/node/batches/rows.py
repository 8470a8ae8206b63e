"""Binary encoding of (key, value) rows, used by snapshots, journals, replication and read statistics."""

from collections.abc import Iterable, Iterator

from librt.strings import BytesWriter, read_i32_le, write_i32_le

SnapshotRow = tuple[str, bytes]
"""A key and its binary value."""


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
    head = BytesWriter()
    write_head(head, keys, [len(value) for value in values])
    return b"".join([head.getvalue(), *values])


class UnjoinedRows:
    """Rows whose values are lists of strings. Iterating joins these, and `packed` does not."""

    def __init__(self, keys: list[str], values: list[list[bytes | memoryview]]) -> None:
        self._keys = keys
        self._values = values

    def __len__(self) -> int:
        return len(self._keys)

    def __iter__(self) -> Iterator[SnapshotRow]:
        return iter([(key, b"".join(self._values[row])) for row, key in enumerate(self._keys)])

    def __contains__(self, row: object) -> bool:
        return row in list(self)

    def packed(self) -> list[bytes | memoryview]:
        """Returns strings whose concatenation is what `pack_rows` returns."""
        head = BytesWriter()
        write_head(head, self._keys, [sum(map(len, value)) for value in self._values])
        strings: list[bytes | memoryview] = [head.getvalue()]
        for value in self._values:
            strings.extend(value)
        return strings


def write_head(out: BytesWriter, keys: list[str], sizes: list[int]) -> None:
    """Writes all of a block that precedes its values, which have these `sizes`."""
    encoded = "".join(keys).encode()
    write_i32_le(out, len(keys))
    write_i32_le(out, len(encoded))
    for key in keys:
        write_i32_le(out, len(key))
    for size in sizes:
        write_i32_le(out, size)
    out.write(encoded)


def read_head(block: bytes, start: int) -> tuple[list[str], list[int]]:
    """Returns the keys of the rows in `block[start:]`, and the offsets before and after all their values.

    Raises ValueError or IndexError if the block is malformed.
    """
    count, lengths = size_at(block, start), start + 8
    keys_start = lengths + 8 * count
    offset = keys_start + size_at(block, start + 4)
    text = block[keys_start:offset].decode()
    keys: list[str] = []
    offsets, begin = [offset], 0
    for at in range(lengths, lengths + 4 * count, 4):
        end = begin + (int(read_i32_le(block, at)) & 0xFFFF_FFFF)
        offset += int(read_i32_le(block, at + 4 * count)) & 0xFFFF_FFFF
        keys.append(text[begin:end])
        offsets.append(offset)
        begin = end
    if begin != len(text) or offset != len(block):
        raise ValueError("the lengths of the rows do not add up")
    return keys, offsets


def size_at(block: bytes, at: int) -> int:
    """Reads a size or count of four bytes. Raises IndexError or ValueError."""
    size: int = read_i32_le(block, at)
    if size < 0:
        raise ValueError("a negative size")
    return size


def unpack_rows(block: bytes) -> list[SnapshotRow]:
    """Decodes a block made by `pack_rows` into (key, value) rows."""
    keys, offsets = read_head(block, 0)
    return [(key, block[offsets[row] : offsets[row + 1]]) for row, key in enumerate(keys)]
