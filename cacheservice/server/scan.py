"""Scans of the whole cluster. Nodes take turns, and each lists the entries that it is the primary of."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass, replace

from xxhash import xxh3_64_intdigest

from cacheservice.clock import Clock
from cacheservice.errors import CacheServiceError, InvalidArgument, NotReady
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.peers import RequestBudget
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.node import Node
from cacheservice.node.shard.sweeps import Limits
from cacheservice.server.codecs import decode, encode, page_token
from cacheservice.server.peers.transport import GrpcTransport
from cacheservice.v1 import cache_pb2 as pb

_NAME = "[A-Za-z0-9._-]{1,253}"
_NAMES = f"((?:{_NAME}(?:,{_NAME})*)?)"
_TOKEN = re.compile(rf"([0-9a-f]{{1,16}}):({_NAME}):([0-9a-f-]*):{_NAMES}:{_NAMES}")
_MAX_TOKEN_CHARACTERS = 65_536
"""Maximum length of a page token, with room for the ids of all nodes."""
TIMEOUT_MS = 2_000
_FINGERPRINTS = 1 << 20
_DROPPED_BITS = 42
"""Low bits of a position that an integer cursor omits. It is below 2**53 up to 2,048 partitions in all."""


@dataclass(frozen=True, slots=True)
class _Cursor:
    """Where the next page begins. Its text form is the page token."""

    term: int
    """The number of the cluster's configuration at the scan's start; 0 before its first page."""
    node_id: str = ""
    token: str = ""
    """The page token within `node_id`; empty to start at its first entry."""
    skipped: tuple[str, ...] = ()
    """Nodes that could not be reached when their turn came."""
    partial: tuple[str, ...] = ()
    """Other nodes whose entries may be missing. No replica stands in, because some may have been listed."""

    def __str__(self) -> str:
        skipped, partial = ",".join(self.skipped), ",".join(self.partial)
        return f"{self.term:x}:{self.node_id}:{self.token}:{skipped}:{partial}"

    @classmethod
    def parse(cls, text: str) -> _Cursor:
        match = _TOKEN.fullmatch(text) if len(text) <= _MAX_TOKEN_CHARACTERS else None
        if not match:
            raise InvalidArgument.of("page_token", "empty or a next_page_token", repr(text[:64]))
        skipped, partial = (tuple(filter(None, names.split(","))) for names in match.group(4, 5))
        return cls(int(match[1], 16), match[2], match[3], skipped, partial)


class ClusterScan:
    """Serves pages of the whole cluster's entries, and pages of this node's entries to other nodes.

    All pages of a scan use the configuration from its start, so that entries that move are listed once.
    If a node does not respond, it is skipped, and the next owners list its entries from then on.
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
        cursor = _Cursor.parse(request.page_token) if request.page_token else _Cursor(0)
        deadline = self._clock.now_ms() + budget.attempt_ms(self._timeout_ms)
        first = await self._node.listing.configuration(cursor.term, deadline)
        if not cursor.term:
            cursor = _Cursor(first.term, partial=tuple(sorted(first.missing_holders())))
        names = sorted(node_id for node_id in first.members if node_id >= cursor.node_id)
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

    async def page_at(self, cursor: int, request: pb.ScanRequest, timeout_ms: int) -> pb.ScanResponse:
        """Returns the page at an integer cursor; 0 is the first. `next_page_token` is a cursor in decimal.

        A cursor has room only for a node, an approximate position, and a fingerprint of the configuration. If
        that has changed, the scan starts over. So entries may repeat, but no node is ever skipped.
        The fingerprint takes the place of `ring_epoch`.

        Raises NotReady if a node neither responds nor is excluded in time.
        """
        deadline = self._clock.now_ms() + timeout_ms
        budget, listing = RequestBudget(self._clock, deadline, 0), self._node.listing
        while True:
            try:
                configuration = await listing.configuration(0, deadline)
            except NotReady:
                # An excluded node soon rejoins, and a Redis client cannot turn to another one.
                is_in_ring = any(each.node_id == self._node_id for each in self._node.ring.members)
                if is_in_ring and await listing.wait(deadline):
                    continue
                raise
            page = await self._page_in(configuration, cursor, request, budget)
            if page is not None:
                return page
            if configuration.term == self._node.ownership.term and not await listing.wait(deadline):
                raise NotReady("a node did not list its keys in time; try again")

    async def _page_in(
        self, configuration: Configuration, cursor: int, request: pb.ScanRequest, budget: RequestBudget
    ) -> pb.ScanResponse | None:
        """Fills a page from as many nodes as it takes. Returns None if entries may be missing."""
        names, intact = sorted(configuration.members), _Cursor(configuration.term)
        identity = f"{configuration.term}:{configuration.first_version}".encode()
        fingerprint = xxh3_64_intdigest(identity) % _FINGERPRINTS or 1
        place = cursor // _FINGERPRINTS if cursor % _FINGERPRINTS == fingerprint else 0
        position, index = divmod(place, len(names))
        page = pb.ScanResponse(ring_epoch=fingerprint)
        while index < len(names) and len(page.entries) < request.page_size:
            request.page_token = page_token.unmarked(position << _DROPPED_BITS)
            part, outcome = await self._page_or_skip(names[index], request, intact, budget)
            if outcome != intact:
                return None
            page.entries.extend(part.entries)
            if part.next_page_token:
                position = page_token.position_in(part.next_page_token) >> _DROPPED_BITS
                break
            position, index = 0, index + 1
        if index < len(names):
            page.next_page_token = str((position * len(names) + index) * _FINGERPRINTS + fingerprint)
        return page

    async def local_page(
        self, request: pb.ScanRequest, skipped: Collection[str], term: int, timeout_ms: int
    ) -> pb.ScanResponse:
        """Returns a page of the entries whose primary, apart from the nodes in `skipped`, is this node.

        The primaries are those of `term`. Raises NotReady if this node cannot serve that term's scans.
        """
        scan = decode.scan(request)
        limits = Limits(scan.page_size, self._max_bytes, request.include_values)
        deadline = self._clock.now_ms() + min(timeout_ms, self._timeout_ms) // 2
        page, is_complete = await self._node.listing.page(
            term, skipped, scan.prefix, scan.start, limits, deadline
        )
        response = encode.page(page, self._node.ring_epoch(), with_values=request.include_values)
        if not is_complete:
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
        timeout_ms = budget.attempt_ms(self._timeout_ms)
        if node_id == self._node_id:
            return await self.local_page(request, frozenset(cursor.skipped), cursor.term, timeout_ms)
        return await self._transport.scan(
            node_id, request, cursor.skipped, cursor.term, timeout_ms=timeout_ms
        )
