"""Whole clusters whose nodes come, go, crash and pause, beside a model.

A failing seed replays with `pytest tests/simulation/test_elasticity.py -k 'KIND and SEED'`; its course of
events is printed.
"""

import asyncio
from random import Random

import pytest

from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from tests.simulation.chaos import LEAST_NODES, QUIET_SECONDS, Chaos
from tests.simulation.marks import SEEDS, in_simulation
from tests.simulation.members import CollectionClient, check_collections
from tests.simulation.model import ModelClient, check_agreement, check_bounds
from tests.simulation.virtual_time import run
from tests.simulation.world import World

CLIENTS = 4
KEYS_OF_A_CLIENT = 8
COLLECTION_CLIENTS = 2
COLLECTIONS_OF_A_CLIENT = 3
PAUSE_SECONDS = 0.4
"""Between two operations of a client, on average."""
PLENTY_BYTES = 1 << 30
SCARCE_BYTES = 2_500
"""Enough for less than ten of the entries, of which there are thirty-two, each on two nodes."""
SOME_COMPRESSED = Namespaces(by_name={f"c{number}": NamespacePolicy(is_compressed=True) for number in (0, 1)})
"""Of the clients' namespaces, half."""


async def story(seed: int, kind: str, seconds: float) -> list[str]:
    """`kind`: what befalls the cluster: "topology", "memory", as topology, with too little,
    "hosts", as topology, of two nodes each that crash together, "settings", or "all", all nodes at once."""
    random = Random(seed)
    world = World(
        seed,
        random.randint(LEAST_NODES, 5),
        max_skew_ms=random.choice((0, 500)),
        has_disks=kind == "all",
        zones=random.choice((1, 2)),
        max_bytes=SCARCE_BYTES if kind == "memory" else PLENTY_BYTES,
        workers=2 if kind == "hosts" else 1,
        namespaces=SOME_COMPRESSED,
    )
    try:
        await world.until_whole(30)
        is_strict = kind in ("topology", "hosts", "settings", "all")
        clients = [
            ModelClient(world, f"c{number}", KEYS_OF_A_CLIENT, Random(random.random()), is_strict=is_strict)
            for number in range(CLIENTS)
        ]
        adding = [
            CollectionClient(
                world, number, COLLECTIONS_OF_A_CLIENT, Random(random.random()), is_strict=is_strict
            )
            for number in range(COLLECTION_CLIENTS)
        ]
        chaos = Chaos(world, Random(random.random()))
        troubles = {
            "settings": chaos.of_settings,
            "all": chaos.of_all_nodes,
        }
        trouble = asyncio.create_task(troubles.get(kind, chaos.of_topology)())
        bounds = asyncio.create_task(_watch_bounds(world))
        everybody = [*clients, *adding]
        working = [asyncio.create_task(client.work(PAUSE_SECONDS)) for client in everybody]
        done, _ = await asyncio.wait(
            (trouble, bounds, *working), timeout=seconds, return_when=asyncio.FIRST_EXCEPTION
        )
        for task in done:
            task.result()
        trouble.cancel()
        bounds.cancel()
        await asyncio.wait((trouble, bounds))
        await chaos.end()
        for client in everybody:
            client.is_told_to_stop = True
        await asyncio.gather(*working)
        await asyncio.sleep(15)
        await world.until_whole(QUIET_SECONDS)
        await asyncio.sleep(5)
        check_bounds(world)
        if kind == "memory":
            assert world.has_evicted
        else:
            check_agreement(world, clients)
            check_collections(world, adding)
        if kind == "topology":
            check_that_dictionaries_travel(world)
        for client in clients:
            for node in list(world.nodes.values()):
                for key in client.possible:
                    await client.read(node, key)
        return world.trace
    except BaseException:
        print(f"seed {seed}, {kind}; its last events:")
        print("\n".join(world.trace))
        raise
    finally:
        world.stop()


def check_that_dictionaries_travel(world: World) -> None:
    """Otherwise the story would show nothing about them."""
    ids = [each.id for node in world.nodes.values() for each in node.node.shard.compression.in_use()]
    assert len(set(ids)) < len(ids)


async def _watch_bounds(world: World) -> None:
    while True:
        await asyncio.sleep(0.1)
        check_bounds(world)


@pytest.mark.slow
def test_the_same_seed_takes_the_same_course() -> None:
    assert run(story(0, "all", 20)) == run(story(0, "all", 20))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["topology", "hosts", "memory", "settings", "all"])
@pytest.mark.parametrize("seed", [1, *in_simulation(range(2, 2 + SEEDS // 25))])
def test_promises_hold_while_nodes_come_and_go(seed: int, kind: str) -> None:
    run(story(seed, kind, 60 if seed == 1 else 120))  # CI runs seed 1.
