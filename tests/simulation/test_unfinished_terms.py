"""A term that only some of its participants have accepted must not cost journaled writes."""

from __future__ import annotations

import asyncio

import pytest

from cacheservice.node.cluster.configuration import Message, Status, Step
from cacheservice.node.cluster.transport import PeerUnreachable
from tests.simulation.test_journal import Counters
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
