"""Lists the keys that are written while rebalancing is delayed for one of their owners.

Unlike a hint, such a key is listed by all its holders, so that the crash of one loses nothing. It also stays
listed after its delivery, until the delay has ended and the temporary replicas have dropped their copies.
See succession/delayed_rebalancing.py.
"""

from collections.abc import Iterator
from itertools import chain

from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.ownership import Holders, Ownership
from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.rebalancing.hints import Hints, free_in_steps, hint_budget
from cacheservice.node.shard.completions import Completions
from cacheservice.util.scheduler import Scheduler
from cacheservice.util.steps import chunks


class MissedKeys:
    """This node's list, and how far it has been delivered in the present handoff."""

    def __init__(
        self,
        node_id: str,
        scheduler: Scheduler,
        budgets: Budgets,
        completions: Completions,
        ownership: Ownership,
    ) -> None:
        self.keys = Hints(hint_budget(budgets, "missed keys"))
        self.undelivered: list[str] = []
        """The next keys for `is_due` to judge; empty once all are delivered."""
        self._rest: Iterator[list[str]] = iter(())
        self._node_id = node_id
        self._scheduler = scheduler
        self._completions = completions
        self._ownership = ownership

    def written(self, key: str, holders: Holders) -> None:
        if holders.absent_nodes and holders.absent_nodes != [self._node_id]:
            self.keys.add(key)

    @property
    def ends_delay(self) -> bool:
        """Whether an absent node has missed changes that are not listed."""
        return self.keys.has_gap and self._ownership.configuration.rebalancing_delay is not None

    def record_gap(self) -> None:
        """Ends the delay, if there is one, because keys have changed without being listed."""
        if self._ownership.configuration.rebalancing_delay is not None:
            self.keys.record_gap()

    def term_began(self, before: Configuration) -> None:
        """Begins the delivery anew with each handoff, because the holders have changed."""
        current = self._ownership.configuration
        delay = current.rebalancing_delay
        if delay is None and not current.is_partial:
            self.clear()
        if delay is None:
            self._rest, self.undelivered = iter(()), []
        elif current.handoff != before.handoff:
            # Absent nodes that return also get the results for retries, which are in no snapshot.
            retried = list(self._completions.histories) if delay.is_replicated else []
            self._rest = chunks(chain(self.keys, retried))
            self.delivered(self.undelivered)

    def clear(self) -> None:
        """Forgets all keys, and frees them in steps, because there may be millions."""
        free_in_steps(self._scheduler, self.keys.clear())

    def hint_recipients(self) -> list[str]:
        """Returns the absent nodes until the delivery has ended."""
        delay = self._ownership.configuration.rebalancing_delay
        return list(delay.absent_nodes) if delay is not None and self.undelivered else []

    @property
    def is_paused(self) -> bool:
        """Whether the delivery would skip keys: a holder is excluded, or others serve for this node."""
        ownership = self._ownership
        return not (
            ownership.configuration.is_whole
            and (ownership.is_well or self._node_id in self.hint_recipients())
        )

    def is_due(self, key: str) -> bool:
        """Whether this node must have the key's state sent to a returned node, or to temporary replicas."""
        current, holders = self._ownership.configuration, self._ownership.holders(key)
        delay = current.rebalancing_delay
        if delay is None or not holders.absent_nodes or holders.primary != self._node_id:
            return False
        returned = [
            each for each in holders.absent_nodes if each == holders.primary or each in holders.replicas
        ]
        return not (delay.is_replicated and all(each in holders.in_sync for each in returned))

    def delivered(self, keys: list[str]) -> None:
        """Goes on to the next keys, if `keys` are still the `undelivered` ones."""
        if keys is self.undelivered:
            self.undelivered = next(self._rest, [])
