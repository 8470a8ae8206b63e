"""Gradual flushes: each covered entry becomes a miss at a moment that its key's hash gives.

The configuration says which flushes there are (succession/flushes.py), and each node carries them out alone.
It rejects entries whose moment has passed (`RangeTombstones.running_flushes`), removes those that it holds,
and records a range tombstone at the end. Only volatile keys are covered. A flush that no client has asked
for, as after a partition, spares all journaled and noeviction namespaces.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from math import inf

from cacheservice.clock import Clock
from cacheservice.errors import NotReady, ResourceExhausted, format_key
from cacheservice.key_filters import prefix_of
from cacheservice.node.agreement.agreement import Agreement
from cacheservice.node.cluster.configuration import Flush
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.invalidation.emptying import cached_keys
from cacheservice.node.memory.budgets import UNRESTRICTED, Budgets
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.shard.shard import Shard
from cacheservice.node.succession.flushes import (
    MAX_FLUSHES,
    MAX_PATTERN_BYTES,
    estimated,
    has_room,
    is_carried,
)
from cacheservice.node.tombstones.tombstones import (
    FLUSHED_KINDS,
    RANGE_TOMBSTONE_MS,
    RangeTombstone,
    RunningFlush,
    plain_kind,
)
from cacheservice.store.bounds import REMOVALS_PER_STEP
from cacheservice.util.scheduler import Scheduler

_log = logging.getLogger(__name__)

SLOT_MS = 100
"""The keys whose moments fall into one such interval are removed together."""
MAX_SCHEDULE_BYTES = 32 << 20
"""Memory for the keys that await their moments. For each such amount, the store is searched once."""
TOLERANCE_MS = 1_000
"""How far a node may be behind the others in a flush. Catching up costs a search of the store."""
_SEPARATOR = b"\xff"  # Not in UTF-8.


class RemovalSchedule:
    """The keys to remove, by time slot. The store cannot list them in that order: it uses another hash."""

    def __init__(self, budgets: Budgets) -> None:
        self.horizon = inf
        """The keys of this slot and all later ones were left out for lack of memory."""
        self._slots: dict[int, bytearray] = {}
        self._budget = budgets.add_held("flush schedule", MAX_SCHEDULE_BYTES)
        self._next = 0

    def restart(self, now: int) -> None:
        self.horizon, self._slots, self._next = inf, {}, now // SLOT_MS
        self._budget.resize(0)

    def add(self, key: str, moment: int) -> None:
        slot = max(moment // SLOT_MS, self._next)
        if slot < self.horizon:
            row = key.encode(errors="surrogatepass") + _SEPARATOR
            self._slots.setdefault(slot, bytearray()).extend(row)
            self._budget.charge(UNRESTRICTED, len(row))
            if self._budget.is_exceeded():
                self._shorten()

    def _shorten(self) -> None:
        for slot in sorted(self._slots, reverse=True)[:-1]:
            if self._budget.room(UNRESTRICTED) < self._budget.total // 7:
                self._budget.charge(UNRESTRICTED, -len(self._slots.pop(slot)))
                self.horizon = slot

    def take(self, now: int) -> Iterator[str]:
        """Yields and forgets the keys of the slots that have ended."""
        for slot in range(self._next, now // SLOT_MS):
            rows, self._next = self._slots.pop(slot, bytearray()), slot + 1
            self._budget.charge(UNRESTRICTED, -len(rows))
            start = 0
            while (end := rows.find(_SEPARATOR, start)) >= 0:
                yield rows[start:end].decode(errors="surrogatepass")
                start = end + 1


class Flusher:
    """Begins flushes for clients, and carries out all of them on this node. `run` must run all the time."""

    def __init__(
        self,
        shard: Shard,
        namespaces: Namespaces,
        budgets: Budgets,
        scheduler: Scheduler,
        clock: Clock,
        ownership: Ownership,
        agreement: Agreement,
        sweep: Callable[[list[RangeTombstone]], object],
    ) -> None:
        """`sweep` begins to remove the entries of recorded range tombstones."""
        self._shard = shard
        self._cached = cached_keys(namespaces)
        self._scheduler = scheduler
        self._clock = clock
        self._ownership = ownership
        self._agreement = agreement
        self._sweep = sweep
        self._requested: dict[int, list[Flush]] = {}
        self._began: dict[Flush, int] = {}
        """When each agreed flush began, by `Clock.now_ms`. The keys have no `elapsed_ms`."""
        self._running: dict[Flush, None] = {}
        self._schedule = RemovalSchedule(budgets)
        self._must_search = asyncio.Event()
        self._has_overdue = False
        # These flushes only keep a restore from adding entries. The first term replaces them.
        now = clock.now_ms()
        shard.range_tombstones.reset_flushes(now)
        for flush in estimated(agreement.vote.accepted, clock.wall_ms()):
            shard.range_tombstones.add_flush(self._running_flush(flush, now - flush.elapsed_ms))

    @property
    def is_behind(self) -> bool:
        """Whether this node has learned of a flush late, and may still hold entries that others removed."""
        return self._has_overdue

    def remaining_ms(self) -> list[int]:
        """Returns the time that each flush in progress will still take."""
        now = self._clock.now_ms()
        return [max(0, self._began[flush] + flush.over_ms - now) for flush in self._running]

    def report(self) -> tuple[Flush, ...]:
        """Returns `Progress.flushes`."""
        now = self._clock.now_ms()
        agreed = (flush._replace(elapsed_ms=now - began) for flush, began in self._began.items())
        return (*agreed, *(flush for flushes in self._requested.values() for flush in flushes))

    def repeated(self) -> list[Flush]:
        """While a term begins, returns the clients' flushes that begin again because this side lost."""
        ownership = self._ownership
        requests = {flush.request for flush in ownership.served_under.flushes if flush.request}
        return [
            flush
            for flush in ownership.configuration.flushes
            if ownership.joined and flush.version == ownership.first_version and flush.request in requests
        ]

    # Beginning a flush.

    def _check_room(self, flushes: Sequence[Flush]) -> None:
        """Raises ResourceExhausted unless the configuration can take the flushes now."""
        carried = {flush.version for flush in self._ownership.configuration.flushes}
        others = [flush for flush in self.report() if flush.version in carried and is_carried(flush)]
        if not has_room(others, flushes):
            bound = f"at most {MAX_FLUSHES}, with {MAX_PATTERN_BYTES:,} bytes of tags and prefixes"
            if flushes[0].account:
                bound += f", of which {flushes[0].account} may have 3/4 of what other applications leave"
            raise ResourceExhausted(
                f"no flush has begun: gradual flushes must be {bound}. {len(others)} are in progress or "
                f"have ended in the last {RANGE_TOMBSTONE_MS // 60_000} minutes; "
                "retry later, or invalidate at once",
                field="over_seconds",
                bound=bound,
            )

    async def begin(self, flushes: list[Flush], deadline: int) -> None:
        """Has a new term begin the flushes, which share a `Flush.request`.

        Raises ResourceExhausted if there are too many, and NotReady at the deadline; they may still begin.
        """
        request = flushes[0].request
        self._requested[request] = flushes
        try:
            while all(flush.request != request for flush in self._ownership.configuration.flushes):
                self._check_room(flushes)
                if self._clock.now_ms() >= deadline:
                    raise NotReady("the nodes did not agree on the flush in time; it may still begin")
                self._agreement.reconsider()
                await self._agreement.changed(deadline - self._clock.now_ms())
        finally:
            self._requested.pop(request, None)

    # Carrying it out.

    def term_began(self) -> None:
        """Starts the term's flushes on a member. Other nodes learn of terms too late to trust their times."""
        if not self._ownership.joined:
            return
        now, current = self._clock.now_ms(), self._ownership.configuration
        agreed = {flush._replace(elapsed_ms=0): now - flush.elapsed_ms for flush in current.flushes}
        self._began = {
            flush: began for flush, began in self._began.items() if flush in agreed or flush in self._running
        }
        for flush, began in agreed.items():
            is_new = flush not in self._began
            if is_new:
                self._running[flush] = None
                self._shard.loading.invalidated(self._running_flush(flush, began).tombstone)
                if (left_ms := began + flush.over_ms - now) > 0:
                    pattern = prefix_of(flush.pattern)
                    name = f"{plain_kind(flush.kind).name.lower()} {format_key(pattern)}"
                    _log.info("flushing %s for %.0f s", name if pattern else "the cache", left_ms / 1_000)
            if is_new or (flush in self._running and began < self._began[flush] - TOLERANCE_MS):
                self._began[flush] = began
                self._has_overdue |= began < now
                self._must_search.set()
        self._advance()

    def _running_flush(self, flush: Flush, began: int) -> RunningFlush:
        pattern = flush.pattern if flush.request or flush.pattern else self._cached
        tombstone = RangeTombstone(FLUSHED_KINDS[flush.kind], pattern, flush.version)
        return RunningFlush(tombstone, began, flush.over_ms)

    def _advance(self) -> None:
        """Lets the moments up to now pass, and replaces the flushes that have ended by range tombstones."""
        tombstones = self._shard.range_tombstones
        now = self._clock.now_ms()
        tombstones.reset_flushes(now)
        for flush in list(self._running):
            running = self._running_flush(flush, self._began[flush])
            if now < running.began + running.over_ms:
                tombstones.add_flush(running)
                continue
            del self._running[flush]
            self._shard.add_range_tombstone(running.tombstone)
            self._sweep([running.tombstone])

    async def run(self) -> None:
        while True:
            await self._must_search.wait()
            self._shard.changes.listeners.append(self)
            try:
                while self._running:
                    if self._must_search.is_set() or self._clock.now_ms() >= self._schedule.horizon * SLOT_MS:
                        await self._search()
                    await self._remove_due()
                    with suppress(TimeoutError):
                        async with asyncio.timeout(SLOT_MS / 1_000):
                            await self._must_search.wait()
            finally:
                self._shard.changes.listeners.remove(self)
            self._must_search.clear()
            self._has_overdue = False
            self._schedule.restart(self._clock.now_ms())

    async def _search(self) -> None:
        """Schedules all covered entries."""
        self._must_search.clear()
        self._advance()
        self._schedule.restart(self._clock.now_ms())
        for part in self._shard.store.parts.values():
            for keys in part.keys_with(""):
                for start in range(0, len(keys), REMOVALS_PER_STEP):
                    await self._scheduler.pause("flush")
                    now = self._clock.now_ms()
                    for key in keys[start : start + REMOVALS_PER_STEP]:
                        self._note(key, part.peek(key, now), may_remove=True)
                await self._remove_due()
                await self._scheduler.pause("flush")
                if not self._running:
                    return
        self._has_overdue &= self._must_search.is_set()

    def _note(self, key: str, packed: bytes | None, *, may_remove: bool = False) -> None:
        tombstones = self._shard.range_tombstones
        moment = None if packed is None else tombstones.moment_of(key, packed)
        if moment is not None and may_remove and moment <= tombstones.flushed_until:
            self._shard.sweep_key(key, self._clock.now_ms())
        elif moment is not None:
            self._schedule.add(key, moment)

    async def _remove_due(self) -> None:
        now = self._clock.now_ms()
        self._advance()
        due = self._schedule.take(now)
        while keys := list(islice(due, REMOVALS_PER_STEP)):
            await self._scheduler.pause("flush")
            for key in keys:
                self._shard.sweep_key(key, now)

    # The interface `ChangeListener`: covered entries also arrive after the search.

    def key_changed(self, key: str, version: int) -> None:  # noqa: ARG002
        self._note(key, self._shard.store.peek(key, self._clock.now_ms()))

    def invalidated(self, tombstone: RangeTombstone) -> None:
        pass
