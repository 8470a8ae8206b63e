"""Fetches the results of pops whose outcome is unknown at their deadline, since their callers still wait.

The result of a pop has the only copy of its elements. A Redis client or a plain stub cannot ask for it again,
so their node does. A fetch is a retry that never executes the pop (see `Completions.recall`): the caller may
have gone during a long pause, and a late transaction could undo its later writes.
"""

import asyncio
from collections.abc import Sequence
from typing import cast

from cacheservice.clock import Clock
from cacheservice.errors import (
    RECORDS_KEY,
    RETRY_KEY,
    AnswerTooLarge,
    CacheServiceError,
    NotReady,
    Overloaded,
    Postponed,
)
from cacheservice.limits import FETCH_WINDOW_SECONDS, KEPT_RESULT_SECONDS
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.operations import Operation, Result, Write
from cacheservice.node.requests.forwarder import Forwarder

ROUND_MS = 5_000
"""The time for one fetch. A pause of this node uses up no more of KEPT_RESULT_SECONDS than that."""
PAUSE_MS = 250


class LostResults:
    """Asks the primaries of keys for the completion records of pops."""

    def __init__(self, clock: Clock, ownership: Ownership, forwarder: Forwarder) -> None:
        self._clock = clock
        self._ownership = ownership
        self._forwarder = forwarder

    async def fetch(
        self, operations: Sequence[Operation], results: list[Result], rows: list[int], began: int
    ) -> list[Result]:
        """Replaces the errors in `rows` by what has become of their pops, as far as that can be learned.

        The pops were first sent at `began` or their `first_sent_at`. All their attempts must have expired.
        """
        pops = {row: cast("Write", operations[row]) for row in rows}
        began = min([began, *[pop.first_sent_at for pop in pops.values() if pop.first_sent_at is not None]])
        for pop in pops.values():
            pop.first_sent_at = began - FETCH_WINDOW_SECONDS * 1_000
        spent_ms = 0
        while rows and spent_ms < KEPT_RESULT_SECONDS * 1_000:
            sent_at = self._clock.now_ms()
            fetched = await self._forwarder.execute([operations[row] for row in rows], timeout_ms=ROUND_MS)
            asked, rows = rows, []
            for row, result in zip(asked, fetched, strict=True):
                if not isinstance(result, CacheServiceError):
                    results[row] = result
                elif self._rules_out(result, began):
                    results[row] = NotReady("the nodes did not respond in time; the call was not executed")
                elif _is_transient(result):
                    rows.append(row)
            if rows:
                await asyncio.sleep(PAUSE_MS / 1_000)
            spent_ms += min(ROUND_MS, self._clock.now_ms() - sent_at)
        return results

    def _rules_out(self, error: CacheServiceError, began: int) -> bool:
        """Whether the primary would have a record if the pop had been executed. A minority cannot know."""
        complete_ms = int(error.metadata.get(RECORDS_KEY, "0"))
        return self._clock.now_ms() - began < complete_ms and not self._ownership.is_minority


def _is_transient(error: CacheServiceError) -> bool:
    lacked_room = isinstance(error.__cause__ or error, (AnswerTooLarge, Overloaded, Postponed))
    return lacked_room or RETRY_KEY in error.metadata
