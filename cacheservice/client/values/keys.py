"""Checks of keys, made before anything is sent."""

from collections.abc import Iterable
from typing import Any

from cacheservice.client.values.arguments import check_iterable
from cacheservice.errors import InvalidArgument, format_key
from cacheservice.limits import MAX_KEY_BYTES


def checked_key(key: object) -> str:
    if not isinstance(key, str):
        raise TypeError(f"a key must be str, not {type(key).__name__}")
    if key.isascii() and 0 < len(key) <= MAX_KEY_BYTES:
        return key
    try:
        length = len(key.encode())
    except UnicodeEncodeError:
        raise InvalidArgument.of("key", "text that can be encoded as UTF-8", format_key(key)) from None
    if not 1 <= length <= MAX_KEY_BYTES:
        raise InvalidArgument.of("key", f"1 to {MAX_KEY_BYTES} bytes of UTF-8", f"{length} bytes")
    return key


def distinct(keys: Iterable[str]) -> list[str]:
    """Returns the keys without duplicates, in their order. Raises TypeError for a single str."""
    check_iterable("keys", keys)
    given = list(keys)
    # Duplicates are rare, and a set is faster to fill than a dict.
    return given if len(set(given)) == len(given) else list(dict.fromkeys(given))


def valid_keys(keys: Iterable[str], refused: dict[str, Any]) -> list[str]:
    """Returns the valid keys without duplicates, in their order; adds the errors of others to `refused`."""
    valid: list[str] = []
    for key in distinct(keys):
        try:
            valid.append(checked_key(key))
        except InvalidArgument as error:
            refused[key] = error
    return valid


def checked_keys(keys: Iterable[str]) -> list[str]:
    """Returns the keys without duplicates, in their order. Raises InvalidArgument for an invalid key."""
    checked: list[Any] = distinct(keys)
    for key in checked:
        checked_key(key)
    return checked
