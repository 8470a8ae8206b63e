"""Only an operator gives a disk up, and that loses no write which another disk has."""

import asyncio

import pytest

from cacheservice.errors import NoOwnerReachable
from cacheservice.node.operations import Get, Set
from tests.simulation.journaled import JOURNALED
from tests.simulation.scenarios import call, key_of, simulate
from tests.simulation.world import World

pytestmark = pytest.mark.slow


async def forget(world: World, asked: str, *node_ids: str) -> None:
    host = world.nodes[asked]
    assert await host.spawn(host.node.proposer.forget(node_ids))


@pytest.mark.parametrize("returns", [True, False])
def test_the_merge_waits_for_a_dead_fallback_until_it_returns_or_is_forgotten(returns: bool) -> None:
    async def story(world: World) -> None:
        ring, ownership, fallback = world.nodes["n1"].ring, world.nodes["n2"].node.ownership, "n6"
        world.crash("n1")  # While it is excluded, the handoff to the new node waits.
        world.start(fallback)
        while fallback not in ownership.configuration.members:
            await asyncio.sleep(0.01)
        key = next(
            key
            for key in map(str, range(10_000))
            if set(ring.owners(key, 2)) == {"n1", "n2"} and ownership.holders(key).replicas == [fallback]
        )
        await call(world, "n2", Set(key, b"last"))
        world.crash("n2")
        world.crash(fallback)
        survivor, host = next(iter(world.nodes.items()))
        await asyncio.sleep(20)
        await forget(world, survivor, "n1", "n2")
        await asyncio.sleep(20)
        [result] = await host.spawn(host.serve(Get(key), 1_000))
        assert isinstance(result, NoOwnerReachable)
        assert f"({fallback})" in str(result)
        if returns:
            world.start(fallback)
        else:
            await forget(world, survivor, fallback)
        await world.until_whole(60)
        assert ((await call(world, survivor, Get(key))).value == b"last") == returns

    simulate(5, story, JOURNALED)


def test_owners_that_restart_with_empty_disks_are_awaited_until_they_are_forgotten() -> None:
    async def story(world: World) -> None:
        key = key_of(world, "n1", "n2")
        await call(world, "n1", Set(key, b"last"))
        node, names = world.nodes["n3"].node, list(world.nodes)
        node.agreement.end_term(node.ownership.term, "n3")
        await asyncio.sleep(1)
        for node_id in names:
            world.crash(node_id)
        world.disks.lose("n1")
        world.disks.lose("n2")
        for node_id in names:
            world.start(node_id)
        await asyncio.sleep(60)
        host = world.nodes["n3"]
        assert isinstance((await host.spawn(host.serve(Get(key), 1_000)))[0], NoOwnerReachable)
        await forget(world, "n3", "n1", "n2")
        assert not (await call(world, "n3", Get(key))).value

    simulate(5, story, JOURNALED)
