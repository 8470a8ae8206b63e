"""Keeps the resident memory of the whole process within its limit, including fragmentation.

Memory has three separate budgets: entries, requests and responses in flight, and everything else
(SLACK_BYTES). None may borrow from another.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import logging
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from itertools import chain
from pathlib import Path

from cacheservice.rpc.server import MemoryBudget, refusing_budget
from cacheservice.store import PartitionedStore, Store
from cacheservice.store.bounds import MAX_LENT

_log = logging.getLogger(__name__)

SLACK_BYTES = 64 << 20
"""Memory of a process for everything but entries and messages in flight."""
MAX_GROWTH = 1.03
"""Factor by which the entries' resident memory may exceed their accounted size. The documented limit is 1.15;
the rest of that allows for overshoot."""
SMALLEST_SHARE = 0.05
TRIM_PAUSE = 0.04
"""Fraction of max_memory that must be written between two calls of malloc_trim."""
YOUNG_OBJECTS = 5_000
"""Threshold of the garbage collector's youngest generation. With Python's 700 to 2,000, a collection would
run every time that the queues of an overloaded node refill."""

_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
_M_TRIM_THRESHOLD = -1
_DONE = object()
_MMAP_THRESHOLD = 256 << 10
_TRIM_THRESHOLD = 16 << 20
_STATM = Path("/proc/self/statm")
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


def resident_bytes() -> int:
    """Returns the process's resident memory in bytes, or 0 if the system does not report it.

    File-backed pages, such as code, are excluded because the kernel can reclaim them.
    """
    try:
        file = _statm()
    except FileNotFoundError:
        return 0
    _, resident, file_backed, *_ = os.pread(file, 100, 0).split()
    return (int(resident) - int(file_backed)) * _PAGE_BYTES


@cache
def _statm() -> int:
    """Returns a descriptor of /proc/self/statm, kept open in case the process runs out of descriptors."""
    return os.open(_STATM, os.O_RDONLY | os.O_CLOEXEC)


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
    """Reduces the store's limit while the process uses more memory than it may.

    The allocator cannot always reuse the holes that evicted entries leave, especially after the typical size
    of values has changed. The larger the excess, the less memory entries may use, until the holes are gone.
    Strict namespaces keep their limit, and the others make up for any `Store.credit` that they use.
    """

    def __init__(self, store: Store | PartitionedStore, region_bytes: int = 0) -> None:
        self.share = 1.0
        """Fraction of its limit that the store may use at present."""
        self._parts = list(store.parts.values())
        self._max_bytes = store.max_bytes
        self._target = self._max_bytes * MAX_GROWTH + SLACK_BYTES + region_bytes
        self._seen = 0
        self._trimmed = -self._max_bytes
        self._logged_quarter = 4
        self._compacted = 0
        self._compaction: Iterator[None] = iter(())

    def check(self, resident: Callable[[], int]) -> None:
        """Adjusts the store's limit to the process's memory usage, once per 1 % of max_memory written.

        `resident` returns the memory of the process in bytes, without messages in flight. Checking less often
        would allow overshoot; and without writes, there is no growth that eviction could correct.
        """
        written = sum(part.stats.written for part in self._parts)
        if written - self._seen < self._max_bytes / 100:
            return
        self._seen = written
        excess = (resident() - self._target) / self._max_bytes
        if excess > 0 and written - self._trimmed > self._max_bytes * TRIM_PAUSE:
            # Release free pages before evicting entries because of them.
            self._trimmed = written
            return_free_memory()
            excess = (resident() - self._target) / self._max_bytes
        if excess > 0:
            used = sum(part.bytes for part in self._parts) / self._max_bytes
            self.share = max(SMALLEST_SHARE, min(self.share, used) - excess - 0.005)
            self._log_reduction(resident())
        else:
            self._logged_quarter = max(self._logged_quarter, int(self.share * 4))
            self.share = min(1.0, self.share + (0.01 if excess < -0.02 else 0.003))
        lenders = [part for part in self._parts if part.evicts]
        borrowed = sum(max(0, part.bytes - part.max_bytes) for part in self._parts if not part.evicts)
        lent = min(MAX_LENT, borrowed / max(1, sum(part.max_bytes for part in lenders)))
        for part in lenders:
            part.limit = int(part.max_bytes * self.share * (1 - lent))
        if self.share < 1 and written - self._compacted > self._max_bytes / 10:
            self._compacted = written
            self._compaction = chain.from_iterable(part.compact() for part in self._parts)

    def _log_reduction(self, resident: int) -> None:
        """Logs a warning each time the store loses another quarter of its memory."""
        quarter = int(self.share * 4)
        if quarter < self._logged_quarter and any(part.evicts for part in self._parts):
            _log.warning(
                "the process uses %d MiB, above its limit; entries may use %.0f %% of max_memory for now",
                resident >> 20,
                self.share * 100,
            )
        self._logged_quarter = quarter

    def compact(self) -> bool:
        """Defragments the store for a few milliseconds. Returns whether there is more to do."""
        return next(self._compaction, _DONE) is not _DONE
