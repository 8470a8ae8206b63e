"""Finds the regions that have `OlderNodes`. Only the leader sends invalidations, so each node has to ask."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from cacheservice.clock import Clock
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.regions.calls import Link
from cacheservice.node.regions.messages import Action, Request
from cacheservice.node.tasks import Tasks

ASK_EVERY_MS = 10_000


class OlderRegions:
    def __init__(self, region: str, links: Iterable[Link], clock: Clock) -> None:
        self.names: set[str] = set()
        """The regions whose last answer has said so. One that has never answered holds up no removal."""
        self._request = Request(Action.DELIVER, region)
        self._links = list(links)
        self._clock = clock
        self._asked_at = clock.now_ms() - ASK_EVERY_MS
        self._asking: list[asyncio.Task[None]] = []
        self._tasks = Tasks()

    async def refresh(self, wait_ms: int) -> None:
        """Asks all regions if that is due. Waits for them until `wait_ms` after the question."""
        now = self._clock.now_ms()
        if now >= self._asked_at + ASK_EVERY_MS:
            self._asked_at, self._asking = now, [asyncio.create_task(self._ask(each)) for each in self._links]
            for task in self._asking:
                self._tasks.keep(task)
        if self._asking and (left_ms := self._asked_at + wait_ms - now) > 0:
            await asyncio.wait(self._asking, timeout=left_ms / 1_000)

    async def _ask(self, link: Link) -> None:
        with suppress(PeerUnreachable):
            if (await link.call(self._request)).indexes_tenants:
                self.names.discard(link.peer.name)
            else:
                self.names.add(link.peer.name)
