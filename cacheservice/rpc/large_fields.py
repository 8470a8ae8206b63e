"""Parses messages with a large value without the two copies that protobuf would make of it.

Each copy of 8 MB takes about 2 ms, in which the node answers nobody else.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor

from cacheservice.rpc.elements import DELIMITED, GROUP, after_number, read_varint
from cacheservice.rpc.http2.turns import LARGE_BYTES

MAX_FIELDS: Final = 1_000
"""A message with more is left to the parser, which goes through them much faster."""
_MAX_PREFIX_BYTES: Final = 6
"""Of a field's tag and length together. The parser judges longer ones: it allows five bytes for each."""


class ViewedMessage:
    """A parsed message with a field that is a view of the received bytes."""

    def __init__(self, others: Any, field: str, view: memoryview) -> None:
        """`others` is the message without that field."""
        self._others = others
        self._field = field
        self._view = view

    def __getattr__(self, field: str) -> Any:
        return self._view if field == self._field else getattr(self._others, field)


def parse_large(kind: Any, message: bytes, large_bytes: int = LARGE_BYTES) -> Any:
    """Parses a message of the class `kind`. If exactly one of its fields is large, that becomes a view.

    Raises DecodeError like the parser of the class.
    """
    fields = _fields_of_bytes(kind.DESCRIPTOR)
    if not fields or len(message) < large_bytes:
        return kind.FromString(message)
    found: list[tuple[str, int, int, int]] = []
    position = seen = 0
    while position < len(message):
        start = position
        seen += 1
        tag, position = read_varint(message, position)
        if tag & 7 == GROUP or seen > MAX_FIELDS:
            return kind.FromString(message)
        if tag & 7 != DELIMITED:
            position = after_number(message, tag, position)
            continue
        size, position = read_varint(message, position)
        if (field := fields.get(tag >> 3)) is not None:
            found.append((field, start, position, position + size))
        position += size
    large = [row for row in found if row[3] - row[2] >= large_bytes]
    if len(large) == 1:
        field, start, first, end = large[0]
        is_valid = end <= len(message) and first - start <= _MAX_PREFIX_BYTES
        # The last one counts if there are several.
        if is_valid and [row[0] for row in found].count(field) == 1:
            others = kind.FromString(message[:start] + message[end:])
            return ViewedMessage(others, field, memoryview(message)[first:end])
    return kind.FromString(message)


@cache
def _fields_of_bytes(kind: Any) -> dict[int, str]:
    """Returns the names of the fields that hold a single value of bytes, by number."""
    return {
        field.number: field.name
        for field in kind.fields
        if field.type == FieldDescriptor.TYPE_BYTES and not field.is_repeated
    }
