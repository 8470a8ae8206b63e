"""Limits the bytes that the pops of plain stubs may have in flight from each primary.

A pop is a small request with a result of up to a megabyte. In a burst, such results would wait until their
attempts time out, and push each other out of the completion records. Pops that wait here have taken nothing.
Clients that send batches need no queue, since they have few in flight, and each has a bounded response.
"""

import asyncio
from collections import deque
from collections.abc import Callable

from cacheservice.limits import MAX_POP_BYTES
from cacheservice.node.cluster.peers import RequestBudget
from cacheservice.node.deferred import MaybeDeferred
from cacheservice.node.operations import Result
from cacheservice.node.requests.window_queue import no_room, wait_until
from cacheservice.node.tasks import resolve

MAX_BYTES = 2 * MAX_POP_BYTES


class _Queue:
    def __init__(self) -> None:
        self.in_flight = 0
        self.expected_bytes = MAX_POP_BYTES
        """The size of a result. It halves with each smaller one, so a burst begins as TCP's slow start."""
        self.waiting: deque[asyncio.Future[None]] = deque()

    def has_room(self) -> bool:
        return self.in_flight * self.expected_bytes < MAX_BYTES


class PopQueues:
    """Has a queue for each primary and wait class with pops in flight. Whoever enters one must `leave`."""

    def __init__(self) -> None:
        self._queues: dict[str, _Queue] = {}

    def try_enter(self, primary: str) -> bool:
        queue = self._queues.get(primary) or self._queues.setdefault(primary, _Queue())
        if not queue.has_room():
            return False
        queue.in_flight += 1
        return True

    async def in_turn(
        self, primary: str, budget: RequestBudget, begin: Callable[[int], MaybeDeferred[list[Result]]]
    ) -> list[Result]:
        """Enters, and calls `begin` with the time that is left. Returns Overloaded if there is too little."""
        if not self.try_enter(primary):
            turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._queues[primary].waiting.append(turn)
            try:
                await asyncio.wait([turn], timeout=(wait_until(budget) - budget.clock.now_ms()) / 1_000)
            except asyncio.CancelledError:
                if not turn.cancel():
                    self.leave(primary, None)
                raise
            if turn.cancel():
                return [no_room(budget)]
        return await resolve(begin(budget.deadline - budget.clock.now_ms()))

    def leave(self, primary: str, size: int | None) -> None:
        """`size` is that of the pop's result in bytes; None if it has none."""
        queue = self._queues[primary]
        queue.in_flight -= 1
        if size is not None:
            queue.expected_bytes = max(size, queue.expected_bytes // 2)
        while queue.waiting and queue.has_room():
            turn = queue.waiting.popleft()
            if not turn.cancelled():
                queue.in_flight += 1
                turn.set_result(None)
        if not queue.in_flight:
            del self._queues[primary]
