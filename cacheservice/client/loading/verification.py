"""Compares a cached value with one that was loaded again. The key's primary decides whether it is stale."""

from collections.abc import Iterator
from typing import Any

from xxhash import xxh3_64_intdigest

from cacheservice.client.values.values import Reading, Values
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.util.interruptions import raise_if_interrupted

MAX_COMPARED_OBJECTS = 50_000
"""Maximum number of objects that one comparison visits, since it blocks the event loop. Larger values
count as different if their encodings differ.
"""
_NUMBERS = (int, float)
_PICKLE_PROTOCOL = 4


def compare(values: Values[Any], key: str, cached: bytes | None, loaded: bytes | None) -> pb.Verification:
    """Returns whether a reloaded value differs from the cached one, as a report for the primary.

    Both are encoded, and must be decodable. None stands for an absence.
    """
    if cached == loaded:
        return pb.Verification()
    if cached is not None and loaded is not None and _are_equal(values, key, cached, loaded):
        return pb.Verification()
    return pb.Verification(differs=True, digest=0 if loaded is None else xxh3_64_intdigest(loaded))


def _are_equal(values: Values[Any], key: str, cached: bytes, loaded: bytes) -> bool:
    """Whether two different encodings mean the same value, as when another process has encoded one."""
    try:
        one, other = (values.decode(key, data, Reading.LOADED) for data in (cached, loaded))
        return values.encode(key, one) == values.encode(key, other) or _have_same_state(one, other)
    except Exception as error:  # A value that cannot be encoded again, or pickled.
        raise_if_interrupted(error)
        return False


def _have_same_state(first: object, second: object) -> bool:
    """Compares objects by their pickled state. `==` is not enough: Django's models compare only ids."""
    pairs: list[tuple[Any, Any]] = [(first, second)]
    seen: set[tuple[int, int]] = set()
    for one, other in pairs:  # The list grows, and keeps the ids in `seen` from being used again.
        if one is other or (id(one), id(other)) in seen:
            continue
        seen.add((id(one), id(other)))
        parts = _parts(one, other)
        if parts is None or len(seen) > MAX_COMPARED_OBJECTS:
            return False
        pairs += parts
    return True


def _parts(one: Any, other: Any) -> list[tuple[Any, Any]] | None:
    """Returns the pairs of components that must be equal too; None if the two objects already differ."""
    kind = type(one)
    if kind in _NUMBERS and type(other) in _NUMBERS:
        return [] if one == other or (one != one and other != other) else None  # NaN.
    if kind is not type(other):
        return None
    if kind in (str, bytes, bool):
        return [] if one == other else None
    if kind in (list, tuple):
        return list(zip(one, other, strict=True)) if len(one) == len(other) else None
    if kind not in (dict, set, frozenset):
        return [(_state(one), _state(other))]
    if set(one) != set(other):
        return None
    twins = {each: each for each in other}
    values = [(one[each], other[each]) for each in one] if kind is dict else []
    return [(each, twins[each]) for each in one] + values


def _state(value: object) -> list[object]:
    parts = value.__reduce_ex__(_PICKLE_PROTOCOL)
    return [list(part) if isinstance(part, Iterator) else part for part in parts]
