"""Keeps the resident memory of the whole process within its limit, including fragmentation.

Memory has four separate budgets: max_memory, which the `MemoryAccount` divides, requests and responses in
flight, connections, and the program (SLACK_BYTES). Evictable entries get what the measured process leaves.
"""

from __future__ import annotations

import asyncio
import ctypes
import errno
import gc
import logging
import os
import resource
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

from cacheservice.clock import Clock
from cacheservice.node.memory.budgets import Budgets
from cacheservice.rpc.connection_pool import ConnectionPool
from cacheservice.rpc.server import MemoryBudget, refusing_budget
from cacheservice.store import Store
from cacheservice.store.account import MemoryAccount
from cacheservice.store.bounds import HEADROOM
from cacheservice.v1.admin_pb2 import Problem

_log = logging.getLogger(__name__)

SLACK_BYTES = 64 << 20
"""Memory of a process for everything but max_memory, connections and messages in flight."""
COMPACT_ABOVE = 1.05
WITHHOLD_ABOVE = 1.07
MAX_GROWTH = 1.11
"""Levels of the resident memory, as multiples of max_memory; see `MemoryLimiter`. They leave out the other
budgets, and what the pod adds to the target. The documented limit is 1.15, which leaves room for what is
written during a TRIM_PAUSE."""
GAIN = 3
"""Bytes that entries give up for each byte by which the process is above WITHHOLD_ABOVE."""
LOAN_GAIN = 4
"""Bytes that they are lent for each byte by which it is below. So they get four fifths of what is unused."""
TRIAL = 0.25
"""Fraction of max_memory that entries give up above MAX_GROWTH before the process has to shrink in return."""
CHECK_PAUSE = 0.01
TRIM_PAUSE = 0.04
COMPACTION_PAUSE = 0.1
"""Fractions of max_memory that must be written between two checks, calls of malloc_trim, and compactions."""
REVIEW_MS = 1_000
"""Interval at which a loan is reviewed while nothing is written: other processes and the kernel can grow."""
SPAN_PART = 32
MIN_SPAN_BYTES = 8 << 20
"""The last growth below a process's ceiling, for which all evictable entries go: one part in so many of
max_memory, and at least these bytes."""
LAG_PART = 16
"""There, one part in so many of the evictable entries may await eviction before requests wait for it."""
GUARD_BYTES = 1 << 20
"""Bytes that must be written between two comparisons of the process with its ceiling."""
URGENT_SEGMENTS = 64
"""Segments that a step of compaction takes above MAX_GROWTH, in about 20 ms. Otherwise it takes one."""
YOUNG_OBJECTS = 5_000
"""Threshold of the garbage collector's youngest generation. With Python's 700 to 2,000, a collection would
run every time that the queues of an overloaded node refill."""

_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
_M_TRIM_THRESHOLD = -1
_MMAP_THRESHOLD = 256 << 10
_TRIM_THRESHOLD = 16 << 20
_STATM = Path("/proc/self/statm")
_DESCRIPTORS = Path("/proc/self/fd")
_PAGE_BYTES = os.sysconf("SC_PAGESIZE")


def configure_allocator() -> None:
    """Tunes glibc's malloc against fragmentation. Call it before any thread starts.

    By default, each thread may get its own arena, and the mmap threshold grows with the largest values seen.
    With mixed value sizes, this wastes up to half of the memory.

    Message buffers use the same threshold, and page faults are expensive. So the threshold is higher than
    would be best for values alone, and the heap is trimmed lazily. Does nothing without `mallopt`.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(_M_ARENA_MAX, 1)
        mallopt(_M_MMAP_THRESHOLD, _MMAP_THRESHOLD)
        mallopt(_M_TRIM_THRESHOLD, _TRIM_THRESHOLD)


def configure_gc() -> None:
    """Excludes all existing objects from garbage collection, and makes collections less frequent.

    Modules and servicers live as long as the process, and scanning them is most of a full collection. The
    collector does not track entries, only tags that several entries share.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS)


def return_free_memory() -> None:
    """Returns free heap pages to the operating system. Blocks for about a microsecond per free chunk."""
    with suppress(OSError, AttributeError):
        # Looked up in libc itself, because the container image overrides the global symbol; see no_trim.c.
        ctypes.CDLL("libc.so.6").malloc_trim(0)


def resident_bytes(pid: int | None = None) -> int:
    """Returns the resident memory of a process (by default this one) in bytes, or 0 if it is not reported.

    File-backed pages, such as code, are excluded because the kernel can reclaim them.
    """
    try:
        statm = os.pread(_statm(), 100, 0) if pid is None else Path(f"/proc/{pid}/statm").read_bytes()
    except OSError:
        return 0
    _, resident, file_backed, *_ = statm.split()
    return (int(resident) - int(file_backed)) * _PAGE_BYTES


@cache
def _statm() -> int:
    """Returns a descriptor of /proc/self/statm, kept open in case the process runs out of descriptors."""
    return os.open(_STATM, os.O_RDONLY | os.O_CLOEXEC)


def open_files() -> int:
    """Returns the number of the process's file descriptors, or 0 if the system does not report it."""
    try:
        # Linux reports the number as the size since 6.2.
        return _DESCRIPTORS.stat().st_size or len(os.listdir(_DESCRIPTORS))
    except OSError as error:
        return resource.getrlimit(resource.RLIMIT_NOFILE)[0] if error.errno == errno.EMFILE else 0


class ConnectionMemory:
    """Estimates the memory of connections, at `each_bytes` for each and up to `max_bytes`.

    It counts open files, which includes every port, the other nodes, and grpcio, which reports no number.
    """

    def __init__(self, each_bytes: int, max_bytes: int, count: Callable[[], int] = open_files) -> None:
        self.count = count
        self.bytes = 0
        """The highest estimate so far: closed connections leave holes, for which entries should not pay."""
        self._each_bytes = each_bytes
        self._max_bytes = max_bytes

    def measure(self) -> None:
        self.bytes = max(self.bytes, min(self._max_bytes, self.open_bytes()))

    def open_bytes(self) -> int:
        return self.count() * self._each_bytes

    def closed_bytes(self) -> int:
        """Returns the part of `bytes` that is due to connections which have been closed since."""
        return max(0, self.bytes - self.open_bytes())


class ConnectionLoan:
    """Lends the memory of evictable entries to connections beyond their `reserve` of bytes."""

    def __init__(self, budgets: Budgets, pool: ConnectionPool, each_bytes: int, reserve: int) -> None:
        self._account = budgets.memory
        self._budget = budgets.add("connections", 0, budgets.memory.charge_connections)
        self._pool = pool
        self._each_bytes = each_bytes
        self._reserve = reserve

    def adjust(self) -> None:
        """Borrows or returns memory, and tells the ports how many clients to admit. Call it regularly."""
        budget = self._budget
        budget.limit = self._account.connection_limit()
        needed = max(0, self._pool.count_open() * self._each_bytes - self._reserve)
        # Open connections keep their loan if the limit falls: their memory is in use either way.
        available = max(budget.total, min(budget.limit, budget.total + self._account.next_loan()))
        budget.resize(min(needed, available))
        self._pool.resize((self._reserve + budget.limit) // self._each_bytes)

    def warnings(self, node_id: str) -> list[Problem]:
        """Says so if a port refuses clients for lack of memory. Redis's error cannot tell them that."""
        pool = self._pool
        if all(port.count_admitted() < pool.limit_of(port) for port in pool.ports):
            return []
        return [
            Problem(
                cause="no-memory-for-connections",
                reason=f"{node_id} refuses new clients: it has memory for {pool.capacity:,} connections",
                action="raise the pod's memory or memory_limit, or make the clients' pools smaller",
            )
        ]


class NodeBuffers:
    """Memory limits for messages in flight. Clients cannot use the quarter that is reserved for nodes.

    Messages that wait for another node must not count towards that quarter: two nodes could then wait for
    each other.
    """

    def __init__(self, max_bytes: int, connection_bytes: int) -> None:
        soon = asyncio.get_running_loop().call_soon
        self.of_clients = refusing_budget(max_bytes * 3 // 4, connection_bytes)
        """Budget for clients' messages, and for the requests sent to other nodes on their behalf."""
        self.of_peers = MemoryBudget(max_bytes // 4, max_bytes // 4, soon=soon)

    @property
    def used(self) -> int:
        return sum(budget.total + budget.call_bytes for budget in (self.of_clients, self.of_peers))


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


class MemoryLimiter:
    """Gives evictable entries the memory that the measured process leaves.

    The process has a target size: WITHHOLD_ABOVE times max_memory and the other budgets, or what its pod
    leaves if that is more (see `lend`). The entries get max_memory, and a multiple of the distance to that
    target, in either direction. The limit follows the distance, and does not add it up: evictions may leave
    only holes, so repeating them until the process shrinks would empty the store. For the same reason, the
    limiter first returns free pages and compacts the store. Only above MAX_GROWTH does it withhold more and
    more, and beyond a TRIAL only as far as the process shrinks.

    Near its pod's ceiling, the process would rather be empty than killed; see `guard`.
    """

    def __init__(
        self, account: MemoryAccount, region_bytes: int = 0, connections: ConnectionMemory | None = None
    ) -> None:
        self._account = account
        self._connections = connections or ConnectionMemory(0, 0)
        self._slack = SLACK_BYTES + region_bytes
        self._level = self._withheld = self._checked = 0.0
        self._trimmed = self._compacted = -1.0
        self._peak = self._unused = 0.0
        """The highest level since it rose above MAX_GROWTH, and the fraction that entries left free then."""
        self._has_stopped = False
        self._in_flight = 0
        """The bytes of messages at the last check."""
        self._logged_quarter = 0
        self._compaction: Iterator[None] | None = None
        self._pod: tuple[PodMemory, Clock] | None = None
        self._review_at = 0
        self._room = self._max_loan = 0
        """Bytes by which the pod raises the target, and the most that entries may have beyond max_memory."""
        self._recalled = 0
        """Total of all bytes that entries have had to give back of their loan, or near the ceiling."""
        self._span = max(MIN_SPAN_BYTES, account.max_bytes // SPAN_PART)
        self._span_start = self._guarded = self._gone = 0
        self._is_near_ceiling = False
        self._settled_connections = 0
        """The bytes of the connections that were open when the process was last settled below its ceiling."""
        self._messages = 0
        """The bytes of messages at present. Their copies have a reserve, and so cost no entries."""
        self._yielded = 0.0
        """The fraction of their memory, loan included, that evictable entries give up near the ceiling."""

    def lend(self, pod: PodMemory, clock: Clock, resident: Callable[[], int]) -> bool:
        """Lets the entries exceed max_memory, at once: a restore or a handoff needs the room from its start.

        Returns whether it does. If so, `check` must be called about every REVIEW_MS even if nothing is
        written, and `guard` about every 10 ms while entries are written.
        """
        if resident() and any(part.evicts for part in self._account.parts):
            self._pod = pod, clock
            self._measure(resident)
            self._review_loan()
        return self._pod is not None

    def guard(self, resident: Callable[[], int], in_flight: int = 0) -> None:
        """Keeps the process below its ceiling, however fast it is written to. Arguments as for `check`.

        Large values cannot use the holes of small ones, whose pages become free only once most of them have
        gone. So over the last bytes below the ceiling, the limit of evictable entries falls to its minimum.
        If the evictions lag, it does as many as the latest writes have caused, and further writes wait.
        """
        written = sum(part.stats.written for part in self._account.parts)
        self._messages = in_flight
        if written - self._guarded >= GUARD_BYTES:
            caused = (written - self._guarded) * self._most_evictable() // self._span
            self._guarded = written
            self._keep_below_ceiling(resident, caused)

    def _keep_below_ceiling(self, resident: Callable[[], int], evictions: int = 0) -> None:
        """Evicts up to so many bytes itself, and leaves the rest to the store's upkeep."""
        parts, most = [part for part in self._account.parts if part.evicts], self._most_evictable()

        def lag() -> int:
            excess = resident() - self._span_start
            self._is_near_ceiling = excess > 0
            if self._is_near_ceiling:
                excess -= self._excused_bytes()
            self._yielded = min(1.0, max(0.0, excess / self._span))
            allowed = int(most * (1 - self._yielded)) + most // LAG_PART
            return sum(part.bytes for part in parts) - allowed if self._yielded else 0

        while lag() > 0:
            # A trim walks all free chunks, and finds little unless many entries have gone since the last.
            gone = sum(part.stats.written - part.bytes for part in parts)
            if abs(gone - self._gone) >= most // LAG_PART:
                self._gone = gone
                return_free_memory()
            due = min(lag(), evictions, 2 * most // LAG_PART)
            self._apply()
            if due <= 0 or not (evicted := sum(_evict(part, due // len(parts)) for part in parts)):
                break
            evictions -= evicted
        self._apply()

    def _excused_bytes(self) -> int:
        """Returns the growth that may use the room for copies, and so costs no entries at the ceiling.

        New connections need it until the loan is recalled, and the store is compacted.
        """
        opened = max(0, self._connections.open_bytes() - self._settled_connections)
        return min(self._messages + opened, self._pod[0].copy_bytes if self._pod else 0)

    def _most_evictable(self) -> int:
        return self._account.evictable_bytes() + self._max_loan

    def _apply(self) -> None:
        account, loan, before = self._account, self._account.loan, self._account.withheld
        withheld = int(self._withheld * account.max_bytes)
        if self._yielded:
            withheld = max(withheld, int(self._yielded * self._most_evictable()) - self._max_loan)
        account.withhold(withheld)
        self._recalled += max(0, withheld - before if self._yielded else loan - account.loan)

    def check(self, resident: Callable[[], int], in_flight: int = 0) -> bool:
        """Measures the process and reacts, if enough was written. Returns whether to call it again soon.

        `resident` returns the memory of the process in bytes, without the `in_flight` bytes of messages.
        """
        account, self._messages = self._account, in_flight
        repaid = max(0, self._recalled - self._doomed_bytes())  # Such evictions need a trim, too.
        changed = account.charged + repaid + sum(part.stats.written for part in account.parts)
        written = changed / account.max_bytes
        if written - self._checked < CHECK_PAUSE:
            if self._pod is not None and self._pod[1].now_ms() >= self._review_at:
                self._measure(resident)
                return self._review_loan()
            if self._in_flight - in_flight > TRIM_PAUSE * account.max_bytes:
                # A large write was checked before its request was freed, and the next check may be far off.
                self._in_flight = 0
                self._measure(resident)
                if self._has_holes():
                    return_free_memory()
                    self._measure(resident)
            return False
        self._checked, self._in_flight = written, in_flight
        self._measure(resident)
        if self._has_holes():
            if written - self._trimmed < TRIM_PAUSE:
                self._review_loan()
                return True  # Recent evictions lower the resident memory only at the next trim.
            self._trimmed = written
            return_free_memory()
            self._connections.measure()
            self._measure(resident)
        is_due = self._compaction is None and written - self._compacted > COMPACTION_PAUSE
        if self._has_holes() and is_due:
            self._compacted = written
            self._compaction = chain.from_iterable(part.compact() for part in account.parts)
        self._withhold()
        return True

    def _measure(self, resident: Callable[[], int]) -> None:
        """Sets `_level` to the resident memory over max_memory, without other budgets and due evictions."""
        account, others = self._account, self._slack + self._connections.bytes
        if self._pod is not None:
            pod, clock = self._pod
            self._review_at = clock.now_ms() + REVIEW_MS
            most = pod.process_limit()
            limit = min(most, pod.max_target)
            self._room = max(0, limit - others - int(WITHHOLD_ABOVE * account.max_bytes))
            # Entries that are swapped out, or not written yet, must not make room for more than could fit.
            self._max_loan = max(0, min(limit - self._slack, pod.max_entry_bytes()) - self._fillable_bytes())
            self._span_start = max(
                most - pod.copy_bytes - self._span,
                # A neighbour must not empty the store: it only keeps the process from growing.
                min(self._span_start, resident()),
                int(MAX_GROWTH * account.max_bytes) + others,
            )
        self._level = (resident() - others - self._room - self._doomed_bytes()) / account.max_bytes
        if self._pod is not None:
            self._keep_below_ceiling(resident)
            if not (self._is_near_ceiling or self._compaction or self._doomed_bytes()):
                self._settled_connections = self._connections.open_bytes()

    def _doomed_bytes(self) -> int:
        return sum(max(0, part.bytes - part.limit) for part in self._account.parts if part.evicts)

    def _fillable_bytes(self) -> int:
        """Returns max_memory without the HEADROOM that is free, which the account gives to no entries."""
        kept = [part for part in self._account.parts if not part.evicts]
        free = sum(max(0, min(part.max_bytes - part.bytes, int(HEADROOM * part.max_bytes))) for part in kept)
        return self._account.max_bytes - free

    def _has_holes(self) -> bool:
        """Whether the process is near its target, or so much larger than its entries that it costs them."""
        account, level = self._account, self._level
        if self._room:
            unused = self._room - account.loan + account.max_bytes - self._fillable_bytes()
            level += max(0, unused) / account.max_bytes
            if level <= COMPACT_ABOVE < level + self._connections.bytes / account.max_bytes:
                level += self._connections.closed_bytes() / account.max_bytes  # They do cost the loan.
        return level > COMPACT_ABOVE

    def _proportional(self) -> float:
        """Returns the fraction of max_memory that entries give up at this level; negative for a loan."""
        excess = min(self._level, MAX_GROWTH) - WITHHOLD_ABOVE
        return max((GAIN if excess > 0 else LOAN_GAIN) * excess, -self._max_loan / self._account.max_bytes)

    def _review_loan(self) -> bool:
        """Adjusts the loan, but withholds nothing beyond it. Returns whether more is to be recalled."""
        if self._withheld <= 0:
            self._set_withheld(min(0.0, self._proportional()))
        return self._pod is not None and not self._review_at

    def _set_withheld(self, fraction: float) -> None:
        """Below the target, a loan is recalled in steps, so that due evictions get no write refused."""
        account, loan = self._account, self._account.loan
        if self._withheld > 0 or self._doomed_bytes():
            fraction = max(fraction, self._withheld - CHECK_PAUSE)  # The level may only seem to have fallen.
        if loan and self._level <= WITHHOLD_ABOVE:
            step = (account.next_loan() - loan) / account.max_bytes
            if step < fraction:
                fraction, self._review_at = step, 0
        self._withheld = fraction
        self._apply()

    def _withhold(self) -> None:
        wanted = self._proportional()
        if self._level > MAX_GROWTH:
            needed = max(wanted, self._withheld) + self._level - MAX_GROWTH
            wanted = min(needed, self._worth_withholding())
            self._has_stopped = wanted <= self._withheld
        else:
            self._peak, self._has_stopped = 0.0, False
        self._set_withheld(wanted)
        quarter = int(max(0.0, self._withheld) * 4)
        if quarter > self._logged_quarter and any(part.evicts for part in self._account.parts):
            _log.warning(
                "the process is near its memory limit; entries give up %.0f %% of max_memory for now",
                self._withheld * 100,
            )
        self._logged_quarter = quarter

    def _worth_withholding(self) -> float:
        """Returns the largest fraction of max_memory that entries should give up above MAX_GROWTH."""
        total = self._account.max_bytes
        parts = [part for part in self._account.parts if part.evicts]
        if not self._peak:
            free = sum(max(0, part.limit - part.bytes) for part in parts)
            self._unused = max(0.0, self._withheld + free / total)
        self._peak = max(self._peak, self._level)
        evictable = self._account.evictable_bytes() / total
        if self._level - MAX_GROWTH > evictable:
            return 0.0
        return min(evictable, self._unused + TRIAL + GAIN * (self._peak - self._level))

    def warnings(self, node_id: str, resident: int, in_flight: int) -> list[Problem]:
        """Says what holds the memory of the process, if that is too large and evictions do not help."""
        account, connections = self._account, self._connections
        allowed = MAX_GROWTH * account.max_bytes + self._slack + self._room + connections.bytes + in_flight
        if self._yielded < 1 and (not self._has_stopped or resident <= allowed):
            return []
        holders = {
            "entries": sum(part.bytes for part in account.parts),
            "tables and held state": account.tables + account.held,
            "buffers": in_flight,
            f"about {connections.count():,} connections": connections.bytes + account.connections,
        }
        holders["the program and fragmentation"] = max(0, resident - sum(holders.values()))
        sizes = ", ".join(f"{size >> 20:,} MiB for {name}" for name, size in holders.items())
        return [
            Problem(
                cause="memory-cannot-be-freed",
                reason=f"{node_id} takes too much memory, and evictions do not free it: {sizes}",
                action="raise the container's memory limit, or restart the node",
            )
        ]

    def compact(self) -> bool:
        """Does one step of defragmenting the store. Returns whether there is more to do.

        Above MAX_GROWTH or near the ceiling, the memory limit comes before latency: large values can be
        written faster than small ones are moved in the scheduler's share of the time.
        """
        if self._compaction is None:
            return False
        is_urgent = self._level > MAX_GROWTH or self._is_near_ceiling
        if list(islice(self._compaction, URGENT_SEGMENTS if is_urgent else 1)):
            return True
        self._compaction = None
        self._checked = self._trimmed = -1.0  # The next check returns the pages that it has freed.
        return False


def _evict(part: Store, size: int) -> int:
    """Evicts up to `size` bytes of those by which a partition exceeds its limit. Returns how many."""
    before, left = part.bytes, -1
    while left != (left := size - (before - part.bytes)):
        part.give_back(left)
    return before - part.bytes
