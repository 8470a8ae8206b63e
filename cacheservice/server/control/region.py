"""Implements RegionService, which checks the requests of other regions and passes them to node/regions."""

from __future__ import annotations

from cacheservice.errors import FailedPrecondition, InvalidArgument, format_key
from cacheservice.node.node import Node
from cacheservice.node.region_messages import TIMEOUT_MS
from cacheservice.rpc.server import Context, time_left_ms
from cacheservice.server.admission import Admission
from cacheservice.server.auth.access import Access
from cacheservice.server.codecs import regions as codec
from cacheservice.server.codecs.decode import Bounds
from cacheservice.server.config import Settings
from cacheservice.server.regions.payloads import Payloads
from cacheservice.v1 import peer_pb2
from cacheservice.v1 import regions_pb2 as pb


class RegionServicer:
    def __init__(
        self,
        node: Node,
        settings: Settings,
        bounds: Bounds,
        access: Access,
        admission: Admission,
        payloads: Payloads,
    ) -> None:
        self._node = node
        self._settings = settings
        self._bounds = bounds
        self._access = access
        self._admission = admission
        self._payloads = payloads

    async def Synchronize(self, request: pb.SynchronizeRequest, context: Context) -> pb.SynchronizeResponse:
        node, own, sender = self._node, self._settings.region, request.from_region
        self._access.check_region(context, sender)
        if request.to_region != own:
            raise FailedPrecondition(f"this node has region = {own!r}, not {format_key(request.to_region)}")
        if node.regions is None or sender not in self._settings.regions:
            raise FailedPrecondition(f"this node's setting regions does not list {format_key(sender)}")
        self._admission.check_open()
        left_ms = time_left_ms(context)
        with self._payloads.unpacked(request.payload, peer_pb2.RegionRequest) as message:
            decoded = codec.request_from_proto(message, node.now_ms(), self._bounds)
            if decoded.region != sender:
                raise InvalidArgument.of("payload.region", repr(sender), format_key(decoded.region))
            response = await node.regions.handle(
                decoded, TIMEOUT_MS if left_ms is None else min(left_ms, TIMEOUT_MS)
            )
        payload = self._payloads.pack(codec.response_to_proto(response, node.now_ms()))
        return pb.SynchronizeResponse(payload=payload, ring_epoch=node.ring_epoch())
