"""Threads load through whole clusters, whose nodes lend each other the permits of one limit."""

import asyncio
from itertools import count
from random import Random
from typing import Any

import pytest

from cacheservice.errors import OriginBusy
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import CLIENT_SHIFT, TO_LOAD, Get, GetResult, Result, Set
from cacheservice.node.tasks import resolve
from tests.simulation.fleet import Fleet
from tests.simulation.marks import in_simulation
from tests.simulation.virtual_time import run
from tests.simulation.world import SimNode, World

pytestmark = pytest.mark.slow

LIMIT = 12
LIMITED = Namespaces(NamespacePolicy(max_concurrent_loads=LIMIT, lease_ms=3_000))
QUERY_SECONDS = 0.6


class Threads:
    """Each reads new keys with GetOrLease through random nodes, one after the other."""

    def __init__(self, world: World, seed: int, prefix: str = "") -> None:
        self._world = world
        self._random = Random(seed)
        self._keys = (f"{prefix}{number}" for number in count())
        self._running = 0
        self.most = self.loads = self.refused = 0
        self.longest_wait = 0.0

    async def work(self, threads: int, seconds: float) -> None:
        """Counts from zero."""
        self.most = self.loads = self.refused = 0
        self.longest_wait, loop = 0.0, asyncio.get_running_loop()
        until = loop.time() + seconds

        async def thread() -> None:
            while loop.time() < until:
                await self._read(next(self._keys))

        await asyncio.gather(*(thread() for _ in range(threads)))

    async def _read(self, key: str) -> None:
        async def get_or_lease(host: SimNode) -> list[Result]:
            node, read = host.node, Get(key, lease=TO_LOAD)
            first = node.coordinator.execute([read], 5_000)
            return await resolve(node.waiting.get_or_lease(node.coordinator, read, first, 5_000))

        began = asyncio.get_running_loop().time()
        found = await self._call(get_or_lease)
        if not isinstance(found, GetResult) or found.lease is None:
            self.refused += isinstance(found, OriginBusy)
            await asyncio.sleep(0.1)
            return
        self.longest_wait = max(self.longest_wait, asyncio.get_running_loop().time() - began)
        self._running += 1
        self.most, self.loads = max(self.most, self._running), self.loads + 1
        await asyncio.sleep(QUERY_SECONDS * self._random.uniform(0.5, 1.5))
        self._running -= 1
        write = Set(key, b"row", lease_token=found.lease.token)
        await self._call(lambda host: host.serve(write, 5_000))

    async def _call(self, work: Any) -> Result | None:
        host = self._random.choice([each for each in self._world.nodes.values() if each.is_open])
        task = host.spawn(work(host))
        await asyncio.wait([task])
        return None if task.cancelled() else task.result()[0]


async def below_and_above_the_limit(threads: Threads, seconds: float) -> None:
    await threads.work(LIMIT - 2, seconds)
    assert (threads.most, threads.refused) == (LIMIT - 2, 0)
    assert threads.longest_wait < QUERY_SECONDS / 4  # No load has waited for another.
    await threads.work(4 * LIMIT, seconds)
    assert threads.most == LIMIT
    assert threads.loads > 0.8 * LIMIT * seconds / QUERY_SECONDS


@pytest.mark.parametrize("prefix", ["", "{one hash tag}"])
@pytest.mark.parametrize("nodes", [5, 24, *in_simulation([200])])
def test_nobody_is_refused_below_the_limit_and_nobody_exceeds_it(nodes: int, prefix: str) -> None:
    async def story() -> None:
        await (fleet := Fleet(1, virtual_nodes=8, namespaces=LIMITED)).gather(nodes)
        threads = Threads(fleet, 1, prefix)
        await below_and_above_the_limit(threads, 4)
        if nodes == 200:
            fleet.crash(lender_in(fleet))
            await threads.work(LIMIT - 2, 4)
            assert not threads.refused
            await asyncio.sleep(3)
            await below_and_above_the_limit(threads, 4)
        fleet.stop()

    run(story())


class Export:
    """One client whose tasks wait for as long as it takes, so that the queue is always full."""

    def __init__(self, world: World, client: int) -> None:
        self._hosts = list(world.nodes.values())
        self._lease = TO_LOAD | client << CLIENT_SHIFT
        self._keys = (f"export{client}:{number}" for number in count())
        self.loads = 0

    async def work(self, tasks: int, seconds: float) -> None:
        loop = asyncio.get_running_loop()
        until = loop.time() + seconds

        async def task(host: SimNode) -> None:
            while loop.time() < until:
                key, token = next(self._keys), None
                while token is None and loop.time() < until:
                    token = await self._lease_of(host, key)
                if token is not None:
                    self.loads += 1
                    await asyncio.sleep(QUERY_SECONDS * (0.5 + self.loads % 11 / 10))
                    await host.serve(Set(key, b"row", lease_token=token), 5_000)

        hosts = [self._hosts[number % len(self._hosts)] for number in range(tasks)]
        await asyncio.gather(*(host.spawn(task(host)) for host in hosts))

    async def _lease_of(self, host: SimNode, key: str) -> bytes | None:
        reads = [Get(key, lease=self._lease)]
        first = host.node.coordinator.execute(reads, 60_000)
        [found] = await host.node.waiting.wait_for_loads(reads, first, 1_000, 60_000)
        return found.lease.token if isinstance(found, GetResult) and found.lease is not None else None


@pytest.mark.parametrize("nodes", [1, 3, *in_simulation([8])])
@pytest.mark.parametrize("seed", [1, *in_simulation(range(2, 6))])
def test_clients_share_the_permits(seed: int, nodes: int) -> None:
    async def story() -> None:
        world = World(seed, nodes, namespaces=LIMITED)
        await world.until_whole(30)
        export, threads = Export(world, 1), Threads(world, seed)

        async def beside_the_export(number: int) -> None:
            await asyncio.sleep(1.5)
            await threads.work(number, 3)

        await asyncio.gather(export.work(4 * LIMIT, 5), beside_the_export(1))
        assert threads.refused == 0 < threads.loads
        assert export.loads > 0.7 * LIMIT * 5 / QUERY_SECONDS

        await asyncio.gather(export.work(4 * LIMIT, 5), beside_the_export(4 * LIMIT))
        assert threads.refused > threads.loads  # Their own overload does not park the threads.

        large, small = Export(world, 2), Export(world, 3)
        await asyncio.gather(large.work(10 * LIMIT, 6), small.work(2 * LIMIT, 6))
        assert small.loads > large.loads / 2
        world.stop()

    run(story())


def lender_in(world: World) -> str:
    return next(iter(world.nodes.values())).node.ownership.primary_of(" origin")


@pytest.mark.parametrize("fault", ["crash", "lost machine", "stall", "drain"])
@pytest.mark.parametrize("seed", [1, *in_simulation(range(2, 22))])
def test_loads_go_on_while_a_node_fails(seed: int, fault: str) -> None:
    """With odd seeds, that node is the lender."""

    async def fail(world: World) -> None:
        await asyncio.sleep(2)
        name = lender_in(world) if seed % 2 else min(set(world.nodes) - {lender_in(world)})
        node = world.nodes[name]
        if fault == "stall":
            await world.stand_still(node, 2)
            return
        if fault == "lost machine":
            world.network.hung.add(node.address)
        await world.drain(node) if fault == "drain" else world.crash(name)
        await asyncio.sleep(3)
        world.network.hung.discard(node.address)
        world.start(name)

    async def story() -> None:
        world = World(seed, 5, namespaces=LIMITED)
        await world.until_whole(30)
        threads = Threads(world, seed)
        for number in (LIMIT // 3, 4 * LIMIT):
            await asyncio.gather(fail(world), threads.work(number, 10))
            assert threads.most <= 2 * LIMIT  # A new primary does not know the running loads of its keys.
            assert threads.loads > min(number, LIMIT) * 10 / QUERY_SECONDS / 2
            assert number > LIMIT or not threads.refused
            await world.until_whole(60)
            await asyncio.sleep(3)
        await below_and_above_the_limit(threads, 4)
        world.stop()

    run(story())
