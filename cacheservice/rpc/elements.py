"""Limits the number of fields in a message before it is parsed.

Small fields take many times their encoded size in memory once parsed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from cacheservice.errors import InvalidArgument

if TYPE_CHECKING:
    from mypy_extensions import i64

CHECKED_BYTES: Final = 256 * 1024
"""Minimum size of messages that are checked. Smaller ones can do no harm."""
MAX_ELEMENTS: Final = 500_000
"""Maximum number of fields in a message, including nested ones. The largest valid batch has fewer."""
ELEMENTS_A_STEP: Final = 10_000
"""Number of fields that are counted at a time, in about a millisecond."""
_BYTES_OF_NUMBER: Final = 4
"""In packed fields, this many bytes count as one field."""

DELIMITED: Final = 2
"""Wire type of fields that begin with their length."""
GROUP: Final = 3
"""Wire type that begins a nested message in the style of protobuf 2. No message of ours has one."""
_MAX_BITS: Final = 64
"""Of a valid number. To read on would take quadratic time."""
_EXACT_BITS: Final = 49
_VARINT: Final = 0
_FIXED64: Final = 1
_FIXED32: Final = 5


class _Fields:
    """What the fields of a kind of message hold, by their number."""

    def __init__(self) -> None:
        self.inner: list[_Fields | None] = []
        """The fields of a nested message, _NUMBERS for packed numbers, and None for all else."""


_NUMBERS: Final = _Fields()
_KNOWN: Final[dict[Any, _Fields]] = {}
"""By descriptor."""


class ElementCount:
    """Counts the fields of a message with the descriptor `kind`. Malformed ones are left to the parser."""

    def __init__(self, kind: Any, message: bytes) -> None:
        self._message = message
        self._elements: i64 = 0
        self._position: i64 = 0
        self._end: i64 = len(message)
        self._fields = _fields(kind)
        """The end and the fields of the message that the position is in."""
        self._outer: list[tuple[int, _Fields]] = []
        """The same of those around it."""

    def step(self) -> bool:
        """Counts up to ELEMENTS_A_STEP more; returns whether that was all.

        Raises InvalidArgument if the message has more than any valid one.
        """
        size: i64 = len(self._message)
        for _ in range(ELEMENTS_A_STEP):
            if self._position >= size:
                break
            while self._position >= self._end:
                self._end, self._fields = self._outer.pop()
            self._count_next()
        if self._elements > MAX_ELEMENTS:
            raise InvalidArgument.of("request", f"a message of at most {MAX_ELEMENTS:,} fields", "more")
        return self._position >= size

    def _count_next(self) -> None:
        self._elements += 1
        tag, position = read_varint(self._message, self._position)
        if tag & 7 != DELIMITED:
            self._position = after_number(self._message, tag, position)
            return
        length, position = read_varint(self._message, position)
        inner = self._fields.inner[tag >> 3] if tag >> 3 < len(self._fields.inner) else None
        if inner is None or inner is _NUMBERS:
            self._position = position + length
            self._elements += 0 if inner is None else length // _BYTES_OF_NUMBER
            return
        if position + length < self._end:
            self._outer.append((self._end, self._fields))
            self._end = position + length
        self._position, self._fields = position, inner


def after_number(message: bytes, tag: i64, position: i64) -> i64:
    """Returns where the number at the position ends, whose field has this tag."""
    wire_type = tag & 7
    if wire_type == _VARINT:
        return read_varint(message, position)[1]
    return position + (8 if wire_type == _FIXED64 else 4 if wire_type == _FIXED32 else 0)


def read_varint(message: bytes, position: i64) -> tuple[i64, i64]:
    """Decodes the number at the position. Returns it with the position after it.

    Of a number that is too large for any tag or length, it only tells that much.
    """
    size: i64 = len(message)
    number: i64 = 0
    shift: i64 = 0
    byte: i64 = 0x80
    while byte >= 0x80 and shift < _MAX_BITS:
        byte = message[position] if position < size else 0
        position += 1
        number |= (byte & 0x7F) << (shift if shift < _EXACT_BITS else _EXACT_BITS)
        shift += 7
    return number, position


def _fields(kind: Any) -> _Fields:
    fields = _KNOWN.get(kind)
    if fields is None:
        # Known before it is complete, because a message may hold others of its kind.
        fields = _KNOWN[kind] = _Fields()
        for field in kind.fields:
            if field.message_type is not None or field.is_packed:
                fields.inner += [None] * (field.number + 1 - len(fields.inner))
                fields.inner[field.number] = _NUMBERS if field.is_packed else _fields(field.message_type)
    return fields
