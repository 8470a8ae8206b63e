"""Counters: values that are decimal int64 numbers, as Increment reads and writes them."""

from __future__ import annotations

import re

from cacheservice.errors import CounterOverflow, NotACounter, format_key

_COUNTER = re.compile(rb"-?[0-9]{1,19}")
_INT64 = range(-(2**63), 2**63)


def added(key: str, value: bytes | None, initial: int, delta: int) -> int:
    """Returns the counter in `value`, or `initial` if there is none, plus `delta`.

    Raises NotACounter or CounterOverflow.
    """
    total = (initial if value is None else _number(key, value)) + delta
    if total not in _INT64:
        raise CounterOverflow(f"{format_key(key)}: {total} is beyond the range of int64")
    return total


def _number(key: str, value: bytes) -> int:
    if not _COUNTER.fullmatch(value) or int(value) not in _INT64:
        raise NotACounter(f"the value of {format_key(key)} is not a 64-bit decimal integer")
    return int(value)
