"""A scan keeps to its caller's deadline."""

from __future__ import annotations

import asyncio
from typing import cast

import pytest

from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.server.peers.transport import GrpcTransport
from cacheservice.server.scan import ClusterScan
from cacheservice.v1.cache_pb2 import ScanRequest, ScanResponse
from tests.simulation.virtual_time import run
from tests.simulation.world import World


class Hanging:
    """Nobody answers, and nobody refuses."""

    async def scan(self, node_id: str, *_: object, timeout_ms: int) -> ScanResponse:
        await asyncio.sleep(timeout_ms / 1_000)
        raise PeerUnreachable(node_id, "hangs", maybe_executed=True)


@pytest.mark.parametrize("timeout_ms", [500, 1_000, 2_000, 5_000])
def test_a_page_comes_in_time_and_names_the_nodes_that_hang(timeout_ms: int) -> None:
    async def story() -> None:
        world = World(1, 4)
        await world.until_whole(30)
        asked = world.nodes["n1"]
        scan = ClusterScan("n1", asked.node, cast("GrpcTransport", Hanging()), 1 << 20, asked.clock)
        async with asyncio.timeout(timeout_ms / 1_000):
            page = await scan.page(ScanRequest(page_size=100), timeout_ms)
        assert list(page.unreachable) == ["n2", "n3", "n4"]
        world.stop()

    run(story())
