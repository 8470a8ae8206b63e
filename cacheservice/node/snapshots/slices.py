"""Divides the rows of a block into steps, between which a node does other things."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection
from itertools import islice

from cacheservice.node.shard.rows import SnapshotRow
from cacheservice.node.shard.shard import Shard

LEARNING_SECONDS = 0.1
"""Time that it usually takes at most to learn a dictionary."""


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
