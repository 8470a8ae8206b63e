"""Raises quotas, and the limits of noeviction namespaces, while this node covers for absent ones."""

from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.peers import Peers
from cacheservice.node.rebalancing.refusals import Refusals
from cacheservice.node.rebalancing.spare_replicas import SpareReplicas
from cacheservice.node.shard.shard import Shard
from cacheservice.ring import colocated_in, shared_ring


class TakeoverFactor:
    """Scales them by the most nodes that the ring has had, divided by its present nodes."""

    def __init__(
        self,
        shard: Shard,
        peers: Peers,
        ownership: Ownership,
        refusals: Refusals,
        spare_replicas: SpareReplicas,
    ) -> None:
        self._shard = shard
        self._peers = peers
        self._ownership = ownership
        self._refusals = refusals
        self._spare_replicas = spare_replicas
        self._most_nodes = 0

    def update(self, has_unowned: bool) -> None:
        """The limits do not fall while the node `has_unowned` entries, or entries move."""
        current, shard = self._ownership.configuration, self._shard
        ring = shared_ring(current.target)
        view = self._peers.view  # Once gossip has forgotten a node, it is no longer missed.
        known = len(view.active | view.starting | view.dead | view.left)
        self._most_nodes = max(min(self._most_nodes, known), len(ring.members))
        copies = ring.replication_factor
        factor = max(self._most_nodes, copies) / max(len(ring.members), copies)
        has_surplus = not self._ownership.is_stable or has_unowned
        self._spare_replicas.is_short = factor > 1 or has_surplus
        shard.quota_usage.scale(max(factor, shard.quota_usage.takeover_factor) if has_surplus else factor)
        for name, part in shard.store.parts.items():
            if self._refusals.apply_to(f"{name}:") and not colocated_in(f"{name}:", ring.colocated):
                part.scale(max(factor, part.takeover_factor) if has_surplus else factor)
