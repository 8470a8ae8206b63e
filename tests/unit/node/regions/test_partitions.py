"""Another region's change that reaches only the losing side, just as a partition begins."""

import asyncio

import pytest

from cacheservice.node.node import Node
from cacheservice.node.operations import Touch
from cacheservice.node.outbox_records import REMOVAL, VALUE, OutboxRecord
from cacheservice.node.regions.messages import Action, Request
from cacheservice.node.regions.regions import regions_of
from tests.unit.node.nodes import Cluster
from tests.unit.node.regions.world import World

pytestmark = pytest.mark.usefixtures("virtual_time")


async def deliver(node: Node, record: OutboxRecord) -> bool:
    """Returns whether the node acknowledges the record."""
    regions = regions_of(node)
    assert regions is not None
    await asyncio.sleep(0.01)  # Past the horizon of a new term.
    request = Request(
        Action.DELIVER, record.path[-1], [record], clocks={node.agreement.process: node.now_ms()}
    )
    return not (await regions.handle(request, 1_000)).refused


async def split_during_delivery(kind: int) -> tuple[Cluster, OutboxRecord]:
    """Returns halves of which only n2, the loser, has a record. It stays pending for a third region."""
    world = await World(("eu", "us", "asia")).start()
    eu = world.clusters["eu"]
    loser = eu.nodes["n2"]
    key = next(filter(loser.ownership.is_primary, (f"c:{number}" for number in range(20))))
    await eu.write("n2", key, b"old")
    await world.quiet()
    world.cut |= {"eu-us", "asia-eu"}
    stamp = loser.shard.next_version()
    record = OutboxRecord(kind, key, stamp, stamp, ("us",))
    eu.cut_off.add("n2")
    assert not await deliver(loser, record)
    await eu.split("n2")
    assert eu.holders(key) == {"n1"}
    return eu, record


@pytest.mark.parametrize("kind", [REMOVAL, VALUE])
async def test_a_repetition_that_the_loser_acknowledges_survives_the_merge(kind: int) -> None:
    eu, record = await split_during_delivery(kind)
    assert await deliver(eu.nodes["n2"], record)
    relayed = OutboxRecord(kind, record.name, record.stamp, record.stamp, ("us", "asia"))
    assert await deliver(eu.nodes["n2"], relayed)  # No record is left to hand to the winner.
    await eu.heal()
    assert not eu.holders(record.name)


async def test_the_winner_applies_the_losers_removal_to_an_entry_that_it_has_touched() -> None:
    eu, record = await split_during_delivery(REMOVAL)
    await eu.one("n1", Touch(record.name, 3_600_000))
    await eu.heal()
    assert await deliver(eu.nodes["n2"], record)
    assert not eu.holders(record.name)


async def test_a_removal_is_applied_again_only_once() -> None:
    eu, record = await split_during_delivery(REMOVAL)
    assert await deliver(eu.nodes["n2"], record)
    await eu.write("n2", record.name, b"new")
    assert await deliver(eu.nodes["n2"], record)
    await eu.heal()
    assert await eu.values("n1", [record.name]) == [b"new"]
