"""Callers who load what is missing through leases, in whole clusters, beside the origin's own history.

A failing seed replays with `pytest tests/simulation/test_loading.py -k SEED`; its events are printed.
"""

import asyncio
from collections import Counter, deque
from random import Random

import pytest

from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import GetOutcome
from cacheservice.node.tombstones.tombstones import RangeKind
from tests.simulation.chaos import QUIET_SECONDS, Chaos
from tests.simulation.loaders import HOUR_MS, KEYS, TTL_MS, Caller, Origin
from tests.simulation.marks import in_simulation
from tests.simulation.virtual_time import run
from tests.simulation.world import World

LEASE_SECONDS = 11.0
"""Longer than a lease, or the pause after failures, may last."""


class WeakOrigin(Origin):
    """Fails if more than `most` loads begin within a second."""

    def __init__(self, most: int) -> None:
        super().__init__()
        self.failed = 0
        self._latest: deque[float] = deque([-1.0] * most, most)

    def load(self, key: str) -> int | None:
        now = asyncio.get_running_loop().time()
        is_too_much = now - self._latest[0] < 1
        self._latest.append(now)
        self.failed += is_too_much
        return None if is_too_much else super().load(key)


async def story(seed: int, seconds: float) -> list[str]:
    random = Random(seed)
    world = World(seed, random.randint(3, 5), max_skew_ms=random.choice((0, 500, HOUR_MS)))
    try:
        await world.until_whole(30)
        origin = Origin()
        callers = [Caller(world, origin, Random(random.random())) for _ in range(8)]
        chaos = Chaos(world, Random(random.random()))
        tasks = [
            asyncio.create_task(chaos.of_topology()),
            *(asyncio.create_task(caller.work(0.3, changes=0.08)) for caller in callers),
        ]
        done, _ = await asyncio.wait(tasks, timeout=seconds, return_when=asyncio.FIRST_EXCEPTION)
        for task in done:
            task.result()
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        await chaos.end()
        # Loaders that were lost twice in a row keep others from loading for a while.
        await asyncio.sleep(2 * LEASE_SECONDS)
        await world.until_whole(QUIET_SECONDS)
        for key in KEYS:
            for node in world.nodes.values():
                assert await callers[0].read(key, node) is not None, f"{key} at {node.node_id}"
        found = sum((caller.found for caller in callers), Counter())
        assert found[GetOutcome.HIT] > sum(origin.loads.values()) > 0
        return world.trace
    except BaseException:
        print(f"seed {seed}; its last events:")
        print("\n".join(world.trace))
        raise
    finally:
        world.stop()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, 4))])
def test_nothing_removed_comes_back_by_a_load(seed: int) -> None:
    run(story(seed, 60 if seed == 0 else 120))  # CI runs seed 0.


@pytest.mark.slow
def test_each_expiry_costs_one_load() -> None:
    async def work() -> None:
        world = World(1, 3)
        await world.until_whole(30)
        origin = Origin()
        callers = [Caller(world, origin, Random(number)) for number in range(20)]
        tasks = [asyncio.create_task(caller.work(0.05, changes=0)) for caller in callers]
        await asyncio.sleep(20)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        # Entries live four to five seconds, for a reader comes at once, and what was loaded is fresh.
        for key in KEYS:
            assert 20 / (TTL_MS / 1_000 + 1) - 1 <= origin.loads[key] <= 20 / (TTL_MS / 1_000) + 1
        found = sum((caller.found for caller in callers), Counter())
        assert found[GetOutcome.MISS] == len(KEYS)
        world.stop()

    run(work())


async def _rush(world: World, origin: Origin, callers: int, key: str) -> list[int | None]:
    nodes = list(world.nodes.values())
    loaders = [Caller(world, origin, Random(number), load_seconds=1) for number in range(callers)]
    return await asyncio.gather(
        *(loader.read(key, nodes[number % len(nodes)]) for number, loader in enumerate(loaders))
    )


@pytest.mark.slow
def test_a_thousand_callers_on_three_nodes_cost_one_load() -> None:
    async def work() -> None:
        world = World(2, 3)
        await world.until_whole(30)
        origin = Origin()
        origin.values["user:1"] = 7
        assert await _rush(world, origin, 1_000, "user:1") == [7] * 1_000
        assert origin.loads["user:1"] == 1
        world.stop()

    run(work())


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_a_key_is_loaded_at_most_twice_if_its_owner_dies(seed: int) -> None:
    async def work() -> None:
        world = World(seed, 4)
        await world.until_whole(30)
        origin = Origin()
        origin.values["user:1"] = 7
        owner = world.nodes["n1"].ring.owners("user:1", 1)[0]
        others = [node for name, node in world.nodes.items() if name != owner]
        loaders = [Caller(world, origin, Random(number), load_seconds=1) for number in range(300)]
        reading = [
            asyncio.create_task(loader.read("user:1", others[number % 3]))
            for number, loader in enumerate(loaders)
        ]
        await asyncio.sleep(0.01 + seed / 10)
        if world.nodes[owner].node.shard.loading.figures().held:
            world.crash(owner)
        found = await asyncio.gather(*reading)
        assert set(found) == {7}
        assert origin.loads["user:1"] <= 2
        world.stop()

    run(work())


@pytest.mark.slow
def test_all_waiters_get_the_error_after_two_slow_failed_loads() -> None:
    async def work() -> None:
        world = World(3, 3, namespaces=Namespaces(NamespacePolicy(slow_failure_ms=0)))
        await world.until_whole(30)
        origin = Origin()
        origin.is_down = True
        started = asyncio.get_running_loop().time()
        assert await _rush(world, origin, 300, "user:1") == [None] * 300
        assert asyncio.get_running_loop().time() - started < 2 * 2.5
        assert origin.loads["user:1"] == 2
        origin.is_down = False
        await asyncio.sleep(LEASE_SECONDS)
        assert await _rush(world, origin, 300, "user:1") == [0] * 300
        world.stop()

    run(work())


@pytest.mark.parametrize("kind", [RangeKind.TAG, RangeKind.PREFIX])
@pytest.mark.parametrize("ahead_ms", [2 * 60_000, 10 * 365 * 24 * HOUR_MS])
def test_a_clock_that_is_ahead_costs_no_loads_after_an_invalidation(kind: RangeKind, ahead_ms: int) -> None:
    async def work() -> None:
        world = World(4, 3)
        await world.until_whole(30)
        wrong, right = world.nodes["n1"], world.nodes["n2"]
        wrong.clock.skew_ms = ahead_ms
        origin = Origin()
        caller = Caller(world, origin, Random(1), load_seconds=0)
        for asked in (wrong, right, wrong):
            origin.loads.clear()
            for key in KEYS:
                await caller.read(key, right)
                pattern = f"t-{key}" if kind is RangeKind.TAG else key
                assert not (await asked.node.invalidations.invalidate(kind, pattern, 1_000)).unreachable
            loaded = origin.loads.copy()
            for _ in range(3):
                for key in KEYS:
                    assert await caller.read(key, right) is not None
            assert origin.loads - loaded == Counter(KEYS)
        world.stop()

    run(work())


async def _lose_everything(most: int, max_loads_per_second: float) -> tuple[int, list[float]]:
    """Crashes all nodes of a warm cluster under a Zipf load, and starts them again.

    The origin bears `most` loads a second. Returns how many it has failed since, and the hit ratios in the
    five seconds before and each five seconds after that.
    """
    policy = NamespacePolicy(max_loads_per_second=max_loads_per_second)
    world = World(5, 3, namespaces=Namespaces(policy))
    await world.until_whole(30)
    random, origin = Random(5), WeakOrigin(most)
    keys = [f"page:{number}" for number in range(200)]
    weights = [1 / number for number in range(1, len(keys) + 1)]

    async def hit_ratio(seconds: float) -> float:
        caller = Caller(world, origin, random, load_seconds=0.05, ttl_ms=HOUR_MS)
        reads: list[asyncio.Task[int | None]] = []
        until = asyncio.get_running_loop().time() + seconds
        while asyncio.get_running_loop().time() < until:
            await asyncio.sleep(random.expovariate(100))
            [key] = random.choices(keys, weights)
            if (node := caller.some_node()) is not None:
                reads.append(asyncio.create_task(caller.read(key, node)))
        await asyncio.wait(reads)
        return caller.found[GetOutcome.HIT] / len(reads)

    await hit_ratio(15)
    ratios = [await hit_ratio(5)]
    for name in list(world.nodes):
        world.crash(name)
    for name in ("n1", "n2", "n3"):
        world.start(name)
    while not all(node.is_open for node in world.nodes.values()):
        await asyncio.sleep(0.01)
    origin.failed = 0
    ratios += [await hit_ratio(5) for _ in range(3)]
    world.stop()
    return origin.failed, ratios


@pytest.mark.slow
def test_a_cluster_that_lost_everything_spares_a_weak_origin() -> None:
    async def work() -> None:
        failed, ratios = await _lose_everything(20, 20)
        assert failed == 0
        assert ratios[1] < 0.8 * ratios[0]
        assert ratios[-1] > 0.95 * ratios[0]
        # Without a limit, it has more than it bears.
        failed, _ = await _lose_everything(20, 0)
        assert failed > 20

    run(work())


def test_simultaneous_waiters_use_nearly_the_whole_load_rate() -> None:
    async def work() -> None:
        world = World(5, 1, namespaces=Namespaces(NamespacePolicy(max_loads_per_second=20)))
        await world.until_whole(30)
        caller = Caller(world, Origin(), Random(5), load_seconds=0.01)
        began = asyncio.get_running_loop().time()
        reads = [caller.read(f"page:{number}", world.nodes["n1"]) for number in range(60)]
        assert await asyncio.gather(*reads) == [0] * 60
        assert asyncio.get_running_loop().time() - began < 60 / 20 * 1.2
        world.stop()

    run(work())
