"""Compares a cached value with one that was loaded again. The key's primary decides whether it is stale."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from xxhash import xxh3_64_intdigest

from cacheservice.client.values.values import Values
from cacheservice.v1 import cache_pb2 as pb

_NUMBERS = (int, float)
_PICKLE_PROTOCOL = 4


def compare(values: Values[Any], key: str, cached: bytes | None, loaded: bytes | None) -> pb.Verification:
    """Takes two encoded values that can be decoded; None stands for an absence."""
    if cached == loaded:
        return pb.Verification()
    if cached is not None and loaded is not None and _are_equal(values, key, cached, loaded):
        return pb.Verification()
    return pb.Verification(differs=True, digest=0 if loaded is None else xxh3_64_intdigest(loaded))


def _are_equal(values: Values[Any], key: str, cached: bytes, loaded: bytes) -> bool:
    """Another process may encode an equal value differently."""
    try:
        one, other = values.decode(key, cached), values.decode(key, loaded)
        return values.encode(key, one) == values.encode(key, other) or _have_same_state(one, other)
    except Exception:  # A value that refers to itself, or that cannot be pickled.
        return False


def _have_same_state(one: Any, other: Any) -> bool:
    """Compares objects as pickle sees them. Their `==` may not do: that of Django's models compares ids."""
    if one is other:
        return True
    if type(one) in _NUMBERS and type(other) in _NUMBERS:
        return bool(one == other or (one != one and other != other))  # NaN.
    if type(one) is not type(other):
        return False
    if type(one) in (str, bytes, bool, set, frozenset):
        return bool(one == other)
    if type(one) is dict:
        return one.keys() == other.keys() and all(_have_same_state(one[name], other[name]) for name in one)
    if type(one) in (list, tuple):
        return len(one) == len(other) and all(map(_have_same_state, one, other))
    return _have_same_state(_state(one), _state(other))


def _state(value: object) -> list[object]:
    parts = value.__reduce_ex__(_PICKLE_PROTOCOL)
    return [list(part) if isinstance(part, Iterator) else part for part in parts]
