"""The nodes of a blocking client. It fetches the topology after calls, because no thread could watch it."""

from __future__ import annotations

from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, TypeVar

from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.cluster.nodes import Nodes
from cacheservice.client.cluster.placement import Placement
from cacheservice.errors import CacheServiceError
from cacheservice.otel import untraced_context
from cacheservice.rpc.channel import BlockingChannel, real_time
from cacheservice.v1.cluster_pb2 import DescribeRequest, Topology

T = TypeVar("T")

MAX_AGE_SECONDS = 10.0
"""Age at which the topology is fetched again, even without a sign of a change."""
MIN_AGE_SECONDS = 1.0
"""Minimum interval between two requests for the topology, and the limit of their duration."""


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

    placement: Placement | None = None
    last_responder = ""
    """Address of the node that has responded last, which is the one to ask for the topology."""
    refresh_at = 0.0
    """The time from which the next call should `refresh`."""
    _refreshed_at = 0.0
    _topology = Topology()

    def expire_topology(self) -> None:
        """Records a sign of a change: a lost connection, or a response with another ring epoch."""
        self.refresh_at = self._refreshed_at + MIN_AGE_SECONDS

    def refresh(self, zone: str, deadline: float) -> None:
        """Fetches the topology, unless the deadline of the current call comes first."""
        now = real_time()
        if now >= deadline:
            return
        self._refreshed_at, self.refresh_at = now, now + MIN_AGE_SECONDS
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
        if topology.cluster_id == self._topology.cluster_id or may_switch:
            with suppress(ValueError):
                self._apply(topology, zone)
                self.refresh_at = now + MAX_AGE_SECONDS

    def _apply(self, topology: Topology, zone: str) -> None:
        if topology != self._topology:
            placement = Placement(topology, zone)
            self.set_members(placement.addresses, topology.cluster_id)
            # After a long pause all members may have moved. A load balancer's address still leads to them.
            self.addresses = list(dict.fromkeys([*self.targets, *placement.addresses]))
            self.placement, self._topology = placement, topology

    def _discard(self, node: NodeStubs) -> None:
        run_to_completion(node.close())

    def disconnect(self) -> None:
        """Closes the connections for unary calls. Later calls open new ones."""
        stubs, self._stubs = self._stubs, {}
        for node in list(stubs.values()):
            self._discard(node)


async def _describe(node: NodeStubs, timeout: float) -> tuple[str, Topology]:
    return node.address, (await node.cluster.Describe(DescribeRequest(), timeout=timeout)).topology
