"""No lock has two holders, whichever way the network splits. scenarios/ has the single rules."""

import asyncio
from collections import defaultdict
from itertools import pairwise
from random import Random

import pytest

from cacheservice.node.operations import Delete, Operation, Result, SetResult
from tests.simulation.marks import SEEDS, in_simulation
from tests.simulation.scenarios import lock_write
from tests.simulation.virtual_time import now, run
from tests.simulation.world import World

pytestmark = pytest.mark.slow

TTL_SECONDS = 30
KEYS = [f"job:{number}" for number in range(12)]


class Contenders:
    """A client of each node for each lock. Like ours, it counts a write's lease from before it was sent."""

    def __init__(self, world: World, rng: Random) -> None:
        self.tenures: dict[str, list[list[float]]] = defaultdict(list)
        """By key, from when to when each holder has relied on the lock."""
        self._world = world
        self._rng = rng
        self.tasks = [asyncio.create_task(self._contend(each, key)) for each in world.nodes for key in KEYS]

    async def _contend(self, node_id: str, key: str) -> None:
        while True:
            await asyncio.sleep(self._rng.uniform(1, 5))
            sent_at = now()
            if not (version := await self._write(node_id, key, 0)):
                continue
            tenure, done_at = [now(), sent_at + TTL_SECONDS], now() + self._rng.uniform(0, 3 * TTL_SECONDS)
            self.tenures[key].append(tenure)
            while now() < min(done_at, tenure[1]):
                await asyncio.sleep(max(1, tenure[1] - TTL_SECONDS * 2 / 3 - now()))
                sent_at = now()
                if (renewed := await self._write(node_id, key, version)) and now() < tenure[1]:
                    version, tenure[1] = renewed, sent_at + TTL_SECONDS
            tenure[1] = min(tenure[1], now())
            await self._execute(node_id, Delete(key, version))

    async def _write(self, node_id: str, key: str, version: int) -> int:
        result = await self._execute(node_id, lock_write(key, TTL_SECONDS * 1_000, version))
        return result.version if isinstance(result, SetResult) and result.stored else 0

    async def _execute(self, node_id: str, operation: Operation) -> Result:
        host = self._world.nodes[node_id]
        return (await host.spawn(host.serve(operation, 1_000)))[0]


async def split_repeatedly(seed: int) -> None:
    rng = Random(seed)
    world = World(seed, rng.randint(2, 5), virtual_nodes=8, max_skew_ms=60_000, has_disks=rng.random() < 0.5)
    try:
        await world.until_whole(30)
        contenders = Contenders(world, rng)
        for _ in range(3):
            await asyncio.sleep(rng.uniform(0, 10))
            addresses = [host.address for host in world.nodes.values()]
            rng.shuffle(addresses)
            size = rng.randrange(1, len(addresses))
            world.note(f"{addresses[:size]} are cut off")
            world.network.part(addresses[:size], addresses[size:])
            await asyncio.sleep(rng.uniform(1, 50))
            if rng.random() < 0.7:  # Otherwise the sides split further.
                world.note("the network heals")
                world.network.cut.clear()
        world.network.cut.clear()
        await world.until_whole(60)
        healed_at = now()
        await asyncio.sleep(TTL_SECONDS + 10)
        for task in contenders.tasks:
            task.cancel()
        for key in KEYS:
            tenures = contenders.tenures[key]
            assert all(one[1] <= other[0] for one, other in pairwise(tenures)), (key, tenures)
            assert tenures[-1][1] > healed_at, f"{key} is not granted again"
    finally:
        print(*world.trace, sep="\n")
        world.stop()
    assert not world.bugs


@pytest.mark.parametrize("seed", [0, 1, *in_simulation(range(2, SEEDS // 4))])
def test_no_lock_has_two_holders(seed: int) -> None:
    run(split_repeatedly(seed))
