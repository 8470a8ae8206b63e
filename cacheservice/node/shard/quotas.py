"""Keeps applications within their memory quotas: evicts their entries, or else refuses their writes."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import NamedTuple

from cacheservice.clock import Clock
from cacheservice.errors import NamespaceFull, format_key
from cacheservice.node.shard.namespaces import Namespaces
from cacheservice.node.shard.quota_ledger import QuotaLedger
from cacheservice.store import PartitionedStore, Store
from cacheservice.store.bounds import BYTES_PER_STEP, EVICTIONS_PER_STEP
from cacheservice.util.scheduler import Scheduler

PAUSE_SECONDS = 0.05
KEYS_PER_STEP = 160
RECOUNT_PAUSE_FACTOR = 50
"""Unless urgent, the pause after measuring an application's usage is this many times the time it took."""
REFUSING_PAUSE_FACTOR = 5
"""Replaces RECOUNT_PAUSE_FACTOR while the application's writes are refused."""
URGENT_SHARE = 0.125
"""Measuring is urgent if an application may have exceeded its quota by this fraction of the store."""
OWN_URGENT_SHARE = 1 / 64
"""Replaces URGENT_SHARE for the bytes that its ledger has seen the application itself write."""


class Quota(NamedTuple):
    """An application's memory limit per node for the entries with its key prefixes, including overhead."""

    application: str
    prefixes: tuple[str, ...]
    max_bytes: int


class QuotaUsage:
    """The memory that counts towards quotas, and cannot be evicted."""

    def __init__(self, namespaces: Namespaces | None = None) -> None:
        self.quotas: Callable[[], Sequence[Quota]] = _no_quotas
        """Returns the current quotas."""
        self.namespaces = namespaces or Namespaces()
        self.set_aside: dict[str, int] = {}
        """Bytes of unfinished uploads and exports, by account; see `Store.set_aside`."""
        self.kept: dict[Quota, int] = {}
        """Bytes of the entries in `noeviction` namespaces, when they were last measured."""
        self.ledgers: list[QuotaLedger] = []
        """One for each quota. The list is changed in place, because the shard shares it."""

    def limit_of(self, account: str) -> int:
        """Returns the account's quota in bytes; 0 if it has none."""
        return sum([quota.max_bytes for quota in self.quotas() if quota.application == account])

    def charge(self, account: str, size: int) -> None:
        """Adds `size` bytes to the account's `set_aside`. A negative size releases them."""
        self.set_aside[account] = self.set_aside.get(account, 0) + size

    def check_growth(self, key: str) -> None:
        """Raises NamespaceFull if the key, whose namespace does not evict, is under an exhausted quota."""
        for quota, size in self.kept.items():
            if size >= quota.max_bytes and key.startswith(quota.prefixes):
                self._refuse_unless_strict(key, quota, size)
        for ledger in self.ledgers:
            if key.startswith(ledger.prefixes) and (size := ledger.kept_beyond_quota()):
                self._refuse_unless_strict(key, ledger, size)

    def _refuse_unless_strict(self, key: str, quota: Quota | QuotaLedger, size: int) -> None:
        if not self.namespaces.of(key).is_strict:
            raise NamespaceFull(
                f"{format_key(key)} needs more memory, but {quota.application} has {size:,} bytes in "
                "namespaces that never evict: delete entries, or raise its max_memory in the access file",
                field="value",
                bound=f"at most {quota.max_bytes} bytes for the application",
            )


def _no_quotas() -> Sequence[Quota]:
    return ()


class _Due(NamedTuple):
    """When an application's memory usage must be measured again."""

    written: int
    """Total bytes written to the store up to which the quota cannot be exceeded."""
    at_ms: int
    size: int = 0
    """Bytes in the partitions at the last measurement, if the application has entries to delete there."""


class Quotas:
    """Enforces quotas in the background, so that reads and small writes need not know of them.

    Where entries can be evicted, writes are not refused: that would leave outdated values in the cache. An
    application's entries are evicted until they and its `QuotaUsage` fit. Strict entries are exempt.
    """

    def __init__(
        self,
        store: Store | PartitionedStore,
        clock: Clock,
        quotas: Callable[[], Sequence[Quota]],
        evicted: Counter[str],
        usage: QuotaUsage | None = None,
    ) -> None:
        """`quotas` returns the current quotas. Evictions are counted in `evicted`, by application."""
        self._usage = usage = usage or QuotaUsage()
        usage.quotas = quotas
        self._parts = [part for part in store.parts.values() if part.evicts]
        self._kept_parts = [
            part
            for name, part in store.parts.items()
            if not (part.evicts or usage.namespaces.of(f"{name}:").is_strict)
        ]
        self._urgent_bytes = URGENT_SHARE * store.max_bytes
        self._own_urgent_bytes = OWN_URGENT_SHARE * store.max_bytes
        self._clock = clock
        self._evicted = evicted
        self._due: dict[Quota, _Due] = {}
        self._kept_due: dict[Quota, _Due] = {}
        self._ledgers: dict[Quota, QuotaLedger] = {}

    async def run(self, scheduler: Scheduler) -> None:
        while True:
            await scheduler.pause("quotas")
            for _ in self.enforce():
                await scheduler.pause("quotas")
            await asyncio.sleep(PAUSE_SECONDS)

    def enforce(self) -> Iterator[None]:
        """Enforces the quotas that are due, in steps."""
        usage = self._usage
        self._due = {quota: self._due.get(quota, _Due(0, 0)) for quota in usage.quotas()}
        self._kept_due = {quota: self._kept_due.get(quota, _Due(0, 0)) for quota in self._due}
        usage.kept = {quota: size for quota, size in usage.kept.items() if quota in self._due}
        self._ledgers = {
            quota: self._ledgers.get(quota) or QuotaLedger(*quota, self._evicted, usage.namespaces)
            for quota in self._due
        }
        usage.ledgers[:] = self._ledgers.values()
        for quota, due in self._due.items():
            yield from self._measure_kept(quota)
            written = sum(part.stats.written for part in [*self._parts, *self._kept_parts])
            began, ledger = self._clock.now_ms(), self._ledgers[quota]
            is_writing = ledger.written > max(self._own_urgent_bytes, quota.max_bytes // 4)
            if written - due.written <= (0 if is_writing or began >= due.at_ms else self._urgent_bytes):
                continue
            ledger.written = 0
            held = yield from _measure(quota, self._parts)
            now = self._clock.now_ms()
            allowed = max(
                0, quota.max_bytes - usage.set_aside.get(quota.application, 0) - usage.kept.get(quota, 0)
            )
            if held > allowed:
                held -= yield from self._evict(quota, held, allowed)
            self._due[quota] = _Due(written + allowed - held, now + (now - began) * RECOUNT_PAUSE_FACTOR)

    def _measure_kept(self, quota: Quota) -> Iterator[None]:
        """Updates `QuotaUsage.kept` if that is due."""
        parts, due, began = self._kept_parts, self._kept_due[quota], self._clock.now_ms()
        written = sum(part.stats.written for part in parts)
        size, may_be_over = sum(part.bytes for part in parts), written - due.written
        may_have_changed = may_be_over > 0 or 0 < due.size != size
        is_urgent = may_be_over > URGENT_SHARE * sum(part.max_bytes for part in parts)
        if not (is_urgent or (may_have_changed and began >= due.at_ms)):
            return
        held = yield from _measure(quota, parts)
        now, room = self._clock.now_ms(), max(0, quota.max_bytes - held)
        pause_ms = (now - began) * (RECOUNT_PAUSE_FACTOR if room else REFUSING_PAUSE_FACTOR)
        self._usage.kept[quota] = held
        self._kept_due[quota] = _Due(written + room, now + pause_ms, size if held else 0)

    def _evict(self, quota: Quota, held: int, allowed: int) -> Generator[None, None, int]:
        """Evicts an equal fraction of the application's bytes from each segment; returns the bytes freed."""
        seen = freed = effort = 0
        for part in self._parts:
            for ranked in part.ranked_keys():
                keys = [key for key in ranked if key.startswith(quota.prefixes)]
                yield
                seen += yield from _total_size(part, keys)
                while keys and seen - freed > seen * allowed // held:
                    if size := _size(part, key := keys.pop()):
                        part.evict(key)
                        self._evicted[quota.application] += 1
                        freed += size
                    effort += max(size, BYTES_PER_STEP // EVICTIONS_PER_STEP)
                    if effort >= BYTES_PER_STEP:
                        effort = 0
                        yield
        return freed


def _measure(quota: Quota, parts: list[Store]) -> Generator[None, None, int]:
    """Returns the bytes of the application's entries."""
    held, prefixes = 0, quota.prefixes
    for part in parts:
        for ranked in part.ranked_keys():
            keys = [key for key in ranked if key.startswith(prefixes)]
            yield
            held += yield from _total_size(part, keys)
    return held


def _total_size(part: Store, keys: list[str]) -> Generator[None, None, int]:
    total = 0
    for start in range(0, len(keys), KEYS_PER_STEP):
        total += sum(_size(part, key) for key in keys[start : start + KEYS_PER_STEP])
        yield
    return total


def _size(part: Store, key: str) -> int:
    """Returns the bytes of the key's entry, even if it has expired; 0 if it has gone."""
    packed = part.peek(key, -1)
    return 0 if packed is None else part.cost(key, packed)
