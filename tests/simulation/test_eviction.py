"""Pages flood full nodes. Jobs, locks, rate limits and keys in use stay, whichever node holds them."""

import asyncio

import pytest

from cacheservice.node.namespaces import JournalMode
from cacheservice.node.operations import EXCLUSIVE_LOCK, Get, RateLimit, Set
from cacheservice.store import POLICIES
from tests.simulation.flooded import HOUR_MS, MAX_BYTES, Story, flood, simulate, some_node
from tests.simulation.restarts import crash_all, start_all, stop_all
from tests.simulation.scenarios import call
from tests.simulation.world import World

NUMBERS = range(20)


async def admitted(world: World) -> int:
    """Asks for each job's key, lock and rate limit. Returns how many of them were free."""
    via, free = some_node(world), 0
    for number in NUMBERS:
        lock = Set(f"lock:{number}", b"me", HOUR_MS, if_absent=True, exact_ttl=True, lock=EXCLUSIVE_LOCK)
        free += (await call(world, via, lock)).stored
        free += (await call(world, via, Set(f"jobs:{number}", bytes(500), if_absent=True))).stored
        free += (await call(world, via, RateLimit(f"limit:{number}", 1, HOUR_MS, 1))).allowed
    return free


def fewest_copies(world: World) -> int:
    keys = [f"{name}:{number}" for name in ("lock", "jobs", "limit") for number in NUMBERS]
    return min(sum(each.node.shard.holds(key) for each in world.nodes.values()) for key in keys)


async def two_crashes(world: World) -> None:
    for name in ("n1", "n2"):
        world.crash(name)
        await world.until_whole(120)
        await flood(world)


async def replacement(world: World) -> None:
    for old, new in (("n1", "n4"), ("n2", "n5"), ("n3", "n6")):
        world.start(new)
        await world.until_whole(60)
        await flood(world, 100)
        await world.drain(world.nodes[old])
        await world.until_whole(60)


async def scale_in(world: World) -> None:
    await world.drain(world.nodes["n1"])
    await world.until_whole(60)


async def restart_from_snapshots(world: World) -> None:
    names = list(world.nodes)
    await stop_all(world, pause=0)
    await start_all(world, names, pause=1)
    await world.until_whole(60)


async def restart_from_journals(world: World) -> None:
    await start_all(world, crash_all(world), pause=1)
    await world.until_whole(60)


@pytest.mark.slow
@pytest.mark.parametrize(
    "policy",
    [
        "lru",
        *[pytest.param(each, marks=pytest.mark.simulation) for each in sorted(POLICIES.keys() - {"lru"})],
    ],
)
@pytest.mark.parametrize(
    "event", [two_crashes, replacement, scale_in, restart_from_snapshots, restart_from_journals]
)
def test_what_cannot_be_loaded_again_keeps_its_copies(event: Story, policy: str) -> None:
    async def story(world: World) -> None:
        assert await admitted(world) == 3 * len(NUMBERS)
        await flood(world)
        assert fewest_copies(world) == 2
        await event(world)
        await flood(world)
        assert fewest_copies(world) == min(2, len(world.nodes))
        assert await admitted(world) == 0
        assert all(each.node.shard.part("").stats.evictions for each in world.nodes.values())

    simulate(story, policy, JournalMode.WRITE if event is restart_from_journals else JournalMode.NONE)


@pytest.mark.slow
def test_a_key_that_only_fails_conditions_stays_on_its_replica_too() -> None:
    async def story(world: World) -> None:
        await flood(world)
        for step in range(40):
            for number in NUMBERS:
                result = await call(world, "n1", Set(f"order:{number}", b"1", HOUR_MS, if_absent=True))
                assert result.stored == (step == 0)
            await flood(world, 5)
            await asyncio.sleep(1)
        world.crash("n2")
        for number in NUMBERS:
            assert (await call(world, "n1", Get(f"order:{number}"))).value == b"1"

    simulate(story)


@pytest.mark.slow
def test_large_values_that_follow_small_ones_get_both_copies() -> None:
    async def story(world: World) -> None:
        for step in range(12):
            await asyncio.gather(*(call(world, "n1", Set(f"{step}:{each}", b"")) for each in range(300)))
        for step in range(10):
            await call(world, "n1", Set(f"report:{step}", bytes(MAX_BYTES // 3)))
            assert sum(each.node.shard.holds(f"report:{step}") for each in world.nodes.values()) == 2

    simulate(story)
