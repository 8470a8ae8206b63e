"""Rebalancing waits for a node that pauses or restarts, which then gets only what it has missed."""

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from copy import deepcopy
from typing import Any
from unittest.mock import patch

import pytest

from cacheservice.node.cluster.availability import Cause
from cacheservice.node.operations import Set, SetResult
from cacheservice.node.tombstones.tombstones import RangeKind
from cacheservice.server.diagnostics.outages import assess
from cacheservice.server.diagnostics.status import facts_of
from tests.simulation.absences import ITEMS, RESTART_SECONDS, RETAINED, Site, on_site
from tests.simulation.marks import SEEDS, in_simulation
from tests.simulation.virtual_time import now

pytestmark = pytest.mark.slow

Absence = Callable[..., AbstractAsyncContextManager[None]]
absences = pytest.mark.parametrize("away", [Site.paused, Site.stopped])


@absences
@pytest.mark.parametrize(("nodes", "workers", "zones"), [(3, 1, 1), (5, 1, 2), (6, 2, 1)])
def test_machines_that_are_away_in_turn_cause_no_full_handoff(
    away: Absence, nodes: int, workers: int, zones: int
) -> None:
    async def story(site: Site) -> None:
        handoff, names = site.configuration.full_handoff, sorted(site.world.nodes)
        for first in (0, workers):
            async with away(site, *names[first : first + workers]):
                await site.change()
                assert not await site.lost()
            await site.world.until_whole(6)
        await site.settle()
        assert not await site.lost()
        assert site.configuration.full_handoff == handoff
        assert not any(site.node(name).replicator.missed.keys for name in names)

    on_site(story, nodes, workers=workers, zones=zones)


@absences
def test_an_absent_node_has_no_vote_and_only_unchanged_default_entries_have_one_copy(away: Absence) -> None:
    async def story(site: Site) -> None:
        async with away(site, "n3"):
            assert all("n3" not in dict(each.voters[-1]) for each in site.configuration.placements.values())
            results = await site.host.node.forwarder.execute(
                [Set(key, b"") for key in ITEMS[:20]], timeout_ms=1_000
            )
            assert all(isinstance(each, SetResult) and each.replicas == 2 for each in results)
            one, other = site.node("n1").shard, site.node("n2").shard
            single = {key for key in ITEMS + RETAINED if one.holds(key) != other.holds(key)}
            assert single
            assert single.isdisjoint(ITEMS[:20] + RETAINED)
            [warning] = assess(facts_of(site.host.node)).warnings
            assert warning.cause is Cause.AWAITED
            assert site.host.node.awaited() == ["n3"]

    on_site(story)


@absences
@pytest.mark.parametrize(("nodes", "returns_first"), [(3, True), (3, False), (5, True)])
def test_unchanged_entries_return_after_another_node_has_crashed(
    away: Absence, nodes: int, returns_first: bool
) -> None:
    async def story(site: Site) -> None:
        async with away(site, "n3"):
            await site.change()
            await site.node("n2").invalidations.invalidate(RangeKind.PREFIX, "item:7", 1_000)
            site.allowed |= {key: {None} for key in ITEMS if key.startswith("item:7")}
            site.crash("n2")
            assert not await site.lost(RETAINED)
            assert await site.lost()
            await site.change()
            if returns_first:
                site.world.start("n2")
                await asyncio.sleep(13)
                await site.change()
        await site.settle()
        assert not await site.lost()

    on_site(story, nodes)


def test_a_noeviction_write_is_refused_if_the_stand_in_has_no_room() -> None:
    async def story(site: Site) -> None:
        keys = [f"job:new{number}" for number in range(40)]
        site.allowed |= {key: {None} for key in keys}
        async with site.stopped("n3"):
            part = site.node("n1").shard.part("job:")
            part.limit, part.credit = part.bytes, 0
            await site.write(keys)
            site.crash("n2")
            assert not await site.lost(keys)

    on_site(story)


def test_a_former_stand_ins_results_for_retries_remove_no_entry() -> None:
    async def story(site: Site) -> None:
        async with site.stopped("n2"):
            writes = [Set(key, b"new") for key in ITEMS]
            for number, write in enumerate(writes):
                write.request_id = 1 + number
            await site.host.node.forwarder.execute(writes, timeout_ms=1_000)
            site.allowed |= {key: {b"new"} for key in ITEMS}
        await site.settle()
        temporary_replica = site.node("n1").shard
        assert not all(map(temporary_replica.holds, temporary_replica.completions.histories))
        async with site.stopped("n3"):
            site.crash("n2")
        await site.settle()
        assert not await site.lost()

    on_site(story)


def test_entries_are_given_back_to_a_primary_that_is_slow_to_drop_its_outdated_ones() -> None:
    async def story(site: Site) -> None:
        site.node("n2").handoff._is_paused = lambda: True  # So no temporary replica can take over.
        before = deepcopy(site.allowed)
        async with site.paused("n3"):
            site.crash("n2")
            site.world.start("n2")
            handoff = site.node("n2").handoff
            is_paused, handoff._is_paused = handoff._is_paused, lambda: True
            await asyncio.sleep(2)
        await asyncio.sleep(15)
        handoff._is_paused = is_paused
        handoff.wake()
        await site.settle()
        assert not [key for key in await site.lost(ITEMS) if site.allowed[key] == before[key]]

    on_site(story)


def test_a_deletion_overtakes_an_entry_that_is_given_back() -> None:
    async def story(site: Site) -> None:
        async with site.stopped("n3"):
            site.crash("n2")
            missing = await site.lost()
        receiver = site.node("n1")
        accept = receiver.accept_offers

        async def delete_first(*arguments: Any, **options: Any) -> None:
            await site.write(missing, deletes=True)
            for key in missing:
                site.node("n1").shard.tombstones.forget(key)
            await accept(*arguments, **options)

        with patch.object(receiver, "accept_offers", delete_first):
            await site.settle()
        assert site.allowed[missing[0]] == {None}
        assert not await site.lost()

    on_site(story)


@pytest.mark.parametrize("event", ["time", "crash", "overflow", "forget", "join", "drain"])
def test_the_wait_for_a_silent_node_ends(event: str) -> None:
    async def story(site: Site) -> None:
        async with site.paused("n3"):
            assert site.configuration.delays_rebalancing
            match event:
                case "time":
                    await asyncio.sleep(17)
                    assert site.configuration.delays_rebalancing
                case "crash":
                    site.crash("n3")
                case "overflow":
                    site.node("n1").shard.budgets.by_resource["missed keys"].limit = 0
                    await site.write(ITEMS)
                case "forget":
                    await site.host.node.proposer.forget(["n3"])
                case "join":
                    site.world.start("n5")
                case "drain":
                    await site.stop("n4")
            await site.until(lambda: not site.configuration.rebalancing_delay, 3)
            await site.change()
        await site.settle()
        assert not await site.lost()

    on_site(story, 4)


def test_scaling_down_one_node_after_the_other_loses_nothing() -> None:
    async def story(site: Site) -> None:
        for node_id in ("n5", "n4", "n3"):
            await site.stop(node_id)
        assert site.configuration.delays_rebalancing
        await asyncio.sleep(RESTART_SECONDS + 1)
        assert not site.configuration.delays_rebalancing
        await site.settle()
        assert not await site.lost()

    on_site(story, 5)


@pytest.mark.parametrize("has_crashed", [False, True], ids=["older copy", "used twice"])
def test_a_copy_of_a_volume_brings_nothing_back(has_crashed: bool) -> None:
    async def story(site: Site) -> None:
        disks = site.world.disks
        async with site.stopped("n3"):
            copy = deepcopy((disks.snapshots["n3"], disks.journals["n3"])), disks.votes["n3"]
        await site.until(lambda: any(map(site.node("n3").ownership.is_primary, ITEMS)), 5)
        await site.write(ITEMS)
        if has_crashed:
            site.crash("n3")
        else:
            await site.settle()
            await site.stop("n3")
        (disks.snapshots["n3"], disks.journals["n3"]), disks.votes["n3"] = copy
        site.world.start("n3")
        await site.settle()
        assert not await site.lost()

    on_site(story)


@pytest.mark.parametrize("step_ms", [-3_600_000, 3_600_000])
def test_a_node_that_returns_with_a_wrong_clock_changes_no_time_to_live(step_ms: int) -> None:
    async def story(site: Site) -> None:
        short, long = ITEMS[:50], ITEMS[50:100]
        writes = [Set(key, b"", ttl_ms=20_000 if key in short else 600_000) for key in short + long]
        await site.host.node.forwarder.execute(writes, timeout_ms=1_000)
        site.allowed |= {key: {None if key in short else b""} for key in short + long}
        async with site.stopped("n3"):
            site.world.clock_steps_ms["n3"] = step_ms
            await asyncio.sleep(21)
        await site.settle()
        assert not await site.lost()

    on_site(story)


@pytest.mark.simulation
def test_a_flush_that_has_ended_long_ago_covers_an_absent_node() -> None:
    async def story(site: Site) -> None:
        site.world.restart_ms = 3_600_000
        async with site.stopped("n3"):
            await site.invalidate("item:1", over_ms=1_000)
            await site.invalidate("item:2")
            await asyncio.sleep(620)
        await site.settle()
        assert site.configuration.is_partial
        assert not await site.lost()

    on_site(story)


def test_a_worker_that_has_stood_in_for_another_returns_without_those_copies() -> None:
    async def story(site: Site) -> None:
        async with site.stopped("n1"):
            await site.write(ITEMS)
            async with site.stopped("n2"):
                await site.write(ITEMS)
        await site.settle()
        assert site.configuration.is_partial

    on_site(story, 6, workers=2)


@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, SEEDS))])
def test_no_value_returns_whatever_happens_during_absences(seed: int) -> None:
    nodes, workers, zones = [(3, 1, 1), (4, 1, 2), (5, 1, 1), (6, 2, 1)][seed % 4]

    async def story(site: Site) -> None:
        world, random = site.world, site.world.rng
        names = sorted(world.nodes)
        machines = [names[first : first + workers] for first in range(0, nodes, workers)]

        async def leave(node_id: str, kind: str, after: float, seconds: float) -> None:
            await asyncio.sleep(after + random.choice((0, 0, 0.2, 2)))
            async with writing:  # The writer's own node must not end under it.
                host = world.nodes[node_id]
                host.is_open = False
            if kind == "pause":
                await world.stand_still(host, seconds)
                host.is_open = True
                return
            if kind == "stop":
                await site.stop(node_id)
            else:
                site.crash(node_id)
            await asyncio.sleep(seconds)
            world.start(node_id)

        writing = asyncio.Lock()
        for _ in range(3):
            first, second = random.sample(machines, 2)
            kind, seconds = random.choice(("pause", "stop")), random.choice((1, 9, 12, 16))
            other, later = random.choice(("pause", "stop", "crash")), random.choice((0.8, 3, 12))
            after = random.choice((random.uniform(0, seconds), seconds + random.uniform(0, 3)))
            events = asyncio.gather(
                *(leave(each, kind, 0, seconds) for each in first),
                *(leave(each, other, after, later) for each in second),
            )
            while not (events.done() and world.is_whole()):
                async with writing:
                    await site.write(random.sample(ITEMS + RETAINED, 3), deletes=random.random() < 0.3)
                await asyncio.sleep(random.uniform(0, 0.5))
                assert now() < 600
            await events
            await site.settle()
            lost = await site.lost()
            assert not [key for key in lost if key.startswith("cart:") or kind == other == "stop"]
            await site.write(ITEMS + RETAINED)

    on_site(story, nodes, seed, workers, zones)
