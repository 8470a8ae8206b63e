"""Keeps a node's hints by the nodes that they are owed to, so that each can recover without the others."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.rebalancing.hints import Hints, free_in_steps, hint_budget
from cacheservice.util.scheduler import Scheduler


class Debts:
    """Keys on which the owners may disagree. Those beyond the budget set `has_gap` until `clear`."""

    def __init__(self, node_id: str, scheduler: Scheduler, budgets: Budgets, ownership: Ownership) -> None:
        self.by_creditors: dict[frozenset[str], Hints] = {}
        """The keys by the nodes that may differ from their primary. No table is empty."""
        self.has_gap = False
        self._inherited: set[frozenset[str]] = set()
        self._node_id = node_id
        self._scheduler = scheduler
        self._ownership = ownership
        self._budget = hint_budget(budgets, "hints")

    def add(self, key: str) -> None:
        """Adds a key of which any owner may have another state, as after a write that has failed."""
        self.add_for(self.concerned(key), key)

    def concerned(self, key: str) -> frozenset[str]:
        """Returns this node, and all owners of the key, present or not."""
        holders = self._ownership.holders(key)
        return holders.excluded.union(holders.owners, (self._node_id, holders.absentee or self._node_id))

    def add_for(self, creditors: frozenset[str], key: str) -> None:
        hints = self.by_creditors.get(creditors) or Hints(self._budget)
        hints.add(key)
        self.has_gap |= hints.has_gap
        if len(hints) > 0:
            self.by_creditors[creditors] = hints

    def has(self, creditors: frozenset[str], key: str) -> bool:
        hints = self.by_creditors.get(creditors)
        return hints is not None and key in hints

    def remove(self, creditors: frozenset[str], keys: list[str]) -> None:
        if (hints := self.by_creditors.get(creditors)) is not None:
            hints.remove(keys)
            if len(hints) == 0:
                del self.by_creditors[creditors]
                self._inherited.discard(creditors)

    def keys_moved(self) -> None:
        """Notes that a handoff has ended, or another has replaced it."""
        self._inherited = set(self.by_creditors)

    @property
    def has_inherited(self) -> bool:
        """Whether hints are left from before `keys_moved`, so that this node may not own their keys."""
        return len(self._inherited) > 0

    def record_gap(self) -> None:
        """Records that another node has missed changes of unknown keys."""
        self.has_gap = True

    def clear(self) -> None:
        free_in_steps(
            self._scheduler, [bucket for each in self.by_creditors.values() for bucket in each.clear()]
        )
        self.by_creditors, self._inherited, self.has_gap = {}, set(), False

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(self.by_creditors.values())

    def __len__(self) -> int:
        return sum([len(each) for each in self.by_creditors.values()])
