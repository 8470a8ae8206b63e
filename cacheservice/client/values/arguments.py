"""Checks of arguments, made before anything is sent.

Parameters are `Any`, because compiled code would reject another type with a less helpful message.
"""

import math
import operator
from collections.abc import Iterable, Mapping
from datetime import timedelta
from decimal import Decimal
from typing import Any, Final, TypeAlias

from cacheservice.errors import InvalidArgument, format_key
from cacheservice.limits import MAX_TTL_SECONDS

_MAX_WHOLE_SECONDS: Final = int(MAX_TTL_SECONDS)
_MAX_EXACT_INT: Final = 2**53
"""A double holds every integer up to this size."""


def checked_text(name: str, text: Any) -> str:
    """Returns the text if UTF-8 can express it. The nodes check the length."""
    if not isinstance(text, str):
        raise TypeError(f"a {name} must be str, not {type(text).__name__}")
    if text.isascii():
        return text
    try:
        text.encode()
    except UnicodeEncodeError:
        raise InvalidArgument.of(name, "text that can be encoded as UTF-8", format_key(text)) from None
    return text


Duration: TypeAlias = float | timedelta | None
"""Seconds, or a timedelta. None means that the option is not given. A `ttl` must not be 0."""


def checked_seconds(name: str, duration: Any) -> float:
    """Returns the duration in seconds. Raises TypeError if it is of another type."""
    if duration is None:
        return 0.0
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if isinstance(duration, bool) or not isinstance(duration, (int, float, Decimal)):
        kind = type(duration).__name__
        raise TypeError(f"{name} must be a number of seconds or a timedelta, not {kind}")
    try:
        return float(duration)
    except OverflowError:
        return math.inf


def checked_wait(wait: Any) -> float | None:
    """Validates the option `wait`, and returns it in seconds; None for no limit."""
    return None if wait is None else checked_seconds("wait", wait)


def check_option(name: str, given: object, kind: type) -> None:
    """Raises TypeError unless the option is None or of this class."""
    if given is not None and not isinstance(given, kind):
        raise TypeError(f"{name} must be {kind.__name__}(...) or None, not {type(given).__name__}")


def checked_texts(name: str, texts: Any, kind: str) -> tuple[str, ...]:
    """Checks several texts. Raises TypeError for a single str, whose characters would count as texts."""
    check_iterable(name, texts)
    return tuple([checked_text(kind, text) for text in texts])


def are_ascii(given: list[Any]) -> bool:
    """Whether each is exactly a str of ASCII, which `checked_text` would return as it is."""
    for each in given:
        if type(each) is not str:
            return False
        text: str = each
        if not text.isascii():
            return False
    return True


def are_bytes_below(given: list[Any], limit: bytes) -> bool:
    """Whether each is exactly a bytes object that sorts before `limit`. None does before an empty one."""
    if not limit:
        return not given
    first = limit[0]
    for each in given:
        if type(each) is not bytes:
            return False
        data: bytes = each
        if data and data[0] >= first and each >= limit:
            return False
    return True


def check_iterable(name: str, given: object, of: str = "str") -> None:
    """Raises TypeError if `given` is a single str, or not iterable, where several are expected."""
    if type(given) is tuple or type(given) is list or type(given) is dict:
        return
    if isinstance(given, str | bytes):
        raise TypeError(
            f"{name} must be a list, or another iterable, of {of}: [{given[:32]!r}], not {given[:32]!r}"
        )
    if not isinstance(given, Iterable):
        raise TypeError(f"{name} must be a list, or another iterable, of {of}, not {type(given).__name__}")


def check_mapping(name: str, given: object, of: str) -> None:
    """Raises TypeError unless `given` is a mapping. `of` describes it, such as "keys to values"."""
    if type(given) is not dict and not isinstance(given, Mapping):
        raise TypeError(f"{name} must be a mapping of {of}, not {type(given).__name__}")


def checked_score(name: str, number: Any) -> float:
    """Returns a number of any type as a float. Raises InvalidArgument if that would round it."""
    if type(number) is int and -_MAX_EXACT_INT <= number <= _MAX_EXACT_INT:
        return float(number)
    nearest = _nearest_float(name, number)
    if type(number) is not float and _rounding_error(number, nearest):
        bound = "a number that a double holds without rounding, such as an int of up to 2**53"
        raise InvalidArgument.of(name, bound, f"{number}; pass float(...) of it to accept {nearest!r}")
    return nearest


def checked_bound(name: str, number: Any, inwards: float) -> float:
    """Returns the end of a range of scores as a float. One that a float cannot hold is rounded towards
    `inwards`, an infinity, so that the range contains the same scores."""
    nearest = _nearest_float(name, number)
    error = 0 if type(number) is float else _rounding_error(number, nearest)
    return math.nextafter(nearest, inwards) if error and (error > 0) != (inwards > 0) else nearest


def _nearest_float(name: str, number: Any) -> float:
    """Converts a number to the nearest float. Raises InvalidArgument for NaN and on overflow."""
    nearest: Any = number
    if type(number) is not float:
        if isinstance(number, bool) or not hasattr(number, "__float__"):
            raise TypeError(f"{name} must be a number, not {type(number).__name__}")
        try:
            nearest = float(number)
        except OverflowError:
            nearest = math.inf
        except ValueError:  # A signalling NaN.
            nearest = math.nan
        if math.isinf(nearest) and nearest != number:
            raise InvalidArgument.of(name, "a number that fits a float", "a larger one")
    if math.isnan(nearest):
        raise InvalidArgument.of(name, "a number", "NaN")
    return float(nearest)


def _rounding_error(number: Any, nearest: float) -> int:
    """Returns 1 if the float is above the number, -1 if it is below, and 0 if it stands for the number.

    A fraction such as Decimal("19.99") counts as held if the float prints as the same number.
    """
    if hasattr(number, "__index__"):
        # NumPy and compiled code would compare an integer with a float as two floats.
        error = int(nearest) - operator.index(number)
        return int(error > 0) - int(error < 0)
    from fractions import Fraction

    if not isinstance(number, Decimal | Fraction) or (
        not nearest.is_integer() and math.isfinite(nearest) and Fraction(repr(nearest)) == number
    ):
        return 0
    exact = Fraction(nearest) if math.isfinite(nearest) else number
    return int(exact > number) - int(exact < number)


def checked_ttl(name: str, ttl: Any) -> int:
    """Returns a time to live in milliseconds, or 0 for None, which nodes take for the namespace's default.

    Refuses 0, as from `max(0, expires - now)`: it says that no time is left, and would mean no expiry.
    """
    if ttl is None:
        return 0
    if ttl_ms := checked_milliseconds(name, ttl):
        return ttl_ms
    bound = "above 0, or None for the namespace's default, which may be no expiry"
    raise InvalidArgument.of(name, bound, "0; to keep nothing, delete the key or do not cache it")


def checked_milliseconds(name: str, duration: Any) -> int:
    """Returns the duration in milliseconds, rounded, but at least 1 unless it is 0."""
    if type(duration) is int and 0 <= duration <= _MAX_WHOLE_SECONDS:
        return duration * 1_000
    seconds = checked_seconds(name, duration)
    if not duration:
        return 0
    if not 0 < seconds <= MAX_TTL_SECONDS:
        raise InvalidArgument.of(name, f"a number from 0 to {MAX_TTL_SECONDS:.0f}", f"{seconds:.15g}")
    return max(1, round(seconds * 1_000))


def is_nearest(read_preference: Any) -> bool:
    """Whether the owner in the client's zone may serve reads, instead of the primary."""
    if read_preference not in ("owner", "nearest"):
        raise ValueError(f"read_preference must be 'owner' or 'nearest', not {read_preference!r}")
    return bool(read_preference == "nearest")


def _integer(name: str, given: Any, lowest: int, highest: int) -> int:
    if type(given) is not int and (isinstance(given, bool) or not hasattr(given, "__index__")):
        raise TypeError(f"{name} must be int, not {type(given).__name__}")
    number: int = given if type(given) is int else operator.index(given)  # Such as an integer of NumPy.
    if not lowest <= number <= highest:
        raise InvalidArgument.of(name, f"{lowest} to {highest}", str(number))
    return number


def checked_int64(name: str, given: Any) -> int:
    return _integer(name, given, -0x8000_0000_0000_0000, 0x7FFF_FFFF_FFFF_FFFF)


def checked_uint64(name: str, given: Any) -> int:
    return _integer(name, given, 0, 0xFFFF_FFFF_FFFF_FFFF)


def checked_int32(name: str, given: Any) -> int:
    return _integer(name, given, -0x8000_0000, 0x7FFF_FFFF)


def checked_uint32(name: str, given: Any) -> int:
    return _integer(name, given, 0, 0xFFFF_FFFF)
