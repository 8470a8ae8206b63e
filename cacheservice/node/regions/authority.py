"""Keeps a node that has missed a removal from bringing the value back in other regions.

They take any value of this cluster for later than the removals that it has sent or acknowledged before. That
holds only while all nodes that send values are in the same term.
"""

from __future__ import annotations

import asyncio

from cacheservice.clock import Clock
from cacheservice.node.cluster.agreement import LEASE_MS
from cacheservice.node.cluster.configuration import Configuration


class Authority:
    """Whether this node speaks for its whole cluster."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._is_split = False
        self._old_leases_end = 0

    def term_began(self, before: Configuration, current: Configuration) -> None:
        # The handoff after a partition ends only once the losing side has offered its writes.
        self._is_split = current.may_be_split or (self._is_split and current.is_moving)
        if any(node_id in before.volatile.ranks for node_id in before.members - current.members):
            self._old_leases_end = self._clock.now_ms() + LEASE_MS

    def may_send_values(self) -> bool:
        """False while another side of a partition may have changes that this one lacks."""
        return not self._is_split

    async def outwait_deposed(self) -> None:
        """Waits until no deposed primary can read a value. Call it before a row is sent or acknowledged."""
        if (left_ms := self._old_leases_end - self._clock.now_ms()) > 0:
            await asyncio.sleep(left_ms / 1_000)
