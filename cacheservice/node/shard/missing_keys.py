"""Lets WATCH notice that a missing key was created, even if it has since expired or was evicted."""

from typing import Final

from cacheservice.node.memory.budgets import BudgetedTable, Budgets, text_bytes

MAX_ABSENCE_BYTES: Final = 8 << 20
"""Memory limit for absences. Beyond it, the largest account loses its least recently watched ones."""
ABSENCE_BYTES: Final = 400
"""Approximate size of an absence without its key."""


class MissingKeys:
    """Numbers the periods in which watched keys are missing. No number is used twice."""

    def __init__(self, budgets: Budgets) -> None:
        self.may_exist = False
        """False if no absence is recorded. Writes check this first, because it costs less than a lookup."""
        self._numbers: BudgetedTable[str, int] = BudgetedTable(budgets, "redis watches", MAX_ABSENCE_BYTES)
        self._last = 0

    def number_of(self, key: str) -> int:
        """Returns the number of a missing key's absence, and records the absence if it is new."""
        self._last += 1
        number = self._numbers.rows.get(key, self._last)
        self._numbers.put(key, number, key, ABSENCE_BYTES + text_bytes(key))
        self._numbers.trim()
        self.may_exist = True
        return number

    def end(self, key: str) -> None:
        """Records that the key has an entry."""
        if key in self._numbers.rows:
            self._numbers.remove(key)
            self.may_exist = bool(self._numbers.rows)
