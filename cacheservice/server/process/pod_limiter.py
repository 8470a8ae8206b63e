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
from cacheservice.store.evacuation import PARTS, Evacuation
from cacheservice.store.segment import MAX_ENTRIES
from cacheservice.v1.admin_pb2 import Problem

LOAN_GAIN = 4
"""Bytes that entries are lent for each byte by which the process is below its target. So they get four
fifths of what is unused."""
REVIEW_MS = 1_000
REVIEW_PART = 256
"""The loan is reviewed at this interval, and when this part of max_memory has been taken or freed."""
SPAN_PART = 32
MIN_SPAN_BYTES = 8 << 20
"""The last growth below the ceiling, for which all evictable entries go: one part in so many of max_memory,
and at least these bytes."""
MIN_SEGMENTS_PER_TRIM = 32
GUARD_NS = 20_000_000
"""CPU time for which a process in the middle of that span frees memory before it serves requests again."""


class PodMemory(NamedTuple):
    """The bounds of a loan to the entries, in bytes."""

    process_limit: Callable[[], int]
    """Measures the size of the process, without messages in flight, from which it would use the reserves."""
    max_target: int
    """The size that it should not usually exceed, which leaves a margin for the kernel and for others."""
    copy_bytes: int
    """The most that copies of messages take, which no budget counts. The ceiling leaves room for it."""
    max_entry_bytes: Callable[[], int]
    """Returns what the node's volume can snapshot."""


class PodLimiter:
    """Sets the limit of the evictable entries by the size of the process.

    They get max_memory, and LOAN_GAIN times the distance of the process from its target. Over the last span
    below the pod's ceiling, their limit falls to its minimum. It depends only on the present size, and does
    not add up an excess: that would empty the store if evictions freed no pages.

    They seldom free any, so the limit falls in steps. Whenever enough holes have arisen, it stays as it is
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
        self._span = max(MIN_SPAN_BYTES, account.max_bytes // SPAN_PART)
        self._least_step = account.max_bytes // REVIEW_PART
        self._target = self._span_start = self._max_loan = 0
        self._review_at = self._reviewed_size = self._reviewed_freed = 0
        self._is_recalling = False
        """Whether the limit has yet to fall further."""
        self._open = self._closed = 0
        """The bytes of the open connections, and the total by which they have ever fallen."""
        self._least_overhead, self._freed_before = self._overhead(), 0
        """The lowest `_overhead` since the last evacuation, and `_freed` at its end."""
        self._turns = count()
        self._evacuation: Iterator[None] | None = None
        self._compaction: Iterator[None] | None = None
        self._copies = 0
        """The bytes by which the running evacuation has enlarged the process, until it frees its regions."""
        self._review()

    def check(self) -> bool:
        """Reviews the loan if that is due. Returns whether to call it again soon, and not just regularly."""
        if self._depth() > 0:
            self.on_near_ceiling()
        return self._review_if_due() or self._is_recalling

    def compact(self) -> bool:
        """Does one step of defragmenting the store. Returns False if there was none."""
        if self._evacuation is not None:
            if next(self._evacuation, False) is False:
                self._evacuation, self._review_at = None, 0
        elif self._compaction is not None:
            if next(self._compaction, False) is False:
                self._compaction, self._evacuation = None, self._evacuate_parts()
        else:
            return False
        return True

    def guard(self) -> bool:
        """Does upkeep's work near the ceiling, for longer the nearer it is, and above it until it is below.

        Upkeep has only a share of the time, and large values can be written faster than small ones are
        evicted and moved. Call it about every 10 ms while entries are written, and again in the loop's next
        iteration if it returns True.
        """
        began = self._clock.cpu_ns()
        while (depth := self._depth() - self._copies / self._span) > 0:
            if (self._clock.cpu_ns() - began) * (1 - depth) > GUARD_NS * depth:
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
            or self._freed() - self._reviewed_freed >= self._least_step
            or (self._is_recalling and not self._overfull())
        )
        if is_due:
            self._review()
        return is_due

    def _review(self) -> None:
        account = self._account
        self._measure_pod()
        size, depth = self._size(), self._depth()
        self._review_at = self._clock.now_ms() + REVIEW_MS
        self._reviewed_size, self._reviewed_freed = size, self._freed()
        self._least_overhead = min(self._least_overhead, self._overhead())
        holes_cost_entries = depth > 0 or LOAN_GAIN * (self._target - size) <= self._max_loan
        if holes_cost_entries and self._holes() >= self._part_bytes():
            self._evacuation = self._evacuate()
            return
        everything = account.evictable_bytes() + self._max_loan
        near_ceiling = depth * everything - self._max_loan
        wanted = max(
            min(0, self._balance(LOAN_GAIN * (size - self._target), LOAN_GAIN)),
            min(self._balance(near_ceiling, everything / self._span), account.evictable_bytes()),
            -self._max_loan,
        )
        # A larger step would get writes refused. A part that has nothing to evict must not stop the others.
        step = max(account.next_loan(), 0 if self._overfull() else self._least_step)
        self._is_recalling = wanted - account.withheld >= self._least_step
        withhold(account, min(wanted, account.withheld + step))

    def _balance(self, withheld: float, gain: float) -> int:
        """Returns what a rule will withhold once the entries, and with them the process, have adjusted.

        It asks for `withheld` bytes now, and `gain` more for each byte of growth. Granting that would
        overshoot, so that entries would be evicted and evacuated again and again.
        """
        free = min(part.limit - part.bytes for part in self._account.parts if part.evicts)
        when_full = self._account.withheld + max(0, free)
        return int(when_full + (withheld - when_full) / (1 + gain))

    def _measure_pod(self) -> None:
        account, pod, connections = self._account, self._pod, self._connections
        limit = pod.process_limit()
        self._target = min(limit, pod.max_target)
        # Entries that are swapped out, or not written yet, must not make room for more than could fit.
        most = min(self._target - self._slack, pod.max_entry_bytes())
        self._max_loan = max(0, most - self._fillable_bytes())
        connections.measure()
        was_open, self._open = self._open, connections.open_bytes()
        self._closed += max(0, was_open - self._open)
        self._span_start = max(
            limit - pod.copy_bytes - self._span,
            # A neighbour must not empty the store: it only keeps the process from growing.
            min(self._span_start, self._size()),
            int(MAX_GROWTH * account.max_bytes) + self._slack + connections.bytes,
        )

    def _evacuate(self) -> Iterator[None]:
        """Returns holes to the system by the cheapest means that works, and then forgets the rest."""
        return_free_memory()
        if self._holes() >= self._part_bytes() // 2:
            yield from self._evacuate_parts()
        if self._holes() >= self._part_bytes() // 2 and self._compaction is None:
            # They are free slots in the store's tables and pages. That takes too long to hold the limit.
            self._compaction = self._compact_segments()
        self._least_overhead, self._freed_before = self._overhead(), self._freed()

    def _compact_segments(self) -> Iterator[None]:
        """The copies take new pages, so the old ones are returned up to about PARTS times meanwhile."""
        parts = self._account.parts
        pause = max(MIN_SEGMENTS_PER_TRIM, sum(map(len, parts)) // MAX_ENTRIES // PARTS)
        for number, _ in enumerate(chain.from_iterable(part.compact() for part in parts), 1):
            if number % pause == 0:
                return_free_memory()
            yield

    def _evacuate_parts(self) -> Iterator[None]:
        """Evacuates one part of the heap after the other, until that gains nothing or changes nothing.

        It seems to gain without end if it takes the holes that new entries would have filled.
        """
        before = self._overhead()
        while (yield from self._evacuate_part()):
            self._measure_pod()
            if abs(before - (before := self._overhead())) < self._part_bytes() // 4:
                return

    def _evacuate_part(self) -> Generator[None, None, bool]:
        """Returns whether the process has shrunk by at least half of what was moved.

        Only the steps are measured, and not the requests between them.
        """
        evacuation, size = Evacuation(next(self._turns)), self._size()
        for _ in chain.from_iterable(part.evacuate(evacuation) for part in self._account.parts):
            self._copies += self._size() - size
            if self._copies > self._part_bytes() // 4 and self._depth() >= 1:
                break
            yield
            size = self._size()
        yield from evacuation.release()
        size = self._size()
        return_free_memory()
        gain, self._copies = size - self._size() - self._copies, 0
        return gain >= max(evacuation.moved_bytes // 2, self._part_bytes() // 16)

    def _size(self) -> int:
        return self._resident() - self._in_flight()

    def _depth(self) -> float:
        """Returns the fraction of the span that the process takes; 1 is the ceiling."""
        return (self._size() - self._span_start) / self._span

    def _overfull(self) -> list[Store]:
        return [part for part in self._account.parts if part.evicts and part.bytes > part.limit and len(part)]

    def _overhead(self) -> int:
        """Returns the size of the process without its entries and connections. Only its changes matter."""
        return self._size() - sum(part.bytes for part in self._account.parts) - self._open

    def _freed(self) -> int:
        """Returns the total of the bytes of all entries and connections that have gone."""
        return sum(part.stats.written - part.bytes for part in self._account.parts) + self._closed

    def _holes(self) -> int:
        """Estimates the memory that was freed since the last evacuation, and neither reused nor returned."""
        return min(self._overhead() - self._least_overhead, self._freed() - self._freed_before)

    def _part_bytes(self) -> int:
        """Returns about what one `Evacuation` can free."""
        return (self._account.max_bytes + self._max_loan) // PARTS

    def _fillable_bytes(self) -> int:
        """Returns max_memory without the HEADROOM that is free, which the account gives to no entries."""
        kept = [part for part in self._account.parts if not part.evicts]
        free = sum(max(0, min(part.max_bytes - part.bytes, int(HEADROOM * part.max_bytes))) for part in kept)
        return self._account.max_bytes - free
