"""A node without peers."""

from cacheservice.node.cluster.peers import ClusterView
from cacheservice.node.node import Node
from cacheservice.ring import Ring, RingMember
from tests.simulation.transport import DirectTransport


class NoTransport(DirectTransport):
    """Fails the test at any request to another node."""


async def found_cluster(node: Node) -> Node:
    """Makes the node the only member of a new cluster. It then serves without any background task."""
    node.set_view(ClusterView(Ring([RingMember(node.node_id)]), active=frozenset({node.node_id})))
    assert await node.proposer.review()
    return node
