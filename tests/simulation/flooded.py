"""A small simulated cluster, and pages that fill it."""

from collections.abc import Awaitable, Callable
from itertools import count

from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.operations import Set, SetResult
from cacheservice.store import Store
from tests.simulation.restarts import play_story
from tests.simulation.virtual_time import run
from tests.simulation.world import World

MAX_BYTES = 200_000
HOUR_MS = 3_600_000
Story = Callable[[World], Awaitable[None]]


class FullWorld(World):
    colocated = ("jobs",)
    policy = "lru"
    pages = count()

    def new_store(self) -> Store:
        return Store(self.max_bytes, self.policy)


def simulate(story: Story, policy: str = "lru", journal: JournalMode = JournalMode.NONE) -> None:
    async def once() -> None:
        kind = type("World", (FullWorld,), {"policy": policy, "pages": count()})
        namespaces = Namespaces(NamespacePolicy(journal=journal))
        world = kind(0, 3, max_bytes=MAX_BYTES, namespaces=namespaces, has_disks=True)
        await play_story(world, story)

    run(once())


def some_node(world: World) -> str:
    return next(iter(world.nodes))


async def flood(world: World, pages: int = 200, size: int = 4_000) -> None:
    """By default, writes more than the cluster holds. No write may be refused."""
    assert isinstance(world, FullWorld)
    node = world.nodes[some_node(world)]
    for _ in range(pages):
        [result] = await node.spawn(
            node.serve(Set(f"page:{next(world.pages)}", bytes(size), HOUR_MS), 10_000)
        )
        assert isinstance(result, SetResult), result
