"""Lends evictable entries what the measured process leaves of its pod (docs/design/storage.md, "Memory")."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from itertools import chain, count
from typing import NamedTuple

from cacheservice.clock import Clock
from cacheservice.server.process.memory import (
    MAX_GROWTH,
    SLACK_BYTES,
    ConnectionMemory,
    cannot_be_freed,
    return_free_memory,
    withhold,
)
from cacheservice.store import Store
from cacheservice.store.account import MemoryAccount
from cacheservice.store.bounds import HEADROOM
from cacheservice.store.evacuation import STRIPES, Evacuation
from cacheservice.store.segment import MAX_ENTRIES
from cacheservice.v1.admin_pb2 import Problem

LOAN_GAIN = 4
"""Bytes that entries are lent for each byte by which the process is below its target. So they get four
fifths of what is unused."""
REVIEW_MS = 1_000
REVIEW_PART = 256
"""The loan is reviewed at this interval, and when this part of max_memory has been taken or freed."""
ZONE_PART = 32
MIN_ZONE_BYTES = 8 << 20
"""Width of the zone below the ceiling across which the limit of evictable entries falls to its minimum: one
part in so many of max_memory, and at least these bytes."""
GUARD_NS = 1_000_000
GUARD_GROWTH = 256
"""CPU time for which `guard` frees memory at the start of that zone, and the factor by which it grows over
each width of the zone: 16 ms in the middle, a quarter of a second at the ceiling, and seconds above it."""
MIN_SEGMENTS_PER_TRIM = 32
"""A compaction copies at least so many segments between two calls of malloc_trim."""


class PodMemory(NamedTuple):
    """The bounds of a loan to the entries, in bytes."""

    process_limit: Callable[[], int]
    """Measures how large the process may be, without its messages, and leave buffers and scripts theirs."""
    max_target: int
    """The size that it should not usually exceed, which leaves a margin for the kernel and for others."""
    copy_bytes: int
    """The most that copies of messages take, which no budget counts. The ceiling leaves room for it."""
    max_entry_bytes: Callable[[], int]
    """Returns what the node's volume can snapshot."""


class PodLimiter:
    """Sets the limit of the evictable entries by the size of the process.

    They get max_memory, and LOAN_GAIN times the bytes by which the process is below its target. Across a
    zone below the pod's ceiling, their limit falls to its minimum. This is a proportional controller: an
    integral term would empty the store if evictions freed no pages.

    Evictions seldom do, so the limit falls in steps. Whenever enough holes have arisen, it stays as it is
    while an `Evacuation` turns them into free pages. So entries go only for memory that is in use.
    """

    def __init__(
        self,
        account: MemoryAccount,
        pod: PodMemory,
        clock: Clock,
        resident: Callable[[], int],
        in_flight: Callable[[], int],
        *,
        region_bytes: int,
        connections: ConnectionMemory,
        lazy_free: Callable[[int], bool],
    ) -> None:
        """Grants the loan at once, because a restore or a handoff needs the room from its start.

        `resident` returns the memory of the process in bytes, and `in_flight` that of its messages.
        `lazy_free` gets the time, frees some of what has left the store, and returns whether more is left.
        """
        self.on_near_ceiling: Callable[[], None] = lambda: None
        """Called when `check` finds that `guard` has work, although nothing may have been written."""
        self._account, self._pod, self._clock, self._connections = account, pod, clock, connections
        self._resident, self._in_flight, self._lazy_free = resident, in_flight, lazy_free
        self._slack = SLACK_BYTES + region_bytes
        self._zone = max(MIN_ZONE_BYTES, account.max_bytes // ZONE_PART)
        self._least_step = account.max_bytes // REVIEW_PART
        self._target = self._zone_start = self._max_loan = 0
        self._review_at = self._reviewed_size = self._reviewed_turnover = 0
        self._is_recalling = False
        """Whether the limit has yet to fall further."""
        self._open = self._closed = 0
        """The bytes of the open connections, and the total by which they have ever fallen."""
        self._least_overhead, self._freed_before = self._overhead(), 0
        """The lowest `_overhead` since the last evacuation, and `_freed` at its end."""
        self._turns = count()
        self._evacuation: Iterator[None] | None = None
        self._compaction: Iterator[None] | None = None
        self._evacuation_growth = 0
        """The bytes by which the running evacuation has enlarged the process, until it frees its stripe."""
        self._review()

    def check(self) -> bool:
        """Reviews the loan if that is due, and may ask for `guard`. Returns whether to call it again soon."""
        if self._pressure() > 0:
            self.on_near_ceiling()
        return self._review_if_due() or self._is_recalling

    def compact(self) -> bool:
        """Does one step of defragmenting the store. Returns False if there was none."""
        if self._evacuation is not None:
            if next(self._evacuation, False) is False:
                self._evacuation, self._review_at = None, 0
        elif self._compaction is not None:
            if next(self._compaction, False) is False:
                self._compaction, self._evacuation = None, self._evacuate_stripes()
        else:
            return False
        return True

    def guard(self) -> bool:
        """Does upkeep's work near the ceiling, for longer the larger the process is.

        Upkeep has only a share of the time, and large values can be written faster than small ones are
        evicted and moved. Call it about every 10 ms while entries are written, and again in the loop's next
        iteration if it returns True.
        """
        began = self._clock.cpu_ns()
        while (pressure := self._pressure() - self._evacuation_growth / self._zone) > 0:
            if self._clock.cpu_ns() - began > GUARD_NS * GUARD_GROWTH ** min(pressure, 4):
                return True
            if self._lazy_free(self._clock.now_ms()):
                continue
            self._review_if_due()
            overfull = self._overfull()
            for part in overfull:
                part.maintain(self._clock.now_ms())
            if not (self.compact() or overfull or self._is_recalling):
                break
        return False

    def warnings(self, node_id: str, resident: int, in_flight: int) -> list[Problem]:
        """Says what holds the memory of the process, if entries have had to give up half of theirs for it."""
        if 2 * self._account.withheld < self._account.evictable_bytes():
            return []
        return [cannot_be_freed(node_id, self._account, self._connections, resident, in_flight)]

    def _review_if_due(self) -> bool:
        is_due = self._evacuation is None and (
            self._clock.now_ms() >= self._review_at
            or abs(self._size() - self._reviewed_size) >= self._least_step
            or self._turnover() - self._reviewed_turnover >= self._least_step
            or (self._is_recalling and not self._overfull())
        )
        if is_due:
            self._review()
        return is_due

    def _review(self) -> None:
        account = self._account
        self._measure_pod()
        size, pressure = self._size(), self._pressure()
        self._review_at = self._clock.now_ms() + REVIEW_MS
        self._reviewed_size, self._reviewed_turnover = size, self._turnover()
        self._least_overhead = min(self._least_overhead, self._overhead())
        holes_cost_entries = pressure > 0 or LOAN_GAIN * (self._target - size) <= self._max_loan
        if holes_cost_entries and self._holes() >= self._stripe_bytes():
            self._evacuation = self._reclaim_holes()
            return
        everything = account.evictable_bytes() + self._max_loan
        near_ceiling = pressure * everything - self._max_loan
        most = min(max(0, near_ceiling), account.evictable_bytes())
        wanted = max(
            min(0, self._steady_state(LOAN_GAIN * (size - self._target), LOAN_GAIN)),
            min(self._steady_state(near_ceiling, everything / self._zone), int(most)),
            -self._max_loan,
        )
        # A larger step would get writes refused. A part that has nothing to evict must not stop the others.
        step = max(account.next_loan(), 0 if self._overfull() else self._least_step)
        self._is_recalling = wanted - account.withheld >= self._least_step
        withhold(account, min(wanted, account.withheld + step))

    def _steady_state(self, withheld: float, gain: float) -> int:
        """Returns the fixed point of a rule that withholds so much now, and `gain` times any growth.

        Its present output would overshoot, so that entries would be evicted and evacuated again and again.
        """
        free = min(part.limit - part.bytes for part in self._account.parts if part.evicts)
        when_full = self._account.withheld + max(
            0, free - max(0, self._holes())
        )  # New entries fill holes first.
        return int(when_full + (withheld - when_full) / (1 + gain))

    def _measure_pod(self) -> None:
        account, pod, connections = self._account, self._pod, self._connections
        limit = pod.process_limit()
        self._target = min(limit, pod.max_target)
        # Entries that are swapped out, or not written yet, must not make room for more than could fit.
        most = min(self._target - self._slack, pod.max_entry_bytes())
        self._max_loan = max(0, most - self._fillable_bytes())
        was_open, self._open = self._open, connections.measure()
        self._closed += max(0, was_open - self._open)
        self._zone_start = max(
            limit - pod.copy_bytes - self._zone,
            # A neighbour must not empty the store: it only keeps the process from growing.
            min(self._zone_start, self._size()),
            int(MAX_GROWTH * account.max_bytes) + self._slack + connections.bytes,
        )

    def _reclaim_holes(self) -> Iterator[None]:
        """Returns holes to the system by the cheapest means that works, and then forgets the rest."""
        return_free_memory()
        if self._holes() >= self._stripe_bytes() // 2:
            yield from self._evacuate_stripes()
        if self._holes() >= self._stripe_bytes() // 2 and self._compaction is None:
            # They are free slots in the store's tables and pages. Closing them is too slow to wait for.
            self._compaction = self._compact_segments()
        self._least_overhead, self._freed_before = self._overhead(), self._freed()

    def _compact_segments(self) -> Iterator[None]:
        """The copies take new pages, so the old ones are returned up to about STRIPES times meanwhile."""
        parts = self._account.parts
        pause = max(MIN_SEGMENTS_PER_TRIM, sum(map(len, parts)) // MAX_ENTRIES // STRIPES)
        for number, _ in enumerate(chain.from_iterable(part.compact() for part in parts), 1):
            if number % pause == 0:
                return_free_memory()
            yield

    def _evacuate_stripes(self) -> Iterator[None]:
        """Evacuates one stripe after the other, until that gains nothing, or the overhead stays the same.

        Under steady writes each would seem to gain, because it fills the holes that new entries would have.
        """
        for _ in range(STRIPES):
            before = self._overhead()
            has_gained = yield from self._evacuate_stripe()
            self._measure_pod()
            if not has_gained or abs(self._overhead() - before) < self._stripe_bytes() // 4:
                return

    def _evacuate_stripe(self) -> Generator[None, None, bool]:
        """Returns whether the process has shrunk by at least half of what was moved.

        Only the steps are measured, and not the requests between them.
        """
        evacuation, size = Evacuation(next(self._turns)), self._size()
        for _ in chain.from_iterable(part.evacuate(evacuation) for part in self._account.parts):
            self._evacuation_growth += self._size() - size
            if self._evacuation_growth > self._stripe_bytes() // 4 and self._pressure() >= 1:
                break
            yield
            size = self._size()
        yield from evacuation.release()
        size = self._size()
        return_free_memory()
        gain, self._evacuation_growth = size - self._size() - self._evacuation_growth, 0
        return gain >= max(evacuation.moved_bytes // 2, self._stripe_bytes() // 16)

    def _size(self) -> int:
        return self._resident() - self._in_flight()

    def _pressure(self) -> float:
        """Returns where the process is in the zone below the ceiling: 0 at its start, and 1 at its end."""
        return (self._size() - self._zone_start) / self._zone

    def _overfull(self) -> list[Store]:
        return [part for part in self._account.parts if part.evicts and part.bytes > part.limit and len(part)]

    def _overhead(self) -> int:
        """Returns the size of the process without its entries and connections. Only its changes matter."""
        return self._size() - sum(part.bytes for part in self._account.parts) - self._open

    def _freed(self) -> int:
        """Returns the total of the bytes of all entries and connections that have gone."""
        return sum(part.stats.written - part.bytes for part in self._account.parts) + self._closed

    def _turnover(self) -> int:
        return sum(part.stats.written for part in self._account.parts) + self._freed()

    def _holes(self) -> int:
        """Estimates the memory that was freed since the last evacuation, and neither reused nor returned."""
        return min(self._overhead() - self._least_overhead, self._freed() - self._freed_before)

    def _stripe_bytes(self) -> int:
        """Returns about what one `Evacuation` can free."""
        return (self._account.max_bytes + self._max_loan) // STRIPES

    def _fillable_bytes(self) -> int:
        """Returns max_memory without the HEADROOM that is free, which the account gives to no entries."""
        kept = [part for part in self._account.parts if not part.evicts]
        free = sum(max(0, min(part.max_bytes - part.bytes, int(HEADROOM * part.max_bytes))) for part in kept)
        return self._account.max_bytes - free
