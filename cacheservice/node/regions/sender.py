"""Sends the records of a queue to their region, until it has acknowledged them."""

import asyncio
from collections.abc import Callable

from cacheservice.clock import Clock
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.outbox_records import GAP
from cacheservice.node.regions.authority import Authority
from cacheservice.node.regions.batch import Batch
from cacheservice.node.regions.calls import RETRY_SECONDS, Link
from cacheservice.node.regions.messages import Action, Request
from cacheservice.node.regions.outbox.outbox import Outbox, Queue
from cacheservice.node.shard.shard import Shard

MAX_IN_FLIGHT = 32
MAX_BYTES_IN_FLIGHT = 4 << 20
BATCHES_PER_ROUND_TRIP = 4
"""A message costs far more than a record, so records are collected for a part of the round trip."""
MIN_SPACING_SECONDS = 0.015
MAX_SPACING_SECONDS = 0.04
MIN_DEFERRAL_SECONDS = 0.025
"""Refused records are sent again after a quarter of their age, from this time up to RETRY_SECONDS."""


class Sender:
    """Keeps several batches in flight, or a single one while the region does not respond."""

    def __init__(
        self,
        shard: Shard,
        clock: Clock,
        outbox: Outbox,
        authority: Authority,
        link: Link,
        queue: Queue,
        max_records: int,
        may_send: Callable[[], bool],
        is_stopping: Callable[[], bool],
        on_compared: Callable[[str], None],
    ) -> None:
        """`on_compared` is called with the region's name when it has acknowledged a gap.

        While the cluster `is_stopping`, no node can take over, and none can count on its read lease. Each
        then sends its records without values, which is safe whatever it has missed.
        """
        self._shard = shard
        self._clock = clock
        self._outbox = outbox
        self._authority = authority
        self._link = link
        self._peer = link.peer
        self._queue = queue
        self._max_records = max_records
        self._may_send = may_send
        self._is_stopping = is_stopping
        self._on_compared = on_compared
        self._in_flight: set[Batch] = set()
        self._round_trip_ms = 0

    async def run(self) -> None:
        queue = self._queue
        async with asyncio.TaskGroup() as deliveries:
            while True:
                while not (queue.slots and self._has_room() and (self._may_send() or self._is_stopping())):
                    queue.filled.clear()
                    await queue.filled.wait()
                batch, clocks = Batch(self._shard, self._outbox, self._peer), self._link.clocks()
                with_values = self._authority.may_send_values() and not self._is_stopping()
                batch.fill(queue, self._max_records, self._clock.now_ms(), with_values)
                self._in_flight.add(batch)
                deliveries.create_task(self._deliver(batch, clocks))
                await asyncio.sleep(0 if queue.slots else self._spacing_seconds())

    def _spacing_seconds(self) -> float:
        """Returns the pause after a batch that has emptied the queue. It adds to the next records' lag."""
        share = self._round_trip_ms / 1_000 / BATCHES_PER_ROUND_TRIP
        return min(MAX_SPACING_SECONDS, max(MIN_SPACING_SECONDS, share))

    def _has_room(self) -> bool:
        limit = 1 if self._peer.status.error else MAX_IN_FLIGHT
        size = sum(batch.size for batch in self._in_flight)
        return len(self._in_flight) < limit and size < MAX_BYTES_IN_FLIGHT

    async def _deliver(self, batch: Batch, clocks: dict[int, int]) -> None:
        await self._authority.outwait_deposed()
        peer, records, sent_at = self._peer, batch.records, self._clock.now_ms()
        try:
            response = await self._link.call(
                Request(Action.DELIVER, self._outbox.region, records, batch.entries, clocks)
            )
        except PeerUnreachable:
            again = batch.conclude(range(len(records)), self._clock.now_ms())
            await asyncio.sleep(RETRY_SECONDS)
            self._end(batch)
        else:
            now = self._clock.now_ms()
            self._round_trip_ms = now - sent_at
            again = batch.conclude(response.refused, now)
            peer.status.sent += len(records) - len(again)
            peer.status.deferred += len(again)
            self._end(batch)
            if self._queue is peer.others and any(
                record.kind == GAP and position not in response.refused
                for position, record in enumerate(records)
            ):
                self._on_compared(peer.name)
            if again:
                waited_ms = now - max(peer.pending.get(slot, now) for slot in again)
                await asyncio.sleep(min(RETRY_SECONDS, max(MIN_DEFERRAL_SECONDS, waited_ms / 4_000)))
        for slot in again:
            peer.queue(slot)

    def _end(self, batch: Batch) -> None:
        self._in_flight.remove(batch)
        self._queue.filled.set()
        self._outbox.changed.set()
