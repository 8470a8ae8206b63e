"""Routes operations again if another node takes over their keys while this one commits them.

The commit's own future stays pending meanwhile, so a commit that succeeds needs no second future and no task.
"""

import asyncio
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from typing import TypeAlias

from cacheservice.errors import CacheServiceError, NotReady
from cacheservice.node.cluster.peers import RequestBudget
from cacheservice.node.operations import Operation, Result

Acks: TypeAlias = list[int | CacheServiceError]
"""For each change, the number of nodes that hold it, or the reason why it must not be acknowledged."""
Reroute: TypeAlias = Callable[[RequestBudget, list[Operation]], "asyncio.Future[list[Result]]"]


class Takeover:
    """Executes operations again on a key's new primary, if this node loses the key during their commit.

    `select` gets the rows of the changes that were not confirmed. It returns the operations that may be
    executed again, by their position in the request.
    """

    def __init__(
        self, reroute: Reroute, budget: RequestBudget, select: Callable[[list[int]], dict[int, Operation]]
    ) -> None:
        self.results: dict[int, Result] | None = None
        """By position, the results that replace those of the commit."""
        self._reroute = reroute
        self._budget = budget
        self._select = select
        self._context = copy_context()  # It names the caller, for statistics and traces.

    def begin(self, acks: Acks, done: asyncio.Future[Acks]) -> None:
        """Routes the unconfirmed operations again, and then completes `done` with `acks`."""
        operations = self._select([row for row, ack in enumerate(acks) if isinstance(ack, NotReady)])
        retry = self._context.run(self._reroute, self._budget, list(operations.values()))
        retry.add_done_callback(partial(self._end, list(operations), acks, done))
        done.add_done_callback(lambda _: retry.cancel())

    def _end(
        self,
        positions: list[int],
        acks: Acks,
        done: asyncio.Future[Acks],
        retry: asyncio.Future[list[Result]],
    ) -> None:
        if done.done():
            return
        if retry.cancelled():
            done.cancel()
        elif (error := retry.exception()) is not None:
            done.set_exception(error)
        else:
            self.results = dict(zip(positions, retry.result(), strict=True))
            done.set_result(acks)
