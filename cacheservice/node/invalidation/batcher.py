"""Lets invalidations that meet share their calls to all nodes, as a database's group commit shares a sync.

One that finds no other begins at once, and those that arrive meanwhile form the next batch. So batches grow
with the load. Tags wait until the batch ahead is announced. Prefixes wait until it has ended, because most of
their cost is the walk through all keys. Neither waits beyond MAX_WAIT_SHARE.

A batch has one application's tags, its tenants, or its prefixes of one namespace. One that covers many
entries travels alone, so that no other waits for its sweep (`Sweeps.covers_few`). If a batch fails, its
callers go on alone. Each gets its own count of removed entries; an entry that several cover counts once.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from typing import NamedTuple

from cacheservice.clock import Clock
from cacheservice.errors import INVALIDATION_KEY, REFUSED, CacheServiceError
from cacheservice.node.invalidation.sender import TOMBSTONES_PER_REQUEST
from cacheservice.node.tombstones.tombstones import InvalidationResult, RangeKind
from cacheservice.util.futures import shield_quietly

MAX_WAIT_SHARE = 1 / 8
"""Share of its timeout for which a batch waits for the one ahead."""


class BatchResult(NamedTuple):
    """Like `InvalidationResult`, with the removed entries by tag or prefix."""

    removed: Counter[str]
    unreachable: tuple[str, ...]


class Invalidation(NamedTuple):
    """What a caller, or a batch of callers, asks for. `deadline` is by `Clock.now_ms`."""

    kind: RangeKind
    patterns: list[str]
    timeout_ms: int
    deadline: int

    @property
    def give_up_at(self) -> int:
        """When to fail, so that the error still reaches the caller."""
        return self.deadline - self.timeout_ms // 10


Execute = Callable[[Invalidation, asyncio.Event], Awaitable[BatchResult]]
"""Executes an invalidation on all nodes, and sets the event if the next may begin before its end."""


class _Batch:
    task: asyncio.Task[BatchResult]

    def __init__(self, first: Invalidation) -> None:
        self.first = first
        self.callers: list[Invalidation] = []
        """The invalidations whose callers are still waiting."""
        self.room = TOMBSTONES_PER_REQUEST
        """Number of patterns that may still join; negative once the batch has begun."""
        self.is_shared = False
        self.next_may_begin = asyncio.Event()

    def accepts(self, asked: Invalidation) -> bool:
        """Whether there is room, and the deadlines are similar. The earliest one holds for all."""
        apart_ms = abs(asked.deadline - self.first.deadline)
        return (
            len(asked.patterns) <= self.room and apart_ms <= min(asked.timeout_ms, self.first.timeout_ms) // 4
        )


class InvalidationBatcher:
    """Combines invalidations, and gives each caller its own count of removed entries."""

    def __init__(self, execute: Execute, clock: Clock) -> None:
        self._clock = clock
        self._execute = execute
        self._batches: dict[Hashable, list[_Batch]] = {}
        """The batches that have not ended, by group; the oldest first."""

    async def invalidate(self, asked: Invalidation, group: Hashable) -> InvalidationResult:
        """Executes `asked`, possibly with others of its `group`, which must all be of one kind.

        If a shared batch fails, each caller goes on alone for as long as its own deadline allows.
        """
        batches = self._batches.setdefault(group, [])
        batch = next((each for each in reversed(batches) if each.accepts(asked)), None) or self._add(
            asked, group
        )
        batch.callers.append(asked)
        batch.room -= len(asked.patterns)
        try:
            removed, unreachable = await shield_quietly(batch.task)
        except CacheServiceError as error:
            if not batch.is_shared or self._clock.now_ms() >= asked.give_up_at:
                raise error.copy() from None
            removed, unreachable = await self._repeat_alone(asked, error)
        except asyncio.CancelledError:
            batch.callers.remove(asked)
            if not batch.callers:
                batch.room = -1
                batch.task.cancel()
            raise
        return InvalidationResult(sum(removed.pop(each, 0) for each in asked.patterns), unreachable)

    async def _repeat_alone(self, asked: Invalidation, earlier: CacheServiceError) -> BatchResult:
        try:
            return await self._execute(asked, asyncio.Event())
        except CacheServiceError as error:
            if error.metadata.get(INVALIDATION_KEY) == REFUSED:  # That need not be true of the batch.
                raise earlier.copy() from None
            raise

    def _add(self, first: Invalidation, group: Hashable) -> _Batch:
        batches, batch = self._batches[group], _Batch(first)

        def ended(_: object) -> None:
            batch.next_may_begin.set()
            batches.remove(batch)
            if not batches:
                del self._batches[group]

        begun = (each for each in batches if each.room < 0 and not each.next_may_begin.is_set())
        batch.task = asyncio.create_task(self._run(batch, next(begun, None)))
        batch.task.add_done_callback(ended)
        batches.append(batch)
        return batch

    async def _run(self, batch: _Batch, ahead: _Batch | None) -> BatchResult:
        if ahead is not None:
            with suppress(TimeoutError):  # The batch ahead may have far more time to wait for a stalled node.
                async with asyncio.timeout(batch.first.timeout_ms / 1_000 * MAX_WAIT_SHARE):
                    await ahead.next_may_begin.wait()
        batch.room, batch.is_shared = -1, len(batch.callers) > 1
        patterns = dict.fromkeys(pattern for each in batch.callers for pattern in each.patterns)
        earliest = min(batch.callers, key=lambda each: each.deadline)
        return await self._execute(earliest._replace(patterns=list(patterns)), batch.next_may_begin)
