"""Many keys miss at once, in whole clusters in front of a database whose queries share one core."""

import asyncio
from contextlib import suppress
from random import Random

import pytest

from cacheservice.errors import CacheServiceError
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import TO_LOAD, Get, GetOutcome, GetResult, Operation, Release, Result, Set
from tests.simulation.virtual_time import run
from tests.simulation.world import World

pytestmark = pytest.mark.slow

READS_PER_SECOND = 20
STEP_SECONDS = 0.1
TIMEOUT_MS = 1_000


class Service:
    """Reads through the cache, and cancels a request with its query after `deadline` seconds."""

    def __init__(self, world: World, seed: int, keys: int, deadline: float) -> None:
        self.query_seconds = 0.2
        self._world = world
        self._random = Random(seed)
        self._keys = keys
        self._deadline = deadline
        self._queries = 0
        self.most_queries = 0

    async def serve(self, seconds: int) -> list[asyncio.Task[bool]]:
        """Starts requests for that long. Each returns whether it was served."""
        requests = []
        for _ in range(seconds * READS_PER_SECOND):
            requests.append(asyncio.create_task(self._request(f"post:{self._random.randrange(self._keys)}")))
            await asyncio.sleep(1 / READS_PER_SECOND)
        return requests

    async def _request(self, key: str) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(self._deadline):
                await self._read(key)
                return True
        return False

    async def _read(self, key: str) -> None:
        pause = STEP_SECONDS
        while True:
            found = await self._execute(Get(key, lease=TO_LOAD))
            if isinstance(found, GetResult) and found.lease is not None:
                return await self._load(key, found.lease.token)
            if isinstance(found, GetResult) and found.outcome is GetOutcome.HIT:
                return None
            await asyncio.sleep(pause := 2 * pause)

    async def _load(self, key: str, token: bytes) -> None:
        end: Operation = Release(key, token)
        try:
            await self._query()
            end = Set(key, b"row", lease_token=token)
        finally:
            await self._execute(end)

    async def _query(self) -> None:
        left = self.query_seconds
        self._queries += 1
        self.most_queries = max(self.most_queries, self._queries)
        try:
            while left > 0:
                await asyncio.sleep(STEP_SECONDS)
                left -= STEP_SECONDS / self._queries
        finally:
            self._queries -= 1

    async def _execute(self, operation: Operation) -> Result | None:
        node = self._random.choice([each for each in self._world.nodes.values() if each.is_open])
        task = node.spawn(node.node.forwarder.execute([operation], timeout_ms=TIMEOUT_MS))
        await asyncio.wait([task])
        has_failed = task.cancelled() or isinstance(task.exception(), CacheServiceError)
        return None if has_failed else task.result()[0]


async def share_served(earlier: list[asyncio.Task[bool]], last: list[asyncio.Task[bool]]) -> float:
    await asyncio.gather(*earlier)
    return sum(await asyncio.gather(*last)) / len(last)


def test_without_a_limit_a_cold_start_does_not_end() -> None:
    async def story() -> float:
        world = World(1, 3)
        await world.until_whole(30)
        service = Service(world, 1, keys=150, deadline=2)
        served = await share_served(await service.serve(60), await service.serve(5))
        world.stop()
        return served

    assert run(story()) < 0.2


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(seed, marks=pytest.mark.simulation) for seed in range(2, 21))]
)
def test_a_stated_limit_holds_through_failovers(seed: int) -> None:
    async def story() -> None:
        world = World(seed, 3, namespaces=Namespaces(NamespacePolicy(max_concurrent_loads=6)))
        await world.until_whole(30)
        service = Service(world, seed, keys=200, deadline=4)
        requests = await service.serve(5)
        assert service.most_queries == 6
        for name in ("n1", "n2"):
            world.crash(name)
            requests += await service.serve(10)
            world.start(name)
            requests += await service.serve(10)
        requests += await service.serve(15)
        assert await share_served(requests, await service.serve(5)) > 0.95
        assert service.most_queries <= 2 * 6  # A new primary does not know the running loads of its keys.
        world.stop()

    run(story())
