"""Marks a stored response with the shape of its message, so that an entry of another release is a miss.

Without the mark, a field that a release has added would read as false or zero in the entries from before.
clients/conformance/PROTOCOL.md defines it for all languages.
"""

from hashlib import sha256
from typing import Any, Final

from google.protobuf.descriptor import Descriptor
from google.protobuf.message_factory import GetMessageClass

_TAG: Final = bytes.fromhex("c1a309")
"""That of a fixed64 with the number 19,000, which no message may use. The value thus still parses."""


def shape_of(response: Descriptor) -> str:
    """Returns the message's name, and a line for each field and enum value that can occur within it."""
    lines: set[str] = set()
    ahead: list[Any] = [response]
    seen = {response.full_name}
    while ahead:
        message = ahead.pop()
        for field in message.fields:
            lines.add(f"{message.full_name} {_described(field)}")
            if (enum := field.enum_type) is not None:
                lines.update(f"{enum.full_name} {each.number} {each.name}" for each in enum.values)
            if (inner := field.message_type) is not None and inner.full_name not in seen:
                seen.add(inner.full_name)
                ahead.append(inner)
    return "\n".join([response.full_name, *sorted(lines)])


def _described(field: Any) -> str:
    presence = "repeated" if field.is_repeated else "explicit" if field.has_presence else "implicit"
    oneof = field.containing_oneof
    first = field.number if oneof is None else min(each.number for each in oneof.fields)
    named = field.message_type or field.enum_type
    kind = f"{field.type} {named.full_name}" if named else field.type
    return f"{field.number} {field.name} {presence} {first} {kind}"


def mark_of(response: Descriptor) -> bytes:
    return _TAG + sha256(shape_of(response).encode()).digest()[:8]


class ResponseCodec:
    """Stores the responses of one type after its mark. Callers never get the mark."""

    def __init__(self, response: Descriptor) -> None:
        self.type, self._mark = GetMessageClass(response), mark_of(response)

    def encode(self, response: Any) -> bytes:
        data: bytes = response.SerializeToString()
        return self._mark + data

    def decode(self, data: bytes) -> Any:
        if not data.startswith(self._mark):
            raise ValueError(f"it is no {self.type.__name__} of this release's shape")
        return self.type.FromString(data[len(self._mark) :])
