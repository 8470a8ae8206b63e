"""Schedules the transactions that their primary has postponed, whichever node received them."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final

from cacheservice.clock import Clock
from cacheservice.errors import Postponed
from cacheservice.node.deferred import MaybeDeferred
from cacheservice.node.operations import Result, Transaction, is_postponed
from cacheservice.node.shard.unconfirmed import MAX_LINKED_BYTES, Unconfirmed
from cacheservice.node.transactions.time_share import TimeShare

MAX_QUEUED_MS: Final = 250
"""Longest wait in the queue. The coordinator then sends it again; silence would look like a failure."""

Outcome = MaybeDeferred[list[Result]] | None


class TransactionQueue:
    """Queues postponed transactions. Those on slow keys have their own queue, and hold up no others."""

    def __init__(
        self, unconfirmed: Unconfirmed, clock: Clock, share: TimeShare, queued: dict[str, int]
    ) -> None:
        self._unconfirmed = unconfirmed
        self._clock = clock
        self._share = share
        self._queued = queued
        self._by_key: dict[str, asyncio.Lock] = {}
        """The queue for each key in `Transactions.queued`."""
        self._short = asyncio.Lock()
        self._slow = asyncio.Lock()

    async def execute(self, operation: Transaction, deadline: int, apply: Callable[[], Outcome]) -> Outcome:
        """Calls `apply` in the transaction's turn. Its result is Postponed if that does not come in time."""
        now = self._clock.now_ms()
        start_by = now + min(MAX_QUEUED_MS, (deadline - now) // 4)
        with suppress(TimeoutError):
            if not self._is_behind_group(operation):
                outcome = await self._run(operation.key, start_by, apply)
                if not is_postponed(outcome):
                    return outcome
            async with self._turn_on_key(self._contended_key(operation), start_by):
                # A transaction may turn out to need a whole message for itself.
                for max_bytes in (MAX_LINKED_BYTES, 0):
                    await self._wait_for_replicas(operation, max_bytes, start_by)
                    if not is_postponed(outcome := await self._run(operation.key, start_by, apply)):
                        return outcome
        return [postponed()]

    async def _run(self, key: str, start_by: int, apply: Callable[[], Outcome]) -> Outcome:
        async with self._turn(self._slow if self._share.is_slow(key) else self._short, key, start_by):
            return apply()

    def _is_behind_group(self, operation: Transaction) -> bool:
        is_large = self._unconfirmed.links_more_than(operation.writes, MAX_LINKED_BYTES)
        return is_large or any(key in self._queued for key in operation.writes)

    def _contended_key(self, operation: Transaction) -> str:
        """Returns the written key with the most queued, or else unconfirmed, transactions."""
        queued, unconfirmed = self._queued, self._unconfirmed.by_key
        keys = operation.writes or operation.keys
        return max(keys, key=lambda key: (queued.get(key, 0), len(unconfirmed.get(key, ()))))

    @asynccontextmanager
    async def _turn_on_key(self, key: str, start_by: int) -> AsyncIterator[None]:
        queued = self._queued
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
        unconfirmed = self._unconfirmed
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

    async def _pause(self, key: str, end_by: int) -> None:
        """Leaves other work its share of the time. Raises TimeoutError if that would last beyond `end_by`."""
        now = self._clock.now_ms()
        wait_ms = self._share.wait_ms(key, now)
        if now + wait_ms > end_by:
            raise TimeoutError
        await asyncio.sleep(wait_ms / 1_000)


def postponed() -> Postponed:
    return Postponed("the transaction has to wait for its turn")
