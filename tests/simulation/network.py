"""The network between simulated nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from random import Random
from typing import TYPE_CHECKING

from cacheservice.node.cluster.transport import PeerUnreachable

if TYPE_CHECKING:
    from tests.simulation.world import SimNode


class Network:
    """Delays, loses, and cuts. A crashed address refuses at once, a hung one never answers."""

    def __init__(self, rng: Random) -> None:
        self.loss = 0.0
        self.max_delay_ms = 5.0
        self.hosts: dict[str, SimNode] = {}
        self.hung: set[str] = set()
        """Addresses that nothing reaches and nothing leaves."""
        self.stopped: dict[str, asyncio.Event] = {}
        """Addresses of processes that do not run; what is sent to them arrives once they go on."""
        self.cut: set[tuple[str, str]] = set()
        self._rng = rng

    def part(self, one: Sequence[str], other: Sequence[str]) -> None:
        """Nothing passes between the two groups of addresses, in either direction."""
        self.cut |= {(a, b) for a in one for b in other} | {(b, a) for a in one for b in other}

    async def running(self, address: str) -> None:
        """Waits until the process runs."""
        while address in self.stopped:
            await self.stopped[address].wait()

    async def travel(self, source: str, destination: str, timeout_ms: float) -> SimNode:
        """One way; the node at the other end. PeerUnreachable, after as long as it would really take."""
        await self.running(source)
        delay_ms = self._rng.uniform(0.1, self.max_delay_ms)
        lost = self._rng.random() < self.loss
        await asyncio.sleep(min(delay_ms, timeout_ms) / 1_000)
        if lost or (source, destination) in self.cut or destination in self.hung or source in self.hung:
            await asyncio.sleep(max(0.0, timeout_ms - delay_ms) / 1_000)
            raise PeerUnreachable(destination, "timed out", maybe_executed=True)
        host = self.hosts.get(destination)
        if host is None:
            raise PeerUnreachable(destination, "refused", maybe_executed=False)
        return host
