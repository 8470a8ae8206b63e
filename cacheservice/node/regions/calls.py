"""Sends the requests of replication between regions: to this cluster's members, and to other regions."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

from cacheservice.clock import Clock
from cacheservice.errors import CacheServiceError
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.regions.messages import TIMEOUT_MS, MemberTransport, RegionTransport, Request, Response
from cacheservice.node.regions.outbox.outbox import Peer
from cacheservice.node.regions.parts import Part, by_primary
from cacheservice.util.remote_clock import MAX_DRIFT

RETRY_SECONDS = 1.0
MEMBER_TIMEOUT_MS = 2_000
CLOCK_MS = 600_000
"""Time after which the clock of a process that has taken no part in any response is forgotten."""


class Members:
    """Calls the members of the current term, this node included."""

    def __init__(
        self,
        node_id: str,
        ownership: Ownership,
        transport: MemberTransport,
        handle: Callable[[str, Request, int, int], Awaitable[Response]],
    ) -> None:
        """`handle` is `Regions.handle_member`."""
        self.node_id = node_id
        self.ownership = ownership
        self._transport = transport
        self._handle = handle

    def all(self) -> list[str]:
        return sorted(self.ownership.configuration.members)

    @property
    def is_leader(self) -> bool:
        """Whether this node does the work that belongs to no key."""
        return self.ownership.is_serving() and self.all()[:1] == [self.node_id]

    async def call(self, node_id: str, request: Request, term: int, timeout_ms: int = 0) -> Response:
        """Calls a member. Raises PeerUnreachable if it is silent, refuses, or is in another term."""
        timeout_ms = timeout_ms or MEMBER_TIMEOUT_MS
        if node_id != self.node_id:
            return await self._transport.regions(node_id, request, term=term, timeout_ms=timeout_ms)
        try:
            return await self._handle(node_id, request, term, timeout_ms)
        except CacheServiceError as error:
            raise PeerUnreachable(node_id, error.message, maybe_executed=True) from None

    async def broadcast(self, request: Request, term: int, timeout_ms: int = 0) -> list[Response]:
        """Calls all members. Raises PeerUnreachable unless this node is one, and all of them respond."""
        node_ids = sorted({self.node_id, *self.all()})
        return await asyncio.gather(*(self.call(each, request, term, timeout_ms) for each in node_ids))

    async def highest_version(self) -> int:
        """Returns a version above all that the other members have seen. Raises PeerUnreachable."""
        others = [each for each in self.all() if each != self.node_id]
        asked = (self._transport.next_version(each, timeout_ms=MEMBER_TIMEOUT_MS) for each in others)
        return max(await asyncio.gather(*asked), default=0)

    async def route(self, request: Request, timeout_ms: int = 0) -> Response:
        """Passes each record to the primary of its key. The records of a primary that fails are refused."""
        parts, term = by_primary(self.ownership, request.records, request.entries), self.ownership.term
        refused = parts.pop("", Part()).positions
        clocks: dict[int, int] = {}

        async def send(node_id: str, part: Part) -> None:
            positions, passed = part.positions, replace(request, records=part.records, entries=part.entries)
            try:
                response = await self.call(node_id, passed, term, timeout_ms)
            except PeerUnreachable:
                refused.extend(positions)
            else:
                refused.extend(positions[each] for each in response.refused if each < len(positions))
                clocks.update(response.clocks)

        await asyncio.gather(*(send(*item) for item in parts.items()))
        return Response(sorted(set(refused)), clocks)


class Link:
    """Calls one other region, and follows the clocks of its nodes."""

    def __init__(self, peer: Peer, transport: RegionTransport, clock: Clock) -> None:
        self.peer = peer
        self._transport = transport
        self._clock = clock
        self._readings: dict[int, tuple[int, int]] = {}
        """By process: a time on its clock, and when that arrived here."""

    def clocks(self) -> dict[int, int]:
        """Returns a lower bound of the present time on each clock."""
        now = self._clock.now_ms()
        # Less 1 ms, because the two readings of the local clock are rounded.
        return {
            process: time + max(0, int((now - arrived_at) * (1 - MAX_DRIFT)) - 1)
            for process, (time, arrived_at) in self._readings.items()
        }

    async def call(self, request: Request) -> Response:
        """Calls the region, and notes the clocks in its response. Raises PeerUnreachable."""
        status = self.peer.status
        try:
            response = await self._transport.call(self.peer.name, request, timeout_ms=TIMEOUT_MS)
        except PeerUnreachable as failure:
            status.error = str(failure)
            raise
        now, status.error = self._clock.now_ms(), ""
        self._readings = {key: each for key, each in self._readings.items() if now - each[1] < CLOCK_MS}
        self._readings.update({process: (time, now) for process, time in response.clocks.items()})
        return response
