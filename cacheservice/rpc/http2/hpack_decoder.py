"""Decodes HPACK, the compression of HTTP/2's headers (RFC 7541).

The hpack library takes longer for one `traceparent` than a node for the rest of a read. It provides the
tables here, and is the reference for the tests and the fuzzer.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH
from hpack.table import HeaderTable
from librt.strings import BytesWriter

from cacheservice.rpc.http2.frames import MAX_BLOCK_BYTES, ErrorCode, ProtocolError

if TYPE_CHECKING:
    from mypy_extensions import i64

MAX_TABLE_BYTES: Final = 4_096
"""The initial size of the dynamic table. A peer may use it until it has seen our settings."""
MAX_REMEMBERED_BYTES: Final = 16_384
_REMEMBERED_OVERHEAD: Final = 256
_LONGEST_CODE_BITS: Final = 30
_MAX_INTEGER_BITS: Final = 35


class Field:
    """A header. Blocks share these, so they are read-only."""

    __slots__ = ("encoded", "name", "size", "value")

    def __init__(self, name: str, value: str, encoded: bytes = b"") -> None:
        self.name = name
        self.value = value
        self.size: i64 = 32 + len(name) + len(value)
        """Size in bytes as RFC 7541 counts it (section 4.1)."""
        self.encoded = encoded if len(encoded) <= self.size else b""
        """The value as it was sent, unless Huffman's code has inflated it: calls are charged by `size`."""


def _short_codes() -> bytes:
    """Returns the character whose Huffman code begins each byte; 0 if that code is longer."""
    characters = [0] * 256
    for character in range(256):
        if (spare := 8 - REQUEST_CODES_LENGTH[character]) >= 0:
            for rest in range(1 << spare):
                characters[REQUEST_CODES[character] << spare | rest] = character
    return bytes(characters)


_STATIC: Final = [Field(name.decode(), value.decode()) for name, value in HeaderTable.STATIC_TABLE]
_CODE_BITS: Final = bytes(REQUEST_CODES_LENGTH)
_SHORT_CODES: Final = _short_codes()
_LONG_CODES: Final = {REQUEST_CODES[each]: each for each in range(256) if _CODE_BITS[each] > 8}
"""Characters by code. All these codes begin with a 1, so their values tell their lengths."""


class HpackDecoder:
    """Decodes the header blocks of one connection, in their order. Text is Latin-1.

    It remembers the last value of each name, so only the values that differ from call to call are decoded.
    """

    def __init__(self) -> None:
        self.table_limit: i64 = MAX_TABLE_BYTES
        self.table_changes = 0
        """Grows whenever the dynamic table changes, and with it the meaning of a block."""
        self.decoded_bytes = 0
        """Total size of the literal fields that were not remembered."""
        self._table: list[Field] = []
        """The dynamic table, oldest first."""
        self._table_bytes: i64 = 0
        self._last: dict[bytes, Field] = {}
        """The last literal field that began with these bytes: its representation and its name."""
        self._last_bytes = 0
        self._position: i64 = 0

    def decode(self, block: bytes) -> list[Field]:
        """Returns a block's fields. Raises ProtocolError if it is invalid, or exceeds MAX_BLOCK_BYTES."""
        fields: list[Field] = []
        size: i64 = 0
        self._position = 0
        while self._position < len(block):
            first: i64 = block[self._position]
            if first & 0x80:
                field = self._indexed(self._integer(block, 0x7F))
            elif first & 0x40:
                field = self._literal(block, 0x3F)
                self._insert(field)
            elif not first & 0x20:
                field = self._literal(block, 0x0F)
            elif fields:
                raise _unreadable("the table's size changes after a field")
            else:
                if self._position:  # Only the first is free: our own blocks all begin with one.
                    self.decoded_bytes += 1
                self.resize(self._integer(block, 0x1F))
                continue
            fields.append(field)
            size += field.size
            if size > MAX_BLOCK_BYTES:
                raise _unreadable(f"they exceed {MAX_BLOCK_BYTES:,} bytes")
        return fields

    # The tables

    def resize(self, limit: i64) -> None:
        """Sets the size of the dynamic table, in bytes."""
        if limit > MAX_TABLE_BYTES:
            raise _unreadable(f"the table exceeds {MAX_TABLE_BYTES:,} bytes")
        if limit != self.table_limit:
            self.table_limit = limit
            self._table_changed()

    def _insert(self, field: Field) -> None:
        if self.table_limit:
            self._table.append(field)
            self._table_bytes += field.size
            self._table_changed()

    def _table_changed(self) -> None:
        self.table_changes += 1
        while self._table_bytes > self.table_limit:
            self._table_bytes -= self._table.pop(0).size

    def _indexed(self, index: i64) -> Field:
        if not 0 < index <= len(_STATIC) + len(self._table):
            raise _unreadable("an index is outside the table")
        return _STATIC[index - 1] if index <= len(_STATIC) else self._table[len(_STATIC) - index]

    # Literals

    def _literal(self, block: bytes, mask: i64) -> Field:
        start = self._position
        index = self._integer(block, mask)
        name_at = self._position if index else self._skip_string(block)
        middle = self._position
        value_at = self._skip_string(block)
        head, encoded = block[start:middle], block[middle : self._position]
        last = self._last.get(head)
        if index:
            name = self._indexed(index).name
        else:
            name = _text(block, start + 1, name_at, middle) if last is None else last.name
        if last is not None and last.encoded == encoded and last.name == name:
            return last
        field = Field(name, _text(block, middle, value_at, self._position), encoded)
        self.decoded_bytes += len(head) + len(encoded)
        self._remember(head, field, last)
        return field

    def _remember(self, head: bytes, field: Field, replaced: Field | None) -> None:
        self._last[head] = field
        self._last_bytes += field.size + len(field.encoded)
        if replaced is None:
            self._last_bytes += _REMEMBERED_OVERHEAD + len(head)
        else:
            self._last_bytes -= replaced.size + len(replaced.encoded)
        if self._last_bytes > MAX_REMEMBERED_BYTES:
            self._last.clear()
            self._last_bytes = 0

    def _skip_string(self, block: bytes) -> i64:
        """Moves past a string. Returns where its text begins."""
        length = self._integer(block, 0x7F)
        start = self._position
        self._position += length
        if self._position > len(block):
            raise _unreadable("a string is incomplete")
        return start

    def _integer(self, block: bytes, mask: i64) -> i64:
        """Reads a number that begins in the masked bits of a byte (section 5.1)."""
        number = self._byte(block) & mask
        if number < mask:
            return number
        shift: i64 = 0
        while shift < _MAX_INTEGER_BITS:
            more = self._byte(block)
            number += (more & 0x7F) << shift
            if more < 0x80:
                return number
            shift += 7
        raise _unreadable("a number is too long")

    def _byte(self, block: bytes) -> i64:
        if self._position >= len(block):
            raise _unreadable("a number is incomplete")
        self._position += 1
        return block[self._position - 1]


def _text(block: bytes, length_at: i64, start: i64, end: i64) -> str:
    is_huffman = block[length_at] >= 0x80
    return (_huffman(block, start, end) if is_huffman else block[start:end]).decode("latin-1")


def _huffman(block: bytes, position: i64, end: i64) -> bytes:
    text = BytesWriter()
    bits: i64 = 0
    count: i64 = 0
    while True:
        while count < _LONGEST_CODE_BITS and position < end:
            bits = bits << 8 | block[position]
            position += 1
            count += 8
        if count < 8 and bits == (1 << count) - 1:  # Only the padding is left.
            return text.getvalue()
        character = _SHORT_CODES[bits << 8 >> count] or _long_code(bits, count)
        count -= _CODE_BITS[character]
        if count < 0:
            raise _unreadable("a string has invalid padding")
        bits ^= bits >> count << count  # No mask: in mypyc 2.4.1, `1 << count` has only 32 bits.
        text.append(character)


def _long_code(bits: i64, count: i64) -> int:
    """Returns the character whose code of over 8 bits begins these `count` bits."""
    rest = count - 9
    while rest >= 0:
        character = _LONG_CODES.get(bits >> rest)
        if character is not None:
            return character
        rest -= 1
    raise _unreadable("a string has an invalid code")


def _unreadable(reason: str) -> ProtocolError:
    return ProtocolError(ErrorCode.COMPRESSION_ERROR, f"headers that cannot be read: {reason}")
