"""A mapping whose values are computed whenever they are read."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeVar

Key = TypeVar("Key")
Value = TypeVar("Value")


class LazyMapping(Mapping[Key, Value]):
    """Has the keys of `source`, and converts its values. It keeps none of the results."""

    def __init__(self, source: Mapping[Key, Any], convert: Callable[[Any], Value]) -> None:
        self._source = source
        self._convert = convert

    def __getitem__(self, key: Key) -> Value:
        return self._convert(self._source[key])

    def __iter__(self) -> Iterator[Key]:
        return iter(self._source)

    def __len__(self) -> int:
        return len(self._source)
