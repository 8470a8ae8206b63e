"""Clusters whose clocks disagree, and the events that give their keys other primaries."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from tests.simulation.loaders import HOUR_MS
from tests.simulation.world import World

LAG_SECONDS = 20
KEYS = [f"user:{number:02}" for number in range(30)]


@asynccontextmanager
async def cluster(seed: int, settle_seconds: int = LAG_SECONDS, nodes: int = 3) -> AsyncIterator[World]:
    policy = NamespacePolicy(settle_ms=settle_seconds * 1_000)
    world = World(seed, nodes, max_skew_ms=HOUR_MS, namespaces=Namespaces(policy))
    try:
        await world.until_whole(30)
        await asyncio.sleep(LAG_SECONDS)
        yield world
        assert not world.bugs
    finally:
        world.stop()


async def inject(world: World, fault: str) -> None:
    if fault == "crash":
        world.crash("n1")
    elif fault == "pause":
        await world.stand_still(world.nodes["n1"], 3)
    elif fault == "join":
        world.start("n4")
    elif fault == "drain":
        # Two, so that some keys get a primary that has not been their replica.
        await asyncio.gather(world.drain(world.nodes["n1"]), world.drain(world.nodes["n3"]))
    else:
        for node_id in list(world.nodes):
            world.crash(node_id)
            world.start(node_id)
