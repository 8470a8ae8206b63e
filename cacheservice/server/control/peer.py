"""Implements PeerService, which receives gossip, lifelines and all other requests of other nodes."""

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from cacheservice.clock import Clock
from cacheservice.node.cluster.transport import OfferKind
from cacheservice.node.deferred import MaybeDeferred
from cacheservice.node.invalidation.older_nodes import is_older
from cacheservice.node.node import Node
from cacheservice.node.shard.stats.traffic import CALLER
from cacheservice.node.tasks import resolve
from cacheservice.peer.v1 import peer_pb2
from cacheservice.rpc.server import (
    Context,
    MaybePending,
    MemoryBudget,
    OnSlow,
    Pipeline,
    PipelineContext,
    remaining_ms,
)
from cacheservice.server.auth.access import Access
from cacheservice.server.codecs import columns, decode, replication
from cacheservice.server.codecs import peer as peer_codec
from cacheservice.server.config import Settings
from cacheservice.server.control.peer_exchange import Call, IncomingStream, PeerExchange
from cacheservice.server.gateway import Gateway
from cacheservice.server.listing.export import ClusterExport
from cacheservice.server.listing.scan import ClusterScan
from cacheservice.server.peers.gossip import Gossip
from cacheservice.server.streams.notifier import Notifier

_Response = peer_pb2.PeerServiceExchangeResponse


class PeerServicer:
    def __init__(
        self,
        node: Node,
        gossip: Gossip,
        clock: Clock,
        settings: Settings,
        bounds: decode.Bounds,
        gateway: Gateway,
        cluster_scan: ClusterScan,
        exports: ClusterExport,
        topics: Callable[[peer_pb2.TopicsRequest, str, int], MaybeDeferred[peer_pb2.TopicsResponse]],
        scripts: Callable[[peer_pb2.ScriptsRequest], peer_pb2.ScriptsResponse],
        regions: Callable[
            [decode.Bounds, peer_pb2.PeerServiceExchangeRequest], Coroutine[Any, Any, _Response]
        ],
        access: Access,
        budget: MemoryBudget,
        observe: Callable[[Any], Callable[[Any, Any], MaybePending]],
        on_slow: OnSlow,
    ) -> None:
        """`budget` is the memory for messages of peers. `observe` adds telemetry to `PeerExchange.begin`."""
        self._budget = budget
        self._default_timeout_ms = gateway.default_timeout_ms
        self._on_slow = on_slow
        self._access = access
        self._cluster_scan = cluster_scan
        self._exports = exports
        self._handle_scripts = scripts
        self._node = node
        self._gossip = gossip
        self._exchange = exchange = PeerExchange(node, gossip, clock, settings, bounds, gateway, topics)
        exchange.calls = {
            "forward": Call(exchange.forward, expires=True),
            "owned": Call(exchange.owned, expires=True),
            "topics": Call(exchange.topics, expires=True),
            "scan": Call(exchange.in_task(self._scan), expires=True),
            "export": Call(exchange.in_task(self._export), expires=True),
            "replicate": Call(exchange.replicate),
            "held": Call(exchange.in_task(self._held)),
            "hand_over": Call(self._begin_hand_over),
            "stage": Call(exchange.stage),
            "enqueue": Call(exchange.enqueue, expires=True),
            "wake": Call(exchange.wake),
            "permits": Call(exchange.permits),
            "notices": Call(exchange.notices),
            "hints": Call(exchange.hints),
            "reading": Call(exchange.reading),
            "invalidate": Call(exchange.in_task(self._invalidate, waits_apart=node.near_caches.is_on)),
            "missed": Call(exchange.in_task(self._missed)),
            "offer": Call(exchange.in_task(self._offer)),
            "agree": Call(exchange.agree),
            "regions": Call(exchange.in_task(partial(regions, exchange.replica_bounds))),
            "scripts": Call(exchange.in_task(self._scripts)),
        }
        self._begin = observe(exchange.begin)
        self._lifelines = Notifier()
        node.agreement.on_vote = self._lifelines.changed

    def close(self) -> None:
        """Ends the lifelines, which tells the other nodes that this one has stopped."""
        self._lifelines.close()

    def Exchange(self, context: PipelineContext) -> Pipeline:
        check_sender = partial(self._access.check_sender, context) if self._access.has_rules else None
        return self._exchange.open(check_sender, self._begin, self._on_slow, self._budget)

    def Gossip(self, request: peer_pb2.GossipRequest, context: Context) -> peer_pb2.GossipResponse:
        self._access.check_sender(context, request.sender.node_id)
        return self._gossip.receive(request)

    async def Lifeline(self, request: peer_pb2.LifelineRequest, context: Context) -> None:
        observer, agreement = request.header.from_node, self._node.agreement
        self._exchange.check(request.header, partial(self._access.check_sender, context))

        async def send(has_gone_on: bool) -> None:
            response = peer_pb2.LifelineResponse(disk=agreement.disk, has_gone_on=has_gone_on)
            await context.write(response)

        current = partial(agreement.has_gone_on_without, observer, request.process)
        await self._lifelines.stream(current, send)
        await send(current())

    async def _held(self, request: peer_pb2.PeerServiceExchangeRequest) -> _Response:
        asked = request.held
        decode.batch_size("keys", asked.keys)
        versions = await self._node.receiver.versions(
            columns.listed(asked.keys),
            request.header.from_node,
            request.term,
            are_used=asked.are_used,
            timeout_ms=request.timeout_ms or self._default_timeout_ms,
        )
        return _Response(held=peer_pb2.HeldResponse(versions=versions))

    def _begin_hand_over(
        self,
        request: peer_pb2.PeerServiceExchangeRequest,
        header: peer_pb2.PeerHeader,
        stream: IncomingStream,
    ) -> MaybePending:
        handler = partial(self._hand_over, stream, self._node.now_ms())
        return self._exchange.in_task(handler)(request, header, stream)

    async def _hand_over(
        self, stream: IncomingStream, arrived_at: int, request: peer_pb2.PeerServiceExchangeRequest
    ) -> _Response:
        # A batch may need the compression dictionary of an earlier one, so batches must be decoded in order.
        # They are, because each is decoded in its first step, and a job's steps run in the order queued.
        await self._node.scheduler.pause("handoff")
        sent = request.hand_over
        accept = partial(
            self._node.receiver.accept_handoff,
            sender=request.header.from_node,
            term=request.term,
            if_room=sent.if_room,
            sender_entries=sent.sender_entries,
            timeout_ms=request.timeout_ms or self._default_timeout_ms,
        )
        is_compressed, bounds = request.HasField("compressed"), self._exchange.replica_bounds
        if not is_compressed and (block := replication.entries_in(sent.copies, arrived_at, bounds)):
            versions = await accept(block)
        else:
            changes = self._exchange.changes(request, sent.copies, stream, arrived_at)
            held = await accept([change for change in changes if change is not None])
            versions = await resolve(self._exchange.reject_invalid(sent.copies, changes, held))
        return _Response(hand_over=peer_pb2.HandOverResponse(versions=versions))

    async def _offer(self, request: peer_pb2.PeerServiceExchangeRequest) -> _Response:
        offer = request.offer
        # The entries' ages decide between conflicting writes, so count them from the time of sending.
        left_ms = remaining_ms(request.timeout_ms, request.deadline_ms) or 0
        sent_at = self._node.now_ms() - max(0, request.timeout_ms - left_ms)
        await self._node.scheduler.pause("merge")
        changes = replication.from_proto(offer.copies, sent_at, self._exchange.replica_bounds)
        kind = OfferKind.FOREIGN if offer.adds else OfferKind.COPIES if offer.are_copies else OfferKind.WRITES
        kind = OfferKind.LINKED if offer.are_linked else kind
        kind = OfferKind.LAST_COPIES if offer.are_last_copies else kind
        offers, sender = list(filter(None, changes)), request.header.from_node
        await self._node.accept_offers(offers, sender, kind=kind, timeout_ms=left_ms)
        return _Response()

    async def _invalidate(self, request: peer_pb2.PeerServiceExchangeRequest) -> _Response:
        broadcast = None
        if request.invalidate.HasField("origin"):
            broadcast = peer_codec.broadcast_from_proto(request.header.from_node, request.invalidate.origin)
        if request.invalidate.range_tombstones or broadcast is None:
            decode.batch_size("range_tombstones", request.invalidate.range_tombstones)
        tombstones = list(map(peer_codec.range_tombstone_from_proto, request.invalidate.range_tombstones))
        CALLER.set(request.invalidate.caller)
        applied = await self._node.invalidations.apply(
            tombstones, request.timeout_ms or self._default_timeout_ms, broadcast
        )
        fields = applied._asdict()
        return _Response(invalidate=peer_pb2.InvalidateResponse(removed_by=fields.pop("removed"), **fields))

    async def _missed(self, request: peer_pb2.PeerServiceExchangeRequest) -> _Response:
        asked, timeout_ms = request.missed, request.timeout_ms or self._default_timeout_ms
        page = await self._node.invalidations.catch_up.missed(
            request.header.from_node,
            asked.complete_in,
            asked.after,
            request.term,
            timeout_ms,
            is_older=is_older(request.header.protocol),
        )
        fields = page._asdict()
        tombstones = map(peer_codec.range_tombstone_to_proto, fields.pop("tombstones"))
        return _Response(missed=peer_pb2.MissedResponse(range_tombstones=tombstones, **fields))

    async def _scripts(self, request: peer_pb2.PeerServiceExchangeRequest) -> _Response:
        return _Response(scripts=self._handle_scripts(request.scripts))

    async def _scan(self, request: peer_pb2.PeerServiceExchangeRequest) -> _Response:
        CALLER.set(request.header.caller)
        scan, scans = request.scan, self._cluster_scan
        if scan.term:
            return _Response(
                scan=await scans.local_page_at(
                    scan.scan, scan.term, scan.position, request.timeout_ms, prunes=scan.prunes
                )
            )
        return _Response(scan=await scans.local_page(scan.scan))

    async def _export(self, request: peer_pb2.PeerServiceExchangeRequest) -> _Response:
        CALLER.set(request.header.caller)
        return _Response(export=(await self._exports.local_page(request.export.request)).message())
