"""Groups a node's hints by the nodes that have yet to get them, so that each can recover on its own."""

from collections.abc import Iterator
from itertools import chain

from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.rebalancing.hints import Hints, free_in_steps, hint_budget
from cacheservice.util.scheduler import Scheduler


class PendingHints:
    """Keys on which the owners may disagree. Those beyond the budget set `has_gap` until `clear`."""

    def __init__(self, node_id: str, scheduler: Scheduler, budgets: Budgets, ownership: Ownership) -> None:
        self.by_recipients: dict[frozenset[str], Hints] = {}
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
        return holders.excluded.union(holders.owners, holders.absent_nodes, (self._node_id,))

    def add_for(self, recipients: frozenset[str], key: str) -> None:
        hints = self.by_recipients.get(recipients) or Hints(self._budget)
        hints.add(key)
        self.has_gap |= hints.has_gap
        if len(hints) > 0:
            self.by_recipients[recipients] = hints

    def has(self, recipients: frozenset[str], key: str) -> bool:
        hints = self.by_recipients.get(recipients)
        return hints is not None and key in hints

    def remove(self, recipients: frozenset[str], keys: list[str]) -> None:
        if (hints := self.by_recipients.get(recipients)) is not None:
            hints.remove(keys)
            if len(hints) == 0:
                del self.by_recipients[recipients]
                self._inherited.discard(recipients)

    def keys_moved(self) -> None:
        """Notes that a handoff has ended, or another has replaced it."""
        self._inherited = set(self.by_recipients)

    @property
    def has_inherited(self) -> bool:
        """Whether hints are left from before `keys_moved`, so that this node may not own their keys."""
        return len(self._inherited) > 0

    def record_gap(self) -> None:
        """Records that another node has missed changes of unknown keys."""
        self.has_gap = True

    def clear(self) -> None:
        free_in_steps(
            self._scheduler, [bucket for each in self.by_recipients.values() for bucket in each.clear()]
        )
        self.by_recipients, self._inherited, self.has_gap = {}, set(), False

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(self.by_recipients.values())

    def __len__(self) -> int:
        return sum([len(each) for each in self.by_recipients.values()])
