"""The rules of routing: which owner is tried next, for how long, and whether a failure allows a retry."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from cacheservice.clock import Clock
from cacheservice.errors import NotReady, OutcomeUnknown
from cacheservice.node.cluster.peers import Peers, RequestBudget, attempt_ms
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.operations import Get, GetResult, Operation, Result, is_idempotent
from cacheservice.node.rebalancing.ownership import Ownership
from cacheservice.node.shard.shard import Shard
from cacheservice.ring import Ring

MAX_HOPS: Final = 2
"""Maximum number of times a request is forwarded: to the owner, and once more while two rings differ."""


@dataclass(slots=True)
class RoutingStats:
    """Counters since the node was created."""

    forwarded: int = 0
    """Operations that were forwarded to other nodes."""
    failovers: int = 0
    """Forwarded operations whose owner did not respond."""


class Router:
    """Chooses among the owners of a key, by ring order, zone and the state of the circuit breaker."""

    def __init__(
        self, clock: Clock, peers: Peers, shard: Shard, ownership: Ownership, forward_timeout_ms: int
    ) -> None:
        self.stats = RoutingStats()
        self.node_id = peers.node_id
        self._clock = clock
        self._peers = peers
        self._shard = shard
        self._ownership = ownership
        self._forward_timeout_ms = forward_timeout_ms
        self._same_zone = _nodes_in_zone_of(self.node_id, peers.view.ring)

    def ring_changed(self, ring: Ring) -> None:
        self._same_zone = _nodes_in_zone_of(self.node_id, ring)

    def new_budget(self, timeout_ms: int, hops_left: int) -> RequestBudget:
        """Returns the deadline and hop limit of a request that starts now."""
        return RequestBudget(self._clock, self._clock.now_ms() + timeout_ms, hops_left)

    def is_primary(self, key: str) -> bool:
        """Whether this node is the key's primary in the current ring."""
        return self._peers.view.ring.owns(self.node_id, (key,))

    def can_read_locally(self, keys: Collection[str]) -> bool:
        """Whether this node is up to date for all keys, as their primary or as a replica with an entry."""
        ring = self._peers.view.ring
        for key in keys:
            owners = ring.owners(key, ring.replication_factor)
            if self.node_id not in owners or not (owners[0] == self.node_id or self._shard.holds(key)):
                return False
        return self._ownership.is_up_to_date_for(keys)

    def next_node(
        self, budget: RequestBudget, operation: Operation, unreachable: frozenset[str]
    ) -> str | None:
        """Returns the owner to try next, or None if all owners are in `unreachable`.

        Owners are tried in ring order; suspected and recently failed ones come last. A request without hops
        left stays on this node if it is an owner.
        """
        owners = self._peers.view.owners(operation.key)
        if self.node_id in owners and (owners[0] == self.node_id or not budget.hops_left):
            return self.node_id
        if isinstance(operation, Get) and operation.nearest and not operation.lease:
            nearest = self._nearest(budget, operation, owners, unreachable)
            if nearest is not None:
                return nearest
        candidates = [node_id for node_id in owners if node_id not in unreachable]
        for node_id in candidates:
            if node_id == self.node_id or not self._peers.is_avoided(node_id):
                return node_id
        return candidates[0] if candidates else None

    def _nearest(
        self, budget: RequestBudget, read: Get, owners: Sequence[str], unreachable: frozenset[str]
    ) -> str | None:
        """Returns the owner for a read that prefers a nearby replica, or None to use the primary.

        An owner reads its own entry, if it has one. Other nodes choose an owner in their zone, but only
        if that owner would still have a hop left to reach the primary.
        """
        if self.node_id in owners:
            has_entry = self._shard.holds(read.key, read.known_version)
            return self.node_id if has_entry and self._ownership.is_up_to_date_for((read.key,)) else None
        if budget.hops_left < MAX_HOPS:
            return None
        near = (owner for owner in owners if owner in self._same_zone and owner not in unreachable)
        return next((owner for owner in near if not self._peers.is_avoided(owner)), None)

    def attempt_timeout_ms(self, left_ms: int, sent_bytes: int, idempotent: bool) -> int:
        """Returns how long to wait for one owner. An idempotent request keeps time to try the next one."""
        return attempt_ms(left_ms, self._forward_timeout_ms, sent_bytes, idempotent=idempotent)

    def record_attempt(
        self, node_id: str, count: int, timeout_ms: int = 0, failure: PeerUnreachable | None = None
    ) -> None:
        """Updates the statistics and the circuit breaker after forwarding `count` operations to a node."""
        self.stats.forwarded += count
        if failure is None:
            self._peers.succeeded(node_id)
        else:
            self._peers.failed(failure, timeout_ms)
            self.stats.failovers += count


def result_from_peer(result: Result) -> Result | None:
    """Returns a peer's result with its hop counted, or None if the next owner must be tried."""
    if isinstance(result, GetResult):
        result.hops += 1
    return None if isinstance(result, NotReady) else result


def result_after_failure(operation: Operation, failure: PeerUnreachable) -> OutcomeUnknown | None:
    """Returns None if the next owner may be tried, or an error if that could apply the operation twice."""
    if failure.maybe_executed and not is_idempotent(operation):
        return OutcomeUnknown(f"{failure}; it may or may not have been done", node=failure.node_id)
    return None


def _nodes_in_zone_of(node_id: str, ring: Ring) -> frozenset[str]:
    """Returns the nodes in a node's zone; none if it has no zone or is not in the ring."""
    zone = next((member.zone for member in ring.members if member.node_id == node_id), "")
    return frozenset(member.node_id for member in ring.members if zone and member.zone == zone)
