"""A node that is given up in a pause brings back the entries that only it has, and no outdated one."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import product
from random import Random

import pytest

from cacheservice.node.operations import Set, Touch
from cacheservice.node.returning.given_up_writes import LISTING_MS
from cacheservice.util.steps import chunks
from tests.simulation.absences import ENTRIES, ITEMS, RETAINED, Site, on_site
from tests.simulation.marks import SEEDS, in_simulation
from tests.simulation.restarts import TIMEOUT_MS
from tests.simulation.rounds import (
    CARTS,
    change,
    check,
    check_exact,
    keys_of,
    prepare,
    standing_still,
    start,
    stop,
)
from tests.simulation.scans import pages
from tests.simulation.scenarios import call, isolate

pytestmark = pytest.mark.slow

JOBS = [key for key in RETAINED if key not in CARTS]
Maintenance = Callable[[Site], Awaitable[None]]
"""Goes on while n2 is given up. Other nodes may have stopped before."""


def running(site: Site) -> list[str]:
    return sorted(site.world.nodes.keys() - {"n2"})


async def until_balanced(site: Site) -> None:
    await site.until(lambda: all(site.node(each).is_balanced for each in running(site)), 120)


async def a_restart(site: Site) -> None:
    await start(site, sorted({"n1"} - site.world.nodes.keys()))


async def a_changed_setting(site: Site) -> None:
    site.world.virtual_nodes += 4
    await a_restart(site)


async def a_roll(site: Site) -> None:
    await a_restart(site)
    for node_id in reversed(running(site)):
        await until_balanced(site)
        await stop(site, [node_id])
        await start(site, [node_id])


async def a_restart_of_all(site: Site) -> None:
    await stop(site, node_ids := running(site))
    await start(site, sorted({"n1", *node_ids}))


async def scaling_up(site: Site) -> None:
    await a_restart(site)
    await start(site, ["n6", "n7"], pause=1)


async def a_drain(site: Site) -> None:
    """The node returns afterwards, since the journaled keys may need its vote."""
    await a_restart(site)
    await until_balanced(site)
    site.world.restart_ms = 0
    await stop(site, last := running(site)[-1:])
    await asyncio.sleep(10)
    await start(site, last)


MAINTENANCE = [a_restart, a_changed_setting, a_roll, a_restart_of_all, scaling_up, a_drain]


async def during_a_restart(site: Site) -> None:
    """n2 has the only copies of the evictable entries that it shares with n1."""
    await stop(site, ["n1"])
    await change(site, "a", "n2")


async def during_a_handoff(site: Site) -> None:
    """n2 has the only copies of all entries: the others have drained, and have just joined again."""
    others, restart_ms, site.world.restart_ms = running(site), site.world.restart_ms, 0
    await stop(site, others)
    site.world.restart_ms = restart_ms
    await change(site, "a", "n2")
    await start(site, others[1:] or others)
    await site.until(lambda: site.configuration.members == site.world.nodes.keys())


async def leave_last_copies_on_n2(site: Site, moment: Maintenance = during_a_handoff) -> None:
    await prepare(site)
    site.world.stated_entries = ENTRIES
    await moment(site)
    await asyncio.sleep(1)


async def serve_without_n2(site: Site) -> None:
    await site.write(ITEMS[::3] + JOBS[::3], deletes=True)
    await site.write(ITEMS[1::9] + JOBS[1::9])
    await change(site, "b", site.host.node_id)


@asynccontextmanager
async def n2_given_up(site: Site, moment: Maintenance = during_a_handoff) -> AsyncIterator[None]:
    await leave_last_copies_on_n2(site, moment)
    async with standing_still(site, "n2"):
        await site.until(lambda: "n2" not in site.configuration.records)
        await serve_without_n2(site)
        yield
        await a_restart(site)


def story_of(moment: Maintenance, seconds: float, maintenance: Maintenance) -> Maintenance:
    async def story(site: Site) -> None:
        await leave_last_copies_on_n2(site, moment)
        pause = asyncio.create_task(site.world.stand_still(site.world.nodes["n2"], seconds))
        await asyncio.sleep(0.01)
        await site.until(lambda: pause.done() or "n2" not in site.configuration.records)
        await serve_without_n2(site)
        await maintenance(site)
        await pause
        await check_exact(site)

    return story


SAMPLE = {(during_a_handoff, 3, 20), (during_a_handoff, 5, 7), (during_a_restart, 5, 60)}
SHAPES = [
    pytest.param(*shape, marks=() if shape in SAMPLE else pytest.mark.simulation)
    for shape in product((during_a_restart, during_a_handoff), (2, 3, 5), (7, 20, 60))
    if shape[:2] != (during_a_restart, 2)
]


@pytest.mark.parametrize(("moment", "nodes", "seconds"), SHAPES)
@pytest.mark.parametrize("maintenance", MAINTENANCE)
def test_a_pause_beside_maintenance_loses_nothing(
    maintenance: Maintenance, moment: Maintenance, nodes: int, seconds: float
) -> None:
    on_site(story_of(moment, seconds, maintenance), nodes)


@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, SEEDS // 2))])
def test_a_pause_of_any_length_loses_nothing(seed: int) -> None:
    random = Random(seed)
    nodes, seconds = random.choice((2, 3, 3, 4, 5)), random.uniform(5, random.choice((9, 20, 45)))
    moment = random.choice((during_a_restart, during_a_handoff)) if nodes > 2 else during_a_handoff
    on_site(story_of(moment, seconds, random.choice(MAINTENANCE)), nodes, seed)


@pytest.mark.parametrize("seconds", [7, 20, 60])
def test_one_of_two_nodes_restarts_while_the_other_pauses(seconds: float) -> None:
    async def story(site: Site) -> None:
        await leave_last_copies_on_n2(site, during_a_restart)
        pause = asyncio.create_task(site.world.stand_still(site.world.nodes["n2"], seconds))
        await start(site, ["n1"])
        await site.until(lambda: site.node("n1").ownership.joined, 90)
        await site.until(lambda: pause.done() or "n2" not in site.configuration.records)
        await serve_without_n2(site)
        await pause
        await check_exact(site)

    on_site(story, 2)


def test_a_node_that_pauses_while_it_drains_brings_its_entries_back_before_it_leaves() -> None:
    async def story(site: Site) -> None:
        await leave_last_copies_on_n2(site, during_a_restart)
        stopped = asyncio.create_task(stop(site, ["n2"]))
        await site.until(lambda: site.configuration.is_moving)
        async with standing_still(site, "n2"):
            await site.until(lambda: "n2" not in site.configuration.records)
            await serve_without_n2(site)
            await asyncio.sleep(15)
        await stopped
        await check_exact(site)

    on_site(story, 5)


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("moment", [during_a_restart, during_a_handoff])
def test_a_node_that_wakes_alone_and_stops_in_order_brings_its_entries_back(
    moment: Maintenance, is_late: bool
) -> None:
    async def story(site: Site) -> None:
        await leave_last_copies_on_n2(site, moment)
        async with standing_still(site, "n2"):
            await site.until(lambda: "n2" not in site.configuration.records)
            await serve_without_n2(site)
            await stop(site, others := running(site))
        await site.until(lambda: site.node("n2").ownership.configuration.members == {"n2"})
        await stop(site, ["n2"])
        await start(site, ["n1", *others])
        await asyncio.sleep(60 if is_late else 0)
        await start(site, ["n2"])
        # A temporary replica that restarts keeps only its retained entries.
        await check(site, may_miss=ITEMS[1::9] + keys_of("replaced:b"))

    on_site(story, 4)


@pytest.mark.parametrize("seed", [*range(4), *in_simulation(range(4, 40))])
def test_temporary_replicas_keep_their_entries_through_a_restart_of_all_nodes(seed: int) -> None:
    """n2 crashes instead of waking, so only they have the `noeviction` entries that it shared with n1.

    With some seeds, those that stop last begin a term without the first.
    """

    async def story(site: Site) -> None:
        await leave_last_copies_on_n2(site, during_a_restart)
        site.crash("n2")
        await site.until(lambda: "n2" not in site.configuration.records)
        await a_restart_of_all(site)
        await start(site, ["n2"], pause=30)
        await check(site, may_miss=[key for key in site.allowed if not key.startswith(("job:", "cart:"))])

    on_site(story, 5, seed)


@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, 6))])
@pytest.mark.parametrize("moment", [during_a_restart, during_a_handoff])
def test_full_nodes_that_evict_the_later_values_get_no_older_ones(moment: Maintenance, seed: int) -> None:
    async def story(site: Site) -> None:
        async with n2_given_up(site, moment):
            for part in chunks([f"page:{number}" for number in range(600)], 20):
                await site.host.node.forwarder.execute(
                    [Set(key, bytes(3_000)) for key in part], timeout_ms=TIMEOUT_MS
                )
            for node_id, key in product(running(site), ITEMS[1::9]):
                site.node(node_id).shard.part(key).evict(key)
            assert site.host.node.shard.dropped_for_room
        await site.world.until_whole(120)
        assert not [key for key in await site.lost(list(site.allowed)) if key.startswith(("job:", "cart:"))]

    on_site(story, 3 + seed % 3, seed, max_bytes=400_000, shared=("job", "cart"))


def test_a_busy_namespace_costs_only_its_own_entries() -> None:
    async def story(site: Site) -> None:
        async with n2_given_up(site):
            for node_id in running(site):
                site.node(node_id).budgets.by_resource["writes without a last holder"].limit = 40_000
                site.node(node_id).budgets.by_resource["folded writes"].limit = 0
            await site.write([f"item:new:{number}" for number in range(1_000)])
        await check(site, may_miss=ITEMS)
        assert await site.lost(ITEMS)

    on_site(story, 4)


def test_an_edit_that_finds_no_entry_is_not_undone() -> None:
    async def story(site: Site) -> None:
        async with n2_given_up(site):
            await call(site.world, "n3", Touch(ITEMS[2], 1))
            site.allowed[ITEMS[2]] = {None}
        await check_exact(site)

    on_site(story, 4)


@pytest.mark.parametrize("prefix", ["item:", "i"])
def test_what_a_scan_has_not_listed_stays_gone(prefix: str) -> None:
    async def story(site: Site) -> None:
        async with n2_given_up(site):
            async for keys in pages(site.world, "Scan", prefix, "n3"):
                await site.write(keys, deletes=True)
            site.allowed |= {key: {None} for key in site.allowed if key.startswith(prefix)}
            await a_restart_of_all(site)
            await until_balanced(site)
        await check(site, may_miss=[] if ":" in prefix else list(site.allowed.keys() - CARTS))

    on_site(story, 4)


def test_the_crash_of_one_member_leaves_the_list_complete() -> None:
    async def story(site: Site) -> None:
        async with n2_given_up(site):
            site.crash("n3")
            await asyncio.sleep(1)
            await start(site, ["n3"])
            await until_balanced(site)
        await check(site, may_miss=[*ITEMS[1::9], *JOBS[1::9], *keys_of("replaced:b"), *keys_of("job:new:b")])

    on_site(story, 5)


def test_the_list_is_complete_again_once_excluded_members_are_back() -> None:
    async def story(site: Site) -> None:
        async with n2_given_up(site):
            await until_balanced(site)
            await site.write(ITEMS[2::3], deletes=True)
            async with standing_still(site, "n3", "n4"):
                await site.until(lambda: (found := site.configuration.given_up) and found.unreported)
            await until_balanced(site)
        await check_exact(site)

    on_site(story, 7)


async def two_crashes(site: Site) -> None:
    for node_id in ("n3", "n4"):
        site.crash(node_id)
    await start(site, ["n3", "n4"])


async def a_snapshot_without_the_list(site: Site) -> None:
    await stop(site, node_ids := running(site))
    snapshots = site.world.disks.snapshots
    for node_id in node_ids:
        snapshots[node_id] = replace(snapshots[node_id], writes=None)
    await start(site, node_ids)


async def a_forgotten_invalidation(site: Site) -> None:
    for node_id in running(site):
        site.node(node_id).budgets.by_resource["fences"].limit = 1_000
    for number in range(50):
        await site.invalidate(f"other:{number}")


async def a_discarded_list(site: Site) -> None:
    """The nodes write keys, and list none."""
    for node_id in ("n3", "n4"):
        site.node(node_id).replicator.given_up.discard()
    await site.write(ITEMS[2::3], deletes=True)


async def too_much_time(site: Site) -> None:
    await asyncio.sleep(LISTING_MS / 1_000)
    await site.until(lambda: site.configuration.given_up is None)


@pytest.mark.parametrize(
    "event",
    [two_crashes, a_snapshot_without_the_list, a_forgotten_invalidation, a_discarded_list, too_much_time],
)
def test_an_incomplete_list_brings_no_old_value_back(event: Maintenance) -> None:
    async def story(site: Site) -> None:
        async with n2_given_up(site):
            await event(site)
            await until_balanced(site)
        await check(site, may_miss=list(site.allowed.keys() - CARTS))

    on_site(story, 5)


def test_a_node_that_has_crashed_offers_nothing_of_its_old_snapshot() -> None:
    async def story(site: Site) -> None:
        await prepare(site)
        await site.world.disks.write(site.node("n2"), site.world.nodes["n2"].clock)
        old = site.world.disks.copy("n2").snapshot
        site.world.stated_entries = ENTRIES
        await during_a_handoff(site)
        async with standing_still(site, "n2"):
            await site.until(lambda: site.configuration.given_up)
            site.world.crash("n2")
        site.world.disks.snapshots["n2"] = old
        await start(site, ["n1", "n2"])
        await check(site, may_miss=list(site.allowed.keys() - CARTS))

    on_site(story, 4)


@pytest.mark.parametrize("moment", [during_a_restart, during_a_handoff])
def test_a_node_that_has_served_behind_a_partition_undoes_nothing(moment: Maintenance) -> None:
    async def story(site: Site) -> None:
        await leave_last_copies_on_n2(site, moment)
        isolate(site.world, "n2")
        await site.until(lambda: site.configuration.given_up)
        await call(site.world, "n2", Set("apart", b""))
        await site.write(ITEMS[2::9], deletes=True, via="n2")
        await site.write(ITEMS[5::9], via="n2")
        await site.write(ITEMS[::3] + JOBS[::3], deletes=True, via="n3")
        await site.write(ITEMS[1::9] + JOBS[1::9], via="n3")
        await change(site, "b", "n3")
        site.world.network.cut.clear()
        await a_restart(site)
        await check_exact(site)

    on_site(story, 5)
