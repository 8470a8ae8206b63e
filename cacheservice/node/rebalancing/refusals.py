"""Decides what follows when a replica has no room for an entry of a noeviction namespace.

A replica that evicts simply drops the key. One that does not keeps its older entry, and would serve that
after a failover. So the write fails, unless the replica is known not to count for the key.

A failed write stays on the primary, where it takes the room of acknowledged ones. So once a replica has said
that it is full, the primary refuses writes that need memory before it applies them.

A new owner without room for a journaled entry must not count as up to date: it would report a miss after a
failover, and the returning primary would drop its entry. So the handoff ends for all other keys, while
journaled ones keep their earlier owners until there is room. The new owners only receive their writes.
"""

from collections.abc import Iterable

from cacheservice.node.agreement.agreement import Agreement
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.namespaces import Guarantee, Namespaces
from cacheservice.node.rebalancing.hints import Hints, hint_budget
from cacheservice.node.rebalancing.pending_hints import PendingHints
from cacheservice.node.shard.growth import Growth
from cacheservice.store import PartitionedStore, Store


class Refusals:
    """Tracks the copies that replicas had no room for. Only for noeviction keys that are not strict."""

    def __init__(
        self,
        namespaces: Namespaces,
        store: Store | PartitionedStore,
        growth: Growth,
        budgets: Budgets,
        ownership: Ownership,
        agreement: Agreement,
        hints: PendingHints,
    ) -> None:
        self.lacks_room = False
        """Whether a new owner lacks a journaled entry, so that the present owners must keep their keys."""
        self.count = 0
        """Number of copies that were refused."""
        self.failed = Hints(hint_budget(budgets, "refused writes"))
        """The keys of writes that failed because a replica was full. As hints, they would block handoffs."""
        self._namespaces = namespaces
        self._store = store
        self._growth = growth
        self._ownership = ownership
        self._full = agreement.reports.full_namespaces
        self._hints = hints
        growth.check_replicas(self._full_replica)

    def apply_to(self, key: str) -> bool:
        """Whether the rules of this module apply to the key."""
        policy = self._namespaces.of(key)
        return policy.is_noeviction and not policy.is_strict

    def _full_replica(self, key: str) -> str:
        if self._full and self.apply_to(key):
            name = self._store.part_of(key)
            for node_id in self._ownership.holders(key).in_line:
                if name in self._full.get(node_id, ()):
                    return node_id
        return ""

    def record(self, node_id: str, key: str) -> None:
        """Keeps a node that has refused the key's state from taking the key over later."""
        holders = self._ownership.holders(key)
        self.count += 1
        if node_id in holders.in_line:  # Until its next heartbeat.
            self._full[node_id] = self._full.get(node_id, frozenset()) | {self._store.part_of(key)}
        if node_id in holders.in_line or node_id not in holders.owners:
            return
        if node_id in self._ownership.configuration.lagging:
            self._hints.record_gap()  # Hints cannot bring it up to date, so a handoff must begin.
        if self._is_journaled(key):
            self.lacks_room = True
        elif self.is_last_copy(node_id, key):
            self._hints.add(key)

    def is_last_copy(self, node_id: str, key: str) -> bool:
        """Whether the entry would be lost if the handoff ended without the node's copy.

        That holds for the next primary. Journaled keys keep their owners instead, unless those are lost.
        """
        holders = self._ownership.holders(key)
        return holders.is_merging if self._is_journaled(key) else holders.targets[:1] == [node_id]

    def may_lack(self, node_id: str, key: str, *, has_older: bool) -> bool:
        """Whether a write is acknowledged although the node has refused it."""
        holders = self._ownership.holders(key)
        is_in_line = node_id in holders.in_line
        if self._is_journaled(key) or node_id not in holders.owners:
            return not is_in_line
        if has_older or self.is_last_copy(node_id, key):
            return False
        # Writes that need no memory must work, such as the pops that end the shortage.
        return not (is_in_line and self._growth.has_grown(key))

    def swept(self, short: Iterable[str]) -> None:
        """Clears `lacks_room` after a full comparison, unless a journaled partition is `short` of copies."""
        if not any(self.apply_to(f"{name}:") and self._is_journaled(f"{name}:") for name in short):
            self.lacks_room = False

    def term_began(self, *, is_new_handoff: bool) -> None:
        """Sends the failed writes once more, since a key's owners must agree when its primary changes."""
        self.lacks_room = self.lacks_room and not is_new_handoff
        for key in self.failed:
            self._hints.add(key)
        if self.failed.has_gap:
            self._hints.record_gap()
        self.failed.clear()

    def _is_journaled(self, key: str) -> bool:
        return self._namespaces.of(key).guarantee is Guarantee.DURABLE
