"""After an import, its check finds the entries that the cluster has evicted, and no others."""

import asyncio
from types import SimpleNamespace

import pytest

from cacheservice.driver.v1 import driver_pb2
from cacheservice.node.operations import Delete, Get, GetOutcome, Set
from cacheservice.server.config import Settings
from cacheservice.server.diagnostics.explain import Explainer
from cacheservice.tools.importers.arrivals import Evictions
from cacheservice.v1 import cache_pb2 as pb
from tests.simulation.flooded import HOUR_MS, flood, simulate, some_node
from tests.simulation.scenarios import call


class SimulatedNodes:
    """Takes the calls of a client's `Nodes` to the simulated cluster, which has no gRPC."""

    def __init__(self, world):
        self.world = world

    async def call(self, rpc, idempotent):
        assert idempotent
        stub = SimpleNamespace(BatchGet=self.batch_get, Explain=self.explain)
        return await rpc(SimpleNamespace(driver=stub, explain=stub), 5)

    async def batch_get(self, request, timeout):
        response = driver_pb2.BatchGetResponse()
        for key in request.keys:
            is_missing = key in await missing(self.world, [key])
            response.results.add().response.outcome = (
                pb.GET_OUTCOME_MISS if is_missing else pb.GET_OUTCOME_HIT
            )
        return response

    async def explain(self, request, timeout):
        primary = self.world.nodes[some_node(self.world)].node.ownership.holders(request.key).primary
        explainer = Explainer(self.world.nodes[primary].node, None, None, Settings())
        return await explainer.explain(request.key, timeout * 1_000)


async def missing(world, keys):
    return [key for key in keys if (await call(world, some_node(world), Get(key))).outcome is GetOutcome.MISS]


async def imported(world, count):
    keys = [f"user:{number}" for number in range(count)]
    for key in keys:
        await call(world, some_node(world), Set(key, bytes(4_000), HOUR_MS))
    return keys


async def checked(world, keys):
    evictions = Evictions(SimulatedNodes(world))
    await evictions.check(keys, lambda: False)
    return evictions


@pytest.mark.parametrize("crashes", [False, True])
def test_an_import_into_too_small_a_cluster_finds_all_that_is_missing(crashes):
    async def story(world):
        keys = await imported(world, 150)
        if crashes:
            world.crash("n2")
            await world.until_whole(120)
        evictions = await checked(world, keys)
        assert evictions.count == len(await missing(world, keys)) > 75
        assert evictions.example in await missing(world, keys)

    simulate(story)


def test_an_import_that_only_displaces_older_pages_finds_nothing():
    async def story(world):
        await flood(world)
        await asyncio.sleep(1)
        keys = await imported(world, 30)
        await call(world, some_node(world), Delete(keys[0]))
        evictions = await checked(world, keys)
        assert (evictions.count, evictions.unexplained) == (0, 0)
        assert await missing(world, keys) == keys[:1]

    simulate(story)
