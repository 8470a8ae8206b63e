"""Schedules the transactions that their primary has postponed, whichever node received them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, suppress
from typing import Final

from cacheservice.clock import Clock
from cacheservice.node.deferred import MaybeDeferred
from cacheservice.node.operations import Result, Run, Transaction
from cacheservice.node.primary import Primary, is_postponed, postponed
from cacheservice.node.shard.keyspace import Keyspace
from cacheservice.node.shard.shard import Shard
from cacheservice.node.shard.speculation import Speculation
from cacheservice.node.shard.unconfirmed import MAX_LINKED_BYTES

SLICE_MS: Final = 2
MAX_SLICE_MS: Final = 50
MAX_QUEUED_MS: Final = 250
"""Time after which a transaction goes back to its coordinator, to which silence would look like a failure."""

Outcome = MaybeDeferred[list[Result]] | None


class TransactionQueue:
    """A multilevel queue: short transactions wait neither behind those on slow keys nor behind long ones."""

    def __init__(self, shard: Shard, clock: Clock, primary: Primary) -> None:
        self._shard = shard
        self._clock = clock
        self._primary = primary
        self._share = primary.time_share
        self._by_key: dict[str, asyncio.Lock] = {}
        """The queue for each key in `Primary.queued`."""
        self._short = asyncio.Lock()
        self._slow = asyncio.Lock()
        self._long = asyncio.Lock()
        """Held by the transaction that runs in slices, so that there is only one snapshot in memory."""

    async def execute(
        self, operation: Transaction, deadline: int, apply: Callable[[Run], Outcome]
    ) -> Outcome:
        """Calls `apply` in the transaction's turn. Its result is Postponed if that does not come in time."""
        now = self._clock.now_ms()
        start_by = now + min(MAX_QUEUED_MS, (deadline - now) // 4)
        end_by = deadline - (deadline - now) // 10
        with suppress(TimeoutError):
            if not self._is_behind_group(operation):
                outcome = await self._run(operation, start_by, end_by, apply)
                if not is_postponed(outcome):
                    return outcome
            async with self._turn_on_key(self._contended_key(operation), start_by):
                # A transaction may turn out to need a whole message for itself.
                for max_bytes in (MAX_LINKED_BYTES, 0):
                    await self._wait_for_replicas(operation, max_bytes, start_by)
                    if not is_postponed(outcome := await self._run(operation, start_by, end_by, apply)):
                        return outcome
        return [postponed()]

    async def _run(
        self, operation: Transaction, start_by: int, end_by: int, apply: Callable[[Run], Outcome]
    ) -> Outcome:
        if operation.steps is None or self._long.locked():
            queue = self._slow if self._share.is_slow(operation.key) else self._short
            async with self._turn(queue, operation.key, start_by):
                outcome = apply(self._primary.short_run(operation))
            if operation.steps is None or not is_postponed(outcome):
                return outcome
        async with self._turn(self._long, operation.key, start_by):
            with closing(Speculation(operation, Keyspace(self._shard, self._clock, operation))) as run:
                await self._run_slices(run, operation.key, end_by)
                return apply(run.finish)

    def _is_behind_group(self, operation: Transaction) -> bool:
        is_large = self._shard.unconfirmed.links_more_than(operation.writes, MAX_LINKED_BYTES)
        return is_large or any(key in self._primary.queued for key in operation.writes)

    def _contended_key(self, operation: Transaction) -> str:
        """Returns the written key with the most queued, or else unconfirmed, transactions."""
        queued, unconfirmed = self._primary.queued, self._shard.unconfirmed.by_key
        keys = operation.writes or operation.keys
        return max(keys, key=lambda key: (queued.get(key, 0), len(unconfirmed.get(key, ()))))

    @asynccontextmanager
    async def _turn_on_key(self, key: str, start_by: int) -> AsyncIterator[None]:
        queued = self._primary.queued
        queued[key] = queued.get(key, 0) + 1
        try:
            async with self._turn(self._by_key.setdefault(key, asyncio.Lock()), key, start_by):
                yield
        finally:
            queued[key] -= 1
            if not queued[key]:
                del queued[key], self._by_key[key]

    async def _wait_for_replicas(self, operation: Transaction, max_bytes: int, until: int) -> None:
        """Waits until at most `max_bytes` of other keys would have to travel with the transaction."""
        unconfirmed = self._shard.unconfirmed
        while unconfirmed.links_more_than(operation.writes, max_bytes):
            unconfirmed.shrunk.clear()
            async with asyncio.timeout((until - self._clock.now_ms()) / 1_000):
                await unconfirmed.shrunk.wait()

    @asynccontextmanager
    async def _turn(self, queue: asyncio.Lock, key: str, start_by: int) -> AsyncIterator[None]:
        async with asyncio.timeout((start_by - self._clock.now_ms()) / 1_000):
            await queue.acquire()
        try:
            await self._pause(key, start_by + MAX_QUEUED_MS)
            yield
        finally:
            queue.release()

    async def _run_slices(self, run: Speculation, key: str, end_by: int) -> None:
        slice_ms = SLICE_MS
        while True:
            began = self._clock.now_ms()
            is_ready = run.advance(self._clock, slice_ms)
            self._share.record(key, began, self._clock.now_ms())
            if is_ready:
                return
            # On a busy node, a slice is as long as the other work, or the transaction would never end.
            slice_ms = min(max(SLICE_MS, await self._pause(key, end_by)), MAX_SLICE_MS)

    async def _pause(self, key: str, end_by: int) -> int:
        """Lets other work run, and returns by how many milliseconds that overran. Raises TimeoutError."""
        now = self._clock.now_ms()
        wait_ms = self._share.wait_ms(key, now)
        if now + wait_ms > end_by:
            raise TimeoutError
        await asyncio.sleep(wait_ms / 1_000)
        return int(self._clock.now_ms() - now - wait_ms)
