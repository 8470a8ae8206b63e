"""Goes through everything that a node holds, in steps of a tenth of a millisecond, while it serves."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator
from itertools import chain, compress
from operator import not_

from cacheservice.clock import LOGICAL_BITS, Clock
from cacheservice.node.shard.shard import Shard
from cacheservice.node.shard.tombstones import TOMBSTONE_MS
from cacheservice.persistence.blocks import (
    FENCES,
    KEPT,
    LEVELS,
    OLDER,
    TOMBSTONES,
    Level,
    SnapshotBlock,
    by_age,
    fence_row,
    held_rows,
    note_dictionaries,
    tombstone_row,
)
from cacheservice.store import Dictionary, Store

RECENT_MS = TOMBSTONE_MS
"""Age up to which an entry is recent. Snapshots that are further apart are not restored together."""
ROWS_AT_A_TIME = 1_000
"""Number of tombstones or fences in a block."""


async def capture(
    shard: Shard,
    clock: Clock,
    dictionaries: dict[str, Dictionary] | None = None,
    pause: Callable[[], None] = lambda: None,
) -> AsyncGenerator[SnapshotBlock]:
    """Yields the entries, then the tombstones and fences. Notes in `dictionaries`, by namespace, the one with
    the highest rank that any of these entries was compressed with. Calls `pause` after every second step.

    The keys of each segment are listed once, so that every entry that exists all the time is in exactly one
    block. Removals come last: of an entry that is removed meanwhile, at least the tombstone is found.
    Not more than a block of each level waits for its remaining rows, and only the keys of one segment are
    referred to besides.
    """
    levels = [Level(warmth) for warmth in range(OLDER + LEVELS)]
    since = (clock.wall_ms() - RECENT_MS) << LOGICAL_BITS
    namespaces = shard.namespaces
    has_journal = bool(namespaces.strictest_journal())
    for store, level, keys in _keys_by_level(shard):
        alive = held_rows(store, shard.compression, keys, clock.now_ms())
        if dictionaries is not None and shard.compression.is_on:
            note_dictionaries(alive, dictionaries)
        if has_journal:
            with_one = [bool(namespaces.of(key).journal) for key, _ in alive]
            for block in levels[KEPT].add(list(compress(alive, with_one))):
                yield block
            alive = list(compress(alive, map(not_, with_one)))
        recent, older = by_age(alive, since)
        for block in chain(levels[KEPT + 1 + level].add(recent), levels[OLDER + level].add(older)):
            yield block
        if level % 2:
            pause()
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


def _keys_by_level(shard: Shard) -> Iterator[tuple[Store, int, list[str]]]:
    """Yields the keys of each segment in LEVELS parts, the hottest first, each with its store and level."""
    for store in shard.store.parts.values():
        for keys in store.ranked_keys():
            for level in range(LEVELS):
                if some := keys[len(keys) * level // LEVELS : len(keys) * (level + 1) // LEVELS]:
                    yield store, level, some
