"""Keeps slow transactions from occupying a node until the other nodes take it for dead."""

from __future__ import annotations

from typing import Final

PAUSE_RATIO: Final = 0.25
"""Time that is left to other work for each millisecond of transactions."""
MAX_DEBT_MS: Final = 250
"""Limit of the debt, since a transaction also seems slow if the process was suspended."""
TOLERATED_MS: Final = 40
"""Debt above which all transactions are postponed."""
TOLERATED_FOR_SLOW_MS: Final = 10
"""Debt above which transactions on slow keys are postponed, so that those on other keys go first."""
SLOW_MS: Final = 2
MAX_SLOW_KEYS: Final = 256


class TimeShare:
    """A leaky bucket of the time that transactions owe to other work. Times are in milliseconds."""

    def __init__(self) -> None:
        self._repaid_at = 0.0
        self._slow_keys: set[str] = set()

    def must_wait(self, key: str, now: int) -> bool:
        debt = self._repaid_at - now
        return debt > TOLERATED_FOR_SLOW_MS and (debt > TOLERATED_MS or key in self._slow_keys)

    def record(self, key: str, began: int, ended: int) -> None:
        if ended == began:
            return
        if self._repaid_at < began or len(self._slow_keys) >= MAX_SLOW_KEYS:
            self._slow_keys.clear()
        debt = max(0.0, self._repaid_at - began) + (ended - began) * PAUSE_RATIO
        self._repaid_at = ended + min(debt, float(MAX_DEBT_MS))
        if ended - began >= SLOW_MS:
            self._slow_keys.add(key)
