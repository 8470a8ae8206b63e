"""The rule by which a client chooses between the sides of a partition.

A topology that lacks a majority replaces a majority's only after a search has found no node with a majority.
While the client holds such a topology, it repeats the search.
"""

import random
from collections.abc import Iterable

from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.cluster.placement import Placement, is_in_ring
from cacheservice.rpc.channel import CallFailed
from cacheservice.v1.cluster_pb2 import MEMBER_STATE_LEFT, DescribeRequest, Topology

ASK_SECONDS = 1.0
"""Time that a node has to respond in a search."""


def loses_majority(held: Placement | None, offered: Topology) -> bool:
    """Whether the offered topology has to wait for a search."""
    return (
        held is not None
        and held.topology.cluster_id == offered.cluster_id
        and offered.lacks_majority
        and not held.topology.lacks_majority
    )


def addresses_to_ask(known: Iterable[str], topology: Topology) -> list[str]:
    """Returns the known addresses and those of the members, dead ones included, in random order."""
    members = (member.address for member in topology.members if member.state != MEMBER_STATE_LEFT)
    addresses = list({*known, *members})
    random.shuffle(addresses)
    return addresses


async def majority_topology(node: NodeStubs, cluster_id: str) -> Topology | None:
    """Returns the node's topology if it responds, belongs to the cluster, and has a majority."""
    try:
        topology = (await node.cluster.Describe(DescribeRequest(), timeout=ASK_SECONDS)).topology
    except CallFailed:
        return None
    is_usable = topology.cluster_id == cluster_id and any(map(is_in_ring, topology.members))
    return topology if is_usable and not topology.lacks_majority else None


def search_pause() -> float:
    """Returns the seconds between two searches. They vary, so that clients do not all ask at once."""
    return random.uniform(0.5, 1.5)
