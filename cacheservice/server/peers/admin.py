"""Relays AdminService calls to other members, for clients that can reach only this node."""

from typing import Any, Final

from cacheservice.errors import InvalidArgument, Unavailable, format_key
from cacheservice.membership import Member
from cacheservice.rpc.channel import CallFailed, stub
from cacheservice.server.peers.channels import PeerChannels
from cacheservice.server.peers.gossip import Gossip
from cacheservice.v1 import admin_pb2 as pb
from cacheservice.wire.status import from_call

_METHODS: Final = {
    "stats": "Stats",
    "hot_keys": "HotKeys",
    "big_keys": "BigKeys",
    "snapshot": "Snapshot",
    "status": "Status",
}
"""The rpc for each field of a RelayRequest."""


def admin_of(channels: PeerChannels, member: Member) -> Any:
    """Returns the stub of the member's AdminService. Its calls have the rights of a node."""
    return stub(channels.at(member.address), pb.DESCRIPTOR, "AdminService")


async def relay(
    gossip: Gossip, channels: PeerChannels, request: pb.RelayRequest, seconds: float
) -> pb.RelayResponse:
    """Forwards an admin request to the member that it names; returns the response or raises the error."""
    field = request.WhichOneof("request")
    if field is None:
        raise InvalidArgument.of("request", f"one of {', '.join(_METHODS)}", "none")
    member = gossip.reachable_member(request.node_id)
    if member is None:
        raise Unavailable(f"node_id {format_key(request.node_id)} is not a reachable member of the cluster")
    rpc = getattr(admin_of(channels, member), _METHODS[field])
    try:
        return pb.RelayResponse(**{field: await rpc(getattr(request, field), timeout=seconds)})
    except CallFailed as failure:
        raise from_call(*failure.status) from None
