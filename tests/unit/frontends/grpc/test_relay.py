"""AdminService/Relay: a node asks another one for its caller."""

from contextlib import AsyncExitStack

import grpc
import pytest

from cacheservice.cli.connecting import AllNodes
from cacheservice.client import Client
from cacheservice.v1 import admin_pb2 as pb
from cacheservice.v1.admin_pb2_grpc import AdminServiceStub
from tests.unit.server.serving import address_of, channel_to, two_settled

pytestmark = pytest.mark.usefixtures("transport")


async def test_the_named_member_answers_or_refuses(stack: AsyncExitStack) -> None:
    first, _ = await two_settled(stack)
    admin = AdminServiceStub(await channel_to(stack, first))
    for node_id in ("n1", "n2"):
        answer = await admin.Relay(pb.RelayRequest(node_id=node_id, stats=pb.StatsRequest()))
        assert answer.stats.node_id == node_id
    for request, code, words in (
        (pb.RelayRequest(node_id="n2"), "INVALID_ARGUMENT", "request"),
        (pb.RelayRequest(node_id="n2", big_keys=pb.BigKeysRequest(limit=1_001)), "INVALID_ARGUMENT", "limit"),
        (pb.RelayRequest(node_id="n2", snapshot=pb.SnapshotRequest()), "FAILED_PRECONDITION", "data_dir"),
        (
            pb.RelayRequest(node_id="n3", stats=pb.StatsRequest()),
            "UNAVAILABLE",
            "'n3' is not a reachable member",
        ),
    ):
        with pytest.raises(grpc.aio.AioRpcError, match=words) as refusal:
            await admin.Relay(request)
        assert refusal.value.code().name == code


async def test_commands_pass_over_targets_that_are_down(stack: AsyncExitStack) -> None:
    """If no target can relay, the reason given is that of the member's address."""
    first, _ = await two_settled(stack)
    for others in ([], [address_of(first)]):
        async with (
            Client(["127.0.0.1:2", "127.0.0.1:3", *others], timeout=60) as client,
            Client(address_of(first)) as other,
        ):
            topology = await other.nodes.topology(60)
            next(member for member in topology.members if member.node_id == "n2").address = "127.0.0.1:1"
            nodes = AllNodes(client, topology)
            found, silent = await nodes.ask(topology, lambda node: node.Stats(pb.StatsRequest(), timeout=60))
        assert sorted(answer.node_id for answer in found.values()) == (["n1", "n2"] if others else ["n1"])
        assert others or "127.0.0.1:1" in silent["n2"]
