"""Runs a scenario on a simulated cluster for the tests of collections."""

from collections.abc import Awaitable, Callable
from typing import Any

from tests.simulation.virtual_time import run
from tests.simulation.world import World


def simulate(story: Callable[[World], Awaitable[None]], nodes: int = 2, **options: Any) -> None:
    async def once() -> None:
        world = World(0, nodes, **options)
        try:
            await world.until_whole(30)
            await story(world)
        finally:
            world.stop()

    run(once())
