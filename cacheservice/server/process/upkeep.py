"""Does the background work of a node's entries, in short steps."""

from __future__ import annotations

import asyncio
from typing import Final

from cacheservice.clock import Clock
from cacheservice.node.shard.shard import Shard
from cacheservice.server.process.memory import MemoryKeeper, NodeBuffers, resident_bytes
from cacheservice.store import PartitionedStore, Store

_PAUSE_SECONDS: Final = 0.05


async def keep_store(shard: Shard, clock: Clock) -> None:
    """Removes entries and leases that have expired, and dictionaries that no entry needs any more."""
    while True:
        more = shard.store.upkeep(clock.now_ms())
        more |= shard.leases.upkeep()
        shard.compression.upkeep()
        await asyncio.sleep(0 if more else _PAUSE_SECONDS)


async def keep_memory(store: Store | PartitionedStore, buffers: NodeBuffers) -> None:
    """Keeps the memory of the whole process within its limit."""
    memory = MemoryKeeper(store)
    while True:
        memory.check(lambda: resident_bytes() - buffers.used)
        more = memory.compact()
        await asyncio.sleep(0 if more else _PAUSE_SECONDS)
