"""The setting `colocate` changes in rolling restarts and in a restart of all nodes, beside a model."""

import asyncio
from collections import Counter
from random import Random

import pytest

from cacheservice.errors import InvalidArgument
from cacheservice.node.operations import Get, GetResult, TransactionResult
from cacheservice.resp.transaction import build
from tests.simulation.marks import SEEDS, in_simulation
from tests.simulation.model import ModelClient, check_agreement
from tests.simulation.virtual_time import run
from tests.simulation.world import World

COUNTERS = [f"@db1:{name}" for name in "abcdef"]
TIMEOUT_MS = 5_000
QUIET_SECONDS = 120


class Counting:
    """Increments all counters in one transaction, through any node."""

    def __init__(self, world: World, random: Random) -> None:
        self.outcomes = Counter[str]()
        self.is_told_to_stop = False
        self._world = world
        self._random = random

    async def work(self) -> None:
        while not self.is_told_to_stop:
            await asyncio.sleep(self._random.uniform(0, 0.2))
            if nodes := [node for node in self._world.nodes.values() if node.is_open]:
                self.outcomes[await self.count(self._random.choice(nodes).node_id)] += 1

    async def count(self, via: str) -> str:
        node = self._world.nodes[via]
        call = node.spawn(
            node.serve(build([[b"incr", key.encode()[5:]] for key in COUNTERS], 2, 1), TIMEOUT_MS)
        )
        await asyncio.wait([call])
        result = None if call.cancelled() else call.result()[0]
        if isinstance(result, TransactionResult):
            assert len(set(result.response)) == 1
            return "done"
        return "refused" if isinstance(result, InvalidArgument) else "unknown"


async def roll(world: World, *colocated: str) -> None:
    world.colocated = colocated
    for name in list(world.nodes):
        await world.drain(world.nodes[name])
        started = world.start(name)
        while not started.is_open:
            await asyncio.sleep(0.1)
    await world.until_whole(QUIET_SECONDS)


async def story(seed: int) -> None:
    random = Random(seed)
    world = World(seed, 4, has_disks=True)
    try:
        await world.until_whole(30)
        clients = [
            ModelClient(world, f"c{each}", 8, Random(random.random()), is_strict=True) for each in (0, 1)
        ]
        counting = Counting(world, Random(random.random()))
        working = [asyncio.create_task(each) for each in (counting.work(), *[c.work(0.3) for c in clients])]

        world.replication_factor = 3  # The first replica then remembers groups.
        await roll(world, "@db1", "c0")
        assert await counting.count("n1") == "done"
        primary = world.nodes["n1"].node.ownership.primary_of(COUNTERS[0])
        world.crash(primary)
        await asyncio.sleep(1)
        world.start(primary)
        await world.until_whole(QUIET_SECONDS)
        await roll(world, "@db0")
        assert await counting.count("n1") == "refused"

        counting.is_told_to_stop = True
        for client in clients:
            client.is_told_to_stop = True
        await asyncio.gather(*working)
        await asyncio.gather(*map(world.drain, list(world.nodes.values())))
        world.colocated = ("@db1",)
        for number in range(1, 5):
            world.start(f"n{number}")
        await world.until_whole(QUIET_SECONDS)
        assert await counting.count("n1") == "done"
        await asyncio.sleep(5)

        check_agreement(world, clients)
        reads = [(await world.nodes["n1"].serve(Get(key), TIMEOUT_MS))[0] for key in COUNTERS]
        [count] = {int(read.value) if isinstance(read, GetResult) else None for read in reads}
        assert count is not None
        assert 0 <= count - 2 - counting.outcomes["done"] <= counting.outcomes["unknown"]
        holders = {
            frozenset(name for name, each in world.nodes.items() if each.node.shard.holds(key))
            for key in COUNTERS
        }
        assert list(map(len, holders)) == [3]
        assert not world.bugs
    except BaseException:
        print("\n".join(world.trace))
        raise
    finally:
        world.stop()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, *in_simulation(range(2, 2 + SEEDS // 25))])
def test_no_entry_is_lost_or_outdated_and_no_transaction_is_torn(seed: int) -> None:
    run(story(seed))
