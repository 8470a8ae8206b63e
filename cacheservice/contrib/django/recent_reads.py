"""Tells from a transaction's latest `get` calls what its next `set` means: a count, a fill, or neither."""

import time
from typing import Any, Final, NamedTuple

from cacheservice.client.transactions.transaction import PendingWork, Transaction

MAX_BYTES: Final = 4 * 1024 * 1024
"""Beyond it, the reads so far are forgotten."""
MAX_NUMBER_BYTES: Final = 24
"""Before a transaction's first write, longer values are not remembered: they are no counters."""
_ROW_BYTES: Final = 200
_PRESENT_SECONDS: Final = 60


class Read(NamedTuple):
    data: bytes | None
    missed_at: float | None
    """The `real_time` of a miss that no write has followed."""


class RecentReads(PendingWork):
    def __init__(self, transaction: Transaction) -> None:
        self._transaction = transaction
        self._reads: dict[str, tuple[bytes | None, float, int]] = {}
        self._bytes = 0

    def note(self, key: str, data: bytes | None, asked_at: float) -> None:
        self._bytes += _ROW_BYTES + len(key) + len(data or b"")
        if self._bytes > MAX_BYTES:
            self._reads, self._bytes = {}, 0
        self._reads[key] = data, asked_at, self._transaction.writes

    def take(self, key: str) -> Read | None:
        """Returns the key's last read, once."""
        if key not in self._reads:
            return None
        data, asked_at, writes = self._reads.pop(key)
        return Read(data, asked_at if data is None and writes == self._transaction.writes else None)


def is_count(old: Any, new: Any) -> bool:
    """Whether `new` is the number `old` plus one, or a throttle's list of times with the present added."""
    if type(new) in (int, float):
        return type(old) in (int, float, type(None)) and new == (old or 0) + 1
    if not (_are_numbers(new) and (old is None or _are_numbers(old))):
        return False
    now, added = time.time(), set(new).difference(old or ())
    return all(abs(each - now) < _PRESENT_SECONDS for each in added) and any(
        abs(each - now) < _PRESENT_SECONDS for each in new
    )


def _are_numbers(value: Any) -> bool:
    return type(value) in (list, tuple) and all(type(each) in (int, float) for each in value)
