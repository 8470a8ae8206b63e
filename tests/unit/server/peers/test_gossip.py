"""The driver of membership, between a real node and a peer that only listens."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from cacheservice.errors import ProtocolMismatch
from cacheservice.membership import OLDEST_PROTOCOL, PROTOCOL, Member
from cacheservice.peer.v1 import peer_pb2
from cacheservice.peer.v1.peer_pb2_grpc import (
    PeerServiceServicer,
    PeerServiceStub,
    add_PeerServiceServicer_to_server,
)
from cacheservice.server.codecs import gossip as gossip_codec
from cacheservice.server.peers.requests import PeerHeaders
from cacheservice.v1.cluster_pb2 import DescribeRequest
from cacheservice.v1.cluster_pb2_grpc import ClusterServiceStub
from tests.grpcio import from_rpc_error
from tests.unit.server.conftest import StartNode


class Listener(PeerServiceServicer):
    """A peer n2 that keeps what it is told, and says nothing."""

    def __init__(self) -> None:
        self.heard: asyncio.Queue[peer_pb2.GossipMessage] = asyncio.Queue()
        self.member = Member("n2", "")

    async def Gossip(self, request: peer_pb2.GossipRequest, context: Any) -> peer_pb2.GossipResponse:  # noqa: N802
        for message in request.messages:
            self.heard.put_nowait(message)
        sender = gossip_codec.member_to_proto(self.member)
        return peer_pb2.GossipResponse(cluster_id="cacheservice", sender=sender)

    async def hears(self, kind: str) -> peer_pb2.GossipMessage:
        """The next message of that kind."""
        async with asyncio.timeout(60):
            while True:
                message = await self.heard.get()
                if message.WhichOneof("message") == kind:
                    return message


@pytest.fixture
async def listener() -> AsyncIterator[Listener]:
    server = grpc.aio.server()
    listener = Listener()  # type: ignore[abstract]
    add_PeerServiceServicer_to_server(listener, server)
    port = server.add_insecure_port("127.0.0.1:0")
    listener.member = Member("n2", f"127.0.0.1:{port}", protocol=PROTOCOL)
    await server.start()
    yield listener
    await server.stop(None)


async def introduce(channel: grpc.aio.Channel, listener: Listener) -> None:
    """Makes the listener known to the node."""
    peer: Any = PeerServiceStub(channel)
    request = peer_pb2.GossipRequest(
        cluster_id="cacheservice",
        sender=gossip_codec.member_to_proto(listener.member),
        to_node="n1",
        messages=[peer_pb2.GossipMessage(ping=peer_pb2.Ping(sequence=7))],
    )
    response = await peer.Gossip(request)
    assert [message.ack.sequence for message in response.messages] == [7]


@pytest.mark.slow
async def test_a_member_that_gossips_is_taken_in_and_probed(
    start_node: StartNode, listener: Listener
) -> None:
    channel = await start_node()
    await introduce(channel, listener)
    ping = await listener.hears("ping")
    assert ping.digest
    cluster: Any = ClusterServiceStub(channel)
    members = (await cluster.Describe(DescribeRequest())).topology.members
    assert [member.node_id for member in members] == ["n1", "n2"]
    assert members[1].reason


@pytest.mark.slow
async def test_a_data_request_from_a_node_with_another_ring_has_views_exchanged(
    start_node: StartNode, listener: Listener
) -> None:
    channel = await start_node()
    await introduce(channel, listener)
    peer: Any = PeerServiceStub(channel)
    cluster: Any = ClusterServiceStub(channel)
    epoch = (await cluster.Describe(DescribeRequest())).topology.ring_epoch

    async def replicate(ring_epoch: int) -> None:
        request = PeerHeaders("cacheservice", "n2").envelope("n1")
        request.header.ring_epoch = ring_epoch
        request.replicate.SetInParent()
        call = peer.Exchange()
        await call.write(request)
        await call.read()
        await call.done_writing()

    async def keep_asking() -> None:
        while True:
            await replicate(epoch ^ 1)
            await asyncio.sleep(0.05)

    asking = asyncio.create_task(keep_asking())
    sync = await listener.hears("sync")
    asking.cancel()
    assert [member.node_id for member in sync.sync.members] == ["n1", "n2"]


@pytest.mark.parametrize("protocol", [0, OLDEST_PROTOCOL - 1])
async def test_a_node_of_an_older_protocol_is_refused(start_node: StartNode, protocol: int) -> None:
    peer: Any = PeerServiceStub(await start_node())
    sender = gossip_codec.member_to_proto(Member("n3", "127.0.0.1:1", protocol=protocol))
    with pytest.raises(grpc.aio.AioRpcError, match=rf"\(protocol {protocol}\).* too far apart") as caught:
        await peer.Gossip(peer_pb2.GossipRequest(cluster_id="cacheservice", sender=sender))
    assert isinstance(from_rpc_error(caught.value), ProtocolMismatch)


@pytest.mark.slow
async def test_a_suspect_is_told_of_it(start_node: StartNode, listener: Listener) -> None:
    channel = await start_node()
    await introduce(channel, listener)
    async with asyncio.timeout(60):
        while True:
            ping = await listener.hears("ping")
            if any(rumour.member.node_id == "n2" and rumour.accusers for rumour in ping.rumours):
                break
    assert list(ping.rumours[0].accusers) == ["n1"]


async def test_nodes_whose_versions_are_too_far_apart_refuse_each_other(
    start_node: StartNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer: Any = PeerServiceStub(await start_node())
    later = peer_pb2.GossipRequest(
        cluster_id="cacheservice",
        sender=gossip_codec.member_to_proto(
            Member("n3", "127.0.0.1:1", version="9.0", virtual_nodes=256, protocol=PROTOCOL)
        ),
        oldest_protocol=PROTOCOL,
    )
    await peer.Gossip(later)
    later.oldest_protocol = PROTOCOL + 1
    with pytest.raises(grpc.aio.AioRpcError, match=rf"version 9\.0 \(protocol {PROTOCOL}\)") as caught:
        await peer.Gossip(later)
    assert isinstance(from_rpc_error(caught.value), ProtocolMismatch)
    monkeypatch.setattr("cacheservice.membership.member.OLDEST_PROTOCOL", PROTOCOL + 1)
    later.oldest_protocol = 0
    with pytest.raises(grpc.aio.AioRpcError, match="too far apart"):
        await peer.Gossip(later)
