"""Keeps the client's view of the cluster up to date."""

import asyncio
import random
from collections.abc import Callable, Sequence
from typing import Any

from cacheservice.client.cluster import sides
from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.cluster.placement import Placement, preparation_of
from cacheservice.rpc.channel import CallFailed
from cacheservice.telemetry.otel import untraced_context
from cacheservice.util.backoff import Backoff
from cacheservice.util.futures import UPKEEP
from cacheservice.v1.cluster_pb2 import DescribeRequest, Topology, WatchTopologyRequest

_FIRST_PAUSE_SECONDS = 0.1
_LONGEST_PAUSE_SECONDS = 5.0
_REFRESH_SECONDS = 1.0


class TopologyWatch:
    """Watches the topology on any node that responds, and calls `on_change` after each change.

    It asks the nodes in random order, and pauses for random, growing times. So the many clients of a node
    that stops do not all turn to the next one at once.

    `targets` are the addresses that the user has chosen. A change of cluster id is accepted only from these:
    at any other address, a foreign cluster has reused the address of a departed node.

    In a partition, the watch moves to the side with the majority; see sides.py.

    With a `zone` of None, the client does not route by the topology. It only learns the namespaces' policies
    from it, and calls no other addresses than its own.
    """

    def __init__(
        self,
        targets: Sequence[str],
        addresses: Callable[[], Sequence[str]],
        node: Callable[[str], NodeStubs],
        on_change: Callable[[Placement], None],
        zone: str | None = "",
    ) -> None:
        self._targets = targets
        self._zone = zone
        self._addresses = addresses
        self._node = node
        self._on_change = on_change
        self._watching: asyncio.Task[None] | None = None
        self._refreshing: asyncio.Task[None] | None = None
        self._searching: asyncio.Task[None] | None = None
        self._without_majority: Topology | None = None
        """The latest topology if it lacks a majority, whether it is applied or waits for a search."""
        self._next_refresh_at = 0.0
        self._is_closed = False
        self.cluster_id = ""
        self.topology = Topology()
        self.placement: Placement | None = None

    def start(self) -> None:
        if self._watching is None and not self._is_closed:
            self._watching = asyncio.create_task(self._watch(), name=UPKEEP)

    def on_ring_mismatch(self, address: str, epoch: int) -> None:
        """Fetches the topology from a node that has responded with a different ring epoch. Rate-limited."""
        now = asyncio.get_running_loop().time()
        if self._is_closed:
            return
        if now >= self._next_refresh_at and (self._refreshing is None or self._refreshing.done()):
            self._next_refresh_at = now + random.uniform(0.5, 1.5) * _REFRESH_SECONDS
            self._refreshing = asyncio.create_task(
                self._refresh(address, epoch), name=UPKEEP, context=untraced_context()
            )

    async def close(self) -> None:
        self._is_closed = True
        tasks = [task for task in (self._watching, self._refreshing, self._searching) if task is not None]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def _watch(self, first: str = "") -> None:
        backoff = Backoff(_FIRST_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS)
        is_reachable = False
        while True:
            was_reachable, is_reachable = is_reachable, False
            addresses = list(self._addresses())
            random.shuffle(addresses)
            addresses.sort(key=first.__ne__)
            first = ""
            for address in addresses:
                topologies: Any = self._node(address).cluster.WatchTopology(WatchTopologyRequest())
                try:
                    async for response in topologies:
                        # A target may be a member's address, too: all others are asked first.
                        is_early = (
                            was_reachable or is_reachable
                        ) and response.topology.cluster_id != self.cluster_id
                        if is_early or not self._is_ours(address, response.topology):
                            break
                        is_reachable = True
                        backoff.reset()
                        await self._offer(response.topology)
                except CallFailed:
                    continue
                finally:
                    topologies.cancel()
            await asyncio.sleep(backoff.next())

    async def _refresh(self, address: str, epoch: int) -> None:
        # The change is also pushed, and usually arrives in the meantime.
        await asyncio.sleep(random.uniform(0, 0.1))
        if self.placement is not None and self.placement.epoch == epoch:
            return
        try:
            response = await self._node(address).cluster.Describe(DescribeRequest(), timeout=_REFRESH_SECONDS)
        except CallFailed:
            return
        if self._is_ours(address, response.topology):
            await self._offer(response.topology)

    async def _offer(self, topology: Topology) -> None:
        for _ in () if self._zone is None else preparation_of(topology):
            await asyncio.sleep(0)  # Calls keep the earlier routes meanwhile, and nodes forward them.
        if not sides.loses_majority(self.placement, topology):
            self._apply(topology)
        if self._zone is None:
            return
        self._without_majority = topology if topology.lacks_majority else None
        if topology.lacks_majority and (self._searching is None or self._searching.done()):
            self._searching = asyncio.create_task(self._search(), name=UPKEEP, context=untraced_context())

    async def _search(self) -> None:
        while self._without_majority is not None:
            found = await self._find_majority(self._without_majority)
            if found is not None and found.cluster_id == self.cluster_id:
                await self._offer(found)
                self._move_watch(found)
            elif self._without_majority and sides.loses_majority(self.placement, self._without_majority):
                self._apply(self._without_majority)
            await asyncio.sleep(sides.search_pause())

    async def _find_majority(self, topology: Topology) -> Topology | None:
        # These tasks are not UPKEEP: if a SyncClient paused its event loop, no node would respond in time.
        asks = [
            asyncio.create_task(sides.majority_topology(self._node(address), topology.cluster_id))
            for address in sides.addresses_to_ask(self._addresses(), topology)
        ]
        try:
            for ask in asyncio.as_completed(asks):
                if found := await ask:
                    return found
            return None
        finally:
            for task in asks:
                task.cancel()

    def _move_watch(self, topology: Topology) -> None:
        """Watches the node that has sent the topology."""
        if self._watching is not None and self.placement is not None:
            self._watching.cancel()
            address = self.placement.address_of(topology.node_id) or ""
            self._watching = asyncio.create_task(self._watch(address), name=UPKEEP)

    def _is_ours(self, address: str, topology: Topology) -> bool:
        return address in self._targets or topology.cluster_id == self.cluster_id

    def _apply(self, topology: Topology) -> None:
        self.cluster_id, self.topology = topology.cluster_id, topology
        if self._zone is None:
            return
        try:
            self.placement = Placement(topology, self._zone)
        except ValueError:
            return
        self._on_change(self.placement)
