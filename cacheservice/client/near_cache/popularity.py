"""Decides which reads ask for a copy: those that are repeated, unless their copies have not paid."""

from typing import Final

GENERATION: Final = 8_192
"""The counts are kept in two generations of so many reads."""
ORDINARY_READS: Final = 32
"""Number of reads that ask for no copy after one has been refused, or recalled before it had paid."""
FIRST_ALLOWANCE: Final = 1_000
MAX_ALLOWANCE: Final = 10_000


class Allowance:
    """Limits the copies that are asked for: each hit pays for one, and so do ORDINARY_READS that want one."""

    def __init__(self) -> None:
        self._copies = float(FIRST_ALLOWANCE)
        self._hits = 0

    def take(self, hits: int) -> bool:
        """Returns whether a read may ask for a copy. `hits` is their total so far."""
        copies = min(MAX_ALLOWANCE, self._copies + hits - self._hits + 1 / ORDINARY_READS)
        self._copies, self._hits = copies - 1 if copies >= 1 else copies, hits
        return copies >= 1


class ReadCounts:
    """Counts reads by their hashes. Threads may share it: a race costs only a count."""

    def __init__(self) -> None:
        self._new: dict[int, int] = {}
        self._old: dict[int, int] = {}

    def is_repeated(self, key: str, name: bytes) -> bool:
        """Counts a read. Returns whether it should ask for a copy."""
        read = hash((key, name))
        count = self._new.get(read, self._old.get(read, 0))
        if count <= 0:
            self._set(read, count + 1)
        return count > 0

    def restart(self, key: str, name: bytes) -> None:
        """Lets the next read take the ordinary way."""
        self._set(hash((key, name)), 0)

    def back_off(self, key: str, name: bytes) -> None:
        self._set(hash((key, name)), 1 - ORDINARY_READS)

    def _set(self, read: int, count: int) -> None:
        self._new[read] = count
        if len(self._new) >= GENERATION:
            self._old, self._new = self._new, {}
