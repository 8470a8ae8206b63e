"""The digest that stands for `{*}` in a key. clients/conformance/PROTOCOL.md defines it for all languages.

Runtimes order fields and map entries differently, even in their "deterministic" mode. So the serialized
request is brought into a canonical order, which is still its wire format and therefore loses nothing.
"""

from collections.abc import Iterable, Mapping, Sequence
from hashlib import sha256
from operator import itemgetter
from typing import Any, Final, TypeAlias

from google.protobuf.message import Message

from cacheservice.wire.format import read_varint, varint

Ignored: TypeAlias = Mapping[int, "Ignored | None"]
"""By field number, None for a field that is ignored whole, or else what is ignored within it."""

_VARINT, _FIXED64, _DELIMITED, _GROUP, _END_OF_GROUP, _FIXED32 = range(6)
_NOTHING: Final[Ignored] = {}
_ORDER: Final = itemgetter(0, 1)


def digest(
    method: str, request: Message, ignored: Ignored, headers: Iterable[tuple[str, Sequence[bytes]]]
) -> str:
    """Returns 64 hexadecimal digits. `headers` are the names in order, each with its values."""
    data = request.SerializePartialToString()
    parts = [method.encode(), _canonical(data, 0, request.DESCRIPTOR, ignored)[0]]
    for name, values in headers:
        parts += name.encode(), b"".join(map(_delimited, values))
    return sha256(b"".join(map(_delimited, parts))).hexdigest()


def _canonical(data: bytes, at: int, message: Any, ignored: Ignored) -> tuple[bytes, int]:
    """Reads fields from `at` to the end of the data or of a group. Returns their form, and where they end.

    `message` is their descriptor, or None in a group that is not known.
    """
    known = {} if message is None else message.fields_by_number
    records = []
    while at < len(data):
        tag, begin = read_varint(data, at)
        number, wire_type = tag >> 3, tag & 7
        if wire_type == _END_OF_GROUP:
            at = begin
            break
        inner = _message_type(known[number], wire_type) if number in known else None
        within, map_key = ignored.get(number, _NOTHING), b""
        if wire_type == _DELIMITED:
            size, begin = read_varint(data, begin)
            body, at = data[begin : begin + size], begin + size
            if inner is not None and within is not None:
                body = _canonical(body, 0, inner, within)[0]
                map_key = _map_key(body) if inner.GetOptions().map_entry else b""
            body = _delimited(body)
        elif wire_type == _GROUP:
            body, at = _canonical(data, begin, inner, within or _NOTHING)
            body += varint(tag + 1)
        else:
            at = _end_of_number(data, begin, wire_type)
            body = data[begin:at]
        if within is not None:
            records.append((number, map_key, varint(tag) + body))
    records.sort(key=_ORDER)
    return b"".join([record for _, _, record in records]), at


def _message_type(field: Any, wire_type: int) -> Any:
    """A record with another wire type than its field's is an unknown field, which no parser has checked."""
    return field.message_type if (field.type == field.TYPE_GROUP) == (wire_type == _GROUP) else None


def _map_key(entry: bytes) -> bytes:
    """Returns the record of field 1, with which a canonical map entry begins if it has one."""
    if not entry or entry[0] >> 3 != 1:
        return b""
    if entry[0] & 7 == _DELIMITED:
        size, begin = read_varint(entry, 1)
        return entry[: begin + size]
    return entry[: _end_of_number(entry, 1, entry[0] & 7)]


def _end_of_number(data: bytes, at: int, wire_type: int) -> int:
    return read_varint(data, at)[1] if wire_type == _VARINT else at + (8 if wire_type == _FIXED64 else 4)


def _delimited(data: bytes) -> bytes:
    return varint(len(data)) + data
