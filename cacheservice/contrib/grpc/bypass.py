"""The conditions in a policy's `bypass`, such as "consistency=HIGHER_CONSISTENCY"."""

from functools import reduce
from typing import Any

from google.protobuf.descriptor import Descriptor
from google.protobuf.message import Message

from cacheservice.client.keys.message_fields import fields_on


class Condition:
    """A condition on a field of a request. Raises ValueError, saying what to change, for a bad one."""

    def __init__(self, text: str, request: Descriptor) -> None:
        path, has_value, name = text.partition("=")
        try:
            *outer, last = fields_on(request, path)
        except ValueError as error:
            raise ValueError(f"`bypass` has {text!r}: {error}") from None
        if any(each.is_repeated for each in outer):
            raise ValueError(f"`bypass` has {text!r}: it leads through a list")
        self._outer = [each.name for each in outer]
        self._field: Any = last
        self._number: int | None = None
        if has_value:
            if last.enum_type is None or last.is_repeated or name not in last.enum_type.values_by_name:
                raise ValueError(
                    f"`bypass` has {text!r}: only a field with a single enum can be compared, and only with"
                    " the name of one of its values"
                )
            self._number = last.enum_type.values_by_name[name].number

    def holds(self, request: Message) -> bool:
        message, field = reduce(getattr, self._outer, request), self._field
        value = getattr(message, field.name)
        if self._number is not None:
            return bool(value == self._number)
        if field.is_repeated:
            return len(value) > 0
        return message.HasField(field.name) if field.message_type else bool(value != field.default_value)
