"""Counters: values that are decimal int64 numbers, as Increment reads and writes them."""

import re
from typing import Final

from cacheservice.errors import CounterOverflow, NotACounter, format_key

_is_decimal: Final = re.compile(rb"-?[0-9]{1,19}").fullmatch


def added(key: str, value: bytes | None, initial: int, delta: int) -> int:
    """Returns the counter in `value`, or `initial` if there is none, plus `delta`.

    Raises NotACounter or CounterOverflow.
    """
    total = (initial if value is None else _number(key, value)) + delta
    if not is_int64(total):
        raise CounterOverflow(
            f"{format_key(key)}: {format_integer(total).decode()} is beyond the range of int64"
        )
    return total


def format_integer(number: int) -> bytes:
    """Returns the number in decimal."""
    return b"%d" % number


def _number(key: str, value: bytes) -> int:
    if _is_decimal(value) and is_int64(number := int(value)):
        return number
    raise NotACounter(f"the value of {format_key(key)} is not a 64-bit decimal integer")


def is_int64(number: int) -> bool:
    return -1 <= number >> 63 <= 0
