"""A whole cluster under faults. A failing seed replays with `pytest -k 'test_name and seed'`."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from cacheservice.membership import State
from cacheservice.node.operations import (
    Get,
    GetOutcome,
    GetResult,
    Increment,
    IncrementResult,
    Set,
    SetResult,
)
from cacheservice.node.tombstones.tombstones import RangeKind
from tests.simulation.marks import in_simulation
from tests.simulation.virtual_time import run
from tests.simulation.world import World

SEEDS = [0, *in_simulation(range(1, 4))]
TIMEOUT_MS = 5_000


def simulate(seed: int, count: int, scenario: Callable[[World], Awaitable[None]], skew_ms: int = 0) -> None:
    async def once() -> None:
        world = World(seed, count, max_skew_ms=skew_ms)
        await world.until_whole(20)
        await scenario(world)
        world.stop()

    print(f"seed {seed}")
    run(once())


@pytest.mark.parametrize("seed", SEEDS)
def test_nodes_find_each_other_and_agree_on_the_ring(seed: int) -> None:
    async def scenario(world: World) -> None:
        assert len({node.ring.epoch for node in world.nodes.values()}) == 1

    simulate(seed, 7, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_crash_is_found_out_and_a_restart_elsewhere_taken_in(seed: int) -> None:
    async def scenario(world: World) -> None:
        world.crash("n2")
        await world.until_whole(20)
        assert all(node.members(State.DEAD) == {"n2"} for node in world.nodes.values())
        world.start("n2")
        await world.until_whole(10)

    simulate(seed, 5, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_no_live_node_is_declared_dead_with_one_percent_loss(seed: int) -> None:
    async def scenario(world: World) -> None:
        world.network.loss = 0.01
        await asyncio.sleep(60 if seed == 0 else 300)  # CI runs seed 0.
        assert not any("-> dead" in line for line in world.trace)

    simulate(seed, 5, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_parted_cluster_heals(seed: int) -> None:
    async def scenario(world: World) -> None:
        addresses = [node.address for node in world.nodes.values()]
        world.network.part(addresses[:2], addresses[2:])
        await asyncio.sleep(60)
        assert world.nodes["n1"].members(State.ALIVE) == {"n1", "n2"}
        world.network.cut.clear()
        await world.until_whole(90)
        assert len({node.ring.epoch for node in world.nodes.values()}) == 1

    simulate(seed, 5, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("fault", ["crash", "hang"])
def test_losing_a_node_loses_no_acknowledged_write_and_fails_no_request(seed: int, fault: str) -> None:
    async def scenario(world: World) -> None:
        entries = [f"key:{number}" for number in range(200)]
        nodes = list(world.nodes.values())
        latest: dict[str, bytes] = {}
        replicas: dict[str, int] = {}

        async def write(key: str, value: bytes) -> None:
            via = world.rng.choice([node for node in nodes if node.node_id != "n3"])
            [answer] = await via.node.forwarder.execute([Set(key, value)], timeout_ms=TIMEOUT_MS)
            assert isinstance(answer, SetResult), answer
            assert answer.stored
            latest[key] = value
            replicas[key] = answer.replicas

        for key in entries:
            await write(key, b"first")
        assert set(replicas.values()) == {2}
        if fault == "crash":
            world.crash("n3")
        else:
            world.network.hung.add(world.nodes.pop("n3").address)
        for key in entries[::2]:
            await write(key, b"second")
        for key in entries:
            via = world.rng.choice([node for node in nodes if node.node_id != "n3"])
            [answer] = await via.node.forwarder.execute([Get(key)], timeout_ms=TIMEOUT_MS)
            assert isinstance(answer, GetResult), answer
            assert answer.outcome is GetOutcome.HIT, key
            assert answer.value == latest[key]
        await world.until_whole(20)
        answers = await nodes[0].node.forwarder.execute([Get(key) for key in entries], timeout_ms=TIMEOUT_MS)
        expected = [latest[key] for key in entries]
        assert [answer.value for answer in answers if isinstance(answer, GetResult)] == expected

    simulate(seed, 4, scenario, skew_ms=500)


@pytest.mark.parametrize("seed", SEEDS)
def test_an_invalidation_does_not_wait_for_a_node_that_stands_still(seed: int) -> None:
    async def scenario(world: World) -> None:
        keys = [f"key:{number}" for number in range(60)]
        via, stopped = world.nodes["n1"].node, world.nodes["n3"]
        await via.forwarder.execute([Set(key, b"v") for key in keys], timeout_ms=TIMEOUT_MS)
        standing_still = asyncio.create_task(world.stand_still(stopped, 4))
        async with asyncio.timeout(TIMEOUT_MS / 1_000):
            done = await via.invalidations.invalidate(RangeKind.PREFIX, "key:", TIMEOUT_MS)
        assert done.unreachable == ("n3",)
        await standing_still
        for node in (stopped, *world.nodes.values()):
            answers = await node.node.forwarder.execute([Get(key) for key in keys], timeout_ms=TIMEOUT_MS)
            assert {getattr(answer, "outcome", answer) for answer in answers} == {GetOutcome.MISS}

    simulate(seed, 4, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_node_that_comes_back_empty_serves_what_its_replicas_hold(seed: int) -> None:
    async def scenario(world: World) -> None:
        keys = [f"key:{number}" for number in range(60)]
        await world.nodes["n1"].node.forwarder.execute(
            [Set(key, b"v") for key in keys], timeout_ms=TIMEOUT_MS
        )
        world.crash("n2")
        await world.until_whole(20)
        world.start("n2")
        await world.until_whole(20)
        for node in world.nodes.values():
            answers = await node.node.forwarder.execute([Get(key) for key in keys], timeout_ms=TIMEOUT_MS)
            assert [answer.value for answer in answers if isinstance(answer, GetResult)] == [b"v"] * 60

    simulate(seed, 4, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_an_increment_is_never_done_twice(seed: int) -> None:
    async def scenario(world: World) -> None:
        world.network.loss = 0.05
        via = world.nodes["n1"]
        sure = unsure = 0
        for _ in range(100):
            [answer] = await via.serve(Increment("counter", 1), TIMEOUT_MS)
            if isinstance(answer, IncrementResult):
                sure += 1
                assert answer.value <= sure + unsure
            else:
                unsure += 1
        assert sure > 50
        assert unsure > 0

    simulate(seed, 3, scenario)
