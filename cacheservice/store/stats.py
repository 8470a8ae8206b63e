"""Operation counters of a store, and the sample of its entries from which other figures are estimated."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from cacheservice.keys import namespace_of
from cacheservice.store.dictionary import bytes_saved
from cacheservice.store.entry import is_compressed
from cacheservice.store.segment import Segment
from cacheservice.store.slots import FIRST_SLOT
from cacheservice.store.table import Table

Usage = dict[str, tuple[float, float, float]]
"""By namespace: number of entries, of bytes, and of bytes that are saved by compressed values."""

Sample = tuple[float, list[tuple[str, bytes]]]
"""Keys with their packed entries, and the number of entries that each of them stands for."""

SAMPLED_ENTRIES: Final = 20_000
"""Number of entries in a sample, enough to know each namespace's share to about a percentage point.

A smaller store is read whole.
"""
HEAVY_SEGMENTS: Final = 16
"""A segment that has at least 1/HEAVY_SEGMENTS of the store's bytes is always sampled."""
_ENTRIES_PER_STEP: Final = 32
_SEGMENTS_PER_STEP: Final = 64


@dataclass(slots=True)
class StoreStats:
    """Counters since the store was created."""

    hits: int = 0
    misses: int = 0
    sets: int = 0
    written: int = 0
    """Total cost in bytes of all entries written, including overhead."""
    deletes: int = 0
    evictions: int = 0
    """Entries removed to make room."""
    refusals: int = 0
    """Writes refused for lack of room by a store that does not evict."""
    expired_on_access: int = 0
    expired_unseen: int = 0
    """Expired entries removed by `maintain`."""
    invalidated: int = 0
    """Entries removed by tag or by prefix."""

    @property
    def reads(self) -> int:
        return self.hits + self.misses

    @property
    def expirations(self) -> int:
        return self.expired_on_access + self.expired_unseen


def entries_of(table: Table, size: int) -> Iterator[list[tuple[str, bytes]]]:
    """Yields the table's keys and packed entries, at most `size` in a step.

    An entry that exists throughout is found once: it keeps its slot, and a segment that renumbers its slots
    leaves the old table as it was.
    """
    for first in range(FIRST_SLOT, table.end, size):
        yield [(table.key(slot), table.packed(slot)) for slot in table.slots_between(first, first + size)]


def sample_of(segments: Iterator[tuple[int, Segment]], count: int, size: int) -> Iterator[Sample]:
    """Yields a sample of a store of `count` entries and `size` bytes, in short steps; some have no entries.

    The sample consists of whole segments, with up to about twice SAMPLED_ENTRIES in all. A segment with many
    bytes has a higher chance to be chosen, and the weight of its entries is the inverse of that chance
    (Horvitz and Thompson, JASA 1952). So a huge collection is neither overlooked nor multiplied. The weights
    are scaled so that they add up to the store's number of entries.
    """
    chosen: list[tuple[Table, float]] = []
    credit, actual, estimated = 0.5, 0, 0.0
    for number, (_, segment) in enumerate(segments):
        chance = min(1.0, max(SAMPLED_ENTRIES / max(1, count), HEAVY_SEGMENTS * segment.bytes / max(1, size)))
        credit += chance
        if credit >= 1.0:
            credit -= 1.0
            chosen.append((segment.table, chance))
            if chance < 1.0:
                estimated += segment.count / chance
        if chance < 1.0:
            actual += segment.count
        if not (number + 1) % _SEGMENTS_PER_STEP:
            yield 1.0, []
    for table, chance in chosen:
        weight = actual / estimated / chance if chance < 1.0 and estimated else 1.0
        for entries in entries_of(table, _ENTRIES_PER_STEP):
            yield weight, entries


def usage_of(samples: Iterator[Sample], cost: Callable[[str, bytes], int]) -> Iterator[Usage]:
    """Yields the numbers of entries and bytes by namespace that each step of a sample stands for."""
    for weight, entries in samples:
        found: Usage = {}
        for key, packed in entries:
            namespace = namespace_of(key)
            count, size, saved = found.get(namespace, (0.0, 0.0, 0.0))
            if is_compressed(packed):
                saved += weight * bytes_saved(packed)
            found[namespace] = count + weight, size + weight * cost(key, packed), saved
        yield found
