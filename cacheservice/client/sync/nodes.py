"""The nodes of a blocking client. It fetches the topology after calls, because no thread could watch it.

Only the search for a majority has a thread, because it waits for nodes that are probably down.
"""

from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from cacheservice.client.cluster import sides
from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.cluster.nodes import Nodes
from cacheservice.client.cluster.placement import Placement, preparation_of
from cacheservice.errors import CacheServiceError
from cacheservice.rpc.channel import BlockingChannel, real_time
from cacheservice.telemetry.otel import untraced_context
from cacheservice.util.threads import try_start_thread
from cacheservice.v1.cluster_pb2 import DescribeRequest, Topology

T = TypeVar("T")

MAX_AGE_SECONDS = 10.0
"""Age at which the topology is fetched again, even without a sign of a change."""
LIMITED_AGE_SECONDS = 2.0
"""The same under max_concurrent_loads: this client's share in an outage shrinks as others start."""
MIN_AGE_SECONDS = 1.0
"""Minimum interval between two requests for the topology, and the limit of their duration."""
SEARCH_SECONDS = 3.0
"""Time after which a search for a majority asks no further node."""


def run_to_completion(call: Coroutine[Any, Any, T]) -> T:
    """Returns the result of a coroutine that blocks its thread instead of suspending."""
    try:
        call.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    raise RuntimeError("a call of a blocking client has waited for an event loop")


class BlockingNodes(Nodes):
    """Makes unary calls in the calling thread, and knows the ring. Thread-safe."""

    channel_type = BlockingChannel

    topology_seen = Topology()
    placement: Placement | None = None
    on_topology: Callable[[Topology], None] | None = None
    """Gets the topology of each new placement."""
    last_responder = ""
    """Address of the node that has responded last, which is the one to ask for the topology."""
    refresh_at = 0.0
    """The time from which the next call should `refresh`."""
    _fetch_at = 0.0
    _fetched_at = 0.0
    _search_at = 0.0

    def expire_topology(self) -> None:
        """Records a sign of a change: a lost connection, or a response with another ring epoch."""
        self.refresh_at = self._fetch_at = self._fetched_at + MIN_AGE_SECONDS

    def refresh(self, zone: str | None, deadline: float) -> None:
        """Fetches the topology if that is due, unless the deadline of the current call comes first.

        With a `zone` of None, the client does not route by it, and gets no `placement`.
        """
        now = real_time()
        if self._fetch_at <= now < deadline:
            self._fetch(zone, now, deadline)
        self.refresh_at = self._fetch_at
        if self.topology_seen.lacks_majority and zone is not None:
            self._start_search(self.topology_seen, zone)
            self.refresh_at = min(self._fetch_at, now + MIN_AGE_SECONDS)

    def _fetch(self, zone: str | None, now: float, deadline: float) -> None:
        self._fetched_at = now
        self.expire_topology()
        first, self.last_responder = self.last_responder, ""
        call = self.call(
            _describe, idempotent=True, timeout=min(deadline - now, MIN_AGE_SECONDS), first=first
        )
        try:
            address, topology = untraced_context().run(run_to_completion, call)
        except CacheServiceError:
            return
        # A foreign cluster may have reused the address of a departed node.
        may_switch = address in self.targets and first in (address, "")
        if sides.loses_majority(self.placement, topology):
            self._start_search(topology, zone)
        elif topology.cluster_id == self.topology_seen.cluster_id or may_switch:
            has_limit = any(origin.max_concurrent_loads for origin in topology.origins)
            with suppress(ValueError):
                self._apply(topology, zone)
                self._fetch_at = now + (LIMITED_AGE_SECONDS if has_limit else MAX_AGE_SECONDS)

    def _start_search(self, offered: Topology, zone: str | None) -> None:
        now = real_time()
        if now >= self._search_at:
            # A time rather than a flag, because the thread does not survive a fork.
            self._search_at = now + SEARCH_SECONDS + sides.ASK_SECONDS
            try_start_thread(partial(self._search, self.topology_seen, offered, zone), "cacheservice search")

    def _search(self, held: Topology, offered: Topology, zone: str | None) -> None:
        """Applies a majority's topology, or else the offered one, unless a call has fetched a newer one."""
        found, deadline = None, real_time() + SEARCH_SECONDS
        addresses = sides.addresses_to_ask(self.addresses, offered)
        while addresses and found is None and real_time() < deadline:
            # A connection of its own, since the client may be closed meanwhile.
            node = NodeStubs(addresses.pop(), self.certificates, channel_type=BlockingChannel)
            try:
                found = run_to_completion(sides.majority_topology(node, offered.cluster_id))
            finally:
                self._discard(node)
        if self.topology_seen is held or (found and self.topology_seen.cluster_id == found.cluster_id):
            with suppress(ValueError):
                self._apply(found or offered, zone)
        self._search_at = real_time() + sides.search_pause()

    def _apply(self, topology: Topology, zone: str | None) -> None:
        if zone is None:
            self.topology_seen = topology
        elif self.placement is None or not topology == self.topology_seen == self.placement.topology:
            if next(steps := preparation_of(topology), False):
                # Calls keep the earlier routes meanwhile, and nodes forward them.
                self.topology_seen = topology
                try_start_thread(partial(self._prepare, steps, topology, zone), "cacheservice ring")
                return
            placement = Placement(topology, zone)
            self.set_members(placement.addresses, topology.cluster_id)
            # After a long pause all members may have moved. A load balancer's address still leads to them.
            self.addresses = list(dict.fromkeys([*self.targets, *placement.addresses]))
            self.placement, self.topology_seen = placement, topology
            if self.on_topology is not None:
                self.on_topology(topology)

    def _prepare(self, steps: Iterator[bool], topology: Topology, zone: str) -> None:
        """Builds a ring with many new members, and applies it unless a call has fetched a newer topology."""
        if all(steps) and self.topology_seen is topology:
            with suppress(ValueError):
                self._apply(topology, zone)

    def _discard(self, node: NodeStubs) -> None:
        run_to_completion(node.close())

    def disconnect(self) -> None:
        """Closes the connections for unary calls. Later calls open new ones."""
        stubs, self._stubs = self._stubs, {}
        for node in list(stubs.values()):
            self._discard(node)


async def _describe(node: NodeStubs, timeout: float) -> tuple[str, Topology]:
    return node.address, (await node.cluster.Describe(DescribeRequest(), timeout=timeout)).topology
