"""Scans and watchers of a node that misses writes."""

from __future__ import annotations

import pytest

from cacheservice.errors import NotReady
from cacheservice.node.node import Node
from cacheservice.node.shard.events import Lost
from cacheservice.node.shard.sweeps import Limits
from tests.unit.node.cluster import Cluster, key_owned_by

KEY = key_owned_by("n1", "n2")


async def listed(node: Node, term: int = 0) -> tuple[list[bytes], bool]:
    page, is_complete = await node.listing.page(
        term, (), "", 0, Limits(10, 1 << 20, True), node.now_ms() + 500
    )
    return [entry.value for _, entry, _ in page.entries], is_complete


async def test_a_scan_keeps_its_primaries_and_lists_no_outdated_entry(cluster: Cluster) -> None:
    first, second = cluster.nodes["n1"], cluster.nodes["n2"]
    await cluster.write("n1", KEY, b"old")
    term = first.ownership.term
    await cluster.exclude("n1")
    await cluster.write("n2", KEY, b"new")
    await cluster.until(lambda: not first.ownership.is_serving())
    with pytest.raises(NotReady):
        await listed(first, term)
    assert await listed(second, term) == ([], True)
    assert await listed(second) == ([b"new"], True)
    await cluster.heal()
    assert await listed(first, term) == ([b"new"], True)


async def test_a_member_that_lags_reports_its_page_as_incomplete(cluster: Cluster) -> None:
    first = cluster.nodes["n1"]
    await cluster.write("n1", KEY, b"old")
    term = first.ownership.term
    await cluster.exclude("n1")
    await cluster.exclude("n4")
    cluster.cut_off.remove("n1")
    await cluster.until(lambda: first.ownership.joined > term)
    assert await listed(first, term) == ([], False)


async def test_keys_without_a_holder_are_reported(cluster: Cluster) -> None:
    ownership = cluster.nodes["n3"].ownership
    await cluster.write("n3", key_owned_by("n3"), b"delays the handoff")
    assert not ownership.configuration.missing_holders()
    cluster.crash("n1")
    cluster.crash("n2")
    cluster.gossip()
    await cluster.until(lambda: len(ownership.configuration.seats) == 2)
    assert ownership.configuration.missing_holders() == {"n1", "n2"}


@pytest.mark.parametrize(("watched", "has_gap"), [("n1", True), ("n2", False)])
async def test_only_the_excluded_node_reports_a_gap(cluster: Cluster, watched: str, has_gap: bool) -> None:
    events = cluster.nodes[watched].events
    backlog = events.backlog(lambda: None)
    with events.watched((), backlog):
        await cluster.exclude("n1")
        await cluster.heal()
    assert (Lost(0) in [each.event for each, _ in iter(backlog.take, None)]) is has_gap


async def test_an_excluded_node_does_not_vouch_for_the_time_of_a_missed_write(cluster: Cluster) -> None:
    first = cluster.nodes["n1"]
    await cluster.exclude("n1")
    await cluster.write("n2", KEY, b"new")
    written_at = first.now_ms()
    await cluster.until(lambda: first.now_ms() > written_at)
    heartbeat = first.events.alive()
    assert heartbeat.at_ms - heartbeat.unconfirmed_ms <= written_at
