"""Keeps the resident memory of the whole process within its limit, including fragmentation.

Memory has four separate budgets: max_memory, which the `MemoryAccount` divides, requests and responses in
flight, connections, and the program (SLACK_BYTES). `MemoryLimiter` keeps them apart on a node without a loan.
With one, evictable entries get what the others leave unused; see pod_limiter.py.

If `max_memory` is set by hand, or no namespace evicts, the node lends nothing and has no ceiling. What it
does depends on the size of its process, without the buffers, the connections and the program, as a multiple
of max_memory.

- Above 1.05: it returns free pages to the system after each 4 % written or grown, and copies all segments.
- Above 1.07: it deducts three times the excess from the evictable entries, at most 12 % of `max_memory`.
- Above 1.11: it deducts more after each 4 % of `max_memory` written, until the process shrinks. It copies
  segments in steps of about 20 ms, for which requests wait.

In the last case, entries give up a quarter of `max_memory` on trial, and beyond that three bytes for each
byte by which the process has shrunk. They give up nothing if the excess is larger than all namespaces that
evict.
"""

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

from cacheservice.node.memory.budgets import Budgets
from cacheservice.rpc.connection_pool import ConnectionPool
from cacheservice.rpc.server import MemoryBudget, refusing_budget
from cacheservice.store.account import MemoryAccount
from cacheservice.v1.admin_pb2 import Problem

_log = logging.getLogger(__name__)

SLACK_BYTES = 64 << 20
"""Memory of a process for everything but max_memory, connections and messages in flight."""
WORKING_BYTES = 8 << 20
"""What the program adds to its size at the start once it serves: caches, stacks and later imports."""
COMPACT_ABOVE = 1.05
WITHHOLD_ABOVE = 1.07
MAX_GROWTH = 1.11
"""Levels of the resident memory without the other budgets, as multiples of max_memory; see `MemoryLimiter`.
The documented limit is 1.15, which leaves room for what is written during a TRIM_PAUSE."""
GAIN = 3
"""Bytes that are withheld from the entries for each byte by which the process exceeds WITHHOLD_ABOVE."""
TRIAL = 0.25
"""Fraction of max_memory that entries give up above MAX_GROWTH before the process has to shrink in return."""
CHECK_PAUSE = 0.01
TRIM_PAUSE = 0.04
COMPACTION_PAUSE = 0.1
"""Fractions of max_memory that must be written between two checks, calls of malloc_trim, and compactions."""
URGENT_SEGMENTS = 64
"""Segments that a step of compaction takes above MAX_GROWTH, in about 20 ms. Otherwise it takes one."""
YOUNG_OBJECTS = 5_000
"""Threshold of the garbage collector's youngest generation. With Python's 700 to 2,000, a collection would
run every time that the queues of an overloaded node refill."""

_PR_SET_THP_DISABLE = 41
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
_M_TRIM_THRESHOLD = -1
_MMAP_PART = 64
_MIN_MMAP_THRESHOLD = 256 << 10
_TRIM_THRESHOLD = 16 << 20
_STATM = Path("/proc/self/statm")
_DESCRIPTORS = Path("/proc/self/fd")
_PAGE_BYTES = os.sysconf("SC_PAGESIZE")


def configure_allocator(max_memory: int = 0) -> None:
    """Tunes glibc's malloc against fragmentation. Call it before any thread starts.

    By default, each thread may get its own arena, and the mmap threshold grows with the largest values seen.
    With mixed value sizes, this wastes up to half of the memory.

    Each copy of a value above the threshold gets new pages, whose faults take several times as long as the
    copying. Below it, the pages of a freed copy stay until the limiters return them. So the threshold is
    1/64 of `max_memory`, between 256 KiB and 16 MiB, and the heap is trimmed lazily. Does nothing without
    `mallopt`.

    It also turns transparent huge pages off, as Redis does. The kernel would join the heap's pages into huge
    ones in the background, and so fill the holes that the node has returned, for which entries would pay.
    """
    if (prctl := getattr(ctypes.CDLL(None), "prctl", None)) is not None:
        prctl(_PR_SET_THP_DISABLE, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(_M_ARENA_MAX, 1)
        mallopt(_M_MMAP_THRESHOLD, min(max(_MIN_MMAP_THRESHOLD, max_memory // _MMAP_PART), _TRIM_THRESHOLD))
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

    def measure(self) -> int:
        """Updates `bytes`, and returns the estimate for all connections that are open now."""
        size = self.count() * self._each_bytes
        self.bytes = max(self.bytes, min(self._max_bytes, size))
        return size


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


class MemoryLimiter:
    """Keeps fragmentation, which no budget counts, from taking the process beyond its memory limit.

    The allocator cannot always reuse the holes that evicted entries leave, especially after the typical size
    of values has changed. As the process grows, the limiter first returns free pages and compacts the store.
    Above WITHHOLD_ABOVE, it also withholds memory from the entries, in proportion to the excess: evictions
    may leave only more holes, so repeating them until the process shrinks would empty the store. Only above
    MAX_GROWTH does it withhold more and more, and beyond a TRIAL only as far as the process shrinks.
    """

    def __init__(
        self,
        account: MemoryAccount,
        region_bytes: int = 0,
        connections: ConnectionMemory | None = None,
        started_bytes: int = 0,
    ) -> None:
        """`started_bytes` is the size of the process without entries, which no eviction can lower."""
        self._account = account
        self._connections = connections or ConnectionMemory(0, 0)
        self._slack = max(SLACK_BYTES, started_bytes + WORKING_BYTES) + region_bytes
        self._level = self._withheld = self._checked = 0.0
        self._trimmed = self._compacted = -1.0
        self._peak = self._unused = 0.0
        """The highest level since it rose above MAX_GROWTH, and the fraction that entries left free then."""
        self._has_stopped = False
        self._least = 0.0
        """The lowest level since the last trim."""
        self._compaction: Iterator[None] | None = None

    def check(self, resident: Callable[[], int]) -> bool:
        """Measures the process, and reacts. Returns whether to call it again soon.

        `resident` returns the memory of the process in bytes, without its messages in flight.
        """
        account = self._account
        written = (account.charged + sum(part.stats.written for part in account.parts)) / account.max_bytes
        may_act = written - self._checked >= CHECK_PAUSE
        before = self._level
        self._measure(resident)
        is_large = self._level > COMPACT_ABOVE
        is_growing = is_large and self._level > before
        is_trim_due = is_large and may_act and written - self._trimmed >= TRIM_PAUSE
        # Large messages leave free pages behind, also if they write nothing.
        if is_trim_due or (is_large and self._level - self._least >= TRIM_PAUSE):
            return_free_memory()
            self._connections.measure()
            self._measure(resident)
            self._least = self._level
        self._least = min(self._least, self._level)
        if not may_act:
            return is_growing
        self._checked = written
        if is_trim_due:
            self._trimmed = written
        elif is_large:
            return True  # Recent evictions lower the resident memory only at the next trim.
        is_due = self._compaction is None and written - self._compacted > COMPACTION_PAUSE
        if self._level > COMPACT_ABOVE and is_due:
            self._compacted = written
            self._compaction = chain.from_iterable(part.compact() for part in account.parts)
        self._withhold()
        return True

    def _measure(self, resident: Callable[[], int]) -> None:
        """Sets `_level` to the resident memory over max_memory, without other budgets and due evictions."""
        doomed = sum(max(0, part.bytes - part.limit) for part in self._account.parts if part.evicts)
        size = resident() - self._slack - self._connections.bytes - doomed + self._account.shortfall
        self._level = size / self._account.max_bytes

    def _withhold(self) -> None:
        wanted = GAIN * max(0, min(self._level, MAX_GROWTH) - WITHHOLD_ABOVE)
        if self._level > MAX_GROWTH:
            needed = max(wanted, self._withheld) + self._level - MAX_GROWTH
            wanted = min(needed, self._worth_withholding())
            self._has_stopped = wanted <= self._withheld
        else:
            self._peak, self._has_stopped = 0.0, False
        self._withheld = max(wanted, self._withheld - CHECK_PAUSE)
        withhold(self._account, int(self._withheld * self._account.max_bytes))

    def _worth_withholding(self) -> float:
        """Returns the largest fraction of max_memory that entries should give up above MAX_GROWTH."""
        total = self._account.max_bytes
        parts = [part for part in self._account.parts if part.evicts]
        if not self._peak:
            self._unused = self._withheld + sum(max(0, part.limit - part.bytes) for part in parts) / total
        self._peak = max(self._peak, self._level)
        evictable = self._account.evictable_bytes() / total
        if self._level - MAX_GROWTH > evictable:
            return 0.0
        return min(evictable, self._unused + TRIAL + GAIN * (self._peak - self._level))

    def warnings(self, node_id: str, resident: int, in_flight: int) -> list[Problem]:
        """Says what holds the memory of the process, if that is too large and evictions do not help."""
        account, connections = self._account, self._connections
        allowed = MAX_GROWTH * account.max_bytes + self._slack + connections.bytes + in_flight
        if not self._has_stopped or resident <= allowed:
            return []
        return [cannot_be_freed(node_id, account, connections, resident, in_flight)]

    def compact(self) -> bool:
        """Does one step of defragmenting the store. Returns whether there is more to do.

        Above MAX_GROWTH, the memory limit comes before latency: large values can be written faster than small
        ones are moved in the scheduler's share of the time.
        """
        if self._compaction is None:
            return False
        if list(islice(self._compaction, URGENT_SEGMENTS if self._level > MAX_GROWTH else 1)):
            return True
        self._compaction = None
        self._checked = self._trimmed = -1.0  # The next check returns the pages that it has freed.
        return False


def withhold(account: MemoryAccount, size: int) -> None:
    """Calls `MemoryAccount.withhold`, and warns whenever entries give up another quarter of max_memory."""
    quarters, before = (4 * max(0, each) // account.max_bytes for each in (size, account.withheld))
    account.withhold(size)
    if quarters > before and any(part.evicts for part in account.parts):
        _log.warning(
            "the process is near its memory limit; entries give up %.0f %% of max_memory for now",
            100 * size / account.max_bytes,
        )


def cannot_be_freed(
    node_id: str, account: MemoryAccount, connections: ConnectionMemory, resident: int, in_flight: int
) -> Problem:
    """Says what holds the `resident` bytes of a process that evictions do not shrink."""
    holders = {
        "entries": sum(part.bytes for part in account.parts),
        "tables and held state": account.tables + account.held,
        "buffers": in_flight,
        f"about {connections.count():,} connections": connections.bytes + account.connections,
    }
    holders["the program and fragmentation"] = max(0, resident - sum(holders.values()))
    sizes = ", ".join(f"{size >> 20:,} MiB for {name}" for name, size in holders.items())
    return Problem(
        cause="memory-cannot-be-freed",
        reason=f"{node_id} takes too much memory, and evictions do not free it: {sizes}",
        action="raise the container's memory limit, or restart the node",
    )
