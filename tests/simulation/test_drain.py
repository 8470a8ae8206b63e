"""A node that is told to stop waits for other nodes only if they may still take its entries."""

import asyncio

import pytest

from cacheservice.node.cluster.configuration import FINAL
from tests.simulation.restarts import KEYS, read, simulate, start_all, write
from tests.simulation.virtual_time import now
from tests.simulation.world import World


@pytest.mark.parametrize("has_disks", [False, True])
@pytest.mark.parametrize(
    "pause", [0, 1, 3]
)  # Before a term excludes the others, after it, and after RESTART_MS.
def test_the_survivor_of_crashes_stops_promptly(has_disks: bool, pause: float) -> None:
    async def story(world: World) -> None:
        await write(world, KEYS, b"v")
        world.crash("n2")
        world.crash("n3")
        await asyncio.sleep(pause)
        survivor, began = world.nodes["n1"], now()
        await world.drain(survivor, 60)
        assert now() - began < 2
        assert survivor.node.left_behind() == len(survivor.node.shard.store) > 0
        if has_disks:
            held = [key for key in KEYS if survivor.node.shard.holds(key)]
            await start_all(world, ["n1", "n2", "n3"], pause=0)
            assert await read(world.nodes["n1"], held) == [b"v"] * len(held)

    simulate(0, 3, story, has_disks=has_disks)


@pytest.mark.slow
def test_nodes_that_stop_together_after_a_crash_write_final_snapshots() -> None:
    async def story(world: World) -> None:
        await write(world, KEYS, b"v")
        world.crash("n3")
        await asyncio.sleep(1)
        began = now()
        await asyncio.gather(*map(world.drain, list(world.nodes.values())))
        assert now() - began < 2
        await start_all(world, ["n1", "n2"], pause=0)
        assert [each.node.agreement.recovered.restored for each in world.nodes.values()] == [FINAL] * 2
        assert await read(world.nodes["n1"]) == [b"v"] * len(KEYS)

    simulate(0, 3, story)


@pytest.mark.parametrize("fault", ["pause", "firewall"])
def test_a_drain_outlasts_a_short_absence_of_all_other_nodes(fault: str) -> None:
    async def story(world: World) -> None:
        await write(world, KEYS, b"v")
        leaving, *others = world.nodes.values()
        drain = asyncio.create_task(world.drain(leaving, 60))
        if fault == "pause":
            await asyncio.gather(*(world.stand_still(each, 3) for each in others))
        else:
            world.network.rejects = True
            world.network.part([leaving.address], [each.address for each in others])
            await asyncio.sleep(3)
            world.network.cut.clear()
        assert not drain.done()
        await drain
        await world.until_whole(30)
        assert all(each.node.shard.holds(key) for each in others for key in KEYS)

    simulate(0, 3, story)
