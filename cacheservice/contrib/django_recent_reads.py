"""Tells from a transaction's latest `get` calls what its next `set` means: a count, a fill, or neither."""

import time
from typing import Any, Final

from cacheservice.client.transactions.transaction import PendingWork, Transaction

MAX_BYTES: Final = 4 * 1024 * 1024
"""Limit for each of the two tables. A full one begins anew."""
_ROW_BYTES: Final = 200
_PRESENT_SECONDS: Final = 60


class RecentReads(PendingWork):
    def __init__(self, transaction: Transaction) -> None:
        self._transaction = transaction
        self._found: dict[str, bytes | None] = {}
        """What was read since the statement with the number `_statement`."""
        self._missed_at: dict[str, float] = {}
        """The `real_time` of each miss since the write with the number `_write`."""
        self._statement = self._write = self._found_bytes = self._missed_bytes = 0

    def note(self, key: str, data: bytes | None, asked_at: float) -> None:
        self._forget_older()
        self._found[key] = data
        self._found_bytes += _ROW_BYTES + len(key) + len(data or b"")
        if data is None:
            self._missed_at[key] = asked_at
            self._missed_bytes += _ROW_BYTES + len(key)

    def _forget_older(self) -> None:
        transaction = self._transaction
        if self._statement != transaction.statements or self._found_bytes > MAX_BYTES:
            self._found, self._found_bytes, self._statement = {}, 0, transaction.statements
        if self._write != transaction.writes or self._missed_bytes > MAX_BYTES:
            self._missed_at, self._missed_bytes, self._write = {}, 0, transaction.writes

    def take(self, key: str) -> tuple[bool, bytes | None, float | None]:
        """Returns whether the key was read since the last statement, with what, and when it has missed."""
        self._forget_older()
        return key in self._found, self._found.pop(key, None), self._missed_at.pop(key, None)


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
