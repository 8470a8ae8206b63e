"""Fills, stops and restarts simulated clusters that have disks."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import Get, GetOutcome, GetResult, Set, SetResult
from tests.simulation.virtual_time import run
from tests.simulation.world import SimNode, World

TIMEOUT_MS = 5_000
KEYS = [f"key:{number}" for number in range(200)]


async def play_story(world: World, story: Callable[[World], Awaitable[None]]) -> None:
    """Plays the story once the cluster is whole, and stops the world. A failure shows the trace."""
    try:
        await world.until_whole(30)
        await story(world)
        assert not world.bugs
    finally:
        print(*world.trace, sep="\n")
        world.stop()


def simulate(
    seed: int,
    count: int,
    story: Callable[[World], Awaitable[None]],
    workers: int = 1,
    *,
    has_disks: bool = True,
    is_noeviction: bool = False,
) -> None:
    """With odd seeds, the nodes compress."""

    async def once() -> None:
        namespaces = Namespaces(NamespacePolicy(is_compressed=bool(seed % 2), is_noeviction=is_noeviction))
        world = World(
            seed, count, max_skew_ms=500, namespaces=namespaces, workers=workers, has_disks=has_disks
        )
        await world.until_whole(20)
        try:
            await story(world)
        except BaseException:
            print("\n".join(world.trace))
            raise
        finally:
            world.stop()

    run(once())


def padding(key: str) -> bytes:
    """Makes a value large enough to be compressed. Readers remove it."""
    return f" is the value of {key}, and has much in common with those of all the other keys".encode()


async def write(world: World, keys: Sequence[str], value: bytes, tags: tuple[str, ...] = ()) -> None:
    via = world.rng.choice(list(world.nodes.values())).node
    compresses = world.namespaces.any_compressed
    writes = [Set(key, value + padding(key) if compresses else value, tags=tags) for key in keys]
    answers = await via.forwarder.execute(writes, timeout_ms=TIMEOUT_MS)
    assert all(isinstance(answer, SetResult) and answer.stored for answer in answers), answers
    assert any(node.node.shard.compression.in_use() for node in world.nodes.values()) == compresses


async def read(node: SimNode, keys: Sequence[str] = KEYS) -> list[bytes | None]:
    answers = await node.node.forwarder.execute([Get(key) for key in keys], timeout_ms=TIMEOUT_MS)
    assert all(isinstance(answer, GetResult) for answer in answers), answers
    return [
        bytes(answer.value).removesuffix(padding(key)) if answer.outcome is GetOutcome.HIT else None
        for key, answer in zip(keys, answers, strict=True)
        if isinstance(answer, GetResult)
    ]


async def snapshot_all(world: World) -> None:
    for node in list(world.nodes.values()):
        await world.disks.write(node.node, node.clock)


async def stop_all(world: World, pause: float) -> None:
    """As `kubectl delete pods --all`, to whose pods it comes within `pause` seconds."""

    async def stop(node: SimNode) -> None:
        await asyncio.sleep(world.rng.uniform(0, pause))
        await world.drain(node)

    await asyncio.gather(*map(stop, list(world.nodes.values())))


def crash_all(world: World) -> list[str]:
    names = list(world.nodes)
    for name in names:
        world.crash(name)
    return names


async def start_all(world: World, names: Sequence[str], pause: float) -> None:
    for name in names:
        await asyncio.sleep(world.rng.uniform(0, pause))
        world.start(name)
    while not all(node.is_open for node in world.nodes.values()):
        await asyncio.sleep(0.05)
