"""Every call between nodes carries the header, and reaches its handler only if the header fits.

test_node_identity.py checks the sender against its certificate, and test_access_table.py who may call at all.
"""

from contextlib import AsyncExitStack
from typing import Any

import grpc
import pytest

from cacheservice.clock import SystemClock
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import ClusterIdMismatch, NodeIdMismatch, ProtocolMismatch
from cacheservice.membership import OLDEST_PROTOCOL, PROTOCOL
from cacheservice.node.cluster.messages import Message, Step
from cacheservice.node.cluster.transport import OfferKind, PeerUnreachable
from cacheservice.node.loading.messages import Demand, Report
from cacheservice.node.operations import Get
from cacheservice.node.regions.messages import Action, Request
from cacheservice.peer.v1 import peer_pb2
from cacheservice.peer.v1.peer_pb2_grpc import PeerServiceStub
from cacheservice.server.app import NodeServer
from cacheservice.server.codecs.decode import Bounds
from cacheservice.server.peers.channels import PeerChannels
from cacheservice.server.peers.dispatcher import STREAMS
from cacheservice.server.peers.requests import PeerHeaders
from cacheservice.server.peers.transport import GrpcTransport
from cacheservice.v1 import cache_pb2
from cacheservice.wire.flat import PEER_GET, FlatPeerRequest
from cacheservice.wire.status import from_status
from tests.grpcio import from_rpc_error
from tests.unit.server.serving import address_of, channel_to, started

Envelope = peer_pb2.PeerServiceExchangeRequest
WRONG_FIELDS: list[tuple[dict[str, Any], type[Exception]]] = [
    ({"cluster_id": "other"}, ClusterIdMismatch),
    ({"to_node": "n3"}, NodeIdMismatch),
    ({"protocol": OLDEST_PROTOCOL - 1}, ProtocolMismatch),
    ({"protocol": PROTOCOL + 1, "oldest_protocol": PROTOCOL + 1}, ProtocolMismatch),
]


@pytest.fixture
async def server(stack: AsyncExitStack) -> NodeServer:
    return await started(stack, cluster_id="c")


@pytest.fixture
async def peer(stack: AsyncExitStack, server: NodeServer) -> Any:
    return PeerServiceStub(await channel_to(stack, server))


@pytest.fixture
def handled(server: NodeServer) -> list[Envelope]:
    """The requests that have reached a handler. Each is then refused, as if it were for another node."""
    requests: list[Envelope] = []

    def handler(request: Envelope, *_: object) -> bytes:
        requests.append(request)
        raise NodeIdMismatch("handled")

    for call in server._peer._exchange.calls.values():
        call.handler = handler
    return requests


def header_with(**fields: Any) -> peer_pb2.PeerHeader:
    header = PeerHeaders("c", "n2").to("n1")
    header.MergeFrom(peer_pb2.PeerHeader(**fields))
    return header


async def error_of(peer: Any, call: str, header: peer_pb2.PeerHeader | None) -> Exception:
    request = Envelope(header=header)
    getattr(request, call).SetInParent()
    [response] = [each async for each in peer.Exchange(iter([request]))]
    return from_status(response.error)


async def test_both_sides_know_every_call(server: NodeServer) -> None:
    fields = {field.name for field in Envelope.DESCRIPTOR.oneofs_by_name["request"].fields}
    assert server._peer._exchange.calls.keys() == STREAMS.keys() == fields


async def test_no_call_is_handled_with_a_wrong_header(peer: Any, handled: list[Envelope]) -> None:
    for fields, error in WRONG_FIELDS:
        for call in STREAMS:
            assert type(await error_of(peer, call, header_with(**fields))) is error, call
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await peer.Lifeline(peer_pb2.LifelineRequest(header=header_with(**fields))).read()
        assert type(from_rpc_error(caught.value)) is error
    assert handled == []


async def test_a_node_from_before_the_header_is_told_why(peer: Any, handled: list[Envelope]) -> None:
    for call in STREAMS:
        error = await error_of(peer, call, None)
        assert isinstance(error, ProtocolMismatch)
        assert f"protocol 0 and this node's protocol {PROTOCOL}" in error.message
    assert handled == []


async def test_the_header_of_each_flat_request_is_checked(
    server: NodeServer, peer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    differing: list[str] = []
    monkeypatch.setattr(server._gossip, "peer_differs", differing.append)
    call, epoch = peer.Exchange(), server._node.ring_epoch()

    async def ask(**fields: Any) -> Any:
        request = FlatPeerRequest(PEER_GET, "k")
        request.header = header_with(**{"ring_epoch": epoch, **fields}).SerializeToString()
        await call.write(Envelope.FromString(request.serialize()))
        return await call.read()

    for fields, error in WRONG_FIELDS:
        assert (await ask()).flat.value[0] == cache_pb2.GET_OUTCOME_MISS
        for _ in range(2):
            assert type(from_status((await ask(**fields)).error)) is error
    for _ in range(2):
        await ask(ring_epoch=epoch ^ 1)
    assert differing == ["n2", "n2"]
    call.cancel()


async def test_a_later_protocol_that_works_with_this_one_is_handled(
    peer: Any, handled: list[Envelope]
) -> None:
    for call in STREAMS:
        await error_of(peer, call, header_with(protocol=PROTOCOL + 1, oldest_protocol=PROTOCOL))
    assert len(handled) == len(STREAMS)


@pytest.mark.usefixtures("handled")
async def test_every_call_of_a_node_with_another_ring_is_reported_to_gossip(
    server: NodeServer, peer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    differing: list[str] = []
    monkeypatch.setattr(server._gossip, "peer_differs", differing.append)
    epoch = server._node.ring_epoch()
    for call in STREAMS:
        await error_of(peer, call, header_with(ring_epoch=epoch))
        await error_of(peer, call, header_with(ring_epoch=epoch ^ 1, from_node=call))
    assert differing == list(STREAMS)


async def test_the_transport_sends_every_call_with_the_present_header(
    stack: AsyncExitStack, server: NodeServer, handled: list[Envelope]
) -> None:
    channels = PeerChannels(1 << 20)
    stack.push_async_callback(channels.close)
    transport = GrpcTransport("c", "n2", channels, SystemClock(), Bounds(1 << 20, 2))
    transport.set_addresses({"n1": address_of(server)})
    patient: Any = {"timeout_ms": 60_000}
    sends: dict[str, Any] = {
        "forward": lambda: transport.forward("n1", [Get("k")], hops_left=0, **patient),
        "owned": lambda: transport.read("n1", ["k"], values_only=False, **patient),
        "scan": lambda: transport.scan("n1", cache_pb2.ScanRequest(), **patient),
        "export": lambda: transport.export("n1", driver_pb2.ExportRequest(), **patient),
        "replicate": lambda: transport.replicate("n1", [], term=1, **patient),
        "reading": lambda: transport.next_version("n1", **patient),
        "invalidate": lambda: transport.invalidate("n1", [], **patient),
        "missed": lambda: transport.missed("n1", 0, 0, term=1, **patient),
        "held": lambda: transport.held("n1", [], term=1, are_used=False, **patient),
        "hand_over": lambda: transport.hand_over(
            "n1", [], if_room=False, term=1, sender_entries=0, **patient
        ),
        "stage": lambda: transport.stage("n1", "key", b"", size=0, if_room=False, **patient),
        "enqueue": lambda: transport.enqueue("n1", 1, [], [], is_new=True, **patient),
        "wake": lambda: transport.wake("n1", 1, [], **patient),
        "permits": lambda: transport.borrow("n1", "", Report(1, 0, 0, 0, Demand(0, 1)), term=1, **patient),
        "notices": lambda: transport.notify_waiters("n1", [], **patient),
        "scripts": lambda: transport.scripts("n1", peer_pb2.ScriptsRequest(), **patient),
        "hints": lambda: transport.pass_hints("n1", [], term=1, **patient),
        "offer": lambda: transport.offer("n1", [], kind=OfferKind.WRITES, **patient),
        "agree": lambda: transport.agree("n1", Message(0, Step.PING), **patient),
        "regions": lambda: transport.regions("n1", Request(Action.PULL, "eu"), term=1, **patient),
        "topics": lambda: transport.topics.publish("n1", "t", b"", **patient),
    }
    for epoch, call in enumerate(STREAMS, 1):
        transport.route_by(epoch)
        with pytest.raises(PeerUnreachable, match="handled"):
            await sends[call]()
        assert (handled[-1].WhichOneof("request"), handled[-1].header) == (
            call,
            header_with(ring_epoch=epoch),
        )
