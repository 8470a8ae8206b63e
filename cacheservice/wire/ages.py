"""The age that a fill appends to its lease's token; see SetRequest in driver.proto."""

from typing import Final

_TOKEN_BYTES: Final = 16
_AGE_BYTES: Final = 4
MAX_AGE_MS: Final = 2**32 - 1
"""Stands for any longer age too, and for one that is not known."""


def with_age(token: bytes, age_ms: int) -> bytes:
    """Returns the token to send for a value that may have been read so long before the token arrived."""
    return token + min(age_ms, MAX_AGE_MS).to_bytes(_AGE_BYTES) if age_ms > 0 else token


def split_age(sent: bytes) -> tuple[bytes, int]:
    """Returns the lease's token, and the age in milliseconds or 0."""
    if len(sent) != _TOKEN_BYTES + _AGE_BYTES:
        return sent, 0
    return sent[:_TOKEN_BYTES], max(1, int.from_bytes(sent[_TOKEN_BYTES:]))
