"""Makes replicas keep the entries that are read often from their primary.

Reads go to the primary of a key, so a replica sees no reads of its copies. Once its memory is full, it
would evict the copies of hot entries as early as any others, and if the owner died, these entries would be
lost.
"""

from __future__ import annotations

import asyncio

from cacheservice.node.cluster.peers import Peers
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.operations import Change
from cacheservice.node.rebalancing.transfer import COMPARED_AT_A_TIME, Transfer
from cacheservice.node.shard.shard import Shard

HOT_PART = 4
"""Divisor that defines the hot entries: the hottest quarter.

The more entries are kept twice, the less room remains for those with a single copy. A quarter lowers the hit
ratio of a full cluster by up to one percentage point. In return, a node that dies costs 3 points instead of
14 (tests/simulation/test_full_cluster.py has the load).
"""
TURNOVER = 4
"""Divisor for the share of entries that must have been evicted here before the replicas are updated again.

A quarter is early enough, and the cost stays in proportion to the writes that cause evictions. A store with
free memory costs nothing.
"""
PAUSE_SECONDS = 1.0


class HotCopies:
    """Updates the replicas after enough evictions. `run` must run in the background all the time."""

    def __init__(self, shard: Shard, peers: Peers, transfer: Transfer) -> None:
        self._shard = shard
        self._peers = peers
        self._transfer = transfer
        self._evictions = 0
        """Number of evictions when the replicas were last updated."""

    async def run(self) -> None:
        while True:
            await asyncio.sleep(PAUSE_SECONDS)
            evictions = sum(part.stats.evictions for part in self._shard.store.parts.values())
            if (evictions - self._evictions) * TURNOVER <= len(self._shard.store):
                continue
            self._evictions = evictions
            try:
                await self.tell()
            except PeerUnreachable:
                # Gossip will detect the failure of that node, and the next attempt follows soon.
                continue

    async def tell(self) -> None:
        """Tells the replicas which entries are hot, and sends them those that they lack.

        Raises PeerUnreachable if a replica does not answer.
        """
        by_node: dict[str, list[Change]] = {}
        for _, found in self._shard.store.walk(end=1 / HOT_PART):
            owners = self._peers.view.owners
            for change in self._shard.changes_in(found):
                first, *replicas = owners(change.key) or ("",)
                if first == self._peers.node_id:
                    for node_id in replicas:
                        by_node.setdefault(node_id, []).append(change)
            for node_id, hot in by_node.items():
                if len(hot) >= COMPARED_AT_A_TIME:
                    by_node[node_id] = []
                    await self._tell(node_id, hot)
            await asyncio.sleep(0)
        for node_id, hot in by_node.items():
            await self._tell(node_id, hot)

    async def _tell(self, node_id: str, changes: list[Change]) -> None:
        await self._transfer.anti_entropy(node_id, changes, takes=False, if_room=False, are_used=True)
