"""Nodes whose drains run out of time bring back the entries that they could not hand over."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import count
from unittest.mock import AsyncMock, patch

import pytest

from cacheservice.errors import NoOwnerReachable
from cacheservice.node.operations import Set
from cacheservice.node.returning.given_up import next_successors
from cacheservice.node.returning.given_up_writes import LISTING_MS
from cacheservice.node.shard import merging
from cacheservice.node.tombstones.tombstones import RangeKind
from tests.simulation.absences import ITEMS, RETAINED, Site, on_site
from tests.simulation.marks import SEEDS, in_simulation
from tests.simulation.restarts import TIMEOUT_MS
from tests.simulation.scans import LISTINGS, pages
from tests.simulation.virtual_time import now

pytestmark = pytest.mark.slow

DRAIN_SECONDS = 3
JOBS = [f"job:{number}" for number in range(90)]
CARTS = [key for key in RETAINED if key.startswith("cart:")]
DEFAULT_KEYS = ITEMS + JOBS


async def stop(site: Site, node_ids: Sequence[str], apart: float = 0) -> None:
    """The nodes begin to stop together, and run out of time that many seconds after each other."""
    world = site.world
    await site.write(JOBS)
    await site.write(ITEMS[::10], tags=("tag",))
    world.restart_ms, restart_ms = world.restart_ms * (len(node_ids) > 1), world.restart_ms
    hosts = [world.nodes[each] for each in node_ids]
    await asyncio.gather(*map(world.drain, hosts, count(DRAIN_SECONDS, apart)))
    assert all(host.node_id in host.node.agreement.vote.accepted.records for host in hosts)
    world.restart_ms = restart_ms


async def change(site: Site) -> None:
    """Replaces, deletes and invalidates entries, and leaves no tombstone of a key."""
    random = site.world.rng
    await site.write(random.sample(DEFAULT_KEYS, 30))
    await site.write(random.sample(DEFAULT_KEYS, 30), deletes=True)
    await site.invalidate(f"item:{random.randrange(10, 30)}")
    await site.invalidate(f"job:{random.randrange(1, 9)}")
    for host in site.world.nodes.values():
        for key in DEFAULT_KEYS:
            host.node.shard.tombstones.forget(key)


async def start(site: Site, node_ids: Sequence[str], apart: float = 0) -> None:
    for node_id in node_ids:
        site.world.start(node_id)
        if apart:
            await asyncio.sleep(apart)
            await change(site)


async def lost(site: Site) -> set[str]:
    await site.settle()
    return set(await site.lost(list(site.allowed)))


def only_on(site: Site, node_ids: Sequence[str]) -> set[str]:
    return {key for key in DEFAULT_KEYS if {*site.host.node.ring.owners(key, 2)} <= {*node_ids}}


@pytest.mark.parametrize(
    ("away", "apart"),
    [(0, 0), (0, 2), (0, 20), pytest.param(400, 0, marks=pytest.mark.simulation)],
    ids=["soon", "during the handoff", "one at a time", "late"],
)
@pytest.mark.parametrize(("nodes", "stopping"), [(3, 2), (5, 2), (5, 3)])
def test_no_entry_is_lost_and_no_change_undone(nodes: int, stopping: int, away: float, apart: float) -> None:
    async def story(site: Site) -> None:
        node_ids = sorted(site.world.nodes)[-stopping:]
        await stop(site, node_ids, apart / 20)
        await change(site)
        assert await site.lost(ITEMS)
        assert await site.refused(JOBS)
        await asyncio.sleep(away)
        await start(site, node_ids, apart)
        assert not await lost(site)
        assert site.configuration.is_stable

    on_site(story, nodes)


def test_a_node_that_stops_while_another_restarts_brings_back_the_keys_of_both() -> None:
    async def story(site: Site) -> None:
        async with site.stopped("n2"):
            await stop(site, ["n3"])
            await change(site)
        await start(site, ["n3"])
        assert not await lost(site)

    on_site(story, 5)


@pytest.mark.parametrize("is_graceful", [False, True])
def test_one_node_brings_back_the_entries_that_its_replicas_lack(is_graceful: bool) -> None:
    async def story(site: Site) -> None:
        world, n3 = site.world, site.node("n3")
        n3.anti_entropy._is_paused = n3.handoff._is_paused = lambda: True
        for key in filter(n3.ownership.is_primary, ITEMS):
            site.node(n3.ownership.holders(key).replicas[0]).shard.discard(key)
        world.restart_ms *= is_graceful
        await world.drain(world.nodes["n3"], DRAIN_SECONDS)
        await change(site)
        await start(site, ["n3"])
        assert not await lost(site)

    on_site(story)


def test_changes_during_the_snapshot_and_invalidations_by_tag_hold() -> None:
    async def story(site: Site) -> None:
        stopped = asyncio.create_task(stop(site, ["n4", "n5"]))
        await asyncio.sleep(DRAIN_SECONDS - 0.5)
        for key in (key for key in ITEMS if key not in ITEMS[::10]):
            if not stopped.done():
                await site.write([key], deletes=site.world.rng.random() < 0.5, via="n1")
        await stopped
        with suppress(NoOwnerReachable):  # While journaled keys are refused, it removes only the others.
            await site.node("n1").invalidations.invalidate(RangeKind.TAG, "tag", TIMEOUT_MS)
        site.allowed |= {key: {None} for key in ITEMS[::10]}
        await change(site)
        await start(site, ["n4", "n5"])
        assert not await lost(site)

    on_site(story, 5)


@pytest.mark.parametrize("is_returning", [False, True])
@pytest.mark.parametrize("listing", LISTINGS)
def test_what_a_scan_lists_can_be_deleted(listing: str, is_returning: bool) -> None:
    async def story(site: Site) -> None:
        await stop(site, ["n2", "n3"])
        if is_returning:
            await start(site, ["n2", "n3"])
            await site.until(lambda: len(site.configuration.members) == 3)
        async for keys in pages(site.world, listing, "item:"):
            await site.write(keys, deletes=True)
        site.allowed |= {key: {None} for key in ITEMS}
        await start(site, [] if is_returning else ["n2", "n3"])
        assert not await lost(site)

    on_site(story)


def test_full_nodes_lose_no_noeviction_entry() -> None:
    async def story(site: Site) -> None:
        async def fill(name: str) -> None:
            writes = [Set(f"{name}:{number}", bytes(3_000)) for number in range(200)]
            await site.host.node.forwarder.execute(writes, timeout_ms=TIMEOUT_MS)

        await fill("page")
        await stop(site, ["n3", "n4", "n5"])
        await fill("image")
        assert site.node("n1").shard.dropped_for_room
        await change(site)
        await start(site, ["n5", "n3", "n4"], 5)
        await site.world.until_whole(120)
        assert set(await site.lost(list(site.allowed))) <= set(ITEMS)

    on_site(story, 5, max_bytes=400_000, shared=("job", "cart"))


@pytest.mark.parametrize("end", ["forget", pytest.param("time", marks=pytest.mark.simulation)])
def test_nodes_that_do_not_return_hold_nothing_up(end: str) -> None:
    async def story(site: Site) -> None:
        theirs = only_on(site, ["n4", "n5"])
        await stop(site, ["n4", "n5"])
        await change(site)
        await site.until(lambda: not site.configuration.is_moving, 12)
        assert site.configuration.given_up_away == ["n4", "n5"]
        assert await site.lost(sorted(theirs - set(JOBS)))
        assert set(await site.refused(JOBS)) == theirs & set(JOBS)
        if end == "forget":
            await site.host.node.proposer.forget(["n4", "n5"])
        await site.until(lambda: not site.configuration.given_up, LISTING_MS / 1_000, step=1)
        await change(site)
        await start(site, ["n4", "n5"])
        assert await lost(site) <= theirs

    on_site(story, 5)


@pytest.mark.parametrize("seconds", [DRAIN_SECONDS, 60])
def test_nodes_that_stop_meanwhile_pass_their_lists_on(seconds: float) -> None:
    async def story(site: Site) -> None:
        await stop(site, ["n4", "n5"])
        before = dict(site.allowed)
        for node_id in ("n3", "n2"):
            await change(site)
            await site.world.drain(site.world.nodes[node_id], seconds)
        await change(site)
        await start(site, ["n5", "n4", "n3", "n2"], 1)
        # Without time to verify their copies, the new owners drop those of the absent nodes' keys.
        rewritten = {key for key in before if site.allowed[key] != before[key] and seconds == DRAIN_SECONDS}
        assert await lost(site) <= rewritten

    on_site(story, 5)


@pytest.mark.parametrize("flaw", ["no volume", "forgotten", "killed", "wrong clock"])
def test_one_node_with_unusable_files_does_not_keep_the_others_from_giving_back(flaw: str) -> None:
    async def story(site: Site) -> None:
        world, disks = site.world, site.world.disks
        await stop(site, ["n3", "n4", "n5"])
        await change(site)
        if flaw == "no volume":
            disks.lose("n3")
        elif flaw == "killed":
            disks.snapshots["n3"] = replace(disks.snapshots["n3"], closed_wall_ms=0)
        elif flaw == "wrong clock":
            world.clock_steps_ms["n3"] = -3_600_000
        else:
            await site.host.node.proposer.forget(["n3"])
        await start(site, ["n3"], 2)
        assert site.configuration.given_up_away == ["n4", "n5"]
        assert not site.configuration.given_up_process("n3")
        await start(site, ["n4", "n5"])
        if flaw == "no volume":
            await site.until(lambda: len(site.configuration.members) == 5)
            await site.host.node.proposer.forget(["n3"])
        assert await lost(site) <= set(CARTS)

    on_site(story, 5)


def test_an_earlier_snapshot_does_for_one_that_has_failed() -> None:
    async def story(site: Site) -> None:
        world, theirs = site.world, only_on(site, ["n4", "n5"])
        await asyncio.sleep(60)
        assert world.disks.snapshots.keys() >= {"n4", "n5"}
        await site.write(ITEMS[::3], deletes=True)
        with patch.object(world.disks, "write", AsyncMock()):
            await stop(site, ["n4", "n5"])
        await change(site)
        await start(site, ["n4", "n5"])
        assert await lost(site) <= theirs & {*JOBS, *ITEMS[::10]}  # These were written after it.

    on_site(story, 5)


@pytest.mark.parametrize("event", ["crash", "overflow", "discarded", "used twice"])
def test_no_value_returns_if_the_lists_are_incomplete(event: str) -> None:
    async def story(site: Site) -> None:
        world = site.world
        await stop(site, ["n2", "n3"])
        if event == "overflow":
            site.node("n1").budgets.by_resource["writes without a last holder"].limit = 1_000
        await change(site)
        if event == "used twice":
            copy = world.disks.copy("n3")
            await start(site, ["n3"], 20)
            site.crash("n3")
            world.disks.put_back("n3", copy)
        elif event == "discarded":
            site.node("n1").replicator.given_up.discard()
        elif event == "crash":
            await start(site, ["n2"], 20)
            site.crash("n1")
            await start(site, ["n1"])
        await start(site, sorted({"n2", "n3"} - world.nodes.keys()))
        assert not await lost(site) & set(CARTS)

    on_site(story)


def test_a_new_owner_trusts_no_copy_that_it_had_yet_to_verify() -> None:
    async def story(site: Site) -> None:
        n1, theirs = site.node("n1"), sorted(only_on(site, ["n2", "n3"]) & set(RETAINED))
        for key in theirs:
            merging.merge(n1.shard, merging.state_of(site.node("n2").shard, key))
        n1.handoff.has_unowned, n1.handoff._is_paused = True, lambda: True  # As just after another handoff.
        await site.write(theirs, deletes=True)
        await asyncio.gather(*(site.world.drain(site.world.nodes[each], 3) for each in ("n2", "n3")))
        assert await site.refused(theirs)
        await site.host.node.proposer.forget(["n2", "n3"])
        n1.handoff._is_paused = lambda: False
        n1.handoff.wake()
        await asyncio.sleep(5)
        assert not await site.lost([key for key in theirs if key not in CARTS])

    on_site(story)


@pytest.mark.parametrize("seed", [4, *in_simulation([*range(4), *range(5, SEEDS // 2)])])
def test_nothing_is_lost_or_undone_whenever_nodes_run_out_of_time_and_return(seed: int) -> None:
    """With odd seeds, the stops are far apart, and a node that stays pauses or crashes.

    Cached entries may miss then, and if a further node is lost between another's return and its handoff.
    """
    losses_after_returns = []

    def watched(last, draft, with_lists):
        has_returned = last.successors.node_ids and last.members - last.volatile.disks.keys()
        if has_returned and last.volatile.disks.keys() - draft.volatile.disks.keys():
            losses_after_returns.append(draft.term)
        return next_successors(last, draft, with_lists)

    async def story(site: Site) -> None:
        world, random = site.world, site.world.rng
        world.stated_entries = random.choice((100_000, 500_000))
        await site.write(JOBS)
        staying, other, *rest = random.sample(sorted(world.nodes), len(world.nodes))
        stopping = rest[: random.randrange(1, len(rest) + 1)] + [other] * (1 - seed % 2)

        async def restart(node_id: str) -> None:
            await asyncio.sleep(random.choice((0, random.uniform(0, 20 if seed % 2 else 1))))
            await world.drain(world.nodes[node_id], random.choice((2, 2, random.uniform(1, 4))))
            await asyncio.sleep(random.choice((0.1, 1, 5, 25)))
            world.start(node_id)

        async def fail() -> None:
            await asyncio.sleep(random.uniform(0, 15))
            if random.random() < 0.6:
                await world.stand_still(world.nodes[other], random.choice((1, 3, 10)))
            else:
                site.crash(other)
                await asyncio.sleep(1)
                world.start(other)

        events = asyncio.gather(*map(restart, stopping), *([fail()] if seed % 2 else ()))
        while not (events.done() and world.is_whole()):
            keys = random.sample(DEFAULT_KEYS, 2)
            await site.write(keys, deletes=random.random() < 0.5, via=staying)
            for host in world.nodes.values():
                host.node.shard.tombstones.forget(keys[0])
            await asyncio.sleep(random.uniform(0, 0.4))
            assert now() < 300
        await events
        missing = await lost(site)
        assert missing.isdisjoint(CARTS + JOBS) if seed % 2 or losses_after_returns else not missing

    with patch("cacheservice.node.succession.succession.next_successors", watched):
        on_site(story, 3 + seed // 2 % 4, seed, zones=1 + seed // 8 % 2)
