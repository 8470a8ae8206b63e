"""The copies of a near cache, each of which is served only while its lease lasts."""

import os
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from math import exp, inf
from random import SystemRandom
from typing import Any, Final
from weakref import WeakValueDictionary

from cachetools import LRUCache

from cacheservice.client.near_cache.option import NearCacheStats
from cacheservice.rpc.channel import real_time

PROCESS_BYTES: Final = 32 << 20
"""The size of the copies of all clients in a process that set none."""
COPY_BYTES: Final = 500
"""Approximate overhead of a copy in bytes, in addition to its key and value."""
RESPONSE_TABLE_BYTES: Final = 200
"""Approximate additional overhead of a cached collection, for its table of responses."""
RESPONSE_BYTES: Final = 150
"""Approximate overhead of each cached response, in addition to its bytes and its request."""
MAX_RESPONSES: Final = 1_000
"""Maximum number of cached responses per collection. LRU eviction works only on whole collections."""
EARLIEST_REFRESH: Final = 20
"""Multiple of `Copy.refresh` before a copy's expiry from which refreshes are drawn; exp(-20) is 2e-9."""

wall_time: Final[Callable[[], float]] = partial(time.time)
"""Like `real_time`, it is out of the reach of tools that freeze the time in tests."""
_random = SystemRandom().random  # Applications seed `random`, and forked workers must not draw alike.


class Absent:
    """The type of ABSENT."""


ABSENT: Final = Absent()
"""The value of a copy whose key has none."""


class Lease:
    """The right to serve copies. Another thread may read `terms`, so they are replaced as a whole."""

    def __init__(self) -> None:
        self.terms = (0.0, 0.0, 0.0)
        """When it was asked for and when it ends, by `real_time`; and when it ends by `wall_time`."""
        self.renew_at = inf

    def end(self) -> None:
        self.terms, self.renew_at = (0.0, 0.0, 0.0), inf

    def renew_soon(self) -> None:
        """Is called by a hit after `renew_at`, in any thread."""

    def count(self, key: str, reads: int, is_missing: bool) -> None:
        """Gets the reads that one of its copies has served."""


NO_LEASE: Final = Lease()


class Copy:
    """What a near cache has of one key. It ends at `until`, by `real_time`."""

    def __init__(self, key: str, lease: Lease, until: float) -> None:
        self.key = key
        self.lease = lease
        """NO_LEASE once the copy has been dropped, for a thread that has found it before."""
        self.until = until
        self.value: bytes | Absent | None = None
        """None if only `responses` are known."""
        self.responses: dict[bytes, bytes] | None = None
        """For a collection: serialized responses by serialized request, the oldest first."""
        self.is_missing = False
        """Whether the key has no entry, so that a caller who could load must ask for the lease."""
        self.size = COPY_BYTES + len(key)
        self.reads = 0
        self.uncounted = 0
        """The reads that `Copies.count_uses` has added up, and those since."""
        self.version = 0
        self.refresh: float | None = 0.0
        """A tracked copy's `Versioned.refresh_ms` in seconds. None if a plain read has brought it."""
        self.is_due = False
        """Whether an early refresh was drawn, and no caller has gone for its lease yet."""

    def set_value(self, value: bytes | Absent) -> None:
        self.value = value
        self.size += len(value) if isinstance(value, bytes) else 0

    def add_response(self, request: bytes, response: bytes, max_bytes: int) -> None:
        """Adds a response, for which the oldest make room, unless it is too large by itself."""
        size = _response_size(request, response)
        if COPY_BYTES + len(self.key) + RESPONSE_TABLE_BYTES + size > max_bytes:
            return
        if self.responses is None:
            self.responses = {}
            self.size += RESPONSE_TABLE_BYTES
        responses = self.responses
        if request not in responses:
            responses[request] = response
            self.size += size
        while self.size > max_bytes or len(responses) > MAX_RESPONSES:
            oldest = next(iter(responses))
            self.size -= _response_size(oldest, responses.pop(oldest))

    def needs_primary(self, now: float) -> bool:
        """Whether a caller that could load must ask the primary. Draws an early refresh as a node does."""
        if self.is_missing or self.refresh is None:
            return True
        left = self.until - now
        if 0 < left < EARLIEST_REFRESH * self.refresh and _random() < exp(-left / self.refresh):
            self.is_due = True
        return self.is_due


class Copies:
    """An LRU cache of at most `max_bytes`; with None, it shares PROCESS_BYTES.

    One thread adds and removes copies. Any may read them and `void` them, without a lock.
    """

    def __init__(self, max_bytes: int | None, now: Callable[[], float] = real_time) -> None:
        self.max_bytes = max_bytes or PROCESS_BYTES
        self.now = now
        self.invalidated_at = -inf
        """Leases that were asked for until then do not count."""
        self._on_hit: Callable[[], None] | None = None
        self._on_resize: Callable[[int], None] | None = None
        self.process = os.getpid()
        self._by_key: dict[str, Copy] = {}
        self._order: LRUCache[str, Copy] = LRUCache(inf)
        self._used: deque[Copy] = deque()
        """The copies with uncounted reads."""
        self.counted_hits = 0
        """The hits that `count_uses` has added up."""
        self._size = _Size()
        self._sharing = _sharing if max_bytes is None else WeakValueDictionary[int, _Size]()
        self._sharing[id(self._size)] = self._size

    def __len__(self) -> int:
        return len(self._by_key)

    def stats(self) -> NearCacheStats:
        hits = self.counted_hits + sum([max(0, copy.uncounted) for copy in set(self._used.copy())])
        return NearCacheStats(hits, len(self._by_key), self._size.bytes)

    def observe(self, on_hit: Callable[[], None], on_resize: Callable[[int], None]) -> None:
        """Reports each further hit, and each change of the size in bytes, beginning with the present size."""
        if self._on_resize is None:
            self._on_hit, self._on_resize = on_hit, on_resize
            on_resize(self._size.bytes)

    def find(self, key: str) -> Copy | None:
        """Returns the key's copy, even if it may not be served."""
        return self._by_key.get(key)

    def get(self, key: str, may_load: bool = False) -> bytes | Absent | None:
        """Returns the value if there is a copy that may be served to a caller that `may_load`, or not."""
        copy = self._by_key.get(key)
        if copy is None or copy.value is None or not self._may_serve(copy, may_load):
            return None
        self._count(copy)
        return copy.value

    def get_all(self, keys: list[str], may_load: bool) -> dict[str, Any] | None:
        """Like `get` of each key. Returns None, and counts no hit, unless all have a copy."""
        found: list[Copy] = []
        for key in keys:
            copy = self._by_key.get(key)
            if copy is None or copy.value is None or not self._may_serve(copy, may_load):
                return None
            found.append(copy)
        for each in found:
            self._count(each)
        return {each.key: each.value for each in found}

    def get_response(self, key: str, request: bytes) -> bytes | None:
        """Returns the response to this read of a collection if there is a copy that may be served."""
        copy = self._by_key.get(key)
        response = None if copy is None or copy.responses is None else copy.responses.get(request)
        if copy is None or response is None or not self._may_serve(copy, False):
            return None
        self._count(copy)
        return response

    def _may_serve(self, copy: Copy, may_load: bool) -> bool:
        lease = copy.lease
        asked_at, until, wall_until = lease.terms
        now = self.now()
        if now >= until or now >= copy.until or asked_at <= self.invalidated_at or wall_time() >= wall_until:
            return False
        # These terms may have come behind the recall of the copy. A parent's leases are not its child's.
        if copy.lease is not lease or os.getpid() != self.process or (may_load and copy.needs_primary(now)):
            return False
        if now >= lease.renew_at:
            lease.renew_at = inf
            lease.renew_soon()
        return True

    def _count(self, copy: Copy) -> None:
        if not copy.uncounted:
            self._used.append(copy)
        copy.uncounted += 1
        if self._on_hit is not None and copy.uncounted:
            self._on_hit()

    def void(self, key: str) -> None:
        """Keeps the key's copy from being served."""
        copy = self._by_key.get(key)
        if copy is not None:
            copy.lease = NO_LEASE

    def count_uses(self) -> None:
        """Passes the uncounted reads to the copies' leases, and to the order of eviction."""
        for _ in range(len(self._used)):
            self._count_uses(self._used.popleft())

    def _count_uses(self, copy: Copy) -> None:
        reads = copy.uncounted
        if reads > 0:
            copy.uncounted = 0
            copy.reads += reads
            self.counted_hits += reads
            copy.lease.count(copy.key, reads, copy.is_missing)
            self._order.get(copy.key)

    def add(self, copy: Copy) -> None:
        """Adds a copy in place of the key's present one. Evicts the least recently used if necessary."""
        self.count_uses()
        self.remove(copy.key)
        if copy.size <= self.max_bytes:
            self._by_key[copy.key] = self._order[copy.key] = copy
            self._resize(copy.size)

    def add_response(self, copy: Copy, request: bytes, response: bytes) -> None:
        """Adds a response to a copy that is present."""
        self.count_uses()
        before = copy.size
        copy.add_response(request, response, self.max_bytes)
        self._order.get(copy.key)
        self._resize(copy.size - before)

    def remove(self, key: str) -> Copy | None:
        """Drops the key's copy, if it has one, and returns it."""
        copy = self._by_key.pop(key, None)
        if copy is not None:
            self._count_uses(copy)
            copy.lease = NO_LEASE
            self._order.pop(key, None)
            self._resize(-copy.size)
        return copy

    def remove_all(self, leases: tuple[Lease, ...] = ()) -> None:
        """Drops the copies under these leases, and the void ones; without any leases, all."""
        for copy in list(self._by_key.values()):
            if not leases or copy.lease is NO_LEASE or copy.lease in leases:
                self.remove(copy.key)

    def _resize(self, change: int) -> None:
        self._size.bytes += change
        if self._on_resize is not None:
            self._on_resize(change)
        if change > 0:
            others = sum([each.bytes for each in list(self._sharing.values())]) - self._size.bytes
            while self._by_key and self._size.bytes + others > self.max_bytes:
                self.remove(self._order.popitem()[0])


class _Size:
    def __init__(self) -> None:
        self.bytes = 0


_sharing: Final = WeakValueDictionary[int, _Size]()
"""The sizes of the near caches that share PROCESS_BYTES."""


def _response_size(request: bytes, response: bytes) -> int:
    return RESPONSE_BYTES + len(request) + len(response)
