"""Operations on many keys of this node, in steps, so that other tasks can run in between."""

import asyncio
from collections.abc import Callable, Iterator
from enum import Enum, auto
from heapq import heappush, heapreplace
from typing import NamedTuple

from cacheservice.clock import Clock
from cacheservice.key_filters import prefix_of, tenant_in
from cacheservice.node.collections.encoding import count_in
from cacheservice.node.collections.stored import start_of
from cacheservice.node.shard.compression import Compression, size_of
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone, plain_kind
from cacheservice.store import PartitionedStore, Store, Usage, dead_before
from cacheservice.store.bounds import TAG_LOOKUPS_PER_STEP
from cacheservice.store.entry import contents_bytes, is_collection, value_start
from cacheservice.store.prefixes import Prefixes
from cacheservice.util.scheduler import Scheduler
from cacheservice.util.steps import chunks

MAX_NAMESPACES = 1_000
OTHERS = "*"
FEW_ENTRIES = 2_000
RECOUNT_MS = 10_000
"""Time for which the sizes of namespaces and databases are reused, in a store of at least FEW_ENTRIES."""
FEW_TAGGED = 200
"""Number of entries up to which removing a tag's takes about as long as the calls between nodes."""
FEW_IN_SAMPLE = 4
"""Likewise for a prefix and the walk through all keys, in matches among `Store.sample_keys`: 3 to 5 %."""
FEW_OF_TENANTS = 4_000
"""Likewise for the estimated number of some tenants' entries."""
LONE_SWEEPS = 32
"""Number of sweeps by tag that run side by side. They would save nothing by sharing a walk."""
_SIZES_PER_STEP = 128


class NamespaceSize(NamedTuple):
    """Memory usage of one namespace on this node."""

    entries: int
    size: int
    """Size of the entries in bytes, with keys and overhead."""
    saved: int
    """Bytes saved by compression."""


class _Search(Enum):
    """How the store finds the entries."""

    TAGS = auto()
    TENANTS = auto()
    PREFIXES = auto()


def _search_for(kind: RangeKind, patterns: list[str]) -> tuple[_Search, list[str]]:
    """Returns the search for these patterns, with its tags, marks or prefixes."""
    if plain_kind(kind) is RangeKind.TAG:
        return _Search.TAGS, patterns
    marks = [tenant_in(each) for each in patterns]
    return (
        (_Search.TENANTS, marks) if all(marks) else (_Search.PREFIXES, [prefix_of(each) for each in patterns])
    )


class _Lane(NamedTuple):
    """Sweeps that may share a walk. Short ones keep to themselves, so that none waits for a long one."""

    search: _Search
    is_short: bool
    partition: str | None


class Sweeps:
    """Invalidates and counts the entries of this node."""

    def __init__(
        self, store: Store | PartitionedStore, compression: Compression, clock: Clock, scheduler: Scheduler
    ) -> None:
        self._store = store
        self._compression = compression
        self._clock = clock
        self._scheduler = scheduler
        self._usage: Usage = {}
        self._counts_at = 0
        self._walks: dict[_Lane, asyncio.Task[None]] = {}
        """The latest shared walk that has not ended."""
        self._waiting: dict[_Lane, dict[str, None]] = {}
        """The tags, marks or prefixes of that walk, until it begins."""
        self._lone_sweeps = 0

    def may_cover_any(self, kind: RangeKind, patterns: list[str]) -> bool:
        """Whether any entry may have one of the tags or prefixes. Only tags can be ruled out at once."""
        return plain_kind(kind) is not RangeKind.TAG or self._count_tagged(patterns) > 0

    def covers_few(self, kind: RangeKind, patterns: list[str]) -> bool:
        """Estimates at once whether tags, tenants or prefixes of one namespace add little to a sweep."""
        return self._finds_few(*_search_for(kind, patterns))

    def _finds_few(self, search: _Search, names: list[str]) -> bool:
        if search is _Search.TAGS:
            return self._count_tagged(names) <= FEW_TAGGED
        if search is _Search.TENANTS:
            return sum(part.estimate_tenants(names) for part in self._store.parts.values()) <= FEW_OF_TENANTS
        sample = self._store.parts[self._store.part_of(names[0])].sample_keys()
        return len(Prefixes(names).select(sample)) <= FEW_IN_SAMPLE

    def _count_tagged(self, tags: list[str]) -> int:
        return sum(sum(map(part.tag_filter.count, tags)) for part in self._store.parts.values())

    async def remove(self, tombstones: list[RangeTombstone]) -> None:
        """Removes the entries that `Unswept` hides for `tombstones`, which must all have one kind.

        By tag or tenant, it costs about as much as the same number of deletions. By prefix, it also looks at
        every key.
        """
        search, names = _search_for(tombstones[0].kind, [each.pattern for each in tombstones])
        if search is _Search.TAGS and self._lone_sweeps < LONE_SWEEPS:
            self._lone_sweeps += 1
            try:
                await self._run(self._store.sweep_tags(names))
            finally:
                self._lone_sweeps -= 1
            return
        await self._scheduler.pause("invalidation")
        lane = self._lane_of(search, names)
        if lane not in self._waiting:
            self._waiting[lane] = {}
            self._walks[lane] = asyncio.create_task(self._walk(lane, self._walks.get(lane)))
        self._waiting[lane].update(dict.fromkeys(names))
        await asyncio.shield(self._walks[lane])

    def _lane_of(self, search: _Search, names: list[str]) -> _Lane:
        common = Prefixes(names).common if search is _Search.PREFIXES else ""
        partition = self._store.part_of(common) if ":" in common else None
        return _Lane(search, self._finds_few(search, names), partition)

    async def _walk(self, lane: _Lane, previous: asyncio.Task[None] | None) -> None:
        """After the previous walk, goes through the store for all sweeps that have arrived meanwhile.

        With a walk each, sweeps that arrive faster than they end would slow each other without limit.
        """
        if previous is not None:
            await asyncio.wait([previous])
        await self._scheduler.pause("invalidation")
        names = list(self._waiting.pop(lane))
        try:
            if lane.search is _Search.TAGS:
                for tags in chunks(names, TAG_LOOKUPS_PER_STEP):
                    await self._run(self._store.sweep_tags(tags))
            elif lane.search is _Search.TENANTS:
                await self._run(self._store.sweep_tenants(names))
            else:
                await self._run(self._store.sweep_prefixes(names))
        finally:
            if lane not in self._waiting:
                del self._walks[lane]

    async def _run(self, steps: Iterator[None]) -> None:
        await self._scheduler.pause("invalidation")
        for _ in steps:
            await self._scheduler.pause("invalidation")

    async def usage(self, limit: int) -> dict[str, NamespaceSize]:
        """Returns the memory usage of the `limit` largest namespaces.

        "" stands for keys without a namespace. Beyond MAX_NAMESPACES, the remaining ones are combined as
        OTHERS. The numbers come from `Store.sample`, and can be RECOUNT_MS old.
        """
        now, are_few = self._clock.now_ms(), len(self._store) < FEW_ENTRIES
        if are_few or now >= self._counts_at:
            self._usage = await self._count()
            self._counts_at = 0 if are_few else now + RECOUNT_MS
        await self._scheduler.pause("statistics")
        largest = sorted(self._usage.items(), key=lambda item: -item[1][1])[:limit]
        return {name: NamespaceSize(*map(round, numbers)) for name, numbers in largest}

    async def _count(self) -> Usage:
        usage: Usage = {}
        await self._scheduler.pause("statistics")
        for found in self._store.usage():
            for namespace, (entries, size, saved) in found.items():
                name = namespace if namespace in usage or len(usage) < MAX_NAMESPACES else OTHERS
                before = usage.get(name, (0.0, 0.0, 0.0))
                usage[name] = before[0] + entries, before[1] + size, before[2] + saved
            await self._scheduler.pause("statistics")
        return usage

    async def largest(self, limit: int) -> list[tuple[str, int]]:
        """Returns the keys with the largest values, and their uncompressed sizes in bytes, the largest first.

        Every entry is examined, because a sample would miss an outlier.
        """
        heap: list[tuple[int, str]] = []
        kept: set[str] = set()
        dead = dead_before(self._clock.now_ms() + 1)
        length: Callable[[bytes], int] = size_of if self._compression.is_on else len
        await self._scheduler.pause("big keys")
        for entries in self._store.batches(_SIZES_PER_STEP):
            for key, packed in entries:
                size = length(packed) - value_start(packed) + contents_bytes(packed)
                if (len(heap) < limit or size > heap[0][0]) and packed >= dead and key not in kept:
                    kept.add(key)
                    if len(heap) < limit:
                        heappush(heap, (size, key))
                    else:
                        kept.remove(heapreplace(heap, (size, key))[1])
            await self._scheduler.pause("big keys")
        return [(key, size) for size, key in sorted(heap, reverse=True)]

    def element_count(self, key: str) -> int:
        """Returns the number of elements of the key's collection; 0 if it has none."""
        packed = self._store.peek(key, self._clock.now_ms())
        if packed is None or not is_collection(packed):
            return 0
        return count_in(packed, start_of(packed, value_start(packed)))
