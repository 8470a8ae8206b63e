"""Sends the invalidations that must spare some keys only to nodes that can."""

from collections.abc import Callable

from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.cluster.deadlines import Metadata
from cacheservice.key_filters import check_protocols
from cacheservice.v1.admin_pb2 import FlushRequest, FlushResponse
from cacheservice.v1.cluster_pb2 import MEMBER_STATE_DEAD, MEMBER_STATE_LEFT, DescribeRequest, Topology


async def send_flush(
    request: FlushRequest, time: Callable[[], float], node: NodeStubs, timeout: float, metadata: Metadata = ()
) -> FlushResponse:
    """Calls Flush; without a `cluster_id`, with that of the node. Raises CallFailed or FailedPrecondition."""
    topology, timeout = await describe(node, timeout, time)
    retained = topology.retained_keys
    may_retain = retained.by_default or retained.exceptions or not topology.HasField("retained_keys")
    if may_retain and not request.all_namespaces:
        require_filters(topology)
    request.cluster_id = request.cluster_id or topology.cluster_id
    response: FlushResponse = await node.admin.Flush(request, timeout=timeout, metadata=metadata)
    return response


async def describe(node: NodeStubs, timeout: float, time: Callable[[], float]) -> tuple[Topology, float]:
    """Returns the node's present view, and what is left of the timeout."""
    deadline = time() + timeout
    described = await node.cluster.Describe(DescribeRequest(), timeout=timeout)
    return described.topology, deadline - time()


def require_filters(topology: Topology) -> None:
    """Raises FailedPrecondition if any node lacks filters. A proxy may pass the next call to any of them."""
    running = [each for each in topology.members if each.state not in (MEMBER_STATE_DEAD, MEMBER_STATE_LEFT)]
    check_protocols({each.node_id: each.protocol for each in running})
