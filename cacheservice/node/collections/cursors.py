"""The cursors of HSCAN, SSCAN and ZSCAN: numbers that stand for the last name of a page.

A rank would skip members when others are removed, and a name does not fit into a number. A cursor that this
node does not know begins the scan anew, which returns members twice but misses none.
"""

from typing import Final

from xxhash import xxh3_64_intdigest

from cacheservice.node.memory.budgets import BudgetedTable, Budgets

MAX_OPEN_BYTES: Final = 4 << 20
MAX_USED_BYTES: Final = 1 << 20
CURSOR_BYTES: Final = 300
"""Approximate memory of a cursor without its name."""


class Cursors:
    """The cursors that this node has given out. Used ones are kept apart, so they evict no open ones."""

    def __init__(self, budgets: Budgets) -> None:
        self._open: BudgetedTable[int, bytes] = BudgetedTable(budgets, "open cursors", MAX_OPEN_BYTES)
        self._used: BudgetedTable[int, bytes] = BudgetedTable(budgets, "used cursors", MAX_USED_BYTES)
        """Cursors that were used already. A retry, or another scan of the same key, may use them again."""

    def open(self, key: str, name: bytes) -> int:
        """Returns the cursor for the page after a member or field."""
        cursor = _cursor_of(key, name)
        self._open.put(cursor, name, key, CURSOR_BYTES + len(name))
        self._open.trim()
        return cursor

    def use(self, key: str, cursor: int) -> bytes:
        """Returns the name after which a scan continues; b"" if the key has no such cursor."""
        name = self._open.rows.get(cursor) or self._used.rows.get(cursor)
        if name is None or _cursor_of(key, name) != cursor:
            return b""
        self._open.remove(cursor)
        self._used.put(cursor, name, key, CURSOR_BYTES + len(name))
        self._used.trim()
        return name


def _cursor_of(key: str, name: bytes) -> int:
    """Returns a number below 2**46, which Lua prints exactly, with its 14 digits."""
    digest: int = xxh3_64_intdigest(name, xxh3_64_intdigest(key.encode()))
    return digest >> 18 or 1
