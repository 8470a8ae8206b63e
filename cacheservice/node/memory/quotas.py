"""Keeps applications within their memory quotas: evicts their entries, or else refuses their writes.

While nodes are missing, the others raise the quota in proportion, until they have handed the entries back. A
node that was removed for good counts as missing until the others restart.

A quota includes what cannot be evicted: `noeviction` entries, unfinished uploads, and versions that are kept
for exports. The application's other entries make room for these. A value that exceeds the whole quota is
refused, and evicts nothing. So is one of over an eighth that does not fit beside the `noeviction` entries,
and a Redis command, transaction or script that would add more than the quota. Deletions, pops and renames
within a hash tag are never refused, and moves only if they would grow one collection beyond the quota.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from random import Random
from typing import NamedTuple

from cacheservice.clock import Clock
from cacheservice.errors import NamespaceFull, format_key
from cacheservice.node.memory.quota_ledger import QuotaLedger
from cacheservice.node.namespaces import Namespaces
from cacheservice.store import PartitionedStore, Store
from cacheservice.store.bounds import BYTES_PER_STEP, EVICTIONS_PER_STEP, GRACE
from cacheservice.store.segment import HASH_BITS
from cacheservice.store.tiers import CACHED
from cacheservice.util.scheduler import Scheduler
from cacheservice.util.steps import chunks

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
        self.takeover_factor = 1.0
        """Factor by which quotas are raised, because this node holds the keys of missing ones."""

    def scale(self, takeover_factor: float) -> None:
        self.takeover_factor = takeover_factor
        for ledger in self.ledgers:
            ledger.scale(takeover_factor)

    def limit_of(self, account: str) -> int:
        """Returns the account's quota in bytes; 0 if it has none."""
        return sum([quota.max_bytes for quota in self.quotas() if quota.application == account])

    def charge(self, account: str, size: int) -> None:
        """Adds `size` bytes to the account's `set_aside`. A negative size releases them."""
        self.set_aside[account] = self.set_aside.get(account, 0) + size

    def room_for(self, key: str, room: int) -> tuple[int, str]:
        """Lowers the `room` for an evictable entry to its tightest quota. Also returns its owner, if any."""
        application = ""
        for ledger in self.ledgers:
            if room > ledger.always_fits and ledger.covers(key) and (left := ledger.largest_entry()) < room:
                room, application = left, ledger.application
        return room, application

    def check_growth(self, key: str, growth: int, has_grace: bool) -> None:
        """Like `Store.check_client_growth`, for the quotas of a key whose namespace does not evict."""
        for ledger in self.ledgers:
            limit = int(ledger.limit * (1 + GRACE)) if has_grace else ledger.limit
            if ledger.covers(key) and (ledger.kept + growth > limit or growth > ledger.max_bytes):
                raise NamespaceFull(
                    f"{format_key(key)} needs {growth:,} more bytes, but {ledger.application} has "
                    f"{ledger.kept:,} in namespaces that never evict: delete entries, or raise its "
                    "max_memory in the access file",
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

    Where entries can be evicted, only a write that exceeds the whole quota is refused (room.py). An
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
        self._random = Random(0)
        self._walks: dict[Quota, tuple[int, int]] = {}
        """When the latest eviction for each quota ended, and how long it took, in milliseconds."""
        self._ledgers: dict[Quota, QuotaLedger] = {}

    async def run(self, scheduler: Scheduler) -> None:
        while True:
            await scheduler.pause("quotas")
            for _ in self.enforce():
                await scheduler.pause("quotas")
            await scheduler.next_round()

    def enforce(self) -> Iterator[None]:
        """Enforces the quotas that are due, in steps."""
        yield from self._update_ledgers()
        for quota, ledger in self._ledgers.items():
            allowed, began = self._allowed(ledger), self._clock.now_ms()
            ledger.share_out(allowed)
            excess = ledger.evictable - allowed
            ended, took = self._walks.get(quota, (began, 0))
            factor = URGENT_PAUSE_FACTOR if excess > quota.max_bytes // 8 else PAUSE_FACTOR
            if excess > 0 and began >= ended + took * factor:
                for tier in ledger.overfull_tiers(allowed):
                    yield from self._demote(quota.prefixes, tier)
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
                ledger.scale(usage.takeover_factor)
                self._ledgers[quota] = ledger
                usage.ledgers.append(ledger)
                yield from ledger.open()

    def _allowed(self, ledger: QuotaLedger) -> int:
        """Returns the bytes that the quota leaves for entries that can be evicted."""
        return max(0, ledger.limit - self._usage.set_aside.get(ledger.application, 0) - ledger.kept)

    def _demote(self, prefixes: tuple[str, ...], tier: int) -> Iterator[None]:
        """Lets all of the application's entries in a protected tier compete with its cached ones."""
        for part in self._parts:
            for _, ranked in part.ranked_keys_around(0, tier) if part.tiers.of(tier) else ():
                for keys in chunks([key for key in reversed(ranked) if key.startswith(prefixes)]):
                    for key in keys:
                        part.demote(key)
                    yield
                yield

    def _evict(self, ledger: QuotaLedger, prefixes: tuple[str, ...]) -> Iterator[None]:
        """Evicts an equal fraction of the application's cached entries from each group, until the rest fits.

        A fraction of the bytes would take a large entry however hot it is. If the cold ones are small, the
        next walk evicts more. A walk begins and rounds at random: otherwise the same group would pay for
        each small excess, in the end with its hottest entries.
        """
        held, allowed = ledger.evictable, self._allowed(ledger)
        protected = ledger.protected(allowed)
        held, allowed = held - protected, allowed - protected
        if held <= allowed:
            return
        seen = gone = effort = 0
        rounding = self._random.randrange(held)
        parts = [each for each in self._parts if each.evicts]
        self._random.shuffle(parts)
        for part in parts:
            for keys in self._groups(part, prefixes):
                yield
                seen += len(keys)
                while keys and seen - gone > (seen * allowed + rounding) // held:
                    if ledger.evictable <= self._allowed(ledger):
                        return
                    key, size = keys.pop(), 0
                    is_alive = part.peek(key, self._clock.now_ms()) is not None
                    if not (allowed and is_alive and part.second_chance(key)):
                        gone += 1
                        if part.tier_of(key) == CACHED and (size := _size(part, key)):
                            ledger.evict(part, key)
                    effort += max(size, BYTES_PER_STEP // EVICTIONS_PER_STEP)
                    if effort >= BYTES_PER_STEP:
                        effort = 0
                        yield

    def _groups(self, part: Store, prefixes: tuple[str, ...]) -> Iterator[list[str]]:
        """Yields the keys in groups, the hottest first and expired ones last. An empty one ends a step."""
        ranks: dict[str, float] = {}
        first_end = None
        for end, ranked in part.ranked_keys_around(self._random.getrandbits(HASH_BITS), CACHED):
            if end == first_end:
                break
            first_end = end if first_end is None else first_end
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
