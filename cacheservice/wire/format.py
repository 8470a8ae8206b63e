"""Reads and writes protobuf's wire format where the library has no API for the job.

- Counts the fields of a large request before it is parsed: small fields take many times their encoded size.
- Parses a request with one large value without copying it. Each copy of 8 MB blocks the event loop for 2 ms.
- Appends a column of values to a serialised message, and copies each value only once.
- Serialises a large message field by field, where protobuf would hold three more copies of it.
- Writes single fields for the codecs that use no protobuf objects: flat.py, and that of scans.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from io import SEEK_END, BytesIO
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError
from librt.strings import BytesWriter, write_f64_le

from cacheservice.errors import InvalidArgument

if TYPE_CHECKING:
    from mypy_extensions import i64

CHECKED_BYTES: Final = 256 * 1024
"""Minimum size of a request whose fields are counted before it is parsed."""
MAX_MESSAGE_FIELDS: Final = 500_000
"""Maximum number of fields in a message, including nested ones. The largest valid batch has fewer."""
FIELDS_PER_STEP: Final = 10_000
"""Number of fields that are counted at a time, in about a millisecond."""
_BYTES_OF_NUMBER: Final = 4
"""In packed fields, this many bytes count as one field."""

_LENGTH_DELIMITED: Final = 2
"""Wire type of fields that begin with their length."""
GROUP: Final = 3
"""Wire type that begins a nested message in the style of protobuf 2. No message of ours has one."""
_MAX_BITS: Final = 64
"""Maximum bits of a valid varint. Reading longer ones would take quadratic time."""
_EXACT_BITS: Final = 49
_LENGTH_BYTES: Final = 5
_VARINT: Final = 0
_FIXED64: Final = 1
_FIXED32: Final = 5


class _Fields:
    """The layout of a message type: which field numbers hold nested messages or packed numbers."""

    def __init__(self) -> None:
        self.inner: list[_Fields | None] = []
        """By field number: the nested message's layout, _NUMBERS for packed numbers, otherwise None."""


_NUMBERS: Final = _Fields()
_KNOWN: Final[dict[Any, _Fields]] = {}
"""Cache of message layouts, by descriptor."""


class FieldCounter:
    """Counts the fields of a message with the descriptor `kind`. Malformed ones are left to the parser."""

    def __init__(self, kind: Any, message: bytes) -> None:
        self._message = message
        self._elements: i64 = 0
        self._position: i64 = 0
        self._end: i64 = len(message)
        self._fields = _fields(kind)
        """End offset and layout of the innermost message at the current position."""
        self._outer: list[tuple[int, _Fields]] = []
        """End offsets and layouts of the enclosing messages."""

    def step(self) -> bool:
        """Counts up to FIELDS_PER_STEP more fields, and returns whether the message is finished.

        Raises InvalidArgument above MAX_MESSAGE_FIELDS.
        """
        size: i64 = len(self._message)
        for _ in range(FIELDS_PER_STEP):
            if self._position >= size:
                break
            while self._position >= self._end:
                self._end, self._fields = self._outer.pop()
            self._count_next()
        if self._elements > MAX_MESSAGE_FIELDS:
            raise InvalidArgument.of("request", f"a message of at most {MAX_MESSAGE_FIELDS:,} fields", "more")
        return self._position >= size

    def _count_next(self) -> None:
        """Counts one field. Whatever size it claims, it ends with the message that contains it."""
        self._elements += 1
        field_tag, position = read_varint(self._message, self._position)
        if field_tag & 7 != _LENGTH_DELIMITED:
            self._position = min(skip_scalar(self._message, field_tag, position), self._end)
            return
        length, position = read_varint(self._message, position)
        position = min(position, self._end)
        length = min(length, self._end - position)
        inner = self._fields.inner[field_tag >> 3] if field_tag >> 3 < len(self._fields.inner) else None
        if inner is None or inner is _NUMBERS:
            self._position = position + length
            self._elements += 0 if inner is None else length // _BYTES_OF_NUMBER
            return
        if position + length < self._end:
            self._outer.append((self._end, self._fields))
            self._end = position + length
        self._position, self._fields = position, inner


def skip_scalar(message: bytes, field_tag: i64, position: i64) -> i64:
    """Returns the offset after the varint or fixed-size value at `position`, by the tag's wire type."""
    wire_type = field_tag & 7
    if wire_type == _VARINT:
        return read_varint(message, position)[1]
    return position + (8 if wire_type == _FIXED64 else 4 if wire_type == _FIXED32 else 0)


def read_varint(message: bytes, position: i64) -> tuple[i64, i64]:
    """Decodes the varint at `position`, and returns it with the offset after it.

    A value too large for a tag or length is inexact, but still too large.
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
        # Cached before it is complete, because message types can be recursive.
        fields = _KNOWN[kind] = _Fields()
        for field in kind.fields:
            if field.message_type is not None or field.is_packed:
                fields.inner += [None] * (field.number + 1 - len(fields.inner))
                fields.inner[field.number] = _NUMBERS if field.is_packed else _fields(field.message_type)
    return fields


VIEW_BYTES: Final = 1024 * 1024
"""Minimum size of a bytes field that is referenced instead of copied."""
MAX_FIELDS: Final = 1_000
"""Maximum number of fields that `parse_large` scans. Protobuf's parser is much faster for more."""
_MAX_PREFIX_BYTES: Final = 6
"""Maximum size of tag plus length of a viewed field. Longer prefixes are left to protobuf's parser."""


class ViewedMessage:
    """A parsed message with a field that is a view of the received bytes."""

    def __init__(self, others: Any, field: str, view: memoryview) -> None:
        """`others` is the parsed message without `field`, whose value is `view`."""
        self.others = others
        self._field = field
        self.view = view

    def __getattr__(self, field: str) -> Any:
        return self.view if field == self._field else getattr(self.others, field)


def parse_large(kind: Any, message: bytes, large_bytes: int = VIEW_BYTES) -> Any:
    """Parses a message of the class `kind`. If exactly one of its fields is large, that becomes a view.

    Raises DecodeError like the parser of the class.
    """
    fields = _bytes_fields(kind.DESCRIPTOR)
    if not fields or len(message) < large_bytes:
        return kind.FromString(message)
    found: list[tuple[str, int, int, int]] = []
    position = seen = 0
    while position < len(message):
        start = position
        seen += 1
        field_tag, position = read_varint(message, position)
        if field_tag & 7 == GROUP or seen > MAX_FIELDS:
            return kind.FromString(message)
        if field_tag & 7 != _LENGTH_DELIMITED:
            position = skip_scalar(message, field_tag, position)
            continue
        size, position = read_varint(message, position)
        if (field := fields.get(field_tag >> 3)) is not None:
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


def trailing_field(message: bytes, path: list[int]) -> tuple[int, int] | None:
    """Finds a last field that holds nothing but the nested field with these numbers, the outermost first.

    Returns the offsets of that last field and of the nested value, or None.
    """
    start = position = 0
    for _ in range(MAX_FIELDS):
        start = position
        field_tag, position = read_varint(message, position)
        if field_tag & 7 == _LENGTH_DELIMITED:
            size, position = read_varint(message, position)
            position += size
        else:
            position = skip_scalar(message, field_tag, position)
        if position >= len(message):
            break
    position = start
    for number in path:
        field_tag, position = read_varint(message, position)
        size, position = read_varint(message, position)
        if field_tag != number << 3 | _LENGTH_DELIMITED or position + size != len(message):
            return None
    return start, position


@cache
def _bytes_fields(kind: Any) -> dict[int, str]:
    """Returns the names of the fields that hold a single value of bytes, by number."""
    return {
        field.number: field.name
        for field in kind.fields
        if field.type == FieldDescriptor.TYPE_BYTES and not field.is_repeated
    }


def parse_request(parse: Callable[[bytes], Any], message: bytes) -> Any:
    """Parses the message at once. Raises InvalidArgument if it is malformed or has too many fields."""
    if len(message) >= CHECKED_BYTES:
        return LargeRequest(parse, message).parse()
    try:
        return parse(message)
    except DecodeError as error:
        raise _malformed(error) from None


class LargeRequest:
    """Parses a request of at least CHECKED_BYTES in steps. Raises InvalidArgument if it is invalid.

    If `parse` is the `FromString` of a message class, the number of fields is limited, and a single large
    bytes field becomes a memoryview.
    """

    def __init__(self, parse: Callable[[bytes], Any], message: bytes) -> None:
        self._parse = parse
        self._message = message
        self._kind: Any = getattr(parse, "__self__", None)
        self._count = None if self._kind is None else FieldCounter(self._kind.DESCRIPTOR, message)

    def check(self) -> bool:
        """Counts fields for about a millisecond. Returns whether the request is ready to be parsed."""
        return self._count is None or self._count.step()

    def parse(self) -> Any:
        """Counts the remaining fields, and returns the parsed request. Must be called only once."""
        while not self.check():
            pass
        message, self._message, self._count = self._message, b"", None
        try:
            return self._parse(message) if self._kind is None else parse_large(self._kind, message)
        except DecodeError as error:
            raise _malformed(error) from None


def _malformed(error: DecodeError) -> InvalidArgument:
    return InvalidArgument.of("request", "a message of its type", str(error))


def varint(number: int) -> bytes:
    """Encodes a non-negative integer as a protobuf varint."""
    if number <= 0x7F:
        return _BYTES[number]
    return _BYTES[number & 0x7F | 0x80] + varint(number >> 7)


def tag(field: int) -> bytes:
    """Returns the encoded tag of a length-delimited field with the number `field`."""
    return varint(field << 3 | _LENGTH_DELIMITED)


def write_varint(out: BytesWriter, field_tag: int, number: int) -> None:
    """Writes a field unless it is 0. Unlike that of the other writers, its tag may take two bytes."""
    if number:
        append_varint(out, field_tag)
        append_varint(out, number)


def write_seconds(out: BytesWriter, field_tag: int, milliseconds: int) -> None:
    if milliseconds:
        out.append(field_tag)
        write_f64_le(out, float(milliseconds) / 1_000)


def write_delimited(out: BytesWriter, field_tag: int, content: bytes) -> None:
    out.append(field_tag)
    append_varint(out, len(content))
    out.write(content)


def append_varint(out: BytesWriter, number: int) -> None:
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)


def with_column(message: bytes, outer: bytes, before: bytes, inner: bytes, cells: list[bytes]) -> bytes:
    """Appends cells to a repeated field of a message within `message`, and copies each only once.

    `outer` is the tag of that inner message, `before` further serialised fields of it, and `inner` the tag of
    the repeated field.
    """
    parts = [message, outer, b"", before]
    size = len(before)
    prefix, length, field_bytes = b"", -1, 0
    for cell in cells:
        if len(cell) != length:
            length = len(cell)
            prefix = inner + varint(length)
            field_bytes = len(prefix) + length
        size += field_bytes
        parts.append(prefix)
        parts.append(cell)
    parts[2] = varint(size)
    return b"".join(parts)


_SERIALIZERS: Final[dict[int, Callable[[Any], bytes]]] = {
    FieldDescriptor.TYPE_BYTES: bytes,
    FieldDescriptor.TYPE_STRING: methodcaller("encode"),
    FieldDescriptor.TYPE_MESSAGE: methodcaller("SerializeToString"),
}


class MessageWriter:
    """Serialises nested messages into one buffer."""

    def __init__(self) -> None:
        self._out = BytesIO()
        self._starts: list[int] = []

    def begin(self, field: int) -> None:
        """Begins the message in the field with this number."""
        self._out.write(tag(field) + bytes(_LENGTH_BYTES))
        self._starts.append(self._out.tell())

    def end(self) -> None:
        """Ends the innermost message."""
        start = self._starts.pop()
        size = self._out.tell() - start
        # A varint may be padded with zeros.
        padded = [size >> 7 * place & 0x7F | 0x80 for place in range(_LENGTH_BYTES)]
        padded[-1] &= 0x7F
        self._out.seek(start - _LENGTH_BYTES)
        self._out.write(bytes(padded))
        self._out.seek(0, SEEK_END)

    def add(self, field: int, value: bytes) -> None:
        self._out.write(tag(field) + varint(len(value)))
        self._out.write(value)

    def merge(self, message: Any) -> None:
        """Adds the known fields of a message, whose bulk must be in repeated strings, bytes or messages."""
        others: dict[str, Any] = {}
        for field, value in message.ListFields():
            if field.is_repeated and field.type in _SERIALIZERS:
                for each in map(_SERIALIZERS[field.type], value):
                    self.add(field.number, each)
            elif field.type == FieldDescriptor.TYPE_MESSAGE:
                self.begin(field.number)
                self.merge(value)
                self.end()
            else:
                others[field.name] = value
        self._out.write(type(message)(**others).SerializeToString())

    def serialized(self) -> bytes:
        return self._out.getvalue()


_BYTES: Final = [bytes((number,)) for number in range(0x100)]
