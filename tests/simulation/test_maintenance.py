"""Rolls, changed settings and scaling leave no copy that writes do not reach, and trust none either."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from itertools import count
from typing import Any
from unittest.mock import patch

import pytest

from cacheservice.node.changes import Change
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.namespaces import JournalMode, NamespacePolicy
from cacheservice.node.node import Node
from cacheservice.node.operations import Get, Set
from cacheservice.node.shard import merging
from cacheservice.util.steps import chunks
from tests.simulation.absences import ENTRIES, ITEMS, NAMESPACES, RESTART_SECONDS, RETAINED, Site, on_site
from tests.simulation.marks import SEEDS, in_simulation
from tests.simulation.restarts import TIMEOUT_MS
from tests.simulation.scans import pages

pytestmark = pytest.mark.slow

EVICTING, NOEVICTION = NamespacePolicy(), NamespacePolicy(is_noeviction=True)
EVERY_SECOND = NamespacePolicy(journal=JournalMode.SECOND)
JOBS = [key for key in RETAINED if key.startswith("job:")]
MAX_BYTES = 400_000
PAGE_BYTES = 4_000


def maintain(story: Callable[[Site], Awaitable[None]], nodes: int = 3, seed: int = 0) -> None:
    """All retained entries are in shares, so that a partial handoff looks at no others."""
    on_site(story, nodes, seed, max_bytes=MAX_BYTES, shared=("job", "cart"))


async def restart(site: Site, node_id: str) -> None:
    async with site.stopped(node_id):
        await site.lost()
    await site.world.until_whole(60)


async def roll(site: Site, jobs: NamespacePolicy) -> None:
    """Restarts all nodes in turn, with that policy for the namespace `job`."""
    site.world.namespaces = replace(NAMESPACES, by_name={**NAMESPACES.by_name, "job": jobs})
    for node_id in sorted(site.world.nodes):
        await restart(site, node_id)


async def drain(site: Site, node_id: str) -> None:
    site.world.restart_ms = 0
    await site.stop(node_id)
    site.world.restart_ms = RESTART_SECONDS * 1_000


class Visitors:
    """Reads all items, and writes pages that fill the nodes."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._pages = count()

    async def visit(self, pages: int = 4) -> None:
        writes = [Set(f"page:{next(self._pages)}", bytes(PAGE_BYTES)) for _ in range(pages)]
        await self._site.host.node.forwarder.execute([*map(Get, ITEMS), *writes], timeout_ms=TIMEOUT_MS)

    async def fill(self) -> None:
        while not all(host.node.shard.dropped_for_room for host in self._site.world.nodes.values()):
            await self.visit(20)

    async def stay(self, seconds: float) -> None:
        for _ in range(round(2 * seconds)):
            await asyncio.gather(self.visit(), asyncio.sleep(0.5))

    async def stay_through_pause(self, node_id: str, lag_seconds: float, seconds: float = 2) -> None:
        """The node pauses for `seconds`, and then takes `lag_seconds` to catch up."""
        world = self._site.world
        world.lag_seconds = lambda _: lag_seconds
        await asyncio.gather(
            world.stand_still(world.nodes[node_id], seconds), self.stay(seconds + 1 + lag_seconds)
        )
        world.lag_seconds = lambda _: 0


@pytest.mark.parametrize(
    ("before", "after"),
    [(NOEVICTION, EVICTING), (EVERY_SECOND, EVICTING), (EVICTING, NOEVICTION)],
    ids=["noeviction ends", "journal ends", "noeviction begins"],
)
def test_a_roll_that_changes_which_entries_are_retained_leaves_no_copies(
    before: NamespacePolicy, after: NamespacePolicy
) -> None:
    async def story(site: Site) -> None:
        site.world.stated_entries = 0
        if before != NOEVICTION:
            await roll(site, before)
        await roll(site, after)
        await site.settle()
        assert not await site.lost()

    maintain(story)


def test_a_stand_in_that_lags_is_sent_no_unchanged_entries() -> None:
    async def story(site: Site) -> None:
        visitors = Visitors(site)
        await visitors.fill()
        async with site.stopped("n4"):
            await visitors.stay_through_pause("n3", 4)
        await site.world.until_whole(60)
        await asyncio.sleep(1)
        assert site.configuration.is_partial

    maintain(story, 4)


def served(site: Site) -> set[str]:
    """Returns the keys whose primaries have them."""
    nodes = map(site.node, site.world.nodes)
    held = [(node, key) for node in nodes for _, keys in node.shard.store.keys_from() for key in keys]
    return {key for node, key in held if node.ownership.is_primary(key)}


async def fill_until_sole_copies(site: Site) -> str:
    """Returns the node with the most entries that their full replicas lack."""
    await Visitors(site).fill()
    await asyncio.sleep(5)
    counts = {each: site.node(each).anti_entropy.under_replicated[""] for each in site.world.nodes}
    assert max(counts.values())
    return max(counts, key=counts.__getitem__)


def test_a_node_that_restarts_gracefully_hands_over_what_only_it_has_so_that_a_scan_costs_nothing() -> None:
    async def story(site: Site) -> None:
        site.world.stated_entries = 0
        node_id, before = await fill_until_sole_copies(site), served(site)
        async with site.stopped(node_id):
            assert site.configuration.delays_rebalancing
            assert {
                key async for keys in pages(site.world, "Scan", "", site.host.node_id) for key in keys
            } == before
        await site.world.until_whole(60)
        assert served(site) == before

    maintain(story)


def delay_handoff(node: Node, seconds: float) -> None:
    """As if the retained entries took that long. The node has 60 s to stop."""
    select = node.handoff._select

    async def select_late(*arguments: Any) -> None:
        await asyncio.sleep(seconds if arguments[1] is node.handoff._kept else 0)
        await select(*arguments)

    node.handoff._select = select_late  # type: ignore[method-assign, assignment]


def test_sole_copies_are_handed_over_after_slow_earlier_steps() -> None:
    async def story(site: Site) -> None:
        node_id, before = await fill_until_sole_copies(site), served(site)
        delay_handoff(site.node(node_id), 20)
        await site.stop(node_id)
        assert site.configuration.delays_rebalancing
        assert served(site) == before

    maintain(story)


def test_a_copy_that_was_dropped_since_the_last_sweep_is_handed_over() -> None:
    async def story(site: Site) -> None:
        n1 = site.node("n1")
        await site.write(keys := list(filter(n1.ownership.is_primary, map(str, range(10_000)))))
        replica = site.node(n1.ownership.holders(keys[0]).replicas[0]).shard
        replica.count_dropped_copies(1)  # This causes a sweep, and the next one has to wait.
        await asyncio.sleep(2)
        assert not n1.anti_entropy.may_lack_copies()
        replica.discard(keys[0])
        replica.count_dropped_copies(1)
        await site.stop("n1")
        assert site.configuration.delays_rebalancing
        assert replica.holds(keys[0])

    on_site(story)


@pytest.mark.parametrize("delay", [0, 50])
def test_sole_copies_do_not_take_the_time_for_a_graceful_restart(delay: float) -> None:
    async def story(site: Site) -> None:
        node = site.node(node_id := await fill_until_sole_copies(site))
        delay_handoff(node, delay)
        send_missing = node.handoff._transfer.send_missing

        async def fail_for_pages(heir: str, keys: list[str], *arguments: Any, **options: Any) -> list[str]:
            if any(key.startswith("page:") for key in keys):
                raise PeerUnreachable(heir, "is busy", maybe_executed=False)
            return await send_missing(heir, keys, *arguments, **options)

        with patch.object(node.handoff._transfer, "send_missing", fail_for_pages):
            await site.stop(node_id)
        assert node.restarts_gracefully

    maintain(story)


def test_a_full_replica_does_not_stop_the_repair_of_the_others() -> None:
    async def story(site: Site) -> None:
        n1, full, roomy = map(site.node, ("n1", "n2", "n3"))
        keys = list(filter(n1.ownership.is_primary, map(str, range(30_000))))
        for node in (full, roomy):
            node.replica.apply_replicated = confirm  # type: ignore[method-assign, assignment]
        for part in chunks(keys, 500):
            await site.write(part)
        part_of_full = full.shard.part("")
        part_of_full.limit, part_of_full.credit = part_of_full.bytes, 0
        full.shard.count_dropped_copies(1)
        await asyncio.sleep(3)
        assert all(roomy.shard.holds(key) for key in keys if "n3" in n1.ownership.holders(key).replicas)
        lacking = sum(not (full.shard.holds(key) or roomy.shard.holds(key)) for key in keys)
        assert n1.anti_entropy.under_replicated[""] == pytest.approx(lacking, rel=0.1)

    def confirm(changes: Sequence[Change], *_: object) -> list[int]:
        return [change.version for change in changes]

    on_site(story)


async def plant_deleted(site: Site) -> None:
    """Gives all other nodes copies of half the items, as an earlier version might, and deletes these."""
    keys = ITEMS[::2]
    for key in keys:
        holders = site.host.node.ownership.holders(key)
        state = merging.state_of(site.node(holders.primary).shard, key)
        for node_id in site.world.nodes.keys() - holders.owners:
            merging.merge(site.node(node_id).shard, state)
    await site.write(keys, deletes=True)
    for host in site.world.nodes.values():
        for key in keys:
            host.node.shard.tombstones.forget(key)


async def a_drain(site: Site) -> None:
    await drain(site, "n4")


async def a_crash(site: Site) -> None:
    site.crash("n4")


async def two_crashes(site: Site) -> None:
    site.crash("n4")
    site.crash("n3")
    await site.until(lambda: len(site.configuration.records) == 3)


async def a_stop_for_good(site: Site) -> None:
    await site.stop("n4")


async def a_crash_during_a_restart(site: Site) -> None:
    async with site.stopped("n4"):
        site.crash("n3")
        await site.lost(ITEMS)


@pytest.mark.parametrize("event", [a_drain, a_crash, two_crashes, a_stop_for_good, a_crash_during_a_restart])
def test_a_new_owner_trusts_no_copy_that_it_had_before(event: Callable[[Site], Awaitable[None]]) -> None:
    async def story(site: Site) -> None:
        await plant_deleted(site)
        await event(site)
        site.world.strays.clear()  # Those of the nodes that have stopped.
        await site.lost(ITEMS)
        if event is two_crashes:
            await site.host.node.proposer.forget(["n3", "n4"])
        await site.settle()
        lost = await site.lost()
        assert event is two_crashes or not lost

    maintain(story, 5)


def test_a_stand_in_keeps_what_was_written_since_the_owner_fell_silent() -> None:
    async def story(site: Site) -> None:
        pause = asyncio.create_task(site.world.stand_still(site.world.nodes["n3"], 999))
        await asyncio.sleep(1)
        await site.write(ITEMS)
        await site.until(lambda: (found := site.configuration.rebalancing_delay) and found.is_replicated)
        await site.until(lambda: not site.configuration.is_moving)
        site.crash("n2")
        assert not await site.lost([*ITEMS, *JOBS])
        pause.cancel()

    maintain(story, 4)


@pytest.mark.parametrize("seed", [6, *in_simulation([*range(6), *range(7, SEEDS // 2)])])
def test_no_value_returns_whatever_is_done_to_full_nodes(seed: int) -> None:
    async def story(site: Site) -> None:
        world, random, visitors, names = site.world, site.world.rng, Visitors(site), count(6)
        world.stated_entries = random.choice((0, 50_000))

        async def change_settings() -> None:
            await roll(site, random.choice((EVICTING, NOEVICTION, EVERY_SECOND)))

        async def scale() -> None:
            if len(world.nodes) <= random.choice((3, 3, 4)):
                world.start(f"n{next(names)}")
                return
            if random.random() < 0.7:
                await drain(site, random.choice(sorted(world.nodes)))
            else:
                await site.stop(random.choice(sorted(world.nodes)))
            await world.until_whole(120)
            for node_id in sorted(world.nodes):  # A new replica's copies are read only in a restart.
                await restart(site, node_id)

        async def restart_under_load() -> None:
            node_id, other = random.sample(sorted(world.nodes), 2)
            async with site.stopped(node_id):
                await site.change()
                if len(world.nodes) > 2:  # Otherwise the others have no majority.
                    lag_seconds, seconds = random.choice((0, 2, 4)), random.choice((2, 2, 7, 20))
                    await visitors.stay_through_pause(other, lag_seconds, seconds)
                await visitors.stay(1)

        async def restart_during_pause() -> None:
            """Old values are excused only until the nodes that have stopped are back."""
            paused, *others = random.sample(sorted(world.nodes), len(world.nodes))
            pause = asyncio.create_task(world.stand_still(world.nodes[paused], 999))
            await asyncio.sleep(random.choice((1, 10)))
            await site.change()
            async with site.stopped(*others[: random.choice((1, len(others), len(others)))]):
                pause.cancel()
                await asyncio.wait((pause,))
                await visitors.stay(3)
                await site.change()

        async def stop_out_of_time() -> None:
            stated, world.stated_entries = world.stated_entries, ENTRIES
            stopping = random.sample(sorted(world.nodes), random.randrange(1, len(world.nodes)))
            await asyncio.gather(*(world.drain(world.nodes[each], random.uniform(1, 3)) for each in stopping))
            world.stated_entries = stated
            for node_id in stopping:
                await site.change()
                await visitors.stay(random.choice((0, 1, 4)))
                world.start(node_id)
                await asyncio.sleep(random.choice((0, 0.5)))

        steps = [change_settings, scale, restart_under_load, restart_during_pause, stop_out_of_time]
        deleted: list[str] = []
        for step in random.sample([*steps, scale, random.choice(steps)], 7):
            # A newer value would replace a stray copy, so the deleted keys stay deleted through this step.
            await site.write([key for key in ITEMS + RETAINED if key not in deleted])
            await visitors.fill()
            await step()
            await world.until_whole(120)
            await site.write(deleted := random.sample(ITEMS + RETAINED, 100), deletes=True)
            await site.change()
            await site.lost()
            await asyncio.sleep(1)
            world.check_copies()

    maintain(story, 3 + seed % 3, seed)
