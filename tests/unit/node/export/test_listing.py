"""Pages of a node's entries, and scans and watchers of a node that misses writes."""

import pytest

from cacheservice.errors import NotReady
from cacheservice.node.export.entries import EntryPage, Keys
from cacheservice.node.export.index import bound_at, sort_key
from cacheservice.node.export.listing import STEPS_PER_PAGE
from cacheservice.node.node import Node
from cacheservice.node.shard.events import Lost
from cacheservice.store import Entry, pack
from tests.unit.node.nodes import Cluster, key_owned_by

KEY = key_owned_by("n1", "n2")


def empty_page(node: Node, rows: int = 100, size: int = 1 << 20, *, with_values: bool = True) -> EntryPage:
    return EntryPage(node.shard.compression, rows, size, with_values=with_values)


async def listed(node: Node, term: int = 0) -> list[str]:
    page = Keys()
    await node.listing.fill(page, "", term or node.ownership.term, 0, 100, 1 << 20)
    return page.keys


@pytest.mark.parametrize(
    ("rows", "size", "with_values", "expected"),
    [
        (4, 4_000, False, 4),
        (100, 4_000, True, 3),
        (100, 4_000, False, 10),
        (100, 500, False, 3),
        (100, 10, False, 1),
    ],
)
async def test_a_page_is_bounded_but_holds_one_entry(
    cluster: Cluster, rows: int, size: int, with_values: bool, expected: int
) -> None:
    found: dict[bytes, bytes] = {b"key:%d" % number: pack(Entry(bytes(1_000), 1, 0)) for number in range(10)}
    page, end = empty_page(cluster.nodes["n1"], rows, size, with_values=with_values), bound_at(1 << 64)
    assert (page.add(found, bound_at(0), end, 0) == end) is (expected == 10)
    assert page.rows == expected


@pytest.mark.parametrize(("count", "is_full"), [(60, False), (200, True)])
async def test_a_page_ends_early_rather_than_cut_a_large_range(
    cluster: Cluster, count: int, is_full: bool
) -> None:
    found = {b"key:%d" % number: pack(Entry(b"", 1, 0)) for number in range(count)}
    page, end = empty_page(cluster.nodes["n1"], count * 3 // 2), bound_at(1 << 64)
    assert page.add(found, bound_at(0), end, 0) == end
    assert (page.rows, page.is_full) == (count, is_full)


async def test_stale_entries_are_listed_and_dead_ones_are_not(cluster: Cluster) -> None:
    found: dict[bytes, bytes] = {
        b"dead": pack(Entry(b"", 1, 0, expires=1_000)),
        b"stale": pack(Entry(b"", 1, 0, expires=1_000, stale_ms=1)),
    }
    page = empty_page(cluster.nodes["n1"])
    page.add(found, bound_at(0), bound_at(1 << 64), 1_000)
    assert [each.key for each in page.entries] == ["stale"]


async def test_a_page_ends_when_it_has_looked_through_enough(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.store.store.MAX_ENTRIES", 4)
    node = cluster.nodes["n1"]
    for number in range(4 * STEPS_PER_PAGE + 1):
        node.shard.store.set(f"key:{number}", pack(Entry(b"", 1, 0)))
    assert await node.listing.fill(Keys(), "other", node.ownership.term, 0, 100, 1 << 20)


async def test_a_page_of_keys_costs_by_its_size(cluster: Cluster) -> None:
    node, page = cluster.nodes["n1"], Keys()
    keys = [key for number in range(4_000) if node.ownership.is_primary(key := f"key:{number}")]
    node.shard.store.set_many([(key, pack(Entry(b"", 1, 0))) for key in keys])
    assert await node.listing.fill(page, "", node.ownership.term, 0, 100, 1 << 20)
    assert 100 <= len(page.keys) < 200
    assert 2 <= node.shard.scheduler.stats["scan"].steps + 1 <= 5


async def test_only_the_primary_of_the_present_term_lists_an_entry(cluster: Cluster) -> None:
    first, second = cluster.nodes["n1"], cluster.nodes["n2"]
    await cluster.write("n1", KEY, b"old")
    assert (await listed(first), await listed(second)) == ([KEY], [])
    term = first.ownership.term
    await cluster.exclude("n1")
    await cluster.write("n2", KEY, b"new")
    await cluster.until(lambda: not first.ownership.is_serving())
    for node in (first, second):
        with pytest.raises(NotReady):
            await listed(node, term)
    assert await listed(second) == [KEY]


async def test_a_member_that_lags_lists_no_outdated_entry(cluster: Cluster) -> None:
    first = cluster.nodes["n1"]
    await cluster.write("n1", KEY, b"old")
    term = first.ownership.term
    await cluster.exclude("n1")
    await cluster.exclude("n4")
    cluster.cut_off.remove("n1")
    await cluster.until(lambda: first.ownership.joined > term and first.ownership.is_serving())
    assert await listed(first) == []


async def test_keys_without_a_holder_are_reported(cluster: Cluster) -> None:
    ownership = cluster.nodes["n3"].ownership
    await cluster.write("n3", key_owned_by("n3"), b"delays the handoff")
    assert not ownership.configuration.missing_holders()
    cluster.crash("n1")
    cluster.crash("n2")
    cluster.gossip()
    await cluster.until(lambda: len(ownership.configuration.records) == 2)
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


@pytest.mark.parametrize(("rows", "size"), [(7, 1 << 20), (100, 4_000)], ids=["rows", "bytes"])
async def test_a_range_that_is_cut_resumes_with_the_rest(cluster: Cluster, rows: int, size: int) -> None:
    found = {b"key:%d" % number: pack(Entry(bytes(1_000), 1, 0)) for number in range(20)}
    start, end, keys = bound_at(0), bound_at(1 << 64), []
    while start < end:
        page = empty_page(cluster.nodes["n1"], rows, size)
        rest = {key: stored for key, stored in found.items() if sort_key(0, key) >= start}
        start = page.add(rest, start, end, 0)
        keys += [each.key.encode() for each in page.entries]
    assert sorted(keys) == sorted(found)
