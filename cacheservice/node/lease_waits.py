"""Waits for values that other callers are loading, on whichever node a waiting caller is connected to."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from cacheservice.clock import Clock
from cacheservice.node.budgets import Budgets
from cacheservice.node.deferred import LOAD, WaitingFor
from cacheservice.node.operations import Get, GetResult, Result
from cacheservice.node.shard.leases import Leases

WAITER_BYTES = 8 * 1024
"""Approximate size of a wait, with its task and the longest key."""
FIRST_LOOK_MS = 5
LAST_LOOK_MS = 250
LONGER_EACH_TIME = 1.5
GOLDEN_RATIO = 0.618034
"""Its multiples modulo 1 are spread evenly, however many there are."""
LONGEST_SLEEP_MS = 1_000
"""Maximum time between two reads if this node granted the lease: the key may have moved since."""
MARGIN_MS = 50
"""Part of a caller's time that is reserved for sending the answer."""


class _Look:
    """The reads of one caller, for all who wait for the same key on this node."""

    __slots__ = ("done", "latest")

    def __init__(self) -> None:
        self.done: asyncio.Future[Result | None] = asyncio.get_running_loop().create_future()
        """The answer, if it is good for all of them."""
        self.latest: Result | None = None


class LeaseWaits:
    """Makes callers wait for the value of a key. Those on the same node share one read of its owner.

    The owner is polled, instead of holding a request open. So a wait survives the death of the owner, and
    does not block other requests between the nodes. If this node granted the lease itself, it is notified
    when the lease ends.
    """

    def __init__(
        self,
        execute: Callable[[Get, int], Awaitable[Result]],
        leases: Leases,
        clock: Clock,
        most_waiting: int,
        budgets: Budgets,
    ) -> None:
        self.waiting = 0
        self._execute = execute
        self._leases = leases
        self._clock = clock
        self._budgets = budgets
        self._budget = budgets.add("lease waiters", most_waiting * WAITER_BYTES)
        self._looks: dict[str, _Look] = {}
        self._begun = 0

    async def wait(self, read: Get, wait_ms: int, timeout_ms: int) -> Result | None:
        """Repeats a read that wants the lease, until the value, the lease or a failure is returned.

        After `wait_ms`, or shortly before `timeout_ms` have passed, returns the last answer, which says what
        the caller is waiting for. Returns None at once if the key's account has no room for a wait.
        """
        account = self._budgets.accounts.of(read.key)
        if self._budget.room(account) < WAITER_BYTES:
            return None
        self.waiting += 1
        try:
            with self._budget.taken(account, WAITER_BYTES), WaitingFor(LOAD):
                return await self._wait(read, self._clock.now_ms() + min(wait_ms, timeout_ms - MARGIN_MS))
        finally:
            self.waiting -= 1

    async def _wait(self, read: Get, until: int) -> Result | None:
        latest = None
        while (left_ms := until - self._clock.now_ms()) > 0:
            look = self._looks.get(read.key)
            if look is None:
                return await self._look(read, until)
            try:
                async with asyncio.timeout(left_ms / 1_000):
                    answer = await asyncio.shield(look.done)
            except TimeoutError:
                return look.latest
            if answer is not None:
                return answer
            latest = look.latest
        return latest

    async def _look(self, read: Get, until: int) -> Result | None:
        look = self._looks[read.key] = _Look()
        for_all = None
        try:
            answer = await self._until_loaded(read, until, look)
            if not (isinstance(answer, GetResult) and (answer.lease or answer.is_awaited)):
                for_all = answer
            return answer
        finally:
            del self._looks[read.key]
            look.done.set_result(for_all)

    async def _until_loaded(self, read: Get, until: int, look: _Look) -> Result | None:
        # Those who begin together must not always look together: only one of them would get a turn to load.
        self._begun += 1
        pause_ms = FIRST_LOOK_MS * LONGER_EACH_TIME ** (self._begun * GOLDEN_RATIO % 1)
        while (left_ms := until - self._clock.now_ms()) > 0:
            if not await self._lease_ended(read.key, min(left_ms, LONGEST_SLEEP_MS)):
                await asyncio.sleep(min(pause_ms, left_ms) / 1_000)
                pause_ms = min(pause_ms * LONGER_EACH_TIME, LAST_LOOK_MS)
            answer = await self._execute(Get(read.key, lease=read.lease), max(1, left_ms) + MARGIN_MS)
            if not (isinstance(answer, GetResult) and answer.is_awaited):
                return answer
            look.latest = answer
        return look.latest

    async def _lease_ended(self, key: str, timeout_ms: int) -> bool:
        """Waits up to `timeout_ms` until a lease granted here ends or expires; False if there is none."""
        end = self._leases.end_of(key)
        if end is None:
            return False
        ended, left_ms = end
        try:
            async with asyncio.timeout(min(timeout_ms, left_ms) / 1_000):
                await ended.wait()
        except TimeoutError:
            return True
        return True
