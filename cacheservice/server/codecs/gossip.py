"""Encodes and decodes members and gossip messages."""

from collections.abc import Iterable
from functools import lru_cache
from typing import assert_never

from cacheservice.errors import InvalidArgument
from cacheservice.limits import MAX_COLOCATED
from cacheservice.membership import Member, Phase, State
from cacheservice.membership import messages as gossip
from cacheservice.peer.v1 import peer_pb2
from cacheservice.util.address import split_address
from cacheservice.v1 import cluster_pb2

_MAX_NAME = 300
_MAX_COUNTER = 2**62
_MAX_ACCUSERS = 16
_MAX_CACHED_BYTES = 1_024
_MAX_VIRTUAL_NODES = 4096
_MAX_REPLICATION_FACTOR = 5
"""Upper bound of the setting replication_factor. _MAX_VIRTUAL_NODES is that of the setting vnodes."""

_STATES = {
    cluster_pb2.MEMBER_STATE_ALIVE: State.ALIVE,
    cluster_pb2.MEMBER_STATE_JOINING: State.ALIVE,
    cluster_pb2.MEMBER_STATE_WARMING: State.ALIVE,
    cluster_pb2.MEMBER_STATE_LEAVING: State.ALIVE,
    cluster_pb2.MEMBER_STATE_SUSPECT: State.SUSPECT,
    cluster_pb2.MEMBER_STATE_LEFT: State.LEFT,
    cluster_pb2.MEMBER_STATE_DEAD: State.DEAD,
}
_PHASES = {
    cluster_pb2.MEMBER_PHASE_JOINING: Phase.JOINING,
    cluster_pb2.MEMBER_PHASE_WARMING: Phase.WARMING,
    cluster_pb2.MEMBER_PHASE_SERVING: Phase.SERVING,
    cluster_pb2.MEMBER_PHASE_LEAVING: Phase.LEAVING,
}


# Senders, views and rumours mostly repeat records that this node has converted before.
@lru_cache(maxsize=1_024)
def member_to_proto(member: Member) -> peer_pb2.Member:
    """Encodes a member. The result is shared, and must not be changed."""
    return peer_pb2.Member(
        node_id=member.node_id,
        address=member.address,
        state=cluster_pb2.MemberState.Value(f"MEMBER_STATE_{member.label.upper()}"),
        zone=member.zone,
        failure_domain=member.failure_domain,
        weight=member.weight,
        version=member.version,
        epoch=member.epoch,
        incarnation=member.incarnation,
        absences=member.absences,
        phase=member.phase.value,  # type: ignore[arg-type]
        virtual_nodes=member.virtual_nodes,
        replication_factor=member.replication_factor,
        protocol=member.protocol,
        snapshot=member.snapshot,
        candidate_since=member.candidate_since,
        colocated=member.colocated,
        front_end_address=member.front_end_address,
    )


@lru_cache(maxsize=1_024)
def described_member(member: Member, reason: str = "") -> cluster_pb2.Member:
    """Encodes a member for a topology, without the fields that only gossip needs."""
    described = cluster_pb2.Member.FromString(member_to_proto(member).SerializeToString())
    described.DiscardUnknownFields()
    described.reason = reason
    return described


def member_from_proto(member: peer_pb2.Member) -> Member:
    """Decodes a member. Raises InvalidArgument if a field is missing or exceeds its limit."""
    if (decoded := _decoded(member)) is None:
        raise InvalidArgument.of(
            "member", "a node id, an address, a state, a phase and counters", repr(str(member))
        )
    return decoded


def _member(member: peer_pb2.Member) -> Member:
    return Member(
        member.node_id,
        member.address,
        _STATES[member.state],
        _PHASES[member.phase],
        member.zone,
        max(1, min(member.weight, 100)),
        member.version,
        member.epoch,
        member.incarnation,
        member.absences,
        member.failure_domain,
        min(member.virtual_nodes, _MAX_VIRTUAL_NODES),
        min(member.replication_factor, _MAX_REPLICATION_FACTOR),
        member.protocol,
        min(member.snapshot, _MAX_COUNTER),
        member.candidate_since,
        tuple(member.colocated),
        member.front_end_address,
    )


@lru_cache(maxsize=1_024)
def _parsed(data: bytes) -> Member | None:
    member = peer_pb2.Member.FromString(data)
    return _member(member) if _is_valid(member) else None


def _decoded(member: peer_pb2.Member) -> Member | None:
    """Returns None for an invalid member."""
    data = member.SerializeToString()
    return _parsed(data) if len(data) <= _MAX_CACHED_BYTES else _parsed.__wrapped__(data)


def message_to_proto(message: gossip.Message) -> peer_pb2.GossipMessage:
    proto = peer_pb2.GossipMessage(rumours=map(_rumour_to_proto, message.rumours), digest=message.digest)
    match message.body:
        case gossip.Ping(sequence):
            proto.ping.sequence = sequence
        case gossip.Ack(sequence):
            proto.ack.sequence = sequence
        case gossip.Nack(sequence):
            proto.nack.sequence = sequence
        case gossip.PingRequest(sequence, node_id, address):
            proto.ping_request.sequence = sequence
            proto.ping_request.node_id = node_id
            proto.ping_request.address = address
        case gossip.Sync(members, reply_wanted):
            proto.sync.members.extend(map(member_to_proto, members))
            proto.sync.reply_wanted = reply_wanted
        case None:
            pass
        case _:
            assert_never(message.body)
    return proto


def message_from_proto(proto: peer_pb2.GossipMessage) -> gossip.Message:
    rumours = tuple(_rumours(proto.rumours))
    body: gossip.Body
    match proto.WhichOneof("message"):
        case "ping":
            body = gossip.Ping(proto.ping.sequence)
        case "ack":
            body = gossip.Ack(proto.ack.sequence)
        case "nack":
            body = gossip.Nack(proto.nack.sequence)
        case "ping_request":
            asked = proto.ping_request
            if not _is_address(asked.address) or len(asked.node_id) > _MAX_NAME:
                raise InvalidArgument.of("ping_request", "a node id and HOST:PORT", repr(str(asked)))
            body = gossip.PingRequest(asked.sequence, asked.node_id, asked.address)
        case "sync":
            members = tuple(filter(None, map(_decoded, proto.sync.members)))
            body = gossip.Sync(members, proto.sync.reply_wanted)
        case None:
            body = None
        case other:
            assert_never(other)
    return gossip.Message(body, rumours, proto.digest)


@lru_cache(maxsize=1_024)
def _rumour_to_proto(rumour: gossip.Rumour) -> peer_pb2.Rumour:
    return peer_pb2.Rumour(member=member_to_proto(rumour.member), accusers=sorted(rumour.accusers))


def _rumours(rumours: Iterable[peer_pb2.Rumour]) -> Iterable[gossip.Rumour]:
    """Decodes rumours, skipping invalid members, so that states added in later versions do no harm."""
    for rumour in rumours:
        if member := _decoded(rumour.member):
            accusers = [name for name in rumour.accusers[:_MAX_ACCUSERS] if len(name) <= _MAX_NAME]
            yield gossip.Rumour(member, frozenset(accusers))


@lru_cache(maxsize=10_000)
def _is_address(address: str) -> bool:
    try:
        split_address(address)
    except ValueError:
        return False
    return len(address) <= _MAX_NAME


def _is_valid(member: peer_pb2.Member) -> bool:
    return (
        member.state in _STATES
        and member.phase in _PHASES
        and 0 < len(member.node_id) <= _MAX_NAME
        and _is_address(member.address)
        and (not member.front_end_address or _is_address(member.front_end_address))
        and len(member.zone) <= _MAX_NAME
        and len(member.failure_domain) <= _MAX_NAME
        and len(member.version) <= _MAX_NAME
        and len(member.colocated) <= MAX_COLOCATED
        and all(0 < len(name) <= _MAX_NAME for name in member.colocated)
        and max(member.epoch, member.incarnation, member.absences) <= _MAX_COUNTER
    )
