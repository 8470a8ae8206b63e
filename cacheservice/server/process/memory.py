"""Keeps the memory of the whole process within its limit, not just what the store accounts for.

Memory has three parts, each with its own limit: entries, requests and answers in flight, and everything else
(SLACK_BYTES). None may use another's.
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

_log = logging.getLogger(__name__)

SLACK_BYTES = 64 << 20
"""Memory of a process for everything but entries and messages in flight."""
MAX_GROWTH = 1.03
"""Factor by which the entries' resident memory may exceed their accounted size. The documented limit is 1.15;
the rest of that allows for overshoot."""
SMALLEST_SHARE = 0.05
TRIM_PAUSE = 0.04
"""How much must be written, relative to max_memory, before holes are returned to the system again."""
YOUNG_OBJECTS = 5_000
"""By how many the objects must grow before the garbage collector runs. With Python's 700 to 2,000, that would
happen each time that the queues of an overloaded node fill again."""

_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
_M_TRIM_THRESHOLD = -1
_DONE = object()
_MMAP_THRESHOLD = 256 << 10
_TRIM_THRESHOLD = 16 << 20
_STATM = Path("/proc/self/statm")
_PAGE_BYTES = os.sysconf("SC_PAGESIZE")


def configure_allocator() -> None:
    """Configures glibc to return memory that large values leave behind. Must be called before threads start.

    By default, each thread that stores something may get a heap of its own, with its own fragmentation. And
    the size above which glibc maps allocations separately, so that they leave no holes, grows with the values
    seen. Together they cost up to half of the memory with mixed sizes.

    Messages follow the same threshold, and touching a new page costs more than writing to it. So the
    threshold is larger than would be best for values alone, and the end of the heap is not returned
    immediately. Other C libraries have no such settings, or none known to us.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(_M_ARENA_MAX, 1)
        mallopt(_M_MMAP_THRESHOLD, _MMAP_THRESHOLD)
        mallopt(_M_TRIM_THRESHOLD, _TRIM_THRESHOLD)


def configure_gc() -> None:
    """Excludes all existing objects from garbage collection.

    Modules and servicers live until the end, and scanning them is most of a full collection. The collector
    does not track the table of entries in any case. Of what grows with that table, it only sees tags that
    several entries share.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS)


def return_free_memory() -> None:
    """Returns the holes between allocations to the system, as far as they cover whole pages.

    That takes about a microsecond for each of them, in which the process does nothing else.
    """
    with suppress(OSError, AttributeError):
        # By its name, because the container image replaces the function for all others; see no_trim.c.
        ctypes.CDLL("libc.so.6").malloc_trim(0)


def resident_bytes() -> int:
    """Resident memory of the process in bytes; 0 if the system does not report it.

    Without pages of files, such as the program's code: if memory is short, the system drops those itself.
    """
    try:
        file = _statm()
    except FileNotFoundError:
        return 0
    _, resident, of_files, *_ = os.pread(file, 100, 0).split()
    return (int(resident) - int(of_files)) * _PAGE_BYTES


@cache
def _statm() -> int:
    """Stays open, so that memory is limited also while the process can open no more files."""
    return os.open(_STATM, os.O_RDONLY | os.O_CLOEXEC)


class NodeBuffers:
    """Memory limits for messages in flight. Clients cannot use the quarter that is reserved for nodes.

    Messages that wait for another node must not count towards that quarter: two nodes could then wait for
    each other.
    """

    def __init__(self, max_bytes: int, of_one: int) -> None:
        soon = asyncio.get_running_loop().call_soon
        self.of_clients = refusing_budget(max_bytes * 3 // 4, of_one)
        """Also covers messages from this node to others, which are sent on behalf of clients."""
        self.of_peers = MemoryBudget(max_bytes // 4, max_bytes // 4, soon=soon)

    @property
    def used(self) -> int:
        return sum(budget.total + budget.of_calls for budget in (self.of_clients, self.of_peers))


class MemoryLimiter:
    """Reduces the store's limit while the process uses more memory than it may.

    The allocator cannot always reuse the holes that evicted entries leave, especially after the typical size
    of values has changed. The larger the excess, the less memory entries may use, until the holes are gone.
    """

    def __init__(self, store: Store | PartitionedStore) -> None:
        self.share = 1.0
        """Fraction of its limit that the store may use at present."""
        self._parts = list(store.parts.values())
        self._max_bytes = store.max_bytes
        self._target = self._max_bytes * MAX_GROWTH + SLACK_BYTES
        self._seen = 0
        self._trimmed = -self._max_bytes
        self._told = 4
        self._compacted = 0
        self._compaction: Iterator[None] = iter(())

    def check(self, resident: Callable[[], int]) -> None:
        """Adjusts the share, at most once per 1 % of the store's limit that has been written.

        `resident` returns the memory of the process in bytes, without messages in flight. Checking less often
        would allow overshoot; and without writes, there is no growth that eviction could correct.
        """
        written = sum(part.stats.written for part in self._parts)
        if written - self._seen < self._max_bytes / 100:
            return
        self._seen = written
        excess = (resident() - self._target) / self._max_bytes
        if excess > 0 and written - self._trimmed > self._max_bytes * TRIM_PAUSE:
            # No entry should go for holes that messages or other entries have left behind.
            self._trimmed = written
            return_free_memory()
            excess = (resident() - self._target) / self._max_bytes
        if excess > 0:
            used = sum(part.bytes for part in self._parts) / self._max_bytes
            self.share = max(SMALLEST_SHARE, min(self.share, used) - excess - 0.005)
            self._tell(resident())
        else:
            self._told = max(self._told, int(self.share * 4))
            self.share = min(1.0, self.share + (0.01 if excess < -0.02 else 0.003))
        for part in self._parts:
            part.limit = int(part.max_bytes * self.share)
        if self.share < 1 and written - self._compacted > self._max_bytes / 10:
            self._compacted = written
            self._compaction = chain.from_iterable(part.compact() for part in self._parts)

    def _tell(self, resident: int) -> None:
        """Logs a warning each time the store loses another quarter of its memory."""
        quarter = int(self.share * 4)
        if quarter < self._told:
            _log.warning(
                "the process uses %d MiB, above its limit; entries may use %.0f %% of max_memory for now",
                resident >> 20,
                self.share * 100,
            )
        self._told = quarter

    def compact(self) -> bool:
        """Moves some entries closer together, for a few milliseconds. Returns whether there is more to do.

        A single page left over from many keeps the memory around it from being used for larger values.
        """
        return next(self._compaction, _DONE) is not _DONE
