"""What a node tells about itself through its public services."""

from itertools import count

import grpc

from cacheservice.client.cluster.placement import ring_of
from cacheservice.ring import Ring
from cacheservice.server.app import NodeServer
from cacheservice.v1.admin_pb2 import StatsRequest, StatsResponse
from cacheservice.v1.admin_pb2_grpc import AdminServiceStub
from cacheservice.v1.cluster_pb2 import DescribeRequest
from cacheservice.v1.cluster_pb2_grpc import ClusterServiceStub
from tests.unit.server.serving import address_of
from tests.unit.server.telemetry.fetching import samples_of


async def stats_of(server: NodeServer) -> StatsResponse:
    async with grpc.aio.insecure_channel(address_of(server)) as channel:
        stats: StatsResponse = await AdminServiceStub(channel).Stats(StatsRequest())
        return stats


async def ring_at(server: NodeServer) -> Ring:
    async with grpc.aio.insecure_channel(address_of(server)) as channel:
        return ring_of((await ClusterServiceStub(channel).Describe(DescribeRequest())).topology)


async def key_on(server: NodeServer, primary: str, template: str = "k{}") -> str:
    """Returns a key whose primary is that node, in the ring of `server`."""
    ring = await ring_at(server)
    assert primary in ring.shares()
    return next(key for key in map(template.format, count()) if ring.owners(key, 1) == (primary,))


async def usage_of(server: NodeServer, resource: str) -> float:
    """Returns the bytes that callers hold of a shared resource. The node needs `http_listen`."""
    samples = await samples_of(server.http_port)
    assert samples.of("cacheservice_shared_limit_bytes", resource=resource), f"no resource {resource!r}"
    return samples.of("cacheservice_shared_usage_bytes", resource=resource)
