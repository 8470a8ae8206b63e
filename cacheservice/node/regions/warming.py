"""Pulls the entries of `copy` namespaces from other regions: into a new cluster, and after a gap.

A newly founded cluster pulls the entries of `copy` namespaces from each other region, the hottest first,
within `region_warm_bytes_per_second`. So do a cluster that has lost holders, and both ends of a gap. A pulled
entry obeys rule 3, replaces no entry and evicts none.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress

from cacheservice.clock import Clock
from cacheservice.errors import NotReady
from cacheservice.node.changes import Change, bytes_in
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.outbox_records import VALUE, WARMING, OutboxRecord
from cacheservice.node.regions.batch import may_leave, valid_entry
from cacheservice.node.regions.calls import RETRY_SECONDS, Link, Members
from cacheservice.node.regions.messages import (
    BATCH_BYTES,
    BATCH_RECORDS,
    RECORDS_PER_STEP,
    Action,
    Request,
    Response,
    WarmingCursor,
)
from cacheservice.node.regions.modes import RegionMode, mode_of, modes_in
from cacheservice.node.regions.outbox.outbox import PENDING, Outbox, Slot
from cacheservice.node.shard.shard import Shard
from cacheservice.store import version_of
from cacheservice.util.scheduler import Scheduler

PARTS = (1 / 16, 1 / 4, 1.0)
"""The hottest fractions of the entries, in the order of pulling. They overlap, because ranks change."""
MAX_ENTRY_BYTES = 2 << 20
"""Larger entries are not pulled, so that a response fits into the smallest message limit of any node."""
PULL_RECORDS = 8_000
PULL_BYTES = 1 << 20
PULL_MS = 500
"""Pages are added to a response until it has reached one of these, because each takes a long round trip."""


def _size_of(page: Response) -> int:
    return bytes_in(page.entries) + sum(len(each.key) for each in page.entries)


class Warming:
    """Pulls entries on the leader while a WARMING record is pending. A new leader starts again."""

    def __init__(
        self,
        shard: Shard,
        namespaces: Namespaces,
        scheduler: Scheduler,
        clock: Clock,
        outbox: Outbox,
        members: Members,
        links: Mapping[str, Link],
        bytes_per_second: int,
    ) -> None:
        self._shard = shard
        self._namespaces = namespaces
        self._scheduler = scheduler
        self._clock = clock
        self._outbox = outbox
        self._members = members
        self._ownership = members.ownership
        self._links = links
        self._bytes_per_second = bytes_per_second
        self._cursors: dict[str, tuple[OutboxRecord, WarmingCursor]] = {}

    def begin(self, region: str) -> None:
        """Asks the leader to pull from the region, from the start even if it is pulling already."""
        if self._bytes_per_second and RegionMode.COPY in modes_in(self._namespaces):
            outbox, stamp = self._outbox, self._shard.next_version()
            outbox.share(
                outbox.add(OutboxRecord(WARMING, region, stamp, stamp, outbox.here), self._clock.now_ms())
            )

    def pending(self, region: str) -> Slot | None:
        slot = self._outbox.find(WARMING, region, self._outbox.region)
        return slot if slot is not None and self._outbox.is_pending(slot) else None

    async def run(self) -> None:
        while True:
            await asyncio.sleep(RETRY_SECONDS)
            for link in self._links.values():
                with suppress(PeerUnreachable):
                    while slot := self._due(link):
                        await self._pull(link, slot)

    def _due(self, link: Link) -> Slot | None:
        slot = self.pending(link.peer.name)
        return (
            slot
            if slot and self._members.is_leader and self._outbox.compared_at(link.peer) != PENDING
            else None
        )

    async def _pull(self, link: Link, slot: Slot) -> None:
        outbox, region, record = self._outbox, link.peer.name, slot.record
        begun, cursor = self._cursors.get(region, (record, WarmingCursor()))
        cursor = cursor if begun is record else WarmingCursor()
        readings = await self._members.broadcast(Request(Action.FILL, region), self._ownership.term)
        clocks = {process: time for each in readings for process, time in each.clocks.items()}
        page = await link.call(Request(Action.PULL, outbox.region, cursor=cursor))
        if not await self._fill(region, page.entries, clocks):
            await asyncio.sleep(RETRY_SECONDS)
        elif page.cursor is not None:
            self._cursors[region] = record, page.cursor
        elif slot.record is record:
            outbox.acknowledge(link.peer, slot, self._clock.now_ms())
            outbox.share(slot)
        await asyncio.sleep(_size_of(page) / self._bytes_per_second if self._bytes_per_second else 0)

    async def _fill(self, region: str, entries: Sequence[Change], clocks: Mapping[int, int]) -> bool:
        """Passes the entries to their primaries. Returns False if any was refused."""
        for start in range(0, len(entries), BATCH_RECORDS):
            part = entries[start : start + BATCH_RECORDS]
            records = [OutboxRecord(VALUE, each.key, each.version, each.version, (region,)) for each in part]
            if (await self._members.route(Request(Action.FILL, region, records, part, clocks))).refused:
                return False
        return True

    async def serve(self, request: Request) -> Response:
        """Returns consecutive pages of one of the PARTS. Raises PeerUnreachable."""
        entries: list[Change] = []
        cursor, size, until = request.cursor, 0, self._clock.now_ms() + PULL_MS
        while True:
            page = await self._fetch_page(request.region, cursor)
            entries += page.entries
            size += _size_of(page)
            is_full = len(entries) >= PULL_RECORDS or size >= PULL_BYTES or self._clock.now_ms() >= until
            if is_full or page.cursor is None or page.cursor.part != cursor.part:
                return Response(entries=entries, cursor=page.cursor)
            cursor = page.cursor

    async def _fetch_page(self, region: str, cursor: WarmingCursor) -> Response:
        """Gets the page at the cursor from the node that has it. Raises PeerUnreachable."""
        members = self._members.all()
        later = [node_id for node_id in members if node_id >= cursor.node_id]
        if not later or later[0] != cursor.node_id:
            cursor = (
                WarmingCursor(cursor.part, later[0]) if later else WarmingCursor(cursor.part + 1, members[0])
            )
        if cursor.part >= len(PARTS):
            return Response()
        asked = Request(Action.PULL, region, cursor=cursor)
        page = await self._members.call(cursor.node_id, asked, self._ownership.term)
        following = [WarmingCursor(cursor.part, node_id) for node_id in members if node_id > cursor.node_id]
        next_node = following[0] if following else WarmingCursor(cursor.part + 1)
        return Response(entries=page.entries, cursor=page.cursor or next_node)

    async def page(self, cursor: WarmingCursor) -> Response:
        """Returns entries of one segment of the store, whose primary is this node."""
        term = self._ownership.term
        await self._pause(term)
        if cursor.part >= len(PARTS):
            raise NotReady("the cluster's configuration is changing")
        segment = next(self._shard.store.walk(cursor.position, 0.0, PARTS[cursor.part]), None)
        if segment is None:
            return Response()
        keys = sorted(key for key, _ in segment[1])
        entries: list[Change] = []
        size, now = 0, self._clock.now_ms()
        for offset, key in enumerate(keys[cursor.offset :], cursor.offset):
            if not offset % RECORDS_PER_STEP:
                await self._pause(term)
                now = self._clock.now_ms()
            packed = valid_entry(self._shard, key, now) if self._may_travel(key) else None
            self._require_serving(term)  # Without a read lease, the key would be skipped as another node's.
            if packed is not None and len(packed) <= MAX_ENTRY_BYTES and may_leave(self._shard, key, packed):
                size += len(key) + len(packed)
                if len(entries) == BATCH_RECORDS or (entries and size > BATCH_BYTES):
                    return Response(entries=entries, cursor=cursor._replace(offset=offset))
                entries.append(Change(key, version_of(packed), packed))
        return Response(entries=entries, cursor=cursor._replace(position=segment[0], offset=0))

    async def _pause(self, term: int) -> None:
        await self._scheduler.pause("regions")
        self._require_serving(term)

    def _require_serving(self, term: int) -> None:
        if term != self._ownership.term or not self._ownership.is_serving():
            raise NotReady("the cluster's configuration is changing")

    def _may_travel(self, key: str) -> bool:
        slot = self._outbox.values.get(key)
        return (
            mode_of(self._namespaces, key) is RegionMode.COPY
            and (slot is None or slot.is_committed or len(slot.record.path) > 1)
            and self._ownership.may_serve((key,))
        )
