"""Writes a fixed set of keys, and finds those that survived an invalidation."""

import asyncio
from collections.abc import Sequence

from cacheservice.node.operations import Get, GetResult, Set
from cacheservice.node.tasks import resolve
from tests.simulation.scenarios import call
from tests.simulation.world import World

KEYS = [f"page:{number}" for number in range(400)]


async def write(world: World, keys: Sequence[str], value: bytes = b"1", tags: tuple[str, ...] = ()) -> None:
    await asyncio.gather(*(call(world, "n1", Set(key, value, tags=tags)) for key in keys))


async def hits(world: World, keys: Sequence[str] = KEYS) -> set[str]:
    host = next(iter(world.nodes.values()))

    async def read() -> list[object]:
        return list(await resolve(host.node.coordinator.execute([Get(key) for key in keys], 5_000)))

    found = set()
    for key, result in zip(keys, await host.spawn(read()), strict=True):
        assert isinstance(result, GetResult), result
        if result.value:
            found.add(key)
    return found
