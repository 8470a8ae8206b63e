"""Operations on many keys of this node, in slices, so that other tasks can run in between."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator
from heapq import nlargest
from typing import NamedTuple

from cacheservice.clock import Clock
from cacheservice.keys import namespace_of
from cacheservice.node.collections.encoding import count_in
from cacheservice.node.collections.stored import start_of
from cacheservice.node.shard.compression import Compression, size_of
from cacheservice.node.shard.tombstones import RangeKind, RangeTombstone, plain_kind
from cacheservice.store import PartitionedStore, Store, Usage, dead_before
from cacheservice.store.entry import contents_bytes, is_collection, value_start
from cacheservice.util.scheduler import Scheduler

MAX_NAMESPACES = 10_000
OTHERS = "*"
MANY_ENTRIES = 100_000
RECOUNT_PAUSE_FACTOR = 100
"""From MANY_ENTRIES on, usage figures are cached for this many times the time it took to count them."""


class NamespaceSize(NamedTuple):
    """Memory usage of one namespace on this node."""

    entries: int
    size: int
    """Size of the entries in bytes, with keys and overhead."""
    saved: int
    """Bytes saved by compression."""


class Sweeps:
    """Invalidates and counts the entries of this node. A slice takes a millisecond or two."""

    def __init__(
        self, store: Store | PartitionedStore, compression: Compression, clock: Clock, scheduler: Scheduler
    ) -> None:
        self._store = store
        self._compression = compression
        self._clock = clock
        self._scheduler = scheduler
        self._usage: Usage = {}
        self._counts_at = 0

    async def remove(
        self,
        tombstones: list[RangeTombstone],
        counts: Callable[[str], bool],
        is_spared: Callable[[str], bool] | None = None,
    ) -> int:
        """Removes the entries that `tombstones` cover; returns how many satisfy `counts(key)`.

        All must have one kind and version.
        By tag, it costs as much as the same number of deletions; by prefix, it also looks at every key.
        """
        patterns, version = [tombstone.pattern for tombstone in tombstones], tombstones[0].version
        if plain_kind(tombstones[0].kind) is RangeKind.TAG:
            steps = self._store.invalidate_tag(patterns, version, is_spared)
        else:
            steps = (
                step for each in patterns for step in self._store.invalidate_prefix(each, version, is_spared)
            )
        counted = 0
        await self._scheduler.pause("invalidation")
        for removed in steps:
            counted += sum(counts(key) for key, _ in removed)
            await self._scheduler.pause("invalidation")
        return counted

    async def usage(self, limit: int) -> dict[str, NamespaceSize]:
        """Returns the memory usage of the `limit` largest namespaces.

        "" stands for keys without a namespace. Beyond MAX_NAMESPACES, the remaining ones are combined as
        OTHERS. With MANY_ENTRIES, the numbers can be some seconds old.
        """
        began = self._clock.now_ms()
        if began >= self._counts_at or len(self._store) < MANY_ENTRIES:
            self._usage = await self._count()
            now = self._clock.now_ms()
            self._counts_at = now + (now - began) * RECOUNT_PAUSE_FACTOR
        largest = nlargest(limit, self._usage.items(), key=lambda item: item[1][1])
        return {name: NamespaceSize(*map(round, numbers)) for name, numbers in largest}

    async def _count(self) -> Usage:
        usage: Usage = {}
        for found in self._store.usage():
            for namespace, (entries, size, saved) in found.items():
                name = _name_among(usage, namespace)
                before = usage.get(name, (0.0, 0.0, 0.0))
                usage[name] = before[0] + entries, before[1] + size, before[2] + saved
            await asyncio.sleep(0)
        return usage

    async def largest(self, limit: int) -> list[tuple[str, int]]:
        """Returns the keys with the largest values, and their sizes in bytes, the largest first."""
        largest: list[tuple[int, str]] = []
        for sizes in self._value_sizes():
            least = largest[-1][0] if len(largest) == limit else -1
            largest = nlargest(limit, largest + [each for each in sizes if each[0] > least])
            await asyncio.sleep(0)
        return [(key, size) for size, key in largest]

    def element_count(self, key: str) -> int:
        """Returns the number of elements of the key's collection; 0 if it has none."""
        packed = self._store.peek(key, self._clock.now_ms())
        if packed is None or not is_collection(packed):
            return 0
        return count_in(packed, start_of(packed, value_start(packed)))

    async def largest_by_namespace(self, limit: int) -> dict[str, int]:
        """Returns the size in bytes of the largest value, for the `limit` namespaces where that is largest.

        Namespaces are named as in `usage`. Every entry is examined, because sampling would miss an outlier.
        """
        largest: dict[str, int] = {}
        for sizes in self._value_sizes():
            for size, key in sizes:
                name = _name_among(largest, namespace_of(key))
                if size > largest.get(name, -1):
                    largest[name] = size
            await asyncio.sleep(0)
        return dict(nlargest(limit, largest.items(), key=lambda item: item[1]))

    def _value_sizes(self) -> Iterator[list[tuple[int, str]]]:
        """Yields (uncompressed value size, key) of the unexpired entries, one segment per step."""
        now = dead_before(self._clock.now_ms() + 1)
        size: Callable[[bytes], int] = size_of if self._compression.is_on else len
        for _, found in self._store.walk():
            yield [
                (size(held) - value_start(held) + contents_bytes(held), key)
                for key, held in found
                if held >= now
            ]


def _name_among(known: Collection[str], namespace: str) -> str:
    return namespace if namespace in known or len(known) < MAX_NAMESPACES else OTHERS
