"""A term that only some of its participants have accepted or saved must not cost journaled writes."""

import asyncio
from dataclasses import replace

import pytest

from cacheservice.node.cluster.messages import Message, Status, Step, Vote
from cacheservice.node.cluster.transport import PeerUnreachable
from tests.simulation.journaled import Counters
from tests.simulation.virtual_time import run
from tests.simulation.world import SimNode, World


async def crash_while_proposing(world: World, names: list[str]) -> None:
    """The nodes accept a term for all nodes, and crash before the others hear of it."""
    proposer, agree = world.nodes[names[0]].node, SimNode.agree
    term = proposer.ownership.term

    async def lose_accepts(sender: SimNode, node_id: str, message: Message, *, timeout_ms: int) -> Status:
        if message.step is Step.ACCEPT and node_id not in names:
            raise PeerUnreachable(node_id, "reset", maybe_executed=True)
        return await agree(sender, node_id, message, timeout_ms=timeout_ms)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SimNode, "agree", lose_accepts)
        proposer.agreement.end_term(term, names[0])
        while any(world.disks.votes[name].vote.accepted.term == term for name in names):
            await asyncio.sleep(0.001)
    for name in names:
        world.crash(name)


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, pytest.param(4, marks=pytest.mark.slow)])
def test_the_writes_of_a_surviving_half_outlast_a_term_that_it_never_accepted(count: int) -> None:
    async def scenario() -> None:
        counters = Counters(0, count)
        world, names = counters.world, list(counters.world.nodes)
        outdated, current = names[: count // 2], names[count // 2 :]
        try:
            await world.until_whole(30)
            assert await counters.increment()
            await crash_while_proposing(world, outdated)
            await asyncio.sleep(3)
            assert await counters.increment()
            world.stop()
            for name in outdated:
                world.start(name)
            await asyncio.sleep(12)  # Among equal ranks, the shortest outage comes first.
            for name in current:
                world.start(name)
            while not all(each.node.ownership.is_serving() for each in world.nodes.values()):
                await asyncio.sleep(0.001)
            assert await counters.increment()
            await world.until_whole(60)
            assert await counters.increment()
        finally:
            world.stop()

    run(scenario())


@pytest.mark.slow
def test_a_survivor_that_cannot_save_its_vote_does_not_serve_alone_after_the_other_has_written() -> None:
    async def fail(_vote: Vote) -> bool:
        return False

    async def scenario() -> None:
        counters = Counters(0, 2)
        world = counters.world
        survivor, other = world.nodes
        try:
            await world.until_whole(30)
            world.crash(other)
            await asyncio.sleep(3)
            assert await counters.increment()
            world.nodes[survivor].node.agreement.saver._storage = replace(
                world.disks.votes[survivor], save=fail
            )
            world.start(other)
            await asyncio.sleep(5)
            world.crash(survivor)
            await asyncio.sleep(3)
            await counters.increment()
            world.crash(other)
            world.start(survivor)
            await asyncio.sleep(40)  # It stops waiting for the other node.
            await counters.increment()
            world.start(other)
            await world.until_whole(60)
            assert await counters.increment()
        finally:
            world.stop()

    run(scenario())
