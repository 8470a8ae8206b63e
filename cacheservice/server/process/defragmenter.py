"""Estimates the holes that entries and connections leave in the heap, and returns them to the system.

An eviction seldom frees a page of memory. It leaves a hole among other entries, which a large value cannot
use. So the limit falls only in small steps. New entries can fill the holes that expiry or an invalidation
leaves. So the node acts only if the holes reduce the loan, and are larger than the room that is left for new
entries by 1/32 of the entries' memory. Near the ceiling, which pod_limiter.py describes, that room does not
count. The limit then stays as it is while the node returns the holes to the system:

1. The node returns the pages that are free already. If writes of mixed sizes keep taking them again, it
   leaves them up to an eighth of the entries' memory, which saves page faults.
2. It evacuates 1/32 of the heap: it copies the entries there into the holes elsewhere, and returns the
   emptied pages. It repeats this while that helps. Entries above 32 KiB need no move, and large collections
   cannot be moved. Nor can objects below 480 bytes, which Python keeps in pools of its own. So a node that
   lends pads the table's pages of very small entries to that size, if they have at least half of it.
3. If holes remain, it copies all segments, which closes the gaps in their tables, and evacuates again. The
   limit may fall during that copy.

Large messages leave free pages too (see `configure_allocator`). No entry must go for these, so the node
returns them before it lowers the limit.
"""

from collections.abc import Callable, Generator, Iterator, Sequence
from itertools import chain, count

from cacheservice.server.process.memory import return_free_memory
from cacheservice.store import Store
from cacheservice.store.evacuation import STRIPES, Evacuation

MAX_SPARE_STRIPES = 4


class Defragmenter:
    """Uses the cheapest means that works: a trim, then evacuations, and then a compaction of all segments.

    Sizes are in bytes. The *overhead* is the size of the process without its entries and connections.
    """

    def __init__(
        self, parts: Sequence[Store], size: Callable[[], int], is_at_ceiling: Callable[[], bool]
    ) -> None:
        """`size` measures the process. At the ceiling, an evacuation that mainly enlarges it is given up."""
        self.stripe_bytes = 0
        """About what one `Evacuation` can free; see `update`."""
        self.growth = 0
        """By how much the running evacuation has enlarged the process, until it frees its stripe."""
        self._parts, self._size, self._is_at_ceiling = parts, size, is_at_ceiling
        self._open = self._closed = 0
        """The memory of the open connections, and the total by which it has ever fallen."""
        self._least_overhead, self._freed_before, self._written_before = self._overhead(), 0, 0
        """The lowest overhead since the last run, and `_freed` and `_written` at its end."""
        self._least_unexplained = self._least_overhead
        """The lowest difference of overhead and turnover since the pages of messages were last returned."""
        self._spare_until = 0
        """The value of `_written` at which `spare_bytes` has faded."""
        self._turns = count()
        self._run: Iterator[None] | None = None
        self._compaction: Iterator[None] | None = None

    @property
    def is_running(self) -> bool:
        """Whether the process may be about to shrink. A compaction does not count: it takes seconds."""
        return self._run is not None

    def update(self, most_entries: int) -> None:
        """Takes the most memory that entries may have. Call it often."""
        self.stripe_bytes = most_entries // STRIPES
        self._least_overhead = min(self._least_overhead, self._overhead())

    def set_connection_bytes(self, size: int) -> None:
        """Takes the memory of the open connections."""
        self._closed += max(0, self._open - size)
        self._open = size

    def return_pages_of_messages(self, tolerated: int) -> None:
        """Returns free pages if the overhead has lately outgrown the turnover by more than `tolerated`."""
        if self._overhead() - self.turnover() > self._least_unexplained + tolerated:
            return_free_memory()
            self._least_unexplained = self._overhead() - self.turnover()
        self._least_unexplained = min(self._least_unexplained, self._overhead() - self.turnover())

    def holes(self) -> int:
        """Estimates the memory that was freed since the last run, and neither reused nor returned."""
        return max(0, min(self._overhead() - self._least_overhead, self._freed() - self._freed_before))

    def spare_bytes(self) -> int:
        """Returns how much free memory the process should keep, because writes would take it again at once.

        Values of mixed sizes do so, and would pay a page fault for each page. It fades with further writes.
        """
        return max(0, self._spare_until - self._written()) // STRIPES

    def turnover(self) -> int:
        """Returns all memory that entries have ever taken, plus all that they and connections have freed."""
        return self._written() + self._freed()

    def start(self) -> None:
        self._run = self._return_holes()

    def step(self) -> bool:
        """Returns False if it had nothing to do."""
        if self._run is not None:
            if next(self._run, False) is False:
                self._run = None
        elif self._compaction is not None:
            if next(self._compaction, False) is False:
                self._compaction, self._run = None, self._evacuate_stripes()
        else:
            return False
        return True

    def _return_holes(self) -> Iterator[None]:
        """Forgets those that remain, so that only new holes start another run."""
        size = self._size()
        return_free_memory()
        if self.stripe_bytes // 2 <= size - self._size() <= 2 * (self._written() - self._written_before):
            # These were free pages, and it was writes that had left them.
            more = min(self.spare_bytes() + self.stripe_bytes, MAX_SPARE_STRIPES * self.stripe_bytes)
            self._spare_until = self._written() + more * STRIPES
        if self.holes() >= self.stripe_bytes // 2:
            yield from self._evacuate_stripes()
        if self.holes() >= self.stripe_bytes // 2 and self._compaction is None:
            self._compaction = self._compact_segments()  # They may be free slots in the store's tables.
        self._least_overhead = self._overhead()
        self._freed_before, self._written_before = self._freed(), self._written()

    def _evacuate_stripes(self) -> Iterator[None]:
        """Evacuates one stripe after the other, until that gains nothing, or the overhead stays the same.

        Under steady writes each would seem to gain, because it fills the holes that new entries would have.
        """
        for _ in range(STRIPES):
            before = self._overhead()
            has_gained = yield from self._evacuate_stripe()
            if not has_gained or abs(self._overhead() - before) < self.stripe_bytes // 4:
                return

    def _evacuate_stripe(self) -> Generator[None, None, bool]:
        """Returns whether the process has shrunk by at least half of what was moved.

        Only the steps are measured, and not the requests between them.
        """
        evacuation, size = Evacuation(next(self._turns)), self._size()
        for _ in chain.from_iterable(part.evacuate(evacuation) for part in self._parts):
            self.growth += self._size() - size
            if self.growth > self.stripe_bytes // 4 and self._is_at_ceiling():
                break
            yield
            size = self._size()
        yield from evacuation.release()
        size = self._size()
        return_free_memory()
        gain, self.growth = size - self._size() - self.growth, 0
        return gain >= max(evacuation.moved_bytes // 2, self.stripe_bytes // 16)

    def _compact_segments(self) -> Iterator[None]:
        """Frees the old pages only once the copies have taken new ones, because a trim delays requests."""
        least = self._overhead()
        for _ in chain.from_iterable(part.compact() for part in self._parts):
            overhead = self._overhead()
            least = min(least, overhead)
            if overhead - least >= self.stripe_bytes // 8:
                return_free_memory()
                least = self._overhead()
            yield

    def _overhead(self) -> int:
        return self._size() - sum(part.bytes for part in self._parts) - self._open

    def _written(self) -> int:
        return sum(part.stats.written for part in self._parts)

    def _freed(self) -> int:
        """Returns the total memory of all entries and connections that have gone."""
        return self._written() - sum(part.bytes for part in self._parts) + self._closed
