"""Keeps a node that has missed a removal from bringing the value back in other regions.

Other regions assume that a value from this cluster is later than every removal that this cluster has sent or
acknowledged before. That holds only while all nodes that send values are in the same term.
"""

import asyncio

from cacheservice.clock import Clock
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.timeouts import READ_LEASE_MS

LASTING_MS = 60_000
"""Time after which a minority assumes that the other nodes are lost, and sends values again."""


class Authority:
    """Decides whether this node may send values to other regions on behalf of its whole cluster."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._split_at: int | None = None
        self._old_read_leases_end = 0

    def term_began(self, before: Configuration, current: Configuration) -> None:
        if not current.may_be_split:
            self._split_at = None
        elif self._split_at is None:
            self._split_at = self._clock.now_ms()
        if any(node_id in before.volatile.ranks for node_id in before.members - current.members):
            self._old_read_leases_end = self._clock.now_ms() + READ_LEASE_MS

    def may_send_values(self) -> bool:
        """Whether values may be sent: not while another side of a partition is likely to have later changes.

        If a minority sends after LASTING_MS and then meets another side, the merge removes the merged keys
        from the other regions.
        """
        return self._split_at is None or self._clock.now_ms() - self._split_at >= LASTING_MS

    async def outwait_deposed(self) -> None:
        """Waits until excluded nodes' read leases have ended. Call it before sending or acknowledging."""
        if (left_ms := self._old_read_leases_end - self._clock.now_ms()) > 0:
            await asyncio.sleep(left_ms / 1_000)
