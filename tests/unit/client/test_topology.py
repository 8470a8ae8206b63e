"""What a client takes from a topology."""

import asyncio
from collections.abc import Callable
from typing import Any, cast

import pytest

from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.cluster.placement import Placement
from cacheservice.client.cluster.topology import TopologyWatch
from cacheservice.client.sync import nodes as blocking
from cacheservice.membership import Member
from cacheservice.node.cluster.peers import ViewBuilder
from cacheservice.server.codecs import gossip as gossip_codec
from cacheservice.v1.cluster_pb2 import (
    MEMBER_STATE_ALIVE,
    MEMBER_STATE_DEAD,
    MEMBER_STATE_LEAVING,
    MEMBER_STATE_LEFT,
    DescribeResponse,
    Topology,
)
from tests.unit.client.internals import apply_topology, offer_topology, refresh_now
from tests.unit.client.scripted import Teller


def test_while_nodes_differ_clients_and_nodes_find_the_same_owners() -> None:
    """One has been started anew with other settings, and one is of a version that announces none."""
    members = [
        Member("n1", "n1:1", virtual_nodes=64, replication_factor=3),
        Member("n2", "n2:1", virtual_nodes=16, replication_factor=2),
        Member("n3", "n3:1"),
        Member("n4", "n4:1", virtual_nodes=16, replication_factor=2),
    ]
    view = ViewBuilder(16, 2).view_of(members)
    placement = Placement(
        Topology(
            ring_epoch=view.ring.epoch,
            virtual_nodes=16,
            replication_factor=2,
            members=map(gossip_codec.described_member, members),
        )
    )
    for key in map(str, range(200)):
        owners = placement.owners(key)
        assert owners == tuple(f"{owner}:1" for owner in view.owners(key))
        assert len(owners) == 3


def test_an_address_counts_as_dead_unless_a_live_member_has_it() -> None:
    teller = Teller()
    teller.tell(
        {
            "alive": MEMBER_STATE_ALIVE,
            "dead": MEMBER_STATE_DEAD,
            "leaving": MEMBER_STATE_LEAVING,
            "left": MEMBER_STATE_LEFT,
        }
    )
    topology = teller.topology()
    topology.members.add(node_id="before", address="alive", state=MEMBER_STATE_DEAD)
    placement = Placement(topology)
    assert placement.dead == {"dead"}
    assert placement.addresses == ["alive"]


class Stubs:
    """Those of a node that tells what its teller does, once."""

    def __init__(self, teller: Teller) -> None:
        self.cluster = self
        self._teller = teller

    async def Describe(self, request: Any, timeout: float) -> DescribeResponse:  # noqa: N802
        return await self._teller.Describe(request, None)


async def test_a_node_of_another_cluster_at_a_members_address_is_not_believed() -> None:
    """But it is where the user has said that the cluster is."""
    tellers = {address: Teller() for address in ("target", "member")}
    placed: list[list[str]] = []
    watch = TopologyWatch(
        ["target"],
        lambda: list(tellers),
        lambda address: cast("NodeStubs", Stubs(tellers[address])),
        lambda placement: placed.append(placement.addresses),
    )

    async def ask(address: str, cluster_id: str, member: str) -> None:
        tellers[address].cluster_id = cluster_id
        tellers[address].tell({member: MEMBER_STATE_ALIVE})
        await refresh_now(watch, address)

    await ask("target", "ours", "a")
    await ask("member", "ours", "b")
    await ask("member", "theirs", "c")
    await ask("target", "new", "d")
    assert placed == [["a"], ["b"], ["d"]]


def many_members(name: str) -> Topology:
    teller = Teller()
    teller.tell({f"{name}-{number}:1": MEMBER_STATE_ALIVE for number in range(40)})
    return teller.topology()


async def test_other_tasks_run_while_a_large_ring_is_built() -> None:
    watch = TopologyWatch([], list, lambda _: cast("NodeStubs", None), lambda _: None)
    offering, turns = asyncio.create_task(offer_topology(watch, many_members("async"))), 0
    while not offering.done():
        await asyncio.sleep(0)
        turns += 1
    assert turns == 3
    assert watch.placement is not None


def test_a_blocking_call_does_not_wait_for_a_large_ring(monkeypatch: pytest.MonkeyPatch) -> None:
    threads: list[Callable[[], None]] = []
    monkeypatch.setattr(blocking, "try_start_thread", lambda work, _: threads.append(work))
    nodes, topology = blocking.BlockingNodes(["target:1"], 1), many_members("blocking")
    apply_topology(nodes, topology)
    assert (nodes.topology_seen, nodes.placement) == (topology, None)
    threads.pop()()
    assert len(nodes.addresses) == 41
