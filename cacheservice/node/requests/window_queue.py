"""The requests that wait for room in a primary's `Window`, its limit on bytes in flight.

A request may have many operations. The caller begins those that fit, and passes the request to `add`. The
rest begin in order, as replicas confirm earlier writes. Those that still wait shortly before the deadline
are not executed: a client gets Overloaded, and a node that has forwarded them gets Postponed, and may retry.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from contextvars import copy_context
from typing import Any, Final

from cacheservice.errors import CacheServiceError, Overloaded, Postponed
from cacheservice.limits import BYTES_PER_TURN, MAX_COMBINED
from cacheservice.node.batches.response_size import fit_results
from cacheservice.node.cluster.peers import RequestBudget
from cacheservice.node.deferred import Deferred, MaybeDeferred
from cacheservice.node.operations import Operation, Result, keys_of, result_bytes
from cacheservice.node.replication.window import Window
from cacheservice.node.requests.routing import MAX_HOPS, Router
from cacheservice.node.tasks import resolve

RESERVED_MS: Final = 1_000
"""Time that a waiting request keeps for its execution, unless that is over half of its time."""
RETRY_AFTER_MS: Final = 100
BUFFERS: Final = "buffers"

Part = tuple[int, MaybeDeferred[list[Result]]]
"""The number of a request's next operations that have begun, and their results."""


def wait_until(budget: RequestBudget) -> int:
    """Returns the time at which a request that begins to wait for room now gives up."""
    return budget.deadline - min(RESERVED_MS, (budget.deadline - budget.clock.now_ms()) // 2)


def no_room(budget: RequestBudget) -> CacheServiceError:
    """Returns the result of an operation that has waited in vain."""
    message = "operations on large entries fill the buffers: send fewer at a time, or allow more time"
    if budget.hops_left < MAX_HOPS:
        # Its coordinator has more time, but would take silence for a failure.
        return Postponed(message, resource=BUFFERS)
    return Overloaded(message, resource=BUFFERS, retry_after_ms=str(RETRY_AFTER_MS))


class _Request:
    def __init__(self, budget: RequestBudget, rest: Sequence[Operation], account: str) -> None:
        self.budget = budget
        self.rest = rest
        self.parts: list[MaybeDeferred[list[Result]]] = []
        self.line = account, budget.hops_left < MAX_HOPS
        self.keys = keys_of(rest)
        self.until = wait_until(budget)
        self.context = copy_context()  # It names the caller.
        self.has_left: asyncio.Future[None] = asyncio.get_running_loop().create_future()


class WindowQueue:
    """Each application has a line, and the lines take turns. `max_in_flight` bounds their length.

    Forwarded requests have lines of their own: they cannot wait as long, and would never reach the front.
    """

    def __init__(
        self,
        account: Callable[[], str],
        max_response_bytes: int,
        window: Window,
        router: Router,
        begin: Callable[[RequestBudget, Sequence[Operation]], Part],
        spawn: Callable[[Coroutine[Any, Any, list[Result]]], Deferred[list[Result]]],
    ) -> None:
        """`account` returns the account of the present request's caller."""
        self._account = account
        self._max_response_bytes = max_response_bytes
        self._window = window
        self._router = router
        self._begin = begin
        self._spawn = spawn
        self._lines: OrderedDict[tuple[str, bool], OrderedDict[_Request, None]] = OrderedDict()
        self._is_scheduled = False
        window.on_room = self._schedule

    def add(
        self, budget: RequestBudget, operations: Sequence[Operation], begun: Part
    ) -> Deferred[list[Result]]:
        """Queues the operations that have not `begun`. Returns the results of all."""
        request = _Request(budget, operations[begun[0] :], self._account())
        self._add_part(request, begun[1])
        self._lines.setdefault(request.line, OrderedDict())[request] = None
        self._count(request, 1)
        self._schedule()
        results = self._spawn(self._results(request, operations))
        results.future.add_done_callback(lambda _: self._remove(request))
        return results

    async def _results(self, request: _Request, operations: Sequence[Operation]) -> list[Result]:
        budget = request.budget
        with suppress(TimeoutError):
            async with asyncio.timeout((request.until - budget.clock.now_ms()) / 1_000):
                await request.has_left
        self._remove(request)
        results = [result for part in request.parts for result in await resolve(part)]
        results += [self._router.final_result(budget, each, no_room(budget)) for each in request.rest]
        return fit_results(operations, results, self._max_response_bytes)

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._turn)

    def _turn(self) -> None:
        """Begins many requests at once, or those that only wait behind a hot key would never get fewer."""
        self._is_scheduled = False
        window, count, size = self._window, 0, 0
        while self._lines and window.used < window.limit:
            if count >= MAX_COMBINED or size >= BYTES_PER_TURN:
                self._schedule()
                return
            name = next(iter(self._lines))
            self._lines.move_to_end(name)
            request = next(iter(self._lines[name]))
            count += len(request.rest)
            if not request.has_left.done():
                size += self._continue(request)
            if request.has_left.done():
                self._remove(request)

    def _continue(self, request: _Request) -> int:
        """Begins as much of a request as there is room for. Returns about the bytes that this has copied."""
        operations, used = request.rest, self._window.used
        try:
            count, results = request.context.run(self._begin, request.budget, operations)
        except Exception as error:  # A bug must fail its own request, and not stop the queue.
            request.has_left.set_exception(error)
            return 0
        request.rest = operations[count:]
        self._add_part(request, results)
        if request.rest:
            return self._window.limit
        request.has_left.set_result(None)
        if isinstance(results, Deferred):
            return self._window.used - used
        return sum(map(result_bytes, operations, results))

    def _add_part(self, request: _Request, results: MaybeDeferred[list[Result]]) -> None:
        if request.rest and isinstance(results, Deferred):
            results = self._spawn(resolve(results))  # It holds its entries until it is resolved.
        request.parts.append(results)

    def _remove(self, request: _Request) -> None:
        line = self._lines.get(request.line)
        if line is not None and request in line:
            del line[request]
            if not line:
                del self._lines[request.line]
            self._count(request, -1)

    def _count(self, request: _Request, change: int) -> None:
        waiting = self._window.waiting
        for key in request.keys:
            name = (*request.line, key)
            waiting[name] = waiting.get(name, 0) + change
            if not waiting[name]:
                del waiting[name]
