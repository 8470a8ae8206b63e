"""Goes through everything that a node holds, in steps of a millisecond, while it serves."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from itertools import chain, compress
from operator import not_

from cacheservice.clock import LOGICAL_BITS, Clock
from cacheservice.node.shard.shard import Shard
from cacheservice.node.shard.tombstones import TOMBSTONE_MS
from cacheservice.node.snapshots.blocks import (
    FENCES,
    KEPT,
    LEVELS,
    OLDER,
    TOMBSTONES,
    Level,
    SnapshotBlock,
    alive_in,
    by_age,
    fence_row,
    tombstone_row,
)

RECENT_MS = TOMBSTONE_MS
"""Age up to which an entry is recent. Snapshots that are further apart are not restored together."""
ROWS_AT_A_TIME = 1_000
"""Number of tombstones or fences in a block."""


async def capture(shard: Shard, clock: Clock) -> AsyncGenerator[SnapshotBlock]:
    """Yields the entries, then the tombstones and fences.

    Each segment of the store is looked at once, so that every entry that exists all the time is in exactly
    one block. Removals come last: of an entry that is removed meanwhile, at least the tombstone is found.
    Not more than a block of each level waits for its remaining rows, and only the rows of one segment are
    referred to besides.
    """
    levels = [Level(warmth) for warmth in range(OLDER + LEVELS)]
    since = (clock.wall_ms() - RECENT_MS) << LOGICAL_BITS
    namespaces = shard.namespaces
    has_journal = bool(namespaces.strictest_journal())
    for _, found in shard.store.walk():
        entries = shard.compression.expand_all_later([held for _, held in found])
        # Finding the entries has taken as long as the rest will: hardly any is in the processor's caches.
        await asyncio.sleep(0)
        alive = alive_in(found, entries, clock.now_ms())
        if has_journal:
            with_one = [bool(namespaces.of(key).journal) for key, _ in alive]
            for block in levels[KEPT].add(list(compress(alive, with_one))):
                yield block
            alive = list(compress(alive, map(not_, with_one)))
        await asyncio.sleep(0)
        for part in range(LEVELS):
            begin, end = (len(alive) * each // LEVELS for each in (part, part + 1))
            recent, older = by_age(alive[begin:end], since)
            for block in chain(levels[KEPT + 1 + part].add(recent), levels[OLDER + part].add(older)):
                yield block
        await asyncio.sleep(0)
    for block in map(Level.take, levels):
        if block.rows:
            yield block
    removed = shard.tombstones.keys()
    for start in range(0, len(removed), ROWS_AT_A_TIME):
        versions = [(key, shard.tombstones.version(key)) for key in removed[start : start + ROWS_AT_A_TIME]]
        rows = [tombstone_row(key, version) for key, version in versions if version]
        yield SnapshotBlock(TOMBSTONES, 0, rows)
        await asyncio.sleep(0)
    fences = list(shard.fences)
    for start in range(0, len(fences), ROWS_AT_A_TIME):
        yield SnapshotBlock(FENCES, 0, list(map(fence_row, fences[start : start + ROWS_AT_A_TIME])))
        await asyncio.sleep(0)
