"""Chooses the node that executes an operation, and records whether nodes answer."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from cacheservice.clock import Clock
from cacheservice.errors import OutcomeUnknown
from cacheservice.node.cluster.peers import Peers, RequestBudget
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.operations import Get, GetResult, Operation, Result, may_repeat
from cacheservice.node.rebalancing.ownership import Ownership
from cacheservice.node.shard.shard import Shard
from cacheservice.ring import Ring

MAX_HOPS: Final = 2
"""Maximum number of times a request is forwarded: to the owner, and once more while two rings differ."""


@dataclass(slots=True)
class NodeStats:
    """Counters since the node was created."""

    forwarded: int = 0
    """Operations that were forwarded to other nodes."""
    failovers: int = 0
    """Forwarded operations that went on to the next owner, because one did not answer."""


class RequestRouting:
    def __init__(self, node_id: str, clock: Clock, peers: Peers, shard: Shard, ownership: Ownership) -> None:
        self.stats = NodeStats()
        self._node_id = node_id
        self._clock = clock
        self._peers = peers
        self._shard = shard
        self._ownership = ownership
        self._neighbours = _neighbours(node_id, peers.view.ring)

    def ring_changed(self, ring: Ring) -> None:
        self._neighbours = _neighbours(self._node_id, ring)

    def new_call(self, timeout_ms: int, hops_left: int) -> RequestBudget:
        """Returns the budget of a request that starts now."""
        return RequestBudget(self._clock, self._clock.now_ms() + timeout_ms, hops_left)

    def next_node(self, call: RequestBudget, operation: Operation, unreachable: frozenset[str]) -> str | None:
        """Returns the node to ask: the first remaining owner of the key that is not avoided.

        If the request cannot be forwarded again, it is this node, provided that it is an owner.
        """
        owners = self._peers.view.owners(operation.key)
        if self._node_id in owners and (owners[0] == self._node_id or not call.hops_left):
            return self._node_id
        if isinstance(operation, Get) and operation.nearest and not operation.lease:
            nearest = self._nearest(call, operation, owners, unreachable)
            if nearest is not None:
                return nearest
        candidates = [node_id for node_id in owners if node_id not in unreachable]
        for node_id in candidates:
            if node_id == self._node_id or not self._peers.is_avoided(node_id):
                return node_id
        return candidates[0] if candidates else None

    def _nearest(
        self, call: RequestBudget, read: Get, owners: Sequence[str], unreachable: frozenset[str]
    ) -> str | None:
        """Returns this node if it is an owner and holds the entry.

        If it is not an owner, returns an owner in its zone, but only for a request that this owner could
        still forward.
        """
        if self._node_id in owners:
            has_entry = self._shard.holds(read.key, read.known_version)
            return self._node_id if has_entry and self._ownership.is_sure_of((read.key,)) else None
        if call.hops_left < MAX_HOPS:
            return None
        near = (owner for owner in owners if owner in self._neighbours and owner not in unreachable)
        return next((owner for owner in near if not self._peers.is_avoided(owner)), None)

    def has_asked(
        self, node_id: str, size: int, timeout_ms: int = 0, failure: PeerUnreachable | None = None
    ) -> None:
        """Records how forwarding `size` operations has ended; if it failed, after at most `timeout_ms`."""
        self.stats.forwarded += size
        if failure is None:
            self._peers.answered(node_id)
        else:
            self._peers.failed(failure, timeout_ms)
            self.stats.failovers += size


def unknown(operation: Operation, failure: PeerUnreachable) -> OutcomeUnknown | None:
    """Returns the answer to an operation that may have been done and must not be repeated; else None."""
    if failure.maybe_executed and not may_repeat(operation):
        return OutcomeUnknown(f"{failure}; it may or may not have been done", node=failure.node_id)
    return None


def passed_on(answer: Result) -> Result:
    """Returns a forwarded answer with one more hop."""
    if isinstance(answer, GetResult):
        answer.hops += 1
    return answer


def _neighbours(node_id: str, ring: Ring) -> frozenset[str]:
    """Returns the nodes in the same zone as this one; none if it has no zone or is not in the ring."""
    zone = next((member.zone for member in ring.members if member.node_id == node_id), "")
    return frozenset(member.node_id for member in ring.members if zone and member.zone == zone)
