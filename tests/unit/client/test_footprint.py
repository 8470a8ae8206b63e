"""What a client holds for each node of its cluster."""

import pytest

from cacheservice.client import Client, NearCache
from cacheservice.client.cluster.placement import Placement
from cacheservice.testing import LocalCluster
from cacheservice.v1.cluster_pb2 import MEMBER_STATE_SUSPECT
from tests.unit.client.internals import check_streams_now, open_streams, router_of
from tests.waiting import until


@pytest.mark.parametrize("near_cache", [None, NearCache()])
async def test_only_the_nodes_that_calls_need_are_connected(near_cache: NearCache | None) -> None:
    async with LocalCluster(3) as nodes, Client(nodes.addresses, timeout=60, near_cache=near_cache) as cache:
        router = router_of(cache)
        await until(lambda: router.placement)
        check_streams_now(cache)
        await cache.set("k", b"v")
        assert await cache.get("k") == b"v"
        assert open_streams(cache) == [router.stream("k")]


async def test_a_ring_is_built_only_when_it_has_changed(cache: Client) -> None:
    topology = await cache.nodes.topology()
    before = Placement(topology)
    topology.members[0].address, topology.members[0].state = "moved:1", MEMBER_STATE_SUSPECT
    after = Placement(topology)
    assert after.ring is before.ring
    assert after.owners("k") == ("moved:1",)
