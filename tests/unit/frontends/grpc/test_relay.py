"""AdminService/Relay: a node asks another one for its caller."""

from __future__ import annotations

from contextlib import AsyncExitStack

import grpc
import pytest

from cacheservice.cli.connecting import AllNodes
from cacheservice.client import Client
from cacheservice.v1 import admin_pb2 as pb
from cacheservice.v1.admin_pb2_grpc import AdminServiceStub
from tests.unit.rpc.handlers import builtin_of, only_builtin
from tests.unit.server.serving import address_of, channel_to, two_settled

pytestmark = pytest.mark.usefixtures("transport")


async def test_the_named_member_answers_or_refuses(stack: AsyncExitStack) -> None:
    first, _ = await two_settled(stack)
    admin = AdminServiceStub(await channel_to(stack, first))
    for node_id in ("n1", "n2"):
        answer = await admin.Relay(pb.RelayRequest(node_id=node_id, stats=pb.StatsRequest()))
        assert (answer.stats.node_id, answer.ring_epoch) == (node_id, first._node.ring_epoch())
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


@only_builtin
async def test_commands_pass_over_targets_that_are_down_or_cannot_relay(stack: AsyncExitStack) -> None:
    """A node of an earlier version cannot. If none can, the reason given is that of the member's address."""
    first, second = await two_settled(stack)
    del builtin_of(first)._methods.handlers["/cacheservice.v1.AdminService/Relay"]
    for others, answering in (([], ["n1"]), (["127.0.0.1:2", address_of(second)], ["n1", "n2"])):
        async with Client([address_of(first), *others], timeout=60) as client:
            topology = await client.nodes.topology()
            next(member for member in topology.members if member.node_id == "n2").address = "127.0.0.1:1"
            nodes = AllNodes(client, topology)
            found, silent = await nodes.ask(topology, lambda node: node.Stats(pb.StatsRequest(), timeout=60))
        assert sorted(answer.node_id for answer in found.values()) == answering
        assert others or "127.0.0.1:1" in silent["n2"]
