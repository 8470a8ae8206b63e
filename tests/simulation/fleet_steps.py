"""The CPU time of single pieces of work that grow with the members. Each blocks an event loop."""

import gc
from collections.abc import Callable, Sequence
from random import Random
from time import thread_time
from typing import TypeVar

from cacheservice.client.cluster.placement import Placement
from cacheservice.membership import Member, Membership, MembershipConfig
from cacheservice.membership import messages as gossip
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.messages import Message, Status, Step, Vote
from cacheservice.node.cluster.peers import ViewBuilder
from cacheservice.node.succession.succession import Survey, choose_participants, successor
from cacheservice.ring import DEFAULT_VIRTUAL_NODES, Ring, RingMember
from cacheservice.server.codecs import configuration as codec
from cacheservice.server.codecs import gossip as gossip_codec
from cacheservice.v1.cluster_pb2 import Topology

T = TypeVar("T")


def print_steps(machines: int, workers: int) -> None:
    """Prints the longest time of each piece of work."""
    longest: dict[str, float] = {}

    def timed(name: str, work: Callable[[], T]) -> T:
        began, result = thread_time(), work()
        longest[name] = max(longest.get(name, 0), thread_time() - began)
        return result

    def next_term(last: Configuration, present: Sequence[RingMember]) -> Configuration:
        vote, away = Vote(last.term, last, True), last.members - {each.node_id for each in present}
        ids = {each: Random(each.node_id).getrandbits(61) for each in present}
        survey = Survey({m.node_id: Status(ids[m], ids[m], m, vote=vote, unreachable=away) for m in present})
        term = last.term + 1
        found = timed("derive a configuration", lambda: successor(survey, choose_participants(survey), term))
        assert found is not None
        return found

    gc.freeze()
    members = tuple(
        Member(f"cache-{host}-w{worker}", f"cache-{host}:{7700 + worker}", failure_domain=f"host-{host}")
        for host in range(machines)
        for worker in range(workers)
    )
    core = Membership(members[0], MembershipConfig(cluster_id=""), Random(0), 0)
    sync = gossip_codec.message_to_proto(gossip.Message(gossip.Sync(members, reply_wanted=False), (), 0))
    for name in ("merge a first view", "merge a known view"):
        timed(
            name,
            lambda: core.handle(
                gossip.Received("", members[1], "", gossip_codec.message_from_proto(sync)), 0
            ),
        )
    ring = timed("build a view", lambda: ViewBuilder(DEFAULT_VIRTUAL_NODES).view_of(members)).ring
    steps = ring.preparation()
    while timed("place 16 new members", lambda: next(steps, False)):
        pass
    timed("place 16 new members", lambda: ring.owners("key", 2))
    timed("a ring without one machine", lambda: Ring(ring.members[workers:]).owners("key", 2))
    timed("all shares, for the status page", ring.shares)
    protos = map(gossip_codec.described_member, members)
    topology = Topology(ring_epoch=ring.epoch, virtual_nodes=DEFAULT_VIRTUAL_NODES, members=protos)
    timed("a client's placement", lambda: Placement(topology))
    proposal = next_term(next_term(Configuration(), ring.members), ring.members[2 * workers :])
    timed("find the keys of two absent machines", lambda: proposal.volatile.awaited(proposal.records))
    request = timed(
        "encode a proposal", lambda: codec.message_to_proto(Message(1, Step.ACCEPT, proposal=proposal))
    )
    codec._recent.clear()
    timed("decode a proposal", lambda: codec.message_from_proto(request))
    for name, seconds in longest.items():
        print(f"{name}: {1_000 * seconds:.1f} ms")
    print(f"a proposal has {request.ByteSize():,} bytes")
