"""Members and messages come out of the codec as they went in."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.errors import InvalidArgument
from cacheservice.membership import Member, Phase, State
from cacheservice.membership.messages import Message, Ping, Rumour, Sync
from cacheservice.peer.v1 import peer_pb2
from cacheservice.server.codecs import gossip as gossip_codec

NAMES = st.text(max_size=20)
COUNTERS = st.integers(0, 2**62)
MEMBERS = st.builds(
    Member,
    node_id=st.text(min_size=1, max_size=20),
    address=st.sampled_from(["h:1", "[::1]:7700"]),
    state=st.sampled_from(State),
    phase=st.sampled_from(Phase),
    zone=NAMES,
    weight=st.integers(1, 100),
    version=NAMES,
    epoch=COUNTERS,
    incarnation=COUNTERS,
    absences=COUNTERS,
    failure_domain=NAMES,
    virtual_nodes=st.integers(0, 4096),
    replication_factor=st.integers(0, 5),
    snapshot=COUNTERS,
    candidate_since=COUNTERS,
)


@pytest.mark.slow
@given(MEMBERS)
def test_members_round_trip(member: Member) -> None:
    wire = gossip_codec.member_to_proto(member).SerializeToString()
    assert gossip_codec.member_from_proto(peer_pb2.Member.FromString(wire)) == member


@given(st.lists(MEMBERS, max_size=3), st.lists(MEMBERS, max_size=3), st.integers(0, 2**64 - 1))
def test_gossip_messages_round_trip(known: list[Member], told: list[Member], digest: int) -> None:
    rumours = tuple(Rumour(member, frozenset({"n1", "n2"})) for member in told)
    for body in (Sync(tuple(known), reply_wanted=True), Ping(7), None):
        message = Message(body, rumours, digest)
        wire = gossip_codec.message_to_proto(message).SerializeToString()
        assert gossip_codec.message_from_proto(peer_pb2.GossipMessage.FromString(wire)) == message


def test_a_host_that_is_too_long_is_refused() -> None:
    member = gossip_codec.member_to_proto(Member("n1", "h:1", failure_domain="h" * 301))
    with pytest.raises(InvalidArgument, match="member"):
        gossip_codec.member_from_proto(member)
