"""Divides the rows of blocks into steps, between which a node does other things."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Collection
from itertools import islice

from cacheservice.node.shard.rows import SnapshotRow
from cacheservice.node.shard.shard import Shard
from cacheservice.persistence.blocks import Regrouping, SnapshotBlock

LEARNING_SECONDS = 0.1
"""Time that it usually takes at most to learn a dictionary."""


async def regrouped(
    blocks: AsyncIterable[SnapshotBlock], entries: int, room: int
) -> AsyncGenerator[SnapshotBlock]:
    """Yields the rows of a snapshot in blocks that take less time to store; see `Regrouping`."""
    regrouping = Regrouping(entries, room)
    async for block in blocks:
        for complete in regrouping.add(block):
            yield complete
        await asyncio.sleep(0)
    for complete in regrouping.rest():
        yield complete


async def slices(rows: Collection[SnapshotRow], size: int, shard: Shard) -> AsyncIterator[list[SnapshotRow]]:
    """Yields the rows that are to be stored together, and lets other tasks run in between."""
    left = iter(rows)
    for _ in range(0, len(rows), size):
        # Also before the first ones, or the next block would be read only after these were stored.
        await asyncio.sleep(0)
        yield list(islice(left, size))
        if shard.compression.is_learning_first:
            # Entries that fitted into memory compressed do not fit as they were written.
            await asyncio.sleep(LEARNING_SECONDS)
