"""Chooses the segment to evict from, so that the orders of all segments add up to one order of the store."""

from typing import Final

from cacheservice.store.segment import Segment

BATCH: Final = 32
"""Maximum number of entries that leave a segment before another one is considered."""
UNEVEN_PART: Final = 8
"""A segment that is emptier than the average by one part in so many loses no entry, and none loses more than
such a part at once. Thousands of evictions for one large value would otherwise empty some."""
SAMPLES: Final = 16
"""Number of segments whose victims are compared."""
OUTSIZED: Final = 16
"""An entry is outsized if it costs this many times the average."""
BYTES_PER_LOOK: Final = 1_024
"""The eviction of an outsized entry pays for a look at one segment for each multiple of this."""
MAX_LOOKS: Final = 512


class Victims:
    """Takes the fuller of two segments: one that is about to grow, and one that is selected in turn.

    That keeps all segments about equally full, as the balls in bins of Azar et al. ("Balanced Allocations",
    STOC 1994), so their victims are about equally cold. It fails in two cases:

    - While small entries replace large ones, most segments have no old entry left. So the eviction of an
      outsized entry is followed by a search for the oldest other one that is its segment's victim.
    - Beside many protected entries, a segment may have too few others to resemble the store. The victims of
      such sparse segments are compared by their last use.
    """

    def __init__(self) -> None:
        self._cursor = 0
        self._looks = 0
        self._outsized_bytes = 0

    def to_evict(self, segments: list[Segment], growing: Segment, cached: int) -> tuple[Segment, int]:
        """Returns a segment, and how many victims to take from it. `cached` entries exist, at least one."""
        looks, self._looks = self._looks, 0
        if looks and (found := self._oldest(segments, looks, self._outsized_bytes)) is not None:
            return found, 1
        other = self._next(segments)
        fuller = other if other.fullness > growing.fullness else growing
        while not fuller.is_sparse and fuller.fullness < cached - cached // UNEVEN_PART:
            fuller = self._next(segments)
        if fuller.is_sparse:
            return self._oldest(segments, len(segments), 0) or fuller, 1
        return fuller, min(BATCH, fuller.policy.count // UNEVEN_PART + 1)

    def evicted(self, cost: int, average: int) -> None:
        """Gets the cost of the last victim of a batch, and the average cost of an entry."""
        if cost >= OUTSIZED * average:
            self._looks, self._outsized_bytes = min(MAX_LOOKS, cost // BYTES_PER_LOOK), OUTSIZED * average

    def to_demote(self, segments: list[Segment], growing: Segment, tier: int) -> Segment:
        """Returns the segment whose coldest entry of a protected tier is next. Some segment must have one."""
        while True:
            other = self._next(segments)
            own, others = growing.policy.count_in(tier), other.policy.count_in(tier)
            if own or others:
                return other if others << other.depth > own << growing.depth else growing

    def _oldest(self, segments: list[Segment], looks: int, min_cost: int) -> Segment | None:
        """Looks at so many segments for victims that cost at least `min_cost`, and compares the first ones.

        Only without a `min_cost` does it take sparse segments, whose victims may be in use.
        """
        oldest: Segment | None = None
        oldest_use, samples = (0, 0), 0
        for _ in range(min(looks, len(segments))):
            segment = self._next(segments)
            if not segment.policy.count or (
                min_cost and (segment.is_sparse or segment.victim_cost() < min_cost)
            ):
                continue
            use = segment.last_use_of_victim()
            if oldest is None or use < oldest_use:
                oldest, oldest_use = segment, use
            samples += 1
            if samples == SAMPLES:
                break
        return oldest

    def _next(self, segments: list[Segment]) -> Segment:
        self._cursor = (self._cursor + 1) % len(segments)
        return segments[self._cursor]
