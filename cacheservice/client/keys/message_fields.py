"""How the fields of protobuf messages are spelled in keys, by `cached` and by the gRPC interceptors."""

from collections.abc import Sequence
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from cacheservice.client.keys.spelling import quote_if_ambiguous, spell


def fields_on(message: Any, path: str) -> list[FieldDescriptor]:
    """Returns the fields on a path such as "product.id" in a message's descriptor, or raises ValueError."""
    fields: list[FieldDescriptor] = []
    owner: Any = message
    for name in path.split("."):
        if owner is None or owner.GetOptions().map_entry:
            raise ValueError(f"{fields[-1].name} has no fields")
        if name not in owner.fields_by_name:
            known = ", ".join(owner.fields_by_name) or "none"
            raise ValueError(f"{owner.name} has no field {name!r} (it has {known})")
        fields.append(owner.fields_by_name[name])
        owner = fields[-1].message_type
    return fields


def is_scalar(fields: Sequence[FieldDescriptor]) -> bool:
    """Whether a path leads to one value that is not a message."""
    return fields[-1].message_type is None and not any(field.is_repeated for field in fields)


def spell_field(message: Message, fields: Sequence[FieldDescriptor]) -> str:
    """Returns the text of a scalar field in a key. Requests that a handler can tell apart differ in it.

    A field that tracks its presence and is not set is "None". If a message on the way is not set, the text
    names it, as in "None(product)".
    """
    value: Any = message
    for field in fields:
        if field.has_presence and not value.HasField(field.name):
            return spell(None) if field is fields[-1] else f"None({field.name})"
        value = getattr(value, field.name)
    if type(value) is bytes and field.type == field.TYPE_STRING:  # proto2 does not check UTF-8.
        return f"bytes({value.hex()})"
    return quote_if_ambiguous(spell(value))
