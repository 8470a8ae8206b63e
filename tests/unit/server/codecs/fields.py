"""Makes test values from the fields of a type, so that a new field is tested without a new test."""

import dataclasses
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from types import UnionType
from typing import Any, get_args, get_origin, get_type_hints


def fields(record: Any) -> dict[str, Any]:
    """Returns the fields of a dataclass or a plain class, also those that keep a default of the class."""
    if dataclasses.is_dataclass(record):
        return {each.name: getattr(record, each.name) for each in dataclasses.fields(record)}
    state = record.__getstate__()
    defaults = {
        name: value
        for base in type(record).__mro__
        for name, value in vars(base).items()
        if not name.startswith("_") and isinstance(value, int | str | bytes | tuple | None)
    }
    return defaults | dict(state[1] if isinstance(state, tuple) else state)


def plain(value: Any) -> Any:
    """Returns nested objects as dicts, because their own equality may leave out fields."""
    if type(value).__module__.startswith("cacheservice") and not isinstance(value, Enum):
        return {name: plain(each) for name, each in fields(value).items()}
    return value


def variants(make: Callable[[], Any], **given: Any) -> Iterator[tuple[str, Any]]:
    """Yields each field's name, with a new record that differs from `make()` only in that field.

    `given` has values by field name. A field that is None needs one.
    """
    for name, value in fields(make()).items():
        changed, record = given[name] if name in given else _other_than(name, value), make()
        if dataclasses.is_dataclass(type(record)):
            record = dataclasses.replace(record, **{name: changed})
        else:
            setattr(record, name, changed)
        yield name, record


def _other_than(name: str, value: Any) -> Any:
    assert value is not None, f"give the test a value for {name}"
    if isinstance(value, Enum):
        return next(each for each in type(value) if each is not value)
    if isinstance(value, bool):
        return not value
    return value + {int: 2, str: "x", bytes: b"x", tuple: ("x",)}[type(value)]


def filled(kind: Any, numbers: Iterator[int], flag: bool) -> Any:
    """Returns a value of an annotated type in which all numbers differ, and each container has an element."""
    origin = get_origin(kind)
    if origin is UnionType:
        return filled(get_args(kind)[0], numbers, flag)
    if origin is not None:
        parts = [filled(each, numbers, flag) for each in get_args(kind) if each is not ...]
        return {parts[0]: parts[1]} if origin is Mapping else origin(parts)
    if kind in (bool, int, str):
        return {bool: flag, int: next(numbers), str: "host:1"}[kind]
    if issubclass(kind, Enum):
        return next(iter(kind))
    return kind(**{name: filled(each, numbers, flag) for name, each in get_type_hints(kind).items()})
