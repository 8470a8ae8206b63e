"""Keeps the latest deltas of large collections, so that a replica can catch up, or this node undo some."""

from collections.abc import Collection, Sequence
from typing import Final

from cacheservice.node.collections.large import Delta
from cacheservice.node.memory.budgets import BudgetedTable, Budgets

MAX_BACKLOG_BYTES = 8 << 20
DELTA_BYTES: Final = 450
"""Approximate memory of a delta in the backlog, without its splices."""


class Backlog:
    """Deltas by the revision that they lead to, like Redis's replication backlog.

    The oldest of the largest account go first. A revision names its contents, so no delta is ever outdated.
    """

    def __init__(self, budgets: Budgets | None = None) -> None:
        self._table: BudgetedTable[int, Delta] = BudgetedTable(
            budgets or Budgets(), "deltas", MAX_BACKLOG_BYTES
        )
        self._deltas = self._table.rows

    def add(self, deltas: Sequence[Delta], key: str = "") -> None:
        """Keeps the deltas at the expense of the key's account."""
        for delta in deltas:
            if delta.revision not in self._deltas and self._table.can_hold(2 * _size(delta)):
                self._table.put(delta.revision, delta.copy(), key, _size(delta))
                self._table.trim()  # At once, because one script's deltas can fill it several times.

    def since(self, bases: Collection[int], revision: int, limit: int = 0) -> list[Delta] | None:
        """Returns the deltas to `revision` from its latest ancestor in `bases`.

        Returns None if one is missing, or if they are more than a `limit` above 0.
        """
        chain: list[Delta] = []
        while revision not in bases:
            delta = self._deltas.get(revision)
            # Undoing a delta leads to an earlier revision, so the deltas may form a circle.
            if delta is None or len(chain) >= (limit or len(self._deltas)):
                return None
            chain.append(delta)
            revision = delta.base
        chain.reverse()
        return chain

    def back_to(self, bases: Collection[int], revision: int, limit: int) -> list[Delta] | None:
        """Returns the deltas that undo those of `since`; None if one is missing or cannot be undone."""
        chain = self.since(bases, revision, limit)
        if chain is None:
            return None
        undone = [Delta(each.revision, each.base, each.undo) for each in chain if each.undo is not None]
        undone.reverse()
        return undone if len(undone) == len(chain) else None


def _size(delta: Delta) -> int:
    return DELTA_BYTES + len(delta.splices) + len(delta.undo or b"")
