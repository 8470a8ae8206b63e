"""The one way back, however a node was given up: what it may offer, and how the wait is shown and ended."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

import pytest

from cacheservice.node.cluster.availability import Cause
from cacheservice.node.cluster.transport import OfferKind
from cacheservice.node.operations import Delete, Set
from cacheservice.node.returning.fingerprints import MAX_FINGERPRINTS
from cacheservice.node.returning.given_up_writes import LISTING_MS
from cacheservice.node.shard import merging
from cacheservice.server.diagnostics.outages import assess
from cacheservice.server.diagnostics.status import facts_of
from tests.simulation.absences import ITEMS, Site, on_site
from tests.simulation.rounds import start, stop
from tests.simulation.scans import LISTINGS, pages

pytestmark = pytest.mark.slow

Departure = Callable[[Site], Awaitable[None]]
"""Has n3 given up, and n2 stopped or crashed."""


async def unfinished_drains(site: Site) -> None:
    await stop(site, ["n2", "n3"], seconds=1)
    await site.until(lambda: "n3" in site.configuration.given_up_away)


async def a_crash_during_a_restart(site: Site) -> None:
    await site.stop("n3")
    site.crash("n2")
    await site.until(lambda: "n3" in site.configuration.given_up_away)


departures = pytest.mark.parametrize("leave", [unfinished_drains, a_crash_during_a_restart])


@departures
def test_status_names_the_node_until_it_is_forgotten(leave: Departure) -> None:
    async def story(site: Site) -> None:
        def actions() -> list[str]:
            warnings = assess(facts_of(site.host.node)).warnings
            return [each.action for each in warnings if each.cause is Cause.AWAITED]

        await leave(site)
        [action] = actions()
        assert "n3" in action
        assert "cacheservice forget" in action
        await site.host.node.proposer.forget(["n2", "n3"])
        await site.until(lambda: not site.configuration.given_up, 1)
        assert not actions()

    on_site(story, 5)


@departures
@pytest.mark.parametrize("step_ms", [0, -3_600_000])
def test_an_entry_that_has_expired_meanwhile_does_not_return(leave: Departure, step_ms: int) -> None:
    async def story(site: Site) -> None:
        writes = [Set(key, b"", ttl_ms=40_000) for key in ITEMS]
        await site.host.node.forwarder.execute(writes, timeout_ms=1_000)
        site.allowed |= {key: {None} for key in ITEMS}
        await leave(site)
        site.world.clock_steps_ms |= dict.fromkeys(("n2", "n3"), step_ms)
        await asyncio.sleep(41)
        await start(site, ["n2", "n3"])
        await site.until(lambda: not site.configuration.given_up, step=0.01)
        assert not await site.lost(ITEMS)

    on_site(story, 5)


def test_a_node_that_was_killed_before_it_closed_its_log_offers_nothing() -> None:
    async def story(site: Site) -> None:
        disks = site.world.disks
        for host in site.world.nodes.values():
            await disks.write(host.node, host.clock)
        old = {each: disks.copy(each) for each in ("n2", "n3")}
        old = {each: replace(it.snapshot, blocks=list(it.snapshot.blocks)) for each, it in old.items()}
        await site.write(ITEMS, deletes=True)
        await unfinished_drains(site)
        for node_id, snapshot in old.items():
            disks.put_back(node_id, replace(disks.copy(node_id), snapshot=snapshot, is_final=False))
        await start(site, ["n2", "n3"])
        await site.world.until_whole(120)
        assert not await site.lost(ITEMS)

    on_site(story, 5)


@pytest.mark.simulation
def test_an_invalidation_early_in_a_long_delay_holds_after_a_loss() -> None:
    async def story(site: Site) -> None:
        site.world.restart_ms = LISTING_MS
        async with site.stopped("n3"):
            await site.invalidate("item:1")
            await asyncio.sleep(200)
            site.crash("n2")
            await site.until(lambda: site.configuration.given_up)
            await asyncio.sleep(LISTING_MS / 1_000 - 100)
        await site.settle()
        assert not await site.lost([key for key in ITEMS if key.startswith("item:1")])

    on_site(story, 4)


async def leave_with_only_copies(site: Site) -> list[str]:
    """Has the drain of n3 time out, and returns the keys whose entries its replicas had evicted."""
    n3 = site.node("n3")
    n3.anti_entropy._is_paused = n3.handoff._is_paused = lambda: True
    theirs = list(filter(n3.ownership.is_primary, ITEMS))
    for key in theirs:
        site.node(n3.ownership.holders(key).replicas[0]).shard.discard(key)
    await stop(site, ["n3"], seconds=1)
    await site.until(lambda: "n3" in site.configuration.given_up_away)
    return theirs


async def overflow(site: Site, count: int = 1_000) -> None:
    """Deletes some items, then so many other keys that each node folds its list, and then more items."""
    for host in site.world.nodes.values():
        if count < MAX_FINGERPRINTS:
            host.node.budgets.by_resource["writes without a last holder"].limit = 4_000
    await site.write(ITEMS[::7], deletes=True)
    for first in range(0, count, 1_000):
        deletions = [Delete(f"item:new:{first + number}") for number in range(1_000)]
        await site.host.node.forwarder.execute(deletions, timeout_ms=10_000)
    await site.write(ITEMS[1::7], deletes=True)
    for host in site.world.nodes.values():
        for key in ITEMS:
            host.node.shard.tombstones.forget(key)


@pytest.mark.parametrize(
    ("nodes", "zones", "count"),
    [(3, 1, 1_000), (6, 2, 2_000), pytest.param(3, 1, 120_000, marks=pytest.mark.simulation)],
)
@pytest.mark.parametrize("away", [0, 30], ids=["during the handoff", "after it"])
def test_one_unfinished_drain_loses_nothing_however_many_keys_are_written(
    nodes: int, zones: int, count: int, away: float
) -> None:
    async def story(site: Site) -> None:
        await leave_with_only_copies(site)
        await overflow(site, count)
        await asyncio.sleep(away)
        await start(site, ["n3"])
        await site.settle()
        assert not await site.lost(ITEMS)

    on_site(story, nodes, zones=zones)


@pytest.mark.parametrize("event", ["crash", "drain", "join"])
def test_a_primary_that_has_not_seen_the_folded_writes_takes_no_entry(event: str) -> None:
    async def story(site: Site) -> None:
        await leave_with_only_copies(site)
        await overflow(site)
        await site.until(lambda: not site.configuration.is_moving)
        for node_id in ("n1", "n2", "n4"):
            if event == "crash":
                site.crash(node_id)
            elif event == "drain":
                site.world.restart_ms = 0
                await site.stop(node_id)
            else:
                site.world.start(f"{node_id}0")
            await asyncio.sleep(30)
        assert site.configuration.given_up_away == ["n3"]
        await start(site, ["n3"])
        await site.until(lambda: not site.configuration.given_up)
        assert await site.lost(ITEMS)  # It fails for an old value.

    on_site(story, 5)


@pytest.mark.parametrize("is_before", [False, True])
def test_a_scan_on_one_node_counts_although_its_namespace_is_folded(is_before: bool) -> None:
    async def story(site: Site) -> None:
        theirs = await leave_with_only_copies(site)
        if is_before:
            site.node("n1").replicator.given_up.scanned("item:")
        await overflow(site)
        if not is_before:
            site.node("n1").replicator.given_up.scanned("item:")
        site.allowed |= {key: {None} for key in theirs}
        await start(site, ["n3"])
        await site.settle()
        assert not await site.lost(ITEMS)

    on_site(story)


def test_only_a_node_that_the_record_names_gives_entries_back() -> None:
    async def story(site: Site) -> None:
        key = next(key for key in ITEMS if {*site.host.node.ring.owners(key, 2)} == {"n2", "n3"})
        offers = [merging.state_of(site.node("n3").shard, key)]
        await a_crash_during_a_restart(site)
        primary = site.node(site.host.node.ownership.primary_of(key))
        for sender, missing in (("n4", [key]), ("n3", [])):
            await primary.accept_offers(offers, sender, kind=OfferKind.LAST_COPIES, timeout_ms=1_000)
            assert await site.lost([key]) == missing

    on_site(story, 5)


@departures
@pytest.mark.parametrize("listing", LISTINGS)
def test_what_returns_between_two_pages_of_a_scan_is_listed(leave: Departure, listing: str) -> None:
    async def story(site: Site) -> None:
        await leave(site)
        async for keys in pages(site.world, listing, "item:"):
            await site.write(keys, deletes=True)
            if "n3" not in site.world.nodes:
                await start(site, ["n2", "n3"])
                await site.world.until_whole(120)
        site.allowed |= {key: {None} for key in ITEMS}
        assert not await site.lost(ITEMS)

    on_site(story, 5)
