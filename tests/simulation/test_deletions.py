"""Exactly one of the callers that delete a one-time token is told that it was there, also in a fault."""

import asyncio
from collections import Counter
from random import Random

import pytest

from cacheservice.node.operations import Delete, DeleteOutcome, DeleteResult, Set, TransactionResult
from cacheservice.node.tasks import resolve
from cacheservice.resp.transaction import build
from tests.simulation.marks import SEEDS, in_simulation
from tests.simulation.restarts import simulate

TIMEOUT_MS = 20_000
TOKENS = [f"token:{number}" for number in range(240)]


async def execute(node, operations):
    return await resolve(node.node.coordinator.execute(operations, TIMEOUT_MS))


async def claim(node, keys, random):
    """Returns the keys that were there, in one of the ways in which deletions reach a node."""
    way = random.choice(["stub", "client", "redis"])
    operations = [build([[b"DEL", key.encode()]], 2, 0) if way == "redis" else Delete(key) for key in keys]
    for each in operations if way == "client" else ():
        each.request_id = random.getrandbits(60)
    results = await execute(node, operations)
    assert all(isinstance(each, DeleteResult | TransactionResult) for each in results), results
    return [
        key
        for key, result in zip(keys, results, strict=True)
        if (result.response[0] == b":1\r\n" if way == "redis" else result.outcome is DeleteOutcome.DELETED)
    ]


async def crash(world, node):
    world.crash(node.node_id)


async def pause(world, node):
    await world.stand_still(node, 7)


async def stop(world, node):
    await world.drain(node)


async def join(world, _node):
    world.start("n4")


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, *in_simulation(range(2, SEEDS // 4))])
@pytest.mark.parametrize("is_noeviction", [False, True])
@pytest.mark.parametrize("fault", [crash, pause, stop, join])
def test_each_token_has_one_winner(fault, is_noeviction, seed):
    async def play(world):
        random, won = Random(seed), Counter()
        victim, *others = random.sample(list(world.nodes.values()), 3)
        await execute(victim, [Set(key, b"1") for key in TOKENS])
        await asyncio.sleep(30)  # A node cannot rule out attempts from about the time of its start.

        async def work(node, keys):
            while keys:
                won.update(await claim(node, [keys.pop() for _ in keys[: random.choice([1, 1, 5])]], random))

        workers = [node.spawn(work(node, TOKENS[at::8])) for node in others for at in range(8)]
        await asyncio.sleep(random.uniform(0.005, 0.03))
        assert len(won) < len(TOKENS)
        await fault(world, victim)
        await asyncio.gather(*workers)
        assert won == Counter(TOKENS)
        assert not await claim(others[0], TOKENS, random)
        assert not world.bugs

    simulate(seed, 3, play, has_disks=False, is_noeviction=is_noeviction)
