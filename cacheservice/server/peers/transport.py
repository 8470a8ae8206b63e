"""The node's transport, which sends requests to other nodes over gRPC."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, cast

from google.protobuf.message import Message as ProtoMessage

from cacheservice.clock import Clock
from cacheservice.errors import CacheServiceError
from cacheservice.node.cluster.configuration import Message, Status
from cacheservice.node.cluster.transport import OfferKind, PeerUnreachable
from cacheservice.node.operations import Change, Operation, Result, bytes_in
from cacheservice.node.pubsub.backlog import Delivery, MessagePosition
from cacheservice.node.pubsub.transport import Interest
from cacheservice.node.region_messages import Request, Response
from cacheservice.node.shard.columns import Reads, Row, Writes
from cacheservice.node.shard.stats.traffic import CALLER
from cacheservice.node.shard.tombstones import Applied, RangeTombstone
from cacheservice.server.codecs import columns as column_codec
from cacheservice.server.codecs import configuration, replication
from cacheservice.server.codecs import peer as peer_codec
from cacheservice.server.codecs import regions as region_codec
from cacheservice.server.codecs import topics as codec
from cacheservice.server.codecs.decode import Bounds
from cacheservice.server.peers.channels import PeerChannels
from cacheservice.server.peers.requests import (
    ForwardRequests,
    PeerHeaders,
    PeerRequest,
    ReplicateRequests,
    StreamEnded,
    replicated_bytes,
    unreachable,
)
from cacheservice.telemetry.latency import OWNERS, REPLICAS, WaitingFor
from cacheservice.v1 import cache_pb2, peer_pb2
from cacheservice.v1.topics_pb2 import PublishRequest
from cacheservice.wire.status import from_status

_Request = peer_pb2.PeerServiceExchangeRequest
_NO_ADDRESS = "has no known address"
FORWARDS = "forwards"
REPLICATION = "copies"
STREAMS = {
    "forward": FORWARDS,
    "owned": FORWARDS,
    "scan": FORWARDS,
    "export": FORWARDS,
    "replicate": REPLICATION,
    "reading": REPLICATION,
    "invalidate": REPLICATION,
    "held": "handoff",
    "hand_over": "handoff",
    "hints": "handoff",
    "offer": "handoff",
    "agree": "agreement",
    "regions": "regions",
    "topics": "topics",
}
"""The traffic class of each call, by its field in the envelope. Each class has a stream of its own per peer.

Handoff has low priority and must not delay anything else. Forwarded operations wait for replication, so
replication must not queue behind them: two nodes that forward to each other could deadlock.
"""
LARGE_BYTES = 256 * 1024
"""Minimum size of requests that have streams of their own, so that smaller ones do not wait for them."""


class GrpcTransport:
    """Sends requests to nodes at the addresses known from gossip."""

    def __init__(
        self,
        cluster_id: str,
        node_id: str,
        channels: PeerChannels,
        clock: Clock,
        bounds: Bounds,
        awaits_disk: Callable[[str], bool] | None = None,
    ) -> None:
        """`awaits_disk(key)` returns whether writes of the key are acknowledged only once they are durable.

        It is None if there are no such keys.
        """
        self._bounds = bounds
        self._awaits_disk = awaits_disk
        self._channels = channels
        self._clock = clock
        self._addresses: dict[str, str] = {}
        self._headers = PeerHeaders(cluster_id, node_id)
        self._replicate_requests = ReplicateRequests(self._headers, clock)
        self._forwards = ForwardRequests(self._headers)
        self.topics = GrpcTopicTransport(self._headers, self._call)

    def route_by(self, ring_epoch: int) -> None:
        """Sets the ring epoch that all later requests to peers carry in their header."""
        self._headers.route_by(ring_epoch)

    def set_addresses(self, addresses: dict[str, str]) -> None:
        """Replaces the addresses of all members, by node id."""
        self._addresses = addresses

    def forward(
        self,
        node_id: str,
        operations: Sequence[Operation],
        *,
        hops_left: int,
        timeout_ms: int,
        alone: bool = False,
        term: int = 0,
    ) -> asyncio.Future[list[Result]]:
        request = self._forwards.of(node_id, operations, hops_left, timeout_ms, alone=alone, term=term)
        if self._awaits_disk is not None:
            self._separate_durable(request, [operation.key for operation in operations])
        return self._send(node_id, "forward", request)

    async def read(
        self, node_id: str, keys: Sequence[str], *, values_only: bool, timeout_ms: int
    ) -> Reads | None:
        def to_request(rows: list[str]) -> _Request:
            envelope = self._headers.envelope(node_id, caller=caller)
            envelope.owned.batch.get.CopyFrom(cache_pb2.GetColumns(keys=rows, values_only=values_only))
            return envelope

        caller = CALLER.get()
        kind = f"read {values_only} {caller}"
        request = PeerRequest(kind, list(keys), 0, timeout_ms, to_request, column_codec.read_rows)
        try:
            rows = await self._call(node_id, "owned", request)
        except CacheServiceError:
            return None
        return column_codec.reads_of(rows, values_only=values_only) if rows else None

    async def write(
        self, node_id: str, rows: Sequence[Row], *, timeout_ms: int, term: int = 0
    ) -> Writes | None:
        def to_request(rows: list[Row]) -> _Request:
            keys, values, ttl_ms, stale_ms = zip(*rows, strict=True)
            columns = cache_pb2.SetColumns(keys=keys, values=values, ttl_ms=ttl_ms, stale_ms=stale_ms)
            envelope = self._headers.envelope(node_id, term)
            envelope.owned.batch.set.CopyFrom(columns)
            return envelope

        size = sum(len(row[1]) for row in rows)
        request = PeerRequest(
            f"write {term}", list(rows), size, timeout_ms, to_request, column_codec.written_rows
        )
        if self._awaits_disk is not None:
            self._separate_durable(request, [row[0] for row in rows])
        try:
            written = await self._call(node_id, "owned", request)
        except CacheServiceError:
            return None
        return column_codec.writes_of(written) if written else None

    def replicate(
        self, node_id: str, changes: Sequence[Change], *, term: int, timeout_ms: int
    ) -> asyncio.Future[list[int]]:
        request = self._replicate_requests.of(node_id, changes, term, timeout_ms)
        if self._awaits_disk is not None:
            self._separate_durable(request, [change.key for change in changes])
        return self._send(node_id, "replicate", request)

    def lane(self, node_id: str, changes: Sequence[Change]) -> object:
        address, awaits_disk = self._addresses.get(node_id), self._awaits_disk
        if address is None:
            return None
        stream = self._channels.streams[address, node_id, _stream_for("replicate", replicated_bytes(changes))]
        return stream.call_id, awaits_disk is not None and any(awaits_disk(each.key) for each in changes)

    async def held(
        self, node_id: str, keys: Sequence[str], *, term: int, are_used: bool, timeout_ms: int
    ) -> list[int]:
        held = peer_pb2.HeldRequest(keys=keys, are_used=are_used)
        return list((await self._ask(node_id, "held", held, timeout_ms, term)).held.versions)

    async def hand_over(
        self,
        node_id: str,
        changes: Sequence[Change],
        *,
        if_room: bool,
        term: int,
        sender_entries: int,
        timeout_ms: int,
    ) -> list[int]:
        def to_request(rows: list[Change]) -> _Request:
            envelope = self._headers.envelope(node_id, term)
            envelope.hand_over.if_room = if_room
            envelope.hand_over.sender_entries = sender_entries
            replication.fill(envelope.hand_over.copies, rows, self._clock.now_ms())
            return envelope

        request = PeerRequest("", list(changes), 0, timeout_ms, to_request, _whole, has_changes=True)
        [response] = await self._call(node_id, "hand_over", request)
        return list(response.hand_over.versions)

    async def agree(self, node_id: str, message: Message, *, timeout_ms: int) -> Status:
        agree = configuration.message_to_proto(message)
        request = _unbatched(self._headers, node_id, "agree", agree, timeout_ms)
        request.traces = ()
        [response] = await self._call(node_id, "agree", request)
        try:
            return configuration.status_from_proto(response.agree, message.term)
        except CacheServiceError as error:
            raise PeerUnreachable(node_id, error.message, maybe_executed=True) from None

    async def pass_hints(self, node_id: str, keys: Sequence[str], *, term: int, timeout_ms: int) -> None:
        await self._ask(node_id, "hints", peer_pb2.HintsRequest(keys=keys), timeout_ms, term)

    async def offer(
        self, node_id: str, changes: Sequence[Change], *, kind: OfferKind, timeout_ms: int
    ) -> None:
        def to_request(rows: list[Change]) -> _Request:
            envelope = self._headers.envelope(node_id)
            envelope.offer.adds = kind is OfferKind.FOREIGN
            envelope.offer.are_copies = kind is OfferKind.COPIES
            replication.fill(envelope.offer.copies, rows, self._clock.now_ms())
            return envelope

        await self._call(node_id, "offer", PeerRequest("", list(changes), 0, timeout_ms, to_request, _whole))

    async def regions(self, node_id: str, request: Request, *, term: int, timeout_ms: int) -> Response:
        def to_request(_: list[object]) -> _Request:
            envelope = self._headers.envelope(node_id, term)
            envelope.regions.request.CopyFrom(region_codec.request_to_proto(request, self._clock.now_ms()))
            return envelope

        sent = PeerRequest("", [], bytes_in(request.entries), timeout_ms, to_request, _whole)
        [response] = await self._call(node_id, "regions", sent)
        try:
            return region_codec.response_from_proto(response.regions, self._clock.now_ms(), self._bounds)
        except CacheServiceError as error:
            raise PeerUnreachable(node_id, error.message, maybe_executed=True) from None

    async def next_version(
        self,
        node_id: str,
        *,
        above: int = 0,
        within_ms: int = 0,
        range_tombstones: Sequence[RangeTombstone] = (),
        timeout_ms: int,
    ) -> int:
        reading = peer_pb2.ReadingRequest(
            above=above,
            within_ms=within_ms,
            range_tombstones=map(peer_codec.range_tombstone_to_proto, range_tombstones),
        )
        return (await self._ask(node_id, "reading", reading, timeout_ms)).reading.version

    async def invalidate(
        self, node_id: str, range_tombstones: Sequence[RangeTombstone], *, timeout_ms: int
    ) -> Applied:
        invalidate = peer_pb2.InvalidateRequest(
            range_tombstones=map(peer_codec.range_tombstone_to_proto, range_tombstones)
        )
        applied = (await self._ask(node_id, "invalidate", invalidate, timeout_ms)).invalidate
        return Applied(applied.removed, applied.disk_error, applied.is_unsaved)

    async def scan(
        self, node_id: str, scan: cache_pb2.ScanRequest, timeout_ms: int, term: int = 0, position: int = 0
    ) -> cache_pb2.ScanResponse:
        """Requests a page of a scan from the node. Raises PeerUnreachable if it does not respond.

        `term` and `position` are those of an integer cursor, and replace the page token.
        """
        request = peer_pb2.ScanNodeRequest(scan=scan, term=term, position=position)
        return (await self._ask(node_id, "scan", request, timeout_ms)).scan

    async def export(
        self, node_id: str, export: cache_pb2.ExportRequest, timeout_ms: int
    ) -> cache_pb2.ExportResponse:
        """Requests a page of an export from the node. Raises PeerUnreachable if it does not respond."""
        request = peer_pb2.ExportNodeRequest(request=export)
        return (await self._ask(node_id, "export", request, timeout_ms)).export

    def _separate_durable(self, request: PeerRequest, keys: Sequence[str]) -> None:
        """Batches requests that wait for a disk sync separately, so that they do not delay other requests."""
        if request.kind and self._awaits_disk is not None and any(map(self._awaits_disk, keys)):
            request.kind += " to disk"

    def _send(self, node_id: str, call: str, request: PeerRequest) -> asyncio.Future[list[Any]]:
        """Sends the request, and returns the future of its results. The request handles errors itself."""
        address = self._addresses.get(node_id)
        if address is None:
            request.fail(StreamEnded(_NO_ADDRESS, was_sent=False))
            return request.future
        return self._channels.streams[address, node_id, _stream_for(call, request.size)].submit(request)

    async def _ask(
        self, node_id: str, call: str, body: ProtoMessage, timeout_ms: int, term: int = 0
    ) -> peer_pb2.PeerServiceExchangeResponse:
        """Sends `body` in a message of its own, and returns the response. Raises like `_call`."""
        request = _unbatched(self._headers, node_id, call, body, timeout_ms, term)
        [response] = await self._call(node_id, call, request)
        return cast("peer_pb2.PeerServiceExchangeResponse", response)

    async def _call(self, node_id: str, call: str, request: PeerRequest) -> list[Any]:
        """Returns the request's results. Raises PeerUnreachable if the peer does not respond, or refuses.

        A call that is forwarded for a client raises the peer's error instead, if that is the client's answer.
        """
        is_forwarded = STREAMS[call] == FORWARDS
        try:
            with WaitingFor(OWNERS if is_forwarded else REPLICAS):
                return await self._send(node_id, call, request)
        except (StreamEnded, TimeoutError, CacheServiceError) as error:
            failure = unreachable(node_id, error, was_sent=request.was_sent)
            if isinstance(failure, CacheServiceError) and not is_forwarded:
                failure = PeerUnreachable(node_id, failure.message, maybe_executed=False)
            raise failure from None


def _stream_for(call: str, size: int) -> str:
    return STREAMS[call] if size < LARGE_BYTES else f"large {STREAMS[call]}"


def _unbatched(
    headers: PeerHeaders, node_id: str, call: str, body: ProtoMessage, timeout_ms: int, term: int = 0
) -> PeerRequest:
    """Creates a request that is sent alone, with `body` in the field `call`. Its result is the response."""

    def to_request(_: list[object]) -> _Request:
        envelope = headers.envelope(node_id, term)
        getattr(envelope, call).CopyFrom(body)
        return envelope

    return PeerRequest("", [], 0, timeout_ms, to_request, _whole)


def _whole(response: peer_pb2.PeerServiceExchangeResponse) -> list[peer_pb2.PeerServiceExchangeResponse]:
    return [response]


class GrpcTopicTransport:
    """Sends publish/subscribe requests to other nodes over their gRPC streams."""

    def __init__(
        self, headers: PeerHeaders, call: Callable[[str, str, PeerRequest], Awaitable[list[Any]]]
    ) -> None:
        """`call(node_id, "topics", request)` returns the results; it raises only PeerUnreachable."""
        self._headers = headers
        self._call = call

    async def publish(self, node_id: str, topic: str, value: bytes, *, timeout_ms: int) -> int:
        def to_request(messages: list[PublishRequest]) -> _Request:
            envelope = self._headers.envelope(node_id)
            envelope.topics.publish.messages.extend(messages)
            return envelope

        message = PublishRequest(topic=topic, value=value)
        request = PeerRequest(
            "publish",
            [message],
            len(value),
            timeout_ms,
            to_request,
            lambda reply: list(reply.topics.published),
        )
        [done] = await self._call(node_id, "topics", request)
        if done.HasField("error"):
            raise from_status(done.error)
        return int(done.subscribers)

    async def subscribe(
        self, node_id: str, session: int, interests: Sequence[Interest], *, is_new: bool, timeout_ms: int
    ) -> list[str] | None:
        wanted = codec.session_to_proto(session, interests, is_new=is_new)
        reply = await self._call_unbatched(node_id, timeout_ms, subscribe=wanted)
        return None if reply.is_unknown else list(reply.refused)

    async def deliver(
        self, node_id: str, session: int, deliveries: Sequence[Delivery], *, timeout_ms: int
    ) -> bool:
        message = codec.deliveries_to_proto(session, deliveries)
        return not (await self._call_unbatched(node_id, timeout_ms, deliver=message)).is_unknown

    async def hand_back(
        self, node_id: str, positions: Sequence[tuple[str, MessagePosition]], *, timeout_ms: int
    ) -> None:
        await self._call_unbatched(node_id, timeout_ms, hand_back=codec.positions_to_proto(positions))

    async def interests(self, node_id: str, prefix: str, *, timeout_ms: int) -> list[Interest]:
        """Returns the topics and patterns with this prefix that have subscribers on the node."""
        return codec.interests((await self._call_unbatched(node_id, timeout_ms, list_prefix=prefix)).listed)

    async def _call_unbatched(self, node_id: str, timeout_ms: int, **fields: Any) -> peer_pb2.TopicsResponse:
        request = _unbatched(self._headers, node_id, "topics", peer_pb2.TopicsRequest(**fields), timeout_ms)
        [response] = await self._call(node_id, "topics", request)
        return cast("peer_pb2.TopicsResponse", response.topics)
