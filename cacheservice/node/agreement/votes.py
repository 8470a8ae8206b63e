"""Keeps a node's vote on its disk, so that a promise outlives the process."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from cacheservice.node.cluster.messages import Vote
from cacheservice.node.tasks import Tasks

SAVE_MS = 1_000
"""Time that the disk has to store a vote."""


@dataclass(frozen=True, slots=True)
class VoteStorage:
    """A data directory's identity (`MemberRecord.disk`), and the vote that the last process left in it."""

    disk: int
    save: Callable[[Vote], Awaitable[bool]]
    """Makes a vote durable, in the order of the calls, even if cancelled. Returns False if the disk fails."""
    vote: Vote = field(default_factory=Vote)


class VoteSaver:
    """Saves votes within a time limit. Without a `storage`, each counts as saved."""

    def __init__(self, storage: VoteStorage | None) -> None:
        self.is_saved = True
        """Whether the last vote has reached the disk in time."""
        self._storage = storage
        self._overdue: asyncio.Future[bool] | None = None
        """The last save that exceeded SAVE_MS. Unlike a slow journal, it gets no node excluded."""
        self._tasks = Tasks()

    @property
    def timeout_ms(self) -> int:
        return 0 if self._storage is None else SAVE_MS

    async def save(self, vote: Vote) -> None:
        """Saves the vote, and waits up to SAVE_MS for the disk; not at all while an earlier save is overdue.

        No node serves during this wait. The journal's health cannot tell whether to wait: it is known only
        after seconds, and there may be no journal.
        """
        if self._storage is None:
            return
        saving = asyncio.ensure_future(self._storage.save(vote))
        self._tasks.keep(saving)
        if not self.is_overdue():
            await asyncio.wait((saving,), timeout=SAVE_MS / 1_000)
            if not saving.done():
                self._overdue = saving
        self.is_saved = saving.done() and saving.result()

    def is_overdue(self) -> bool:
        return self._overdue is not None and not self._overdue.done()

    def close(self) -> None:
        self._tasks.cancel()
