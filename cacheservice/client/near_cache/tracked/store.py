"""The entries of a near cache, which are served only while invalidations are known to arrive."""

from __future__ import annotations

import logging
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum, auto
from math import exp, inf
from random import SystemRandom
from typing import Final, NamedTuple

from cachetools import Cache, LRUCache

from cacheservice.client.batching.batch import LeasedRead, Versioned, without_lease
from cacheservice.keys import namespace_of
from cacheservice.limits import MAX_KEY_BYTES
from cacheservice.util.patterns import prefix_warning

_log = logging.getLogger(__name__)

MAX_PREFIXES = 100
MAX_REMEMBERED = 10_000
"""Maximum number of changes remembered, to recognise reads that were in flight when the change came."""
COPY_BYTES = 500
"""Approximate overhead of a copy in bytes, in addition to its key and value."""
RESPONSE_TABLE_BYTES = 200
"""Approximate additional overhead of a cached collection, for its table of responses."""
RESPONSE_BYTES = 150
"""Approximate overhead of each cached response, in addition to its bytes and its request."""
MAX_RESPONSES = 1_000
"""Maximum number of cached responses per collection. LRU eviction works only on whole collections."""
EARLIEST_REFRESH = 20
"""Multiple of `_Copy.refresh` before a copy's expiry from which refreshes are drawn; exp(-20) is 2e-9."""

_random = SystemRandom().random  # Applications seed `random`, and forked workers must not draw alike.


class Absent(Enum):
    ABSENT = auto()


ABSENT: Final = Absent.ABSENT
"""The copy of an entry which says that the origin has no value."""


@dataclass(frozen=True, slots=True)
class NearCache:
    """Configures a near cache: copies of recently read entries in the client's own process.

    Only keys under `prefixes` are kept (at most 100 prefixes; if there are none, all keys). Two seconds after
    a write was acknowledged, no other client serves the old value from its near cache any more, whatever
    fails. Usually it takes only as long as a message (docs/guides/near-cache.md). The copies take at
    most `max_bytes`, including keys and overhead; the least recently used go first.

    Each copy counts 500 bytes of overhead, and lives no longer than its entry. For a collection, the response
    to each read is a copy of its own; `random`, `union` and `intersection` always ask a node. With
    `routing="proxy"`, each write under the prefixes is also a message to each node, and the client's own
    invalidations empty the near cache.
    """

    max_bytes: int = 64 << 20
    prefixes: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if self.max_bytes < 1:
            raise ValueError(f"max_bytes must be at least 1, not {self.max_bytes}")
        if isinstance(self.prefixes, str):
            raise TypeError("prefixes must be a sequence of str, not a single str")
        if len(self.prefixes) > MAX_PREFIXES:
            raise ValueError(f"prefixes must be at most {MAX_PREFIXES}, not {len(self.prefixes)}")
        for prefix in self.prefixes:
            if not 1 <= len(prefix.encode()) <= MAX_KEY_BYTES:
                raise ValueError(f"each of prefixes must have 1 to {MAX_KEY_BYTES} bytes, not {prefix!r}")
            if warning := prefix_warning(prefix):
                _log.warning("NearCache: %s", warning)


def cached_prefixes(option: NearCache | None) -> tuple[str, ...]:
    """Returns the key prefixes that the near cache covers; none without a near cache."""
    return () if option is None else tuple(option.prefixes) or ("",)


class Ticket(NamedTuple):
    """State of the near cache when a read began."""

    generation: int
    changes: int
    began: float


@dataclass(slots=True)
class _Copy:
    value: bytes | Absent | None
    """The cached value; None for a collection, so that reads of plain values miss it."""
    until: float
    """When the cached copy expires, in seconds of the near cache's clock."""
    version: int
    size: int
    responses: dict[bytes, bytes] | None = None
    """For a collection: serialized responses by serialized request, the oldest first."""
    refresh: float | None = 0.0
    """`Versioned.refresh_ms` in seconds. None if unknown, because a plain read brought this expiring copy."""
    is_due: bool = False
    """Whether an early refresh was drawn, and no caller has gone for its lease yet."""

    def needs_primary(self, now: float) -> bool:
        """Whether a caller that could load must ask the primary. Draws an early refresh as a node does."""
        if self.refresh is None:
            return True
        left = self.until - now
        if left < EARLIEST_REFRESH * self.refresh and _random() < exp(-left / self.refresh):
            self.is_due = True
        return self.is_due


class NearCacheStore:
    """An LRU cache of entries, and a log of recent invalidations. Times are in seconds of `now`.

    NearWatch sets `live_until` and `ring_epoch`. Copies are served until `live_until`, and kept only if the
    node that responded had the ring `ring_epoch`. Only `peek` may be called from other threads.
    """

    def __init__(self, max_bytes: int, now: Callable[[], float] = time.monotonic) -> None:
        self.live_until = 0.0
        self.ring_epoch = 0
        self.on_hit: Callable[[], None] | None = None
        self._now = now
        self._max_bytes = max_bytes
        self._copies: LRUCache[str, _Copy] = LRUCache(max_bytes, _size_of)
        self._peeked: dict[str, None] = {}
        """The keys that `peek` has served since a copy was last added, the latest last."""
        self._strict: dict[str, bool] = {}
        self._generation = 0
        self._changes = 0
        self._recent_changes: OrderedDict[str, int] = OrderedDict()
        """By key, the lowest `Ticket.changes` with which a read may be cached; the latest last."""

    def __len__(self) -> int:
        return len(self._copies)

    def get(self, key: str, may_load: bool = False) -> bytes | Absent | None:
        """Returns the value if there is a copy that may be served.

        A caller that `may_load` now and then gets None shortly before the expiry; see `take_refresh`.
        """
        try:
            copy = self._copies[key]
        except KeyError:
            return None
        now = self._now()
        if now < copy.until and now < self.live_until and not (may_load and copy.needs_primary(now)):
            if self.on_hit is not None and copy.value is not None:
                self.on_hit()
            return copy.value
        if now >= copy.until:
            del self._copies[key]
        return None

    def peek(self, key: str, may_load: bool = False) -> bytes | Absent | None:
        """Like `get`, but thread-safe, and without `on_hit`.

        It takes no lock and removes no copy. The use counts for eviction when the next copy is added.
        """
        # Before the copy: this time is extended only after the copies that changed until then are dropped.
        live_until = self.live_until
        try:
            copy = Cache.__getitem__(self._copies, key)  # LRUCache's would reorder the copies.
        except KeyError:
            return None
        now = self._now()
        if now >= live_until or now >= self.live_until or now >= copy.until:
            return None
        if may_load and copy.needs_primary(now):
            return None
        peeked = self._peeked
        peeked.pop(key, None)
        peeked[key] = None
        return copy.value

    def take_refresh(self, key: str) -> bool:
        """Whether the caller is to ask for the key's early refresh. Others get the copy meanwhile."""
        copy = self._copies.get(key)
        if copy is None or not copy.is_due:
            return False
        copy.is_due = False
        return True

    def get_response(self, key: str, request: bytes) -> bytes | None:
        """Returns the response to this read of a collection if there is a copy that may be served."""
        copy = self._copies.get(key)
        if copy is None or copy.responses is None:
            return None
        now = self._now()
        if now >= copy.until:
            del self._copies[key]
            return None
        response = copy.responses.get(request) if now < self.live_until else None
        if self.on_hit is not None and response is not None:
            self.on_hit()
        return response

    def begin(self) -> Ticket:
        """Returns the near cache's state before a read, for `offer`."""
        return Ticket(self._generation, self._changes, self._now())

    def offer(self, key: str, found: Versioned, ticket: Ticket) -> None:
        """Caches the result of a read, unless the key may have changed since the ticket was issued."""
        if not self._is_latest(key, found, ticket):
            return
        self._copies.pop(key, None)
        size = COPY_BYTES + len(key) + len(found.value or b"")
        copy = _Copy(
            ABSENT if found.value is None else found.value, _until(found, ticket), found.version, size
        )
        if found.ttl_ms and found.value is not None:
            copy.refresh = None if found.refresh_ms is None else found.refresh_ms / 1_000
        if size <= self._max_bytes:
            self._add(key, copy)

    def offer_empty(self, key: str, request: bytes, response: bytes, ticket: Ticket) -> None:
        """Takes the response to a read that found no collection. It is kept as long as a cached absence."""
        copy = self._copies.get(key)
        if copy is not None and copy.value is ABSENT and self._now() < copy.until:
            self.offer_response(
                key, request, Versioned(response, copy.version, 0, self.ring_epoch, True), ticket
            )
        else:  # Older responses would keep `get_or_load` from reloading the collection.
            self.forget(key)

    def offer_response(self, key: str, request: bytes, found: Versioned, ticket: Ticket) -> None:
        """Caches the response to a collection read, unless the key may have changed since the ticket."""
        if found.value is None or not self._is_latest(key, found, ticket):
            return
        responses: dict[bytes, bytes] = {}
        value = None
        size, until = COPY_BYTES + RESPONSE_TABLE_BYTES + len(key), _until(found, ticket)
        added = _response_size(request, found.value)
        fits = size + added <= self._max_bytes
        copy = self._copies.pop(key, None)
        if copy is not None and copy.value is ABSENT and copy.version == found.version:
            value, until = ABSENT, copy.until
        if copy is not None and copy.responses and copy.version == found.version and self._now() < copy.until:
            responses, size, until = copy.responses, copy.size, min(until, copy.until)
        if fits and request not in responses:
            responses[request] = found.value
            size += added
            while size > self._max_bytes or len(responses) > MAX_RESPONSES:
                oldest = next(iter(responses))
                size -= _response_size(oldest, responses.pop(oldest))
        if responses:
            self._add(key, _Copy(value, until, found.version, size, responses))

    def changed(self, keys: Iterable[str]) -> None:
        """Drops the copies of the keys, and the results of their reads in flight, which may be untracked."""
        for key in keys:
            self._changes += 1
            self._copies.pop(key, None)
            self._recent_changes.pop(key, None)
            self._recent_changes[key] = self._changes
            if len(self._recent_changes) > MAX_REMEMBERED:
                self._recent_changes.popitem(last=False)

    def exclude(self, strict: dict[str, bool]) -> None:
        """Sets which namespaces are strict, and so never cached; "" stands for all that are not listed."""
        if strict != self._strict:
            self._strict = strict
            self.clear()

    def forget(self, key: str) -> None:
        """Drops the key's cached value, if any. Results of reads in flight may still be cached."""
        self._copies.pop(key, None)

    def outdate_reads(self) -> None:
        """Drops the results of reads in flight."""
        self._generation += 1

    def clear(self) -> None:
        """Drops all copies, and also the results of reads in flight."""
        self.outdate_reads()
        self._copies.clear()

    @contextmanager
    def writing(self, keys: Collection[str]) -> Iterator[None]:
        """Drops the copies of the keys before and after this client writes them."""
        self.changed(keys)
        try:
            yield
        finally:
            self.changed(keys)

    def _add(self, key: str, copy: _Copy) -> None:
        """Adds a copy, and evicts the least recently used ones if necessary."""
        if self._peeked:
            peeked, self._peeked = self._peeked, {}
            for used in peeked.copy():  # Another thread may still add one.
                self._copies.get(used)
        self._copies[key] = copy

    def _is_latest(self, key: str, found: Versioned, ticket: Ticket) -> bool:
        """Whether no later version of the key is known, and none can have gone unnoticed."""
        if (
            not found.is_cacheable
            or (self._strict and self._strict.get(namespace_of(key), self._strict.get("")))
            or ticket.generation != self._generation
            or found.ring_epoch != self.ring_epoch
            or self._changes - ticket.changes >= MAX_REMEMBERED
            or ticket.changes < self._recent_changes.get(key, 0)
        ):
            return False
        copy = self._copies.get(key)
        return copy is None or copy.version <= found.version


def as_read(copy: bytes | Absent) -> LeasedRead:
    read: LeasedRead = without_lease(None if copy is ABSENT else copy, True)
    return read


def _until(found: Versioned, ticket: Ticket) -> float:
    return ticket.began + found.ttl_ms / 1_000 if found.ttl_ms else inf


def _response_size(request: bytes, response: bytes) -> int:
    return RESPONSE_BYTES + len(request) + len(response)


def _size_of(copy: _Copy) -> int:
    return copy.size
