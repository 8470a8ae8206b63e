"""The cost of a failure grows linearly with the cluster. 100 nodes are the largest size that is tested."""

from __future__ import annotations

import asyncio

import pytest

from cacheservice.node.cluster.agreement import HEARTBEAT_MS
from cacheservice.node.operations import Set, SetResult
from tests.simulation.scenarios import simulate
from tests.simulation.world import World

SECONDS = 15


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [30, pytest.param(100, marks=pytest.mark.simulation)])
def test_a_lost_node_fails_no_write_and_costs_each_node_few_messages(nodes: int) -> None:
    async def story(world: World) -> None:
        host = world.nodes["n1"]

        async def write(number: int) -> bool:
            await asyncio.sleep(number / 20)
            return isinstance((await host.spawn(host.serve(Set(str(number), b"v"), 2_000)))[0], SetResult)

        await asyncio.sleep(3)
        before = world.agreement_messages
        world.network.hung.add(world.nodes["n2"].address)
        world.crash("n2")
        assert all(await asyncio.gather(*map(write, range(20 * SECONDS))))
        assert world.is_whole()
        heartbeats = (nodes - 1) * SECONDS * 1_000 // HEARTBEAT_MS
        assert world.agreement_messages - before - heartbeats < 45 * nodes

    simulate(nodes, story)
