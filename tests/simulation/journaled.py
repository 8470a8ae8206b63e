"""Journaled namespaces, and counters that notice a lost write."""

import asyncio

from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.operations import Increment, IncrementResult
from tests.simulation.world import World

JOURNALED = Namespaces(NamespacePolicy(journal=JournalMode.WRITE))

SKEW_MS = 500
"""How far each node's clock may be off."""
COUNTERS = [f"{namespace}:{number}" for namespace in ("durable", "strict") for number in range(8)]


class Counters:
    """Increments COUNTERS, and checks each result against the acknowledged and the attempted increments."""

    def __init__(self, seed: int, count: int) -> None:
        strict = NamespacePolicy(journal=JournalMode.WRITE, is_strict=True)
        self.world = World(
            seed,
            count,
            max_skew_ms=SKEW_MS,
            namespaces=Namespaces(NamespacePolicy(journal=JournalMode.WRITE), {"strict": strict}),
        )
        self._acknowledged = dict.fromkeys(COUNTERS, 0)
        self._attempted = dict.fromkeys(COUNTERS, 0)

    async def increment(self) -> int:
        """Increments all counters through some node, and returns the number of acknowledgements."""
        nodes = [node for node in self.world.nodes.values() if node.is_open]
        if not nodes:
            return 0
        node = self.world.rng.choice(nodes)
        calls = [node.spawn(node.serve(Increment(key), 1_000)) for key in COUNTERS]
        count = 0
        for key, results in zip(COUNTERS, await asyncio.gather(*calls, return_exceptions=True), strict=True):
            self._attempted[key] += 1
            if isinstance(results, list) and isinstance(result := results[0], IncrementResult):
                assert self._acknowledged[key] < result.value <= self._attempted[key], key
                self._acknowledged[key] = result.value
                count += 1
        return count
