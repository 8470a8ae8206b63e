"""Loads from a lagging database replica, in whole clusters whose clocks disagree."""

import asyncio
from collections import Counter
from random import Random

import pytest

from cacheservice.node.operations import Delete, Get, GetResult, Set
from cacheservice.node.tombstones.tombstones import RangeKind
from tests.simulation.loaders import HOUR_MS, Caller, Origin
from tests.simulation.marks import in_simulation
from tests.simulation.scenarios import call
from tests.simulation.takeovers import KEYS, LAG_SECONDS, cluster, inject
from tests.simulation.virtual_time import run

pytestmark = pytest.mark.slow


class LaggingOrigin(Origin):
    def __init__(self) -> None:
        super().__init__()
        self.replica: Counter[str] = Counter()

    def load(self, key: str) -> int:
        if self.replica[key] < self.values[key]:
            self.loads["stale"] += 1
        self.loads[key] += 1
        return self.replica[key]


async def stale_keys(seed: int, fault: str, settle_seconds: int) -> list[str]:
    """Changes each key, and loads it once during the lag, often so slowly that the window ends first."""
    async with cluster(seed, settle_seconds) as world:
        origin, random = LaggingOrigin(), Random(seed)
        caller = Caller(world, origin, random, load_seconds=6, ttl_ms=HOUR_MS)

        async def read(key: str, delay: float) -> int | None:
            await asyncio.sleep(delay)
            node = caller.some_node()
            return None if node is None else await caller.read(key, node)

        asyncio.get_running_loop().call_later(LAG_SECONDS, origin.replica.update, KEYS)
        await asyncio.gather(*(caller.change(key, world.nodes["n2"]) for key in KEYS))
        origin.floor.clear()  # Old values are allowed within the window.
        loads = asyncio.gather(*(read(key, random.uniform(0, LAG_SECONDS)) for key in KEYS))
        await asyncio.sleep(random.uniform(0, LAG_SECONDS / 2))
        await inject(world, fault)
        await world.until_whole(60)
        await asyncio.gather(loads, asyncio.sleep(LAG_SECONDS))
        assert origin.loads["stale"]
        values = await asyncio.gather(*(read(key, 0) for key in KEYS))
        return [key for key, value in zip(KEYS, values, strict=True) if value != 1]


@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, 6))])
@pytest.mark.parametrize("fault", ["crash", "pause", "join", "drain", "restart"])
def test_no_old_value_outlives_the_window(fault: str, seed: int) -> None:
    assert not run(stale_keys(seed, fault, LAG_SECONDS))


def test_old_values_stay_without_a_window() -> None:
    assert run(stale_keys(0, "join", 0))


def test_waiters_share_a_load_and_a_rolling_update_adds_none() -> None:
    async def work() -> None:
        async with cluster(0) as world:
            origin = Origin()
            caller = Caller(world, origin, Random(0), ttl_ms=HOUR_MS)

            async def rush() -> set[int]:
                await asyncio.gather(
                    *(caller.read(key, node) for key in KEYS for node in world.nodes.values())
                )
                return set(origin.loads.values())

            await world.nodes["n1"].node.invalidations.invalidate(RangeKind.PREFIX, "user:", 1_000)
            assert await rush() == {1}
            await asyncio.sleep(LAG_SECONDS)
            assert await rush() == {2}
            for node in list(world.nodes.values()):
                await world.drain(node)
                world.start(node.node_id)
                await world.until_whole(60)
            await asyncio.sleep(LAG_SECONDS)
            assert await rush() == {2}

    run(work())


def test_after_a_failover_exactly_the_loaders_of_changed_keys_are_told() -> None:
    async def work() -> None:
        async with cluster(0) as world:
            entry = world.nodes["n2"]
            await Caller(world, Origin(), Random(0)).read(KEYS[0], entry)
            await entry.node.invalidations.invalidate(RangeKind.TAG, f"t-{KEYS[0]}", 1_000)
            await entry.node.forwarder.execute([Delete(key) for key in KEYS[1:15]], timeout_ms=3_000)
            world.crash("n1")
            reads = await entry.node.forwarder.execute([Get(key, lease=1) for key in KEYS], timeout_ms=5_000)
            told = [
                read.lease.recently_changed for read in reads if isinstance(read, GetResult) and read.lease
            ]
            assert told == [True] * 15 + [False] * 15

    run(work())


@pytest.mark.parametrize(("deletes", "loads"), [("n1", "n2"), ("n2", "n1")])
def test_a_load_behind_a_partition_does_not_outlive_it(deletes: str, loads: str) -> None:
    async def work() -> None:
        async with cluster(0, nodes=2) as world:
            alone, *others = world.addresses()
            world.network.part([alone], others)
            await asyncio.sleep(2 * LAG_SECONDS + 10)
            await call(world, deletes, Delete(KEYS[0]))
            await call(world, deletes, Set(KEYS[0], b"new"))
            await asyncio.sleep(1)
            await call(world, loads, Set(KEYS[0], b"old"))
            world.network.cut.clear()
            await world.until_whole(60)
            await asyncio.sleep(LAG_SECONDS)
            assert (await call(world, "n1", Get(KEYS[0]))).value != b"old"

    run(work())
