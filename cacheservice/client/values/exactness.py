"""Compares a typed value with what its codec reads back, and restores the details that JSON cannot hold.

Those are the names of time zones, and which fields of a model were set. The *details* of a time are its
zone's name. Those of a container are `[fields, groups]`: the fields that are wrongly read as set or unset,
and for its parts `[details, names or positions]`, so that the equal rows of a list share theirs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from datetime import MAXYEAR, MINYEAR, date, datetime, time
from decimal import Decimal
from functools import partial
from types import NoneType
from typing import TYPE_CHECKING, Any
from uuid import UUID

if TYPE_CHECKING:
    from zoneinfo import ZoneInfo

Restorer = Callable[[Any], Any]

_set_field = object.__setattr__
_SCALARS = frozenset({str, int, float, bool, NoneType, bytes, date, Decimal, UUID})


def has_iterator(value: Any) -> bool:
    """Whether the value is an iterator, or has one among its elements and fields."""
    seen: dict[int, Any] = {}
    ahead = [value]
    while ahead:
        part = ahead.pop()
        if isinstance(part, Iterator):
            return True
        if id(part) not in seen:
            seen[id(part)] = part
            ahead += (_parts(part) or {}).values()
    return False


def details_of(written: Any, read: Any) -> Any:
    """Returns what `restorer` needs to make `read` like `written`; None if that is nothing."""
    if isinstance(written, datetime):
        import zoneinfo

        zone = written.tzinfo
        return zone.key if isinstance(zone, zoneinfo.ZoneInfo) and isinstance(read, datetime) else None
    before, after = _parts(written), _parts(read)
    if before is None or after is None or before.keys() != after.keys() or isinstance(read, set | frozenset):
        return None
    groups: dict[Any, list[Any]] = {}
    is_mapping = isinstance(read, Mapping)
    for position, (name, part) in enumerate(after.items()):
        if type(part) not in _SCALARS and (details := details_of(before[name], part)) is not None:
            groups.setdefault(details, []).append(position if is_mapping else name)
    flipped = sorted(_fields_set(written) ^ _fields_set(read))
    if not (flipped or groups):
        return None
    return tuple(flipped), tuple((details, tuple(names)) for details, names in groups.items())


def restorer(details: Any) -> Restorer:
    """Returns a function that gives a value which was just decoded its details, in place where it can."""
    if isinstance(details, str):
        import zoneinfo

        return partial(_in_zone, zoneinfo.ZoneInfo(details))
    flipped, groups = frozenset(details[0]), [(restorer(inner), names) for inner, names in details[1]]

    def flip(value: Any) -> Any:
        value.__pydantic_fields_set__.symmetric_difference_update(flipped)
        return value

    def restore_fields(value: Any) -> Any:
        for restore, names in groups:
            for name in names:
                _set_field(value, name, restore(getattr(value, name)))
        return flip(value) if flipped else value

    def restore_items(value: Any) -> Any:
        items = list(value) if isinstance(value, tuple) else value
        keys = list(value) if isinstance(value, dict) else None
        for restore, positions in groups:
            for key in positions if keys is None else map(keys.__getitem__, positions):
                items[key] = restore(items[key])
        return value if items is value else getattr(value, "_make", tuple)(items)

    if not groups:
        return flip
    return restore_fields if isinstance(groups[0][1][0], str) else restore_items


def _in_zone(zone: ZoneInfo, moment: datetime) -> datetime:
    if moment.year not in (MINYEAR, MAXYEAR):
        zoned = moment.astimezone(zone)
        if zoned.hour == moment.hour and zoned.minute == moment.minute:
            return zoned
    # A time in the hour that daylight saving time skips has two offsets (PEP 495).
    zoned = moment.replace(tzinfo=zone)
    return zoned if zoned.utcoffset() == moment.utcoffset() else zoned.replace(fold=1)


def check_unchanged(written: Any, read: Any, path: str = "value", *, with_details: bool) -> None:
    """Raises ValueError, naming the first field that differs, unless the two values have the same content.

    Containers are compared field by field, because a class's `==` may compare only an id.
    """
    if _class_of(written) is not _class_of(read) and {type(written), type(read)} != {list, tuple}:
        is_record = _is_model(type(written)) or _field_names(written) is not None
        if is_record or written != read:
            raise ValueError(
                f"{path} is {type(written).__name__}, but would be read as {type(read).__name__}"
            )
    if with_details and isinstance(written, datetime | time) and _zone_of(written) != _zone_of(read):
        raise ValueError(f"{path} would lose its time zone {written.tzinfo!r}")
    before, after = _parts(written), _parts(read)
    # In the hour that repeats when daylight saving time ends, == is false across time zones (PEP 495).
    if before is None and (
        written == read or (isinstance(written, datetime) and written.isoformat() == read.isoformat())
    ):
        return
    if before is None or after is None or before.keys() != after.keys():
        raise ValueError(f"{path} would be changed by storing it")
    for name, part in before.items():
        if (
            with_details
            and isinstance(name, datetime)
            and name.tzinfo
            and name.tzinfo.utcoffset(None) is None
        ):
            raise ValueError(f"a key or member of {path} would lose its time zone {name.tzinfo!r}")
        if type(part) not in _SCALARS or part != after[name]:
            inner = f"{path}.{'*' if name is part else name}"
            check_unchanged(part, after[name], inner, with_details=with_details)


def _zone_of(moment: datetime | time) -> object:
    """Returns the offset of a fixed zone, the name of a ZoneInfo, and otherwise the zone itself."""
    zone = moment.tzinfo
    if zone is not None and (offset := zone.utcoffset(None)) is not None:
        return offset
    import zoneinfo

    return (isinstance(zone, zoneinfo.ZoneInfo) and zone.key) or zone


def _is_model(kind: type) -> bool:
    return "__pydantic_generic_metadata__" in vars(kind)


def _fields_set(value: Any) -> set[str]:
    return value.__pydantic_fields_set__ if _is_model(type(value)) else set()


def _class_of(value: Any) -> Any:
    """Returns the value's class; `Page` for an instance of the generic model `Page[User]`."""
    kind = type(value)
    return (_is_model(kind) and kind.__pydantic_generic_metadata__["origin"]) or kind


def _field_names(value: Any) -> tuple[str, ...] | None:
    """Returns the fields of a dataclass or a msgspec.Struct; None for other values."""
    if is_dataclass(value):
        return tuple(field.name for field in fields(value))
    return getattr(type(value), "__struct_fields__", None)


def _parts(value: Any) -> Mapping[Any, Any] | None:
    """Returns the fields or items of a value, or None if it is not a container."""
    if _is_model(type(value)):
        declared: dict[str, Any] = {name: vars(value).get(name) for name in type(value).model_fields}
        return {**declared, **(value.model_extra or {}), **(value.__pydantic_private__ or {})}
    if isinstance(value, set | frozenset):
        return {member: member for member in value}
    if (names := _field_names(value)) is not None:
        return {name: getattr(value, name) for name in names}
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    return value if isinstance(value, Mapping) else None
