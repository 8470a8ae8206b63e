"""All that a server needs of regions: their background work, and the handlers of their requests."""

from collections.abc import Callable

from cacheservice.errors import FailedPrecondition, InvalidArgument, format_key
from cacheservice.node.node import Node
from cacheservice.node.regions.messages import TIMEOUT_MS, MemberTransport
from cacheservice.node.regions.regions import Regions, handle_member
from cacheservice.peer.v1 import peer_pb2
from cacheservice.peer.v1 import regions_pb2 as pb
from cacheservice.rpc.server import Context, time_left_ms
from cacheservice.server.auth.access import Access
from cacheservice.server.codecs import regions as codec
from cacheservice.server.codecs.decode import Bounds
from cacheservice.server.config import Settings
from cacheservice.server.regions.links import RegionLinks, flush
from cacheservice.server.regions.settings import regions_config
from cacheservice.server.requests.admission import Admission


class RegionServicer:
    """Implements RegionService. If the settings list other regions, it attaches `Regions` to the node."""

    def __init__(
        self,
        node: Node,
        transport: MemberTransport,
        links: RegionLinks,
        settings: Settings,
        bounds: Bounds,
        access: Access,
        admission: Admission,
    ) -> None:
        self._node = node
        self._settings = settings
        self._bounds = bounds
        self._access = access
        self._admission = admission
        self._payloads = links.payloads
        self._regions = (
            Regions(regions_config(settings), node, transport, links) if settings.regions else None
        )
        self.loops = {} if self._regions is None else {"regions": self._regions.run}
        """The work that must run in the background, by name."""

    async def flush(self, deadline: Callable[[], float]) -> None:
        """Call it before the node stops; see `links.flush`."""
        if self._regions is not None:
            await flush(self._regions, deadline)

    async def handle_peer_request(
        self, bounds: Bounds, request: peer_pb2.PeerServiceExchangeRequest
    ) -> peer_pb2.PeerServiceExchangeResponse:
        node, sent = self._node, request.regions.request
        asked = codec.request_from_proto(sent, node.now_ms(), bounds)
        response = await handle_member(
            node, request.header.from_node, asked, request.term, request.timeout_ms
        )
        return peer_pb2.PeerServiceExchangeResponse(regions=codec.response_to_proto(response, node.now_ms()))

    async def Synchronize(  # noqa: N802
        self, request: pb.SynchronizeRequest, context: Context
    ) -> pb.SynchronizeResponse:
        node, own, sender = self._node, self._settings.region, request.from_region
        self._access.check_region(context, sender)
        if request.to_region != own:
            raise FailedPrecondition(f"this node has region = {own!r}, not {format_key(request.to_region)}")
        if self._regions is None or sender not in self._settings.regions:
            raise FailedPrecondition(f"this node's setting regions does not list {format_key(sender)}")
        self._admission.check_open()
        left_ms = time_left_ms(context)
        with self._payloads.unpacked(request.payload, peer_pb2.RegionRequest) as message:
            decoded = codec.request_from_proto(message, node.now_ms(), self._bounds)
            if decoded.region != sender:
                raise InvalidArgument.of("payload.region", repr(sender), format_key(decoded.region))
            response = await self._regions.handle(
                decoded, TIMEOUT_MS if left_ms is None else min(left_ms, TIMEOUT_MS)
            )
        payload = self._payloads.pack(codec.response_to_proto(response, node.now_ms()))
        return pb.SynchronizeResponse(payload=payload)
