"""Evicts entries of applications that exceed their memory quota."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from cacheservice.clock import Clock
from cacheservice.store import PartitionedStore, Store
from cacheservice.store.entry import cost_in_bytes

PAUSE_SECONDS = 0.05
RECOUNT_PAUSE_FACTOR = 50
"""Unless urgent, the pause after measuring an application's usage is this many times the time it took."""
URGENT_SHARE = 0.125
"""Measuring is urgent if an application may have exceeded its quota by this fraction of the store."""


class Quota(NamedTuple):
    """An application's memory limit per node for the entries with its key prefixes, including overhead."""

    application: str
    prefixes: tuple[str, ...]
    max_bytes: int


class _Due(NamedTuple):
    """When an application's memory usage must be measured again."""

    written: int
    """Total bytes written to the store up to which the quota cannot be exceeded."""
    at_ms: int


class Quotas:
    """Enforces quotas in the background, so that reads and writes need not know of them.

    Writes are never refused: that would leave outdated values in the cache. Strict entries are exempt.
    """

    def __init__(
        self,
        store: Store | PartitionedStore,
        clock: Clock,
        quotas: Callable[[], Sequence[Quota]],
        evicted: Counter[str],
    ) -> None:
        """`quotas` returns the current quotas. Evictions are counted in `evicted`, by application."""
        self._parts = [part for part in store.parts.values() if part.evicts]
        self._urgent_bytes = URGENT_SHARE * store.max_bytes
        self._clock = clock
        self._quotas = quotas
        self._evicted = evicted
        self._due: dict[Quota, _Due] = {}

    async def run(self) -> None:
        while True:
            for _ in self.enforce():
                await asyncio.sleep(0)
            await asyncio.sleep(PAUSE_SECONDS)

    def enforce(self) -> Iterator[None]:
        """Enforces the quotas that are due, in steps of one segment of the store."""
        self._due = {quota: self._due.get(quota, _Due(0, 0)) for quota in self._quotas()}
        for quota, due in self._due.items():
            written = sum(part.stats.written for part in self._parts)
            began = self._clock.now_ms()
            if written - due.written <= (0 if began >= due.at_ms else self._urgent_bytes):
                continue
            held = 0
            for _, entries in self._entries(quota):
                held += sum(size for _, size in entries)
                yield
            now = self._clock.now_ms()
            if held > quota.max_bytes:
                for freed in self._evict(quota, held):
                    held -= freed
                    yield
            self._due[quota] = _Due(
                written + quota.max_bytes - held, now + (now - began) * RECOUNT_PAUSE_FACTOR
            )

    def _evict(self, quota: Quota, held: int) -> Iterator[int]:
        """Evicts an equal fraction of the application's bytes from each segment; yields the bytes freed."""
        seen = freed = 0
        for part, entries in self._entries(quota):
            before = freed
            seen += sum(size for _, size in entries)
            while entries and seen - freed > seen * quota.max_bytes // held:
                key, size = entries.pop()
                part.evict(key)
                self._evicted[quota.application] += 1
                freed += size
            yield freed - before

    def _entries(self, quota: Quota) -> Iterator[tuple[Store, list[tuple[str, int]]]]:
        """Yields the application's keys and their bytes for each segment, the least valuable last."""
        prefixes = quota.prefixes
        for part in self._parts:
            cost = cost_in_bytes(part.policy)
            for _, found in part.walk():
                yield part, [(key, cost(key, packed)) for key, packed in found if key.startswith(prefixes)]
