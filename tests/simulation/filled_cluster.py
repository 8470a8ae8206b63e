"""A simulated cluster with keys to export or scan."""

from cacheservice.errors import CacheServiceError
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import Set
from cacheservice.node.tasks import resolve
from tests.simulation.world import World

KEYS = sorted(f"{prefix}{number}" for prefix in ("a:", "a:{hot}", "strict:") for number in range(100))


async def filled(seed: int, *, has_strict: bool = False, nodes: int = 5) -> World:
    namespaces = Namespaces(NamespacePolicy(), {"strict": NamespacePolicy(is_strict=has_strict)})
    world = World(seed, nodes, namespaces=namespaces)
    await world.until_whole(60)
    results = await resolve(
        world.nodes["n1"].node.coordinator.execute([Set(key, b"v") for key in KEYS], 5_000)
    )
    assert not any(isinstance(result, CacheServiceError) for result in results)
    return world
