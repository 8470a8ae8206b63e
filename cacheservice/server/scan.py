"""Scans of the whole cluster. Nodes take turns, and each lists the entries that it is the primary of."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection
from dataclasses import dataclass, replace

from cacheservice.clock import Clock
from cacheservice.errors import CacheServiceError, InvalidArgument, NotReady
from cacheservice.node.cluster.peers import RequestBudget
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.node import Node
from cacheservice.node.shard.sweeps import Limits
from cacheservice.server.codecs import decode, encode
from cacheservice.server.peers.transport import GrpcTransport
from cacheservice.v1 import cache_pb2 as pb

_NAME = "[A-Za-z0-9._-]{1,253}"
_NAMES = f"((?:{_NAME}(?:,{_NAME})*)?)"
_TOKEN = re.compile(rf"([0-9a-f]{{1,16}}):({_NAME}):([0-9a-f-]*):{_NAMES}:{_NAMES}")
_MAX_TOKEN_CHARACTERS = 65_536
"""Maximum length of a page token, with room for the ids of all nodes."""
TIMEOUT_MS = 2_000
RETRY_SECONDS = (0.05, 0.1, 0.2)
"""Pauses between the retries of a page request to a node that does not know the scan's ring yet."""


@dataclass(frozen=True, slots=True)
class _Cursor:
    """Where the next page begins. Its text form is the page token."""

    epoch: int
    """Epoch of the ring that the scan uses."""
    node_id: str = ""
    token: str = ""
    """The page token within `node_id`; empty to start at its first entry."""
    skipped: tuple[str, ...] = ()
    """Nodes that could not be reached when their turn came."""
    partial: tuple[str, ...] = ()
    """Nodes that failed after listing some entries. Their replicas cannot tell which entries remain."""

    def __str__(self) -> str:
        skipped, partial = ",".join(self.skipped), ",".join(self.partial)
        return f"{self.epoch:x}:{self.node_id}:{self.token}:{skipped}:{partial}"

    @classmethod
    def parse(cls, text: str) -> _Cursor:
        match = _TOKEN.fullmatch(text) if len(text) <= _MAX_TOKEN_CHARACTERS else None
        if not match:
            raise InvalidArgument.of("page_token", "empty or a next_page_token", repr(text[:64]))
        skipped, partial = (tuple(filter(None, names.split(","))) for names in match.group(4, 5))
        return cls(int(match[1], 16), match[2], match[3], skipped, partial)


class ClusterScan:
    """Serves pages of the whole cluster's entries, and pages of this node's entries to other nodes.

    All pages of a scan use the ring from its start, so that entries that move in the meantime are listed
    once. If a node does not respond, it is skipped, and the next owners list its entries from then on.
    """

    def __init__(
        self, node_id: str, node: Node, transport: GrpcTransport, max_response_bytes: int, clock: Clock
    ) -> None:
        self._clock = clock
        self._node_id = node_id
        self._node = node
        self._timeout_ms = max(TIMEOUT_MS, node.config.forward_timeout_ms)
        self._transport = transport
        self._max_bytes = max_response_bytes // 2

    async def page(self, request: pb.ScanRequest, timeout_ms: int) -> pb.ScanResponse:
        """Returns the next page. Each node may take half of the time left, so the caller's limit is kept."""
        budget = RequestBudget(self._clock, self._clock.now_ms() + timeout_ms, 0)
        rings = self._node.settled_rings
        cursor = _Cursor.parse(request.page_token) if request.page_token else _Cursor(rings.latest.epoch)
        ring = rings.find(cursor.epoch)
        if ring is None:
            raise NotReady("this node does not know the ring with which the scan started; start it again")
        names = [member.node_id for member in ring.members if member.node_id >= cursor.node_id]
        response = pb.ScanResponse()
        while names and not response.entries:
            node_id = names[0]
            node_request = pb.ScanRequest()
            node_request.CopyFrom(request)
            node_request.page_token = cursor.token
            response, cursor = await self._page_or_skip(node_id, node_request, cursor, budget)
            if response.next_page_token:
                cursor = replace(cursor, node_id=node_id, token=response.next_page_token)
                break
            names.pop(0)
            cursor = replace(cursor, node_id=names[0] if names else "", token="")
        response.next_page_token = str(cursor) if names else ""
        response.unreachable[:] = sorted({*cursor.skipped, *cursor.partial, *self._node.lost_nodes()})
        response.ring_epoch = self._node.ring_epoch()
        return response

    async def local_page(
        self, request: pb.ScanRequest, skipped: Collection[str], epoch: int
    ) -> pb.ScanResponse:
        """Returns a page of the entries whose primary, apart from the nodes in `skipped`, is this node.

        The owners are those of the ring with that epoch.
        """
        scan = decode.scan(request)
        rings = self._node.settled_rings
        ring = rings.find(epoch) if epoch else self._node.ring
        if ring is None:
            raise NotReady("this node does not know the ring of this scan")
        limits = Limits(scan.page_size, self._max_bytes, request.include_values)
        page = await self._node.sweeps.scan(
            scan.prefix, scan.start, limits, lambda key: self._node.lists(ring, key, skipped)
        )
        response = encode.page(page, self._node.ring_epoch(), with_values=request.include_values)
        if epoch and not rings.is_whole(epoch, self._node.handoff.dropped_unowned):
            response.unreachable.append(self._node_id)
        return response

    async def _page_or_skip(
        self, node_id: str, request: pb.ScanRequest, cursor: _Cursor, budget: RequestBudget
    ) -> tuple[pb.ScanResponse, _Cursor]:
        """Returns the node's page. If there is none, returns an empty one and records that in the cursor."""
        try:
            response = await self._page_of(node_id, request, cursor, budget)
        except (PeerUnreachable, CacheServiceError):
            # For example, a restarted node rejects the page tokens of its previous process.
            if request.page_token:
                return pb.ScanResponse(), replace(cursor, partial=(*cursor.partial, node_id))
            return pb.ScanResponse(), replace(cursor, skipped=(*cursor.skipped, node_id))
        if response.unreachable and node_id not in cursor.partial:
            cursor = replace(cursor, partial=(*cursor.partial, node_id))
        return response, cursor

    async def _page_of(
        self, node_id: str, request: pb.ScanRequest, cursor: _Cursor, budget: RequestBudget
    ) -> pb.ScanResponse:
        if node_id == self._node_id:
            return await self.local_page(request, frozenset(cursor.skipped), cursor.epoch)
        for pause in RETRY_SECONDS:
            try:
                return await self._transport.scan(
                    node_id,
                    request,
                    cursor.skipped,
                    cursor.epoch,
                    timeout_ms=budget.attempt_ms(self._timeout_ms),
                )
            except NotReady:
                await asyncio.sleep(pause)
        raise NotReady(f"{node_id} does not know the ring of this scan")
