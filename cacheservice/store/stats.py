"""Operation counters of a store, and its memory usage by namespace."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from cacheservice.keys import namespace_of
from cacheservice.store.dictionary import bytes_saved
from cacheservice.store.entry import is_compressed
from cacheservice.store.segment import Segment

Usage = dict[str, tuple[float, float, float]]
"""By namespace: number of entries, of bytes, and of bytes that are saved by compressed values."""

SEGMENTS_COUNTED = 128
"""Maximum number of segments that `usage_of` samples.

They have up to 163,840 entries, which is enough to know the share of each namespace to a tenth of a point.
"""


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


def usage_of(segments: Sequence[Segment], cost: Callable[[str, bytes], int]) -> Iterator[Usage]:
    """Yields numbers of entries and bytes by namespace, one segment per step; the caller adds them up.

    If there are more than SEGMENTS_COUNTED segments, that many are sampled, and the numbers are scaled up.
    """
    counted = segments[:: -(-len(segments) // SEGMENTS_COUNTED)]
    scale = len(segments) / len(counted)
    for segment in counted:
        found: dict[str, list[float]] = {}
        for key, packed in segment.items():
            tally = found.setdefault(namespace_of(key), [0.0, 0.0, 0.0])
            tally[0] += scale
            tally[1] += scale * cost(key, packed)
            if is_compressed(packed):
                tally[2] += scale * bytes_saved(packed)
        yield {namespace: (entries, size, saved) for namespace, (entries, size, saved) in found.items()}
