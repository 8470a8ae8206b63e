"""Answers the batches and comparisons that another node's `Transfer` sends, in steps of the scheduler."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeVar

from cacheservice.node.changes import Change
from cacheservice.node.deferred import MaybeDeferred
from cacheservice.node.replication.replica import Replica
from cacheservice.node.tasks import resolve
from cacheservice.util.scheduler import Scheduler
from cacheservice.util.steps import KEYS_PER_STEP

T = TypeVar("T")


class Receiver:
    """Passes a message to `Replica` in parts, one in each step, as if each had been a message of its own.

    That is safe because these messages have no order among each other or with writes, and contain no
    transactions. If the term ends between two parts, the message fails with NotReady and is sent again.
    """

    def __init__(self, scheduler: Scheduler, replica: Replica) -> None:
        self._scheduler = scheduler
        self._replica = replica

    async def versions(
        self, keys: Sequence[str], sender: str, term: int, *, are_used: bool, timeout_ms: int
    ) -> list[int]:
        """See `Replica.versions`."""
        look_up = partial(
            self._replica.versions, sender=sender, term=term, are_used=are_used, timeout_ms=timeout_ms
        )
        return await self._in_chunks(keys, look_up)

    async def accept_handoff(
        self,
        changes: Sequence[Change],
        sender: str,
        term: int,
        *,
        if_room: bool,
        sender_entries: int,
        timeout_ms: int,
    ) -> list[int]:
        """See `Replica.accept_handoff`."""
        accept = partial(
            self._replica.accept_handoff,
            sender=sender,
            term=term,
            if_room=if_room,
            sender_entries=sender_entries,
            timeout_ms=timeout_ms,
        )
        return await self._in_chunks(changes, accept)

    async def _in_chunks(
        self, items: Sequence[T], step: Callable[[Sequence[T]], MaybeDeferred[list[int]]]
    ) -> list[int]:
        results = []
        for start in range(0, len(items) or 1, KEYS_PER_STEP):  # Checks an empty message's term too.
            await self._scheduler.pause("handoff")
            results.append(step(items[start : start + KEYS_PER_STEP]))
        # Waiting only now lets the parts share a sync of the journal.
        return [version for result in results for version in await resolve(result)]
