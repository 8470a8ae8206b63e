"""Runs a scenario on a simulated cluster: calls, partitions and their healing."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from cacheservice.node.namespaces import Namespaces
from cacheservice.node.operations import EXCLUSIVE_LOCK, Operation, Set
from cacheservice.node.tombstones.tombstones import RangeKind
from tests.simulation.virtual_time import run
from tests.simulation.world import NO_NAMESPACES, World

MIXED_KEYS = [f"{namespace}:{number}" for namespace in ("cart", "page") for number in range(10)]


def simulate(
    nodes: int,
    story: Callable[[World], Awaitable[None]],
    namespaces: Namespaces = NO_NAMESPACES,
    *,
    has_disks: bool = False,
) -> None:
    async def once() -> None:
        world = World(0, nodes, virtual_nodes=8, namespaces=namespaces, has_disks=has_disks)
        try:
            await world.until_whole(30)
            await story(world)
        finally:
            print(*world.trace, sep="\n")
            world.stop()

    run(once())


async def call(world: World, node_id: str, operation: Operation) -> Any:
    """Repeats the operation until the node serves it."""
    node = world.nodes[node_id]
    async with asyncio.timeout(60):
        while True:
            [result] = await node.spawn(node.serve(operation, 2_000))
            if not isinstance(result, Exception):
                return result
            await asyncio.sleep(0.5)


def lock_write(key: str, ttl_ms: int, version: int = 0, lock: int = EXCLUSIVE_LOCK) -> Set:
    """Returns the write that acquires a lock, or renews that version of it."""
    return Set(key, b"held", ttl_ms, if_absent=not version, if_version=version, exact_ttl=True, lock=lock)


async def invalidate_tag(world: World, tag: str) -> None:
    host = world.nodes["n1"]
    await host.spawn(host.node.invalidations.invalidate(RangeKind.TAG, tag, 3_000))


def key_of(world: World, *owners: str) -> str:
    ring = world.nodes["n1"].ring
    return next(key for key in map(str, range(10_000)) if ring.owners(key, len(owners)) == owners)


def isolate(world: World, *node_ids: str) -> None:
    """Cuts the nodes off from all others, and from the next node that starts."""
    side = [world.nodes[node_id].address for node_id in node_ids]
    world.network.part(side, [address for address in world.addresses(spare=1) if address not in side])


async def heal(world: World) -> None:
    world.network.cut.clear()
    await asyncio.sleep(5)


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.005)
