"""Parses requests: small ones at once, large ones after their fields were counted, step by step."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from google.protobuf.message import DecodeError

from cacheservice.errors import InvalidArgument
from cacheservice.rpc.elements import CHECKED_BYTES, ElementCount
from cacheservice.rpc.large_fields import parse_large


def parsed(parse: Callable[[bytes], Any], message: bytes) -> Any:
    """Parses the message at once. Raises InvalidArgument if it is malformed or has too many fields."""
    if len(message) >= CHECKED_BYTES:
        return LargeRequest(parse, message).parsed()
    try:
        return parse(message)
    except DecodeError as error:
        raise _malformed(error) from None


class LargeRequest:
    """A message of at least CHECKED_BYTES. The methods raise what `parsed` does.

    The number of fields is checked only if `parse` is the `FromString` of a message class. A single large
    field of such a message becomes a view.
    """

    def __init__(self, parse: Callable[[bytes], Any], message: bytes) -> None:
        self._parse = parse
        self._message = message
        self._kind: Any = getattr(parse, "__self__", None)
        self._count = None if self._kind is None else ElementCount(self._kind.DESCRIPTOR, message)

    def check(self) -> bool:
        """Goes on checking it for about a millisecond; returns whether it is ready to be parsed."""
        return self._count is None or self._count.step()

    def parsed(self) -> Any:
        """Does what is left of the check, and returns the request. Must be called only once."""
        while not self.check():
            pass
        message, self._message, self._count = self._message, b"", None
        try:
            return self._parse(message) if self._kind is None else parse_large(self._kind, message)
        except DecodeError as error:
            raise _malformed(error) from None


def _malformed(error: DecodeError) -> InvalidArgument:
    return InvalidArgument.of("request", "a message of its type", str(error))
