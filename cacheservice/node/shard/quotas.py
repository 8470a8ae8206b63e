"""Keeps applications within their memory quotas: evicts their entries, or else refuses their writes."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from cacheservice.clock import Clock
from cacheservice.errors import NamespaceFull, format_key
from cacheservice.node.shard.namespaces import Namespaces
from cacheservice.node.shard.quota_ledger import QuotaLedger
from cacheservice.store import PartitionedStore, Store
from cacheservice.store.bounds import BYTES_PER_STEP, EVICTIONS_PER_STEP
from cacheservice.util.scheduler import Scheduler
from cacheservice.util.steps import chunks

PAUSE_SECONDS = 0.05
RANKED_KEYS = 512
"""Minimum number of keys among which victims are chosen. A segment may have only hot ones."""
PAUSE_FACTOR = 50
"""The pause after evicting an application's excess is this many times the time it took."""
URGENT_PAUSE_FACTOR = 2
"""Replaces PAUSE_FACTOR once the excess is an eighth of the quota, halfway to where writes must evict."""


class Quota(NamedTuple):
    """An application's memory limit per node for the entries with its key prefixes, including overhead."""

    application: str
    prefixes: tuple[str, ...]
    max_bytes: int


class QuotaUsage:
    """The memory that counts towards quotas."""

    def __init__(self, namespaces: Namespaces | None = None) -> None:
        self.quotas: Callable[[], Sequence[Quota]] = _no_quotas
        """Returns the current quotas."""
        self.namespaces = namespaces or Namespaces()
        self.set_aside: dict[str, int] = {}
        """Bytes of unfinished uploads and exports, by account; see `Store.set_aside`."""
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
        for ledger in self.ledgers:
            if ledger.covers(key) and ledger.kept >= ledger.max_bytes:
                raise NamespaceFull(
                    f"{format_key(key)} needs more memory, but {ledger.application} has {ledger.kept:,} "
                    "bytes in namespaces that never evict: delete entries, or raise its max_memory in the "
                    "access file",
                    field="value",
                    bound=f"at most {ledger.max_bytes} bytes for the application",
                )

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Evicts only for what the enclosed writes and deletions leave in the end."""
        for ledger in self.ledgers:
            ledger.is_in_transaction = True
        try:
            yield
        finally:
            for ledger in self.ledgers:
                ledger.is_in_transaction = False
                ledger.trim()


def _no_quotas() -> Sequence[Quota]:
    return ()


class Quotas:
    """Keeps a ledger for each quota, and evicts the coldest entries beyond it in the background.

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
        self._parts = list(store.parts.values())
        self._clock = clock
        self._evicted = evicted
        self._walks: dict[Quota, tuple[int, int]] = {}
        """When the latest eviction for each quota ended, and how long it took, in milliseconds."""
        self._ledgers: dict[Quota, QuotaLedger] = {}

    async def run(self, scheduler: Scheduler) -> None:
        while True:
            await scheduler.pause("quotas")
            for _ in self.enforce():
                await scheduler.pause("quotas")
            await asyncio.sleep(PAUSE_SECONDS)

    def enforce(self) -> Iterator[None]:
        """Enforces the quotas that are due, in steps."""
        yield from self._update_ledgers()
        for quota, ledger in self._ledgers.items():
            excess, began = ledger.evictable - self._allowed(ledger), self._clock.now_ms()
            ended, took = self._walks.get(quota, (began, 0))
            factor = URGENT_PAUSE_FACTOR if excess > quota.max_bytes // 8 else PAUSE_FACTOR
            if excess > 0 and began >= ended + took * factor:
                yield from self._evict(ledger, quota.prefixes)
                now = self._clock.now_ms()
                self._walks[quota] = now, now - began

    def _update_ledgers(self) -> Iterator[None]:
        usage = self._usage
        quotas = dict.fromkeys(usage.quotas())
        for quota in [each for each in self._ledgers if each not in quotas]:
            ledger = self._ledgers.pop(quota)
            ledger.close()
            usage.ledgers.remove(ledger)
            self._walks.pop(quota, None)
        for quota in quotas:
            if quota not in self._ledgers:
                ledger = QuotaLedger(*quota, self._parts, self._evicted, usage.namespaces, self._clock)
                self._ledgers[quota] = ledger
                usage.ledgers.append(ledger)
                yield from ledger.open()

    def _allowed(self, ledger: QuotaLedger) -> int:
        """Returns the bytes that the quota leaves for entries that can be evicted."""
        return max(0, ledger.max_bytes - self._usage.set_aside.get(ledger.application, 0) - ledger.kept)

    def _evict(self, ledger: QuotaLedger, prefixes: tuple[str, ...]) -> Iterator[None]:
        """Evicts an equal fraction of the application's entries from each group, until the rest fits.

        A fraction of the bytes would take a large entry however hot it is. If the cold ones are small, the
        next walk evicts more.
        """
        held, allowed = ledger.evictable, self._allowed(ledger)
        seen = gone = effort = 0
        for part in [each for each in self._parts if each.evicts]:
            for keys in self._groups(part, prefixes):
                yield
                seen += len(keys)
                while keys and seen - gone > seen * allowed // held:
                    if ledger.evictable <= self._allowed(ledger):
                        return
                    if size := _size(part, key := keys.pop()):
                        ledger.evict(part, key)
                    gone += 1
                    effort += max(size, BYTES_PER_STEP // EVICTIONS_PER_STEP)
                    if effort >= BYTES_PER_STEP:
                        effort = 0
                        yield

    def _groups(self, part: Store, prefixes: tuple[str, ...]) -> Iterator[list[str]]:
        """Yields the keys in groups, the hottest first and expired ones last. An empty one ends a step."""
        ranks: dict[str, float] = {}
        for ranked in part.ranked_keys():
            for own in chunks([(place, key) for place, key in enumerate(ranked) if key.startswith(prefixes)]):
                now = self._clock.now_ms()
                for place, key in own:
                    ranks[key] = 1.0 if part.peek(key, now) is None else place / len(ranked)
                yield []
            if len(ranks) >= RANKED_KEYS:
                yield sorted(ranks, key=ranks.__getitem__)
                ranks = {}
            yield []
        yield sorted(ranks, key=ranks.__getitem__)


def _size(part: Store, key: str) -> int:
    """Returns the bytes of the key's entry, even if it has expired; 0 if it has gone."""
    packed = part.peek(key, -1)
    return 0 if packed is None else part.cost(key, packed)
