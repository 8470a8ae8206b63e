"""Keeps nodes without an index of tenants from getting more of their range tombstones than they can hold.

Such a node checks each write against every tenant's pattern, and refuses all flushes once it has 256.

- While one is a member here or in another region, the cluster takes no more than MAX_TENANTS.
- If one joins a cluster that has more, it gets the latest few. The others count as dropped from a full table,
  so its entries are compared with those of the other nodes.
- It takes those in its files for tags that no entry has; see tombstones/stored_form.py.
"""

from collections.abc import Collection
from heapq import nlargest

from cacheservice.errors import ResourceExhausted
from cacheservice.key_filters import tenant_in
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.peers import Peers
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tombstones.tombstones import RANGE_TOMBSTONE_MS, RangeKind, RangeTombstone, plain_kind

TENANT_PROTOCOL = 17
"""The first protocol between nodes that has the index."""
MAX_TENANTS = 250
"""Leaves an older node room for the patterns of flushes."""
FEW_TENANTS = 8
"""An older node sweeps all its keys for those that it fetches. With 200, that gets it excluded."""


def is_older(protocol: int) -> bool:
    return 0 < protocol < TENANT_PROTOCOL


def is_of_tenant(tombstone: RangeTombstone) -> bool:
    return plain_kind(tombstone.kind) is RangeKind.PREFIX and bool(tenant_in(tombstone.pattern))


class OlderNodes:
    def __init__(self, shard: Shard, peers: Peers, ownership: Ownership) -> None:
        self._table = shard.range_tombstones
        self._announcements = shard.source_versions.announcements
        self._peers = peers
        self._ownership = ownership

    def __contains__(self, node_id: str) -> bool:
        return is_older(self._peers.view.protocols.get(node_id, 0))

    def members(self) -> list[str]:
        """Returns the older nodes that hold keys, or are about to."""
        view = self._peers.view
        holders = view.active | view.starting | self._ownership.configuration.records.keys()
        return sorted(each for each in holders if each in self)

    def check_room(self, tombstones: list[RangeTombstone], destinations: Collection[str]) -> None:
        """Raises ResourceExhausted if older members, or these destinations, could get too many tenants.

        After the announcement it is exact: of two coordinators, the later one knows of the other's.
        """
        patterns = [each.pattern for each in tombstones if is_of_tenant(each)]
        if not (patterns and (older := [*self.members(), *destinations])):
            return
        held = self._table.filtered.tenants
        new = {each for each in (*patterns, *self._announcements.of_tenants()) if not held.has(each)}
        if len(held) + len(new) > MAX_TENANTS:
            bound = f"at most {MAX_TENANTS} tenants in {RANGE_TOMBSTONE_MS // 60_000} minutes"
            raise ResourceExhausted(
                f"not invalidated: the version of {', '.join(older)} can remove {bound}. "
                "Finish the upgrade of the nodes, or retry later",
                field="prefix",
                bound=bound,
            )

    def withheld_until(self) -> int:
        """Returns the version up to which older nodes get no range tombstones of tenants, or 0."""
        versions = self._table.versions_of_tenants()
        if len(versions) <= MAX_TENANTS:
            return 0
        # Without a second copy to compare with, it would drop its entries.
        count = FEW_TENANTS if self._ownership.configuration.volatile.copies > 1 else MAX_TENANTS
        return nlargest(count + 1, versions)[-1]

    def sendable(self, tombstones: list[RangeTombstone]) -> list[RangeTombstone]:
        """Returns those of the table's range tombstones that an older node gets."""
        until = self.withheld_until() if any(map(is_of_tenant, tombstones)) else 0
        return [each for each in tombstones if each.version > until or not is_of_tenant(each)]
