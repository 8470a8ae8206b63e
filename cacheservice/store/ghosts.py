"""Ghost queue: remembers recently evicted keys, at some ten bytes per key."""

from typing import Final

from librt.vecs import vec
from mypy_extensions import i32

_BUCKETS_PER_KEY: Final = 2
FINGERPRINT: Final = (1 << 30) - 1
"""Mask for the bits of a key's hash that identify it here: 30, which Python stores in one digit of an int."""
_UPPER: Final = 0x3FFF0000
_LOWER: Final = 0xFFFF
UNKNOWN: Final = 1 << 16
"""The age of a key that is not remembered; greater than any other."""


class Ghosts:
    """Remembers the last few thousand evicted keys, and how many evictions ago each was added.

    It is a hash table without chaining. Each bucket holds 14 more bits of the key's hash, and a sequence
    number that gives the key's age; a collision overwrites the earlier key. At most one key in five is lost
    that way, and one unknown key in 16,000 is a false positive. That costs a fifth of a point of hit ratio; a
    dict of the keys would cost ten times the memory.
    """

    __slots__ = ("_mask", "_number", "_table")

    def __init__(self) -> None:
        self._table = vec[i32]([0])
        self._mask = 0
        self._number = 0

    def add(self, ghost: int, horizon: int) -> None:
        """Adds a key by its fingerprint, and makes the table large enough for `horizon` keys."""
        if self._mask < _BUCKETS_PER_KEY * horizon - 1:
            self._grow(horizon)
        self._number = number = self._number + 1 & _LOWER
        self._table[ghost & self._mask] = ghost & _UPPER | number

    def take(self, ghost: int) -> int:
        """Forgets the key; returns its age, which is the number of keys added after it, or UNKNOWN."""
        index = ghost & self._mask
        stored: int = self._table[index]
        if (stored ^ ghost) & _UPPER:
            return UNKNOWN
        self._table[index] = 0
        return self._number - stored & _LOWER

    def _grow(self, horizon: int) -> None:
        """Enlarges the table for `horizon` keys.

        The old content is repeated, so that keys are found whatever the additional bits of their bucket are.
        """
        buckets = list(self._table)
        while len(buckets) < _BUCKETS_PER_KEY * horizon:
            buckets *= 2
        self._table = vec[i32](buckets)
        self._mask = len(buckets) - 1

    def copy(self) -> Ghosts:
        """Returns a copy, for the other half of a segment that is split."""
        other = Ghosts()
        other._table = vec[i32](self._table)
        other._mask = self._mask
        other._number = self._number
        return other
