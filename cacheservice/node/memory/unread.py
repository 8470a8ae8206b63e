"""Finds protected entries that nobody reads, and that keep memory from cached entries which are read.

Entries without a time to live may be jobs, so they are not evicted for being idle (store/tiers.py). But they
may also be a cache whose application has moved on to other keys. Only an operator can tell.

A round watches a sample of them while as many entries are evicted as are cached. A cached entry that was
unused for so long would be gone.
"""

from collections import Counter
from collections.abc import Callable
from typing import Final

from xxhash import xxh3_64_intdigest

from cacheservice.keys import namespace_of
from cacheservice.store import Store
from cacheservice.store.tiers import PERMANENT, SPREAD_PERMANENT

MIN_PART: Final = 10
"""Unread entries are reported from one part in so many of their store."""
MIN_MISS_RATIO: Final = 0.01
"""And only if this fraction of the round's reads has missed because of an eviction."""
MIN_EVICTIONS: Final = 100
SEGMENTS: Final = 8
KEYS_PER_SEGMENT: Final = 32
SHOWN_MS: Final = 3_600_000
"""Time for which a finding holds if no further round ends."""


class _Round:
    """A sample of entries, with the store's counters from when it was taken."""

    def __init__(self, store: Store, keys: list[str], evicted_misses: int) -> None:
        self.sizes = {key: store.unused_bytes(key) for key in keys}
        self.evictions = store.stats.evictions
        self.reads = store.stats.hits + store.stats.misses
        self.evicted_misses = evicted_misses


class UnreadEntries:
    """Watches one store. Only a key's primary sees its reads, so its keys stand for the others.

    `colocated_in` returns the colocated namespace of a key, or "".
    `evicted_misses` returns the number of misses so far whose entry was evicted.
    """

    def __init__(
        self,
        store: Store,
        colocated_in: Callable[[str], str],
        is_primary: Callable[[str], bool],
        evicted_misses: Callable[[], int],
    ) -> None:
        self._store = store
        self._colocated_in = colocated_in
        self._is_primary = is_primary
        self._evicted_misses = evicted_misses
        self._round: _Round | None = None
        self._rounds = 0
        self._found: list[str] = []
        self._found_at = 0

    def maintain(self, now: int) -> None:
        """Ends and begins rounds."""
        store, current = self._store, self._round
        permanent = store.tiers.of(PERMANENT) + store.tiers.of(SPREAD_PERMANENT)
        if permanent * MIN_PART < store.limit or not store.stats.evictions:
            self._round, self._found = None, []
        elif current is None or store.stats.evictions - current.evictions >= max(
            MIN_EVICTIONS, store.cached_count()
        ):
            if current is not None:
                self._found, self._found_at = self._unread_in(current, permanent), now
            self._round = _Round(store, self._sample(), self._evicted_misses())
        elif now - self._found_at > SHOWN_MS:
            self._found = []

    @property
    def namespaces(self) -> list[str]:
        """The namespaces whose unread entries have cost hits in the last round."""
        return self._found

    def _sample(self) -> list[str]:
        self._rounds += 1
        positions = (xxh3_64_intdigest(b"%d" % each, self._rounds) - (1 << 63) for each in range(SEGMENTS))
        keys = (key for each in positions for key in self._store.watch_permanent(each, KEYS_PER_SEGMENT))
        return [key for key in dict.fromkeys(keys) if self._is_primary(key)]

    def _unread_in(self, ended: _Round, permanent: int) -> list[str]:
        store, unread = self._store, Counter[str]()
        reads = store.stats.hits + store.stats.misses - ended.reads
        if self._evicted_misses() - ended.evicted_misses <= MIN_MISS_RATIO * reads:
            return []
        for key in ended.sizes:
            unread[self._colocated_in(key) or namespace_of(key)] += store.unused_bytes(key)
        if unread.total() * permanent * MIN_PART <= sum(ended.sizes.values()) * store.limit:
            return []
        least = max(unread.values()) // MIN_PART
        return [name for name, size in unread.items() if size > least]
