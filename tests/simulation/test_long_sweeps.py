"""Invalidations on nodes so large that a sweep outlasts every timeout."""

import asyncio
from collections.abc import Iterator

import pytest

from cacheservice.errors import NotReady
from cacheservice.node.invalidation import sweeper
from cacheservice.node.invalidation.sweeps import Sweeps
from cacheservice.node.operations import Get, Increment, Set
from cacheservice.node.tombstones.tombstones import RangeKind
from tests.simulation.scenarios import call, simulate
from tests.simulation.world import World

WALK_SECONDS = 20
KEYS = [f"a:{number}" for number in range(20)]


@pytest.fixture(autouse=True)
def walks(monkeypatch: pytest.MonkeyPatch) -> list[Sweeps]:
    """Makes each walk slow, and lists who has begun one."""
    run, begun = Sweeps._run, []

    async def run_slowly(sweeps: Sweeps, steps: Iterator[None]) -> None:
        begun.append(sweeps)
        await asyncio.sleep(WALK_SECONDS)
        await run(sweeps, steps)

    monkeypatch.setattr(Sweeps, "_run", run_slowly)
    return begun


async def fill(world: World) -> None:
    for key in KEYS:
        await call(world, "n1", Set(key, b"7", tags=("t",)))


async def invalidate(world: World, kind: RangeKind, pattern: str, timeout_ms: int = 1_000) -> int:
    host = world.nodes["n1"]
    return (await host.spawn(host.node.invalidations.invalidate(kind, pattern, timeout_ms))).removed


async def served(world: World) -> list[str]:
    return [key for key in KEYS if (await call(world, "n1", Get(key))).value]


@pytest.mark.parametrize(
    ("kind", "pattern", "event"),
    [(RangeKind.PREFIX, "a:", "crash"), (RangeKind.TAG, "t", "join"), (RangeKind.DATABASE_0, "", "none")],
)
def test_an_invalidation_holds_before_its_sweep_ends(kind: RangeKind, pattern: str, event: str) -> None:
    async def story(world: World) -> None:
        await fill(world)
        await invalidate(world, kind, pattern)
        assert world.is_whole()
        if event == "crash":
            world.crash("n2")
        elif event == "join":
            joined = world.start("n4")
            await world.until_whole(10)
            assert not len(joined.node.shard.store)
        assert (await call(world, "n1", Increment(KEYS[0]))).value == 1
        assert await served(world) == KEYS[:1]
        await asyncio.sleep(WALK_SECONDS + 1)
        shards = [host.node.shard for host in world.nodes.values()]
        assert {key for shard in shards for key in shard.store} == {KEYS[0]}
        assert all(shard.part("").is_invalid is None for shard in shards)

    simulate(3, story)


def test_a_patient_caller_gets_the_exact_count_although_reads_remove_entries() -> None:
    async def story(world: World) -> None:
        await fill(world)
        removed = asyncio.create_task(invalidate(world, RangeKind.PREFIX, "a:", 10_000 * WALK_SECONDS))
        await asyncio.sleep(1)
        assert not (await call(world, "n1", Get(KEYS[0]))).value
        assert await removed == len(KEYS)

    simulate(3, story)


@pytest.mark.slow
def test_a_returning_node_needs_few_walks_for_hundreds_of_prefixes(walks: list[Sweeps]) -> None:
    async def story(world: World) -> None:
        await fill(world)
        away = world.nodes["n3"]
        world.network.part([away.address], [world.nodes[each].address for each in ("n1", "n2")])
        await asyncio.sleep(2)
        prefixes = [*(f"other{number}:" for number in range(300)), "a:"]
        await asyncio.gather(*(invalidate(world, RangeKind.PREFIX, each) for each in prefixes))
        world.network.cut.clear()
        await world.until_whole(WALK_SECONDS / 2)
        assert await served(world) == []
        await asyncio.sleep(2 * WALK_SECONDS + 1)
        assert away.node.shard.unswept.is_empty
        assert walks.count(away.node.sweeps) <= 4

    simulate(3, story)


def test_sweeps_that_outlive_their_callers_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(world: World) -> None:
        for prefix in "abc":
            await invalidate(world, RangeKind.PREFIX, prefix)
        with pytest.raises(NotReady, match="still freeing memory") as refusal:
            await invalidate(world, RangeKind.PREFIX, "d")
        assert refusal.value.metadata == {"invalidation": "refused"}
        await asyncio.sleep(WALK_SECONDS)
        await invalidate(world, RangeKind.PREFIX, "d")

    monkeypatch.setattr(sweeper, "MAX_UNSWEPT_BYTES", 3 * sweeper.SWEEP_BYTES)
    simulate(3, story)
