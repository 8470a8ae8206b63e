"""Which reads a node answers between its promise of a term and that term's beginning."""

import asyncio
from dataclasses import replace

import pytest

from cacheservice.node.cluster.configuration import Configuration, Flush
from cacheservice.node.cluster.messages import Message, Step
from cacheservice.node.cluster.ownership import MAX_AWAITED_KEYS
from cacheservice.node.cluster.timeouts import READ_LEASE_MS
from cacheservice.node.node import Node
from cacheservice.node.operations import Get, GetResult, Set
from cacheservice.node.tasks import resolve
from cacheservice.node.tombstones.tombstones import RangeKind
from tests.unit.node.nodes import RING, TIMEOUT_MS, Cluster

pytestmark = pytest.mark.usefixtures("virtual_time")

KEYS = [f"k{number}" for number in range(40)]
THREE = ("n1", "n2", "n3")


def readable(node: Node) -> set[str]:
    return {key for key in KEYS if node.primary.get_value(key) is not None}


@pytest.mark.slow
@pytest.mark.parametrize("event", ["join", "drain", "exclusion"])
async def test_a_key_that_keeps_its_primary_is_always_read_and_none_on_two_nodes(event: str) -> None:
    cluster = await Cluster().start(*THREE)
    await cluster.execute("n1", *(Set(key, b"v") for key in KEYS))
    first = cluster.nodes["n1"]
    kept = {key for key in readable(first) if RING.owners(key, 1) == ("n1",)}
    cluster.response_ms, terms, paused = 5, first.agreement.terms, 0
    if event == "join":
        cluster.add("n4")
    elif event == "drain":
        cluster.gossip(leaving=["n3"])
    else:
        cluster.cut_off.add("n3")
    while first.agreement.terms < terms + (1 if event == "exclusion" else 2):
        await asyncio.sleep(0.001 if not first.ownership.is_serving() else 0.004)
        if not first.ownership.is_serving():
            paused += 1
            read = [readable(node) for name, node in cluster.nodes.items() if name not in cluster.cut_off]
            assert kept <= read[0]
            assert sum(map(len, read)) == len(set().union(*read))
    assert kept
    assert paused


async def promise(node: Node) -> Configuration:
    """Has the node promise the next term, and returns a proposal for it that changes nothing."""
    current, ballot = node.ownership.configuration, node.agreement.vote.promised + 1
    await node.agreement.handle("n2", Message(current.term, Step.PREPARE, ballot, current.members))
    placements = {name: replace(each, term=ballot) for name, each in current.placements.items()}
    return replace(current, term=ballot, placements=placements)


async def accept(node: Node, proposal: Configuration) -> None:
    await node.agreement.handle("n2", Message(node.ownership.term, Step.ACCEPT, proposal=proposal))


async def test_after_accepting_a_node_reads_no_key_that_another_may_be_writing() -> None:
    node = (await Cluster().start(*THREE)).nodes["n1"]
    own = readable(node)
    proposal = await promise(node)
    assert readable(node) == own
    assert node.primary.get_many(sorted(own), lease=1) is None
    assert isinstance(node.coordinator.execute([Get(key) for key in own], TIMEOUT_MS), list)
    [(guarantee, placed)] = proposal.placements.items()
    behind = replace(placed, ranks={"n1": 1, "n2": 0, "n3": 1})
    await accept(node, replace(proposal, placements={guarantee: behind}))
    assert (
        set() < readable(node) == {key for key in own if "n2" not in node.ownership.holders(key).owners} < own
    )
    await accept(node, await promise(node))  # The first proposal may have been committed.
    assert not readable(node)


async def test_a_read_does_not_overtake_a_write_that_waits_for_the_term() -> None:
    node = (await Cluster().start(*THREE)).nodes["n1"]
    key, *others = sorted(readable(node))
    await promise(node)
    write = node.coordinator.execute([Set(key, b"new")], TIMEOUT_MS)
    read = node.coordinator.execute([Get(key)], TIMEOUT_MS)
    assert readable(node) == set(others)
    [result] = await resolve(read)
    assert isinstance(result, GetResult)
    assert result.value == b"new"
    await resolve(write)
    await promise(node)
    assert key in readable(node)
    node.ownership.hold_reads([f"other{number}" for number in range(MAX_AWAITED_KEYS + 1)])
    assert not readable(node)


@pytest.mark.parametrize("reason", ["flush", "merge", "loss", "lease"])
async def test_all_reads_wait_if_entries_may_be_outdated(reason: str) -> None:
    cluster = await Cluster().start(*THREE)
    node = cluster.nodes["n1"]
    proposal = await promise(node)
    assert readable(node)
    if reason == "flush":
        await accept(node, replace(proposal, flushes=(Flush(RangeKind.PREFIX, "", 1_000, version=1),)))
    elif reason == "merge":
        await accept(node, replace(proposal, listed_since=1))
    elif reason == "loss":
        await accept(node, replace(proposal, lost_in=proposal.term))
    else:
        cluster.cut_off.add("n1")
        await asyncio.sleep(READ_LEASE_MS / 1_000)
    assert not readable(node)
