"""Hands a node's entries over, saves its files, and leaves the cluster, within a time limit."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial

from cacheservice.node.node import Node
from cacheservice.node.pubsub.topics import Topics
from cacheservice.persistence.snapshot import Snapshots
from cacheservice.server.config import Settings
from cacheservice.server.control.admin import Drained
from cacheservice.server.diagnostics.readiness import Readiness
from cacheservice.server.peers.gossip import Gossip

_log = logging.getLogger(__name__)

_PURGE_POLL_SECONDS = 0.05


class Draining:
    """The way of one node out of its cluster. Times are those of the event loop."""

    def __init__(
        self,
        settings: Settings,
        node: Node,
        gossip: Gossip,
        snapshots: Snapshots,
        readiness: Readiness,
        topics: Topics,
        flush_regions: Callable[[Callable[[], float]], Awaitable[None]],
        name_taken: asyncio.Future[str],
    ) -> None:
        self._settings = settings
        self._node = node
        self._gossip = gossip
        self._snapshots = snapshots
        self._readiness = readiness
        self._topics = topics
        self._flush_regions = flush_regions
        self._name_taken = name_taken
        self._task: asyncio.Task[Drained] | None = None
        self._until = 0.0
        self._limit: asyncio.Timeout | None = None

    async def drain(self, seconds: float) -> Drained:
        """Hands this node's entries over and leaves the cluster, within `seconds`. Calls are still served.

        A second call waits for the first, and can only shorten its time limit.
        """
        loop = asyncio.get_running_loop()
        until = loop.time() + seconds
        if self._task is None:
            self._until = until
            self._task = asyncio.create_task(self._drain())
        elif until < self._until:
            self._until = until
            self._snapshots.restorer.stop()
            if self._limit is not None:
                self._limit.reschedule(until)
        return await asyncio.shield(self._task)

    async def for_stop(self) -> None:
        """Begins a graceful restart if the node will write a final snapshot, and drains."""
        if self._task is None and self._settings.drain_seconds and self._snapshots.expects_final:
            entry_bytes = sum(part.bytes for part in self._node.shard.memory.parts)
            restart_ms = self._settings.restart_ms(entry_bytes)
            self._node.begin_graceful_restart(restart_ms, round(self._settings.drain_seconds * 1_000))
        await self.drain(self._settings.drain_seconds)

    async def _drain(self) -> Drained:
        self._readiness.mark_leaving()
        left = 0.0 if self._name_taken.done() else self._until - asyncio.get_running_loop().time()
        await self._snapshots.end_restoring(left / 2)
        await self._finish_purge()
        handoff = self._node.handoff
        sent_before = handoff.handed_off
        await self._gossip.leave(final=False)
        await self._hand_over()
        if not self._name_taken.done():
            was_complete = self._node.is_drained
            if self._settings.data_dir and self._node.leaves_before_snapshot:
                self._node.end_writes()
                await self._gossip.leave(final=True)
            await self._save()
            if was_complete and not self._node.is_drained:
                # Other nodes have started meanwhile.
                await self._hand_over()
        drained = Drained(handoff.handed_off - sent_before, self._node.left_behind() + handoff.refused)
        left = self._until - asyncio.get_running_loop().time()
        await self._topics.drained(round(left * 1_000))
        await self._gossip.leave(final=True)
        if self._node.restarts_gracefully:
            seconds = self._node.agreement.restart_ms / 1_000
            _log.info(
                "restarting gracefully: the others delay rebalancing for %g s (restart_seconds)", seconds
            )
        else:
            _log.info("handed off %d entries, left %d behind", drained.handed_off, drained.left_behind)
        return drained

    async def _save(self) -> None:
        """Sends the last changes to other regions, and writes the final snapshot."""
        flush = partial(self._flush_regions, lambda: self._until)
        if self._node.restarts_gracefully:  # The snapshot must begin at once; see `Recovery.may_resume`.
            await asyncio.gather(flush(), self._snapshots.write_final(self._node, self._until))
        else:
            await flush()
            await self._snapshots.write_final(self._node, self._until)

    async def _finish_purge(self) -> None:
        """Waits until this node has dropped the entries that the previous handoff moved away.

        The others drop theirs meanwhile, and may until then lack the room for this node's entries, so that
        they would drop replicas. The wait takes at most a third of the time to drain.
        """
        now = asyncio.get_running_loop().time
        began = now()
        while self._node.is_purging and not self._name_taken.done():
            if now() - began >= (self._until - began) / 3:
                return
            await asyncio.sleep(_PURGE_POLL_SECONDS)

    async def _hand_over(self) -> None:
        if self._name_taken.done():
            return  # The cluster no longer counts this process's entries as up to date.
        try:
            async with asyncio.timeout_at(self._until) as self._limit:
                await self._node.drained()
        except TimeoutError:
            if self._settings.drain_seconds:  # With 0, no handoff is wanted.
                _log.warning(
                    "drain timed out; entries left behind survive if a replica has them, "
                    "or if this node returns with its data_dir within ten minutes"
                )
        self._limit = None
