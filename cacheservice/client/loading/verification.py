"""Compares a cached value with one that was loaded again. The key's primary decides whether it is stale."""

from __future__ import annotations

from typing import Any

from xxhash import xxh3_64_intdigest

from cacheservice.client.values.values import Values
from cacheservice.v1 import cache_pb2 as pb


def compare(values: Values[Any], key: str, cached: bytes | None, loaded: bytes | None) -> pb.Verification:
    """Takes two encoded values that can be decoded; None stands for an absence."""
    if cached == loaded:
        return pb.Verification()
    if cached is not None and loaded is not None and _are_equal(values, key, cached, loaded):
        return pb.Verification()
    return pb.Verification(differs=True, digest=0 if loaded is None else xxh3_64_intdigest(loaded))


def _are_equal(values: Values[Any], key: str, cached: bytes, loaded: bytes) -> bool:
    """Another process may encode an equal value differently, and a value may not be equal to itself."""
    try:
        one, other = values.decode(key, cached), values.decode(key, loaded)
        return values.encode(key, one) == values.encode(key, other) or bool(one == other)
    except Exception:  # The comparison of two arrays has no truth value, for instance.
        return False
