"""Clusters that lose all nodes at once, again and again, and must not lose what they had acknowledged."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from cacheservice.node.shard.namespaces import JournalMode, NamespacePolicy, Namespaces
from tests.simulation.marks import in_simulation
from tests.simulation.model import ModelClient, check_agreement
from tests.simulation.virtual_time import run
from tests.simulation.world import World

CLIENTS = 4
KEYS_OF_A_CLIENT = 6
PAUSE_SECONDS = 0.05
"""Between two operations of a client, on average: at any moment, some are in progress."""
POWER_CUTS = 4
SKEW_MS = 500
"""How far each node's clock may be off."""


async def write_snapshots(world: World, random: Random) -> None:
    """Each node writes one now and then, so that some are unfinished when the power goes."""
    while True:
        await asyncio.sleep(random.uniform(0, 5))
        node = random.choice(list(world.nodes.values()))
        if node.is_open and node.node.is_settled:
            node.spawn(world.disks.write(node.node, node.clock))


async def cut_the_power(world: World, random: Random, *, lose_a_disk: bool) -> None:
    """All nodes crash, and return within some seconds, in any order."""
    world.may_miss = True
    names = list(world.nodes)
    for name in names:
        world.crash(name)
    if lose_a_disk:
        world.disks.lose(random.choice(names))
    random.shuffle(names)
    # A process takes longer to start than clocks differ. Otherwise the first nodes to return could write a
    # key at an earlier version than one that is on the disk of another.
    await asyncio.sleep(2 * SKEW_MS / 1_000)
    for name in names:
        await asyncio.sleep(random.choice((0.01, 1, 5)))
        world.start(name)


async def story(seed: int, mode: JournalMode, *, lose_a_disk: bool, fill_a_disk: bool = False) -> None:
    random = Random(seed)
    namespaces = Namespaces(NamespacePolicy(journal=mode, is_compressed=bool(seed % 2)))
    world = World(seed, random.randint(3, 5), max_skew_ms=SKEW_MS, namespaces=namespaces)
    await world.until_whole(30)
    clients = [
        ModelClient(world, f"client{number}", KEYS_OF_A_CLIENT, Random(random.random()), is_strict=True)
        for number in range(CLIENTS)
    ]
    snapshots = asyncio.create_task(write_snapshots(world, random))
    try:
        for _ in range(POWER_CUTS):
            for client in clients:
                client.is_told_to_stop = False
            working = [asyncio.create_task(client.work(PAUSE_SECONDS)) for client in clients]
            await asyncio.sleep(random.uniform(1, 20))
            if mode is JournalMode.SECOND:
                for client in clients:
                    client.is_told_to_stop = True
                await asyncio.gather(*working)
                await asyncio.sleep(1)
            if fill_a_disk:
                world.disks.full.add(random.choice(list(world.nodes)))
                await asyncio.sleep(random.uniform(0, 5))
            await cut_the_power(world, random, lose_a_disk=lose_a_disk)
            world.disks.full.clear()
            if random.random() < 0.5:
                # Again before everybody has what it owns.
                await asyncio.sleep(random.uniform(0, 3))
                world.may_be_old = True
                await cut_the_power(world, random, lose_a_disk=False)
            for client in clients:
                client.is_told_to_stop = True
            await asyncio.gather(*working)
            await world.until_whole(60)
            await asyncio.sleep(20)
            world.may_miss = world.may_be_old = False
            check_agreement(world, clients)
            for client in clients:
                for key in client.possible:
                    await client.read(random.choice(list(world.nodes.values())), key)
    except BaseException:
        print("\n".join(world.trace))
        raise
    finally:
        snapshots.cancel()
        world.stop()


@pytest.mark.parametrize("seed", [*range(2), *in_simulation(range(2, 40))])
@pytest.mark.parametrize("lose_a_disk", [False, True])
def test_nothing_is_lost_that_was_acknowledged(seed: int, lose_a_disk: bool) -> None:
    run(story(seed, JournalMode.WRITE, lose_a_disk=lose_a_disk))


@pytest.mark.parametrize("seed", [*range(2), *in_simulation(range(2, 20))])
def test_nothing_is_lost_that_was_acknowledged_while_a_disk_was_full(seed: int) -> None:
    run(story(seed, JournalMode.WRITE, lose_a_disk=False, fill_a_disk=True))


@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, 20))])
def test_nothing_is_lost_that_is_older_than_a_second(seed: int) -> None:
    run(story(seed, JournalMode.SECOND, lose_a_disk=False))
