"""What a node says about its keys is what its clients get."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

import pytest

from cacheservice.node.cluster.availability import Availability, Cause, Debouncer, Problem, Served
from cacheservice.node.namespaces import Guarantee, JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.operations import Increment
from cacheservice.server.diagnostics.outages import assess
from cacheservice.server.diagnostics.status import facts_of
from tests.simulation.scenarios import call, heal, isolate, simulate
from tests.simulation.virtual_time import run
from tests.simulation.world import World

pytestmark = pytest.mark.slow

ALL_KINDS = Namespaces(
    NamespacePolicy(),
    {
        "durable": NamespacePolicy(journal=JournalMode.WRITE),
        "strict": NamespacePolicy(is_strict=True, journal=JournalMode.WRITE),
    },
)
ALL, PARTLY, NONE = Served.ALL, Served.PARTLY, Served.NONE


def said(world: World, node_id: str) -> Availability:
    return assess(facts_of(world.nodes[node_id].node))


async def check(world: World, node_id: str, *expected: Served) -> Availability:
    """Checks what the node says of each kind of key, and that increments fare accordingly."""
    host, found = world.nodes[node_id], said(world, node_id)
    assert tuple(map(found.served, found.outages)) == expected, found
    for guarantee in found.outages:
        keys = [f"{guarantee.name.lower()}:{number}" for number in range(150)]
        results = await asyncio.gather(*(host.spawn(host.serve(Increment(key, 1), 300)) for key in keys))
        failed = sum(isinstance(result, Exception) for [result] in results)
        assert (failed > 0) == (found.served(guarantee) is not ALL), (guarantee, results)
        assert failed == len(keys) or found.served(guarantee) is not NONE
    return found


def action(found: Availability, guarantee: Guarantee = Guarantee.VOLATILE) -> str:
    outage = found.outages[guarantee]
    assert outage is not None
    return outage.problem.action


def causes(found: Availability) -> list[Cause]:
    return [warning.cause for warning in found.warnings]


@asynccontextmanager
async def sampled(world: World, node_id: str) -> AsyncIterator[tuple[list[Availability], list[Availability]]]:
    """Collects the node's state of each millisecond: as it is, and as it is shown."""
    raw: list[Availability] = []
    shown: list[Availability] = []
    node, debouncer = world.nodes[node_id].node, Debouncer()

    async def sample() -> None:
        while True:
            raw.append(assess(facts_of(node)))
            shown.append(debouncer.lasting(raw[-1], node.now_ms()))
            await asyncio.sleep(0.001)

    task = asyncio.create_task(sample())
    await asyncio.sleep(0.01)
    yield raw, shown
    task.cancel()


def test_an_awaited_node_is_shown_at_once_unlike_a_silent_one():
    awaited, silent = Problem(Cause.AWAITED, "n3 restarts", "wait"), Problem(Cause.DOWN, "n2 is silent", "")
    assert Debouncer().lasting(Availability({}, (awaited, silent)), 0).warnings == (awaited,)


def test_the_survivor_of_three_counts_down_and_then_warns() -> None:
    async def story(world: World) -> None:
        assert causes(await check(world, "n1", ALL, ALL, ALL)) == []
        isolate(world, "n1")
        await asyncio.sleep(30)
        found = await check(world, "n1", NONE, NONE, NONE)
        assert action(found) == "wait: n1 will serve alone 15 s after a client's first request"
        assert "`cacheservice forget n2 n3`" in action(found, Guarantee.STRICT)
        await asyncio.sleep(6)
        assert action(await check(world, "n1", NONE, NONE, NONE)) == "wait: n1 will serve alone in 9 s"
        await call(world, "n1", Increment("volatile:0", 1))
        found = await check(world, "n1", ALL, NONE, NONE)
        assert causes(found) == [Cause.MINORITY, Cause.LOCKS_REFUSED, Cause.MISSING_REPLICAS]
        assert found.warnings[1].action.endswith("run `cacheservice forget n2 n3`")
        assert found.warnings[0].action == "bring n2, n3 back, or replace what is off for good"
        assert causes(await check(world, "n2", ALL, ALL, ALL)) == [Cause.DOWN]
        await heal(world)
        await world.until_whole(60)
        assert causes(await check(world, "n1", ALL, ALL, ALL)) == []

    simulate(3, story, ALL_KINDS, has_disks=True)


def test_half_of_the_nodes_serve_in_part_until_their_patience_ends() -> None:
    async def story(world: World) -> None:
        isolate(world, "n2")
        await asyncio.sleep(2)
        assert action(await check(world, "n1", PARTLY)).startswith("wait")
        await call(world, "n1", Increment("volatile:0", 1))
        assert Cause.MINORITY in causes(await check(world, "n1", ALL))

    simulate(2, story)


def test_keys_whose_holders_are_both_away_wait_only_if_they_are_journaled() -> None:
    async def story(world: World) -> None:
        isolate(world, "n4", "n5")
        await asyncio.sleep(2)
        assert action(await check(world, "n1", PARTLY, PARTLY, ALL)).startswith("wait")
        await asyncio.sleep(15)
        found = await check(world, "n1", ALL, PARTLY, ALL)
        assert "`cacheservice forget n4 n5`" in action(found, Guarantee.DURABLE)

    simulate(5, story, ALL_KINDS, has_disks=True)


def test_nodes_that_return_without_their_disks_are_named() -> None:
    async def story(world: World) -> None:
        for name in ("n2", "n3"):
            world.crash(name)
        for name in ("n2", "n3"):
            world.disks.lose(name)
            world.start(name)
        await world.until_whole(60)
        outage = (await check(world, "n1", ALL, NONE, NONE)).outages[Guarantee.DURABLE]
        assert outage is not None
        assert outage.problem.reason == "no majority: n2, n3 run without their earlier data"
        assert not outage.problem.unreachable

    simulate(3, story, ALL_KINDS, has_disks=True)


def test_strict_keys_without_disks_are_not_told_to_bring_data_back() -> None:
    async def story(world: World) -> None:
        isolate(world, "n1")
        await asyncio.sleep(5)
        assert action(said(world, "n1"), Guarantee.STRICT).startswith("repair the network to n2, n3; only if")
        for name in ("n2", "n3"):
            world.crash(name)
        await heal(world)
        for name in ("n2", "n3"):
            world.start(name)
        await world.until_whole(60)
        found = await check(world, "n1", ALL, NONE)
        assert action(found, Guarantee.STRICT).startswith("run `cacheservice forget n2 n3`")

    simulate(3, story, Namespaces(NamespacePolicy(), {"strict": NamespacePolicy(is_strict=True)}))


def test_a_node_with_one_cut_link_serves_by_forwarding() -> None:
    async def story(world: World) -> None:
        world.network.part([world.nodes["n2"].address], [world.nodes["n3"].address])
        await asyncio.sleep(20)
        for name in ("n2", "n3"):
            await check(world, name, ALL)
        assert causes(await check(world, "n1", ALL)) == [Cause.EXCLUDED]

    simulate(3, story)


def test_a_full_disk_is_a_warning_until_the_majority_needs_it() -> None:
    async def story(world: World) -> None:
        def fill(name: str) -> None:
            world.disks.full.add(name)
            journal = world.nodes[name].node.shard.disk.journal
            assert journal is not None
            journal.failure = "no space left"

        fill("n3")
        await asyncio.sleep(5)
        assert Cause.FAILING_DISK in causes(await check(world, "n1", ALL, ALL, ALL))
        fill("n2")
        await asyncio.sleep(5)
        found = said(world, "n1")
        assert found.served(Guarantee.VOLATILE) is ALL
        assert "disk" in action(found, Guarantee.DURABLE)

    simulate(3, story, ALL_KINDS, has_disks=True)


def test_a_cluster_that_was_founded_without_a_seed_names_it() -> None:
    async def story(world: World) -> None:
        world.network.part([each.address for each in world.nodes.values()], world.addresses(spare=1)[-1:])
        world.start("n3")
        await asyncio.sleep(15)
        minority = (await check(world, "n3", ALL)).warnings[0]
        assert (minority.cause, len(minority.unreachable)) == (Cause.MINORITY, 2)
        assert "seeds" in minority.action
        facts = facts_of(world.nodes["n3"].node)
        assert not assess(replace(facts, silent_seeds=frozenset())).warns_of(Cause.MINORITY)
        for seeds, names in ({"10.0.0.1:7700"}, "10.0.0.1:7700"), ({"10.0.0.1:7700", "n1"}, "n1"):
            minority = assess(replace(facts, silent_seeds=frozenset(seeds))).warnings[0]
            assert minority.reason.endswith(f"replaced on {names}")
            assert ("old address" in minority.action) == (len(seeds) == 1)

    simulate(2, story)


def test_nothing_is_served_below_min_members() -> None:
    async def story(world: World) -> None:
        for host in world.nodes.values():
            host.node.ownership.min_members = 2
        isolate(world, "n1")
        for seconds in (3, 60):  # Before and after gossip has declared the others dead.
            await asyncio.sleep(seconds)
            assert action(await check(world, "n1", NONE)) == "bring n2, n3 back, or start other nodes"

    simulate(3, story)


def test_all_nodes_of_a_smaller_side_know_that_it_has_no_majority() -> None:
    async def story(world: World) -> None:
        isolate(world, "n1", "n2")
        await asyncio.sleep(5)
        for name in ("n2", "n1"):
            assert action(await check(world, name, NONE)).startswith("wait: n1, n2 will serve alone")

    simulate(5, story)


def test_a_node_that_is_excluded_for_late_work_is_named() -> None:
    async def story(world: World) -> None:
        node = world.nodes["n1"].node
        async with asyncio.timeout(30):
            while "n3" in node.ownership.configuration.members:
                node.agreement.suspect("n3")
                await asyncio.sleep(0.3)
        [warning] = (await check(world, "n1", ALL)).warnings
        assert warning.reason == "n3 runs, but is excluded: the work of n3 was late"

    simulate(3, story)


def test_strict_keys_need_three_failure_domains() -> None:
    async def story(world: World) -> None:
        found = await check(world, "n1", ALL, ALL, NONE)
        assert action(found, Guarantee.STRICT) == "add nodes on other machines"
        assert causes(found) == [Cause.FEW_NODES]
        async with sampled(world, "n1") as (raw, shown):
            node = world.nodes["n1"].node
            node.agreement.end_term(node.ownership.term, "n2")
            await asyncio.sleep(1)
        assert any(each != found for each in raw)
        assert all(each == found for each in shown)

    simulate(2, story, ALL_KINDS, has_disks=True)


def test_ordinary_changes_of_the_term_show_no_outage() -> None:
    async def story(world: World) -> None:
        async with sampled(world, "n1") as (raw, shown):
            world.start("n4")
            await world.until_whole(30)
            await world.drain(world.nodes["n2"])
            await world.until_whole(30)
            await world.stand_still(world.nodes["n3"], 0.7)
            await world.until_whole(30)
        assert any(any(each.outages.values()) for each in raw)
        assert not any(any(each.outages.values()) for each in shown)

    simulate(3, story, ALL_KINDS, has_disks=True)


def test_an_outage_stays_shown_while_its_cause_changes() -> None:
    async def story(world: World) -> None:
        async with sampled(world, "n1") as (_, shown):
            isolate(world, "n1")
            await asyncio.sleep(4)
        served = [each.served(Guarantee.VOLATILE) for each in shown]
        assert (served[0], served[-1]) == (ALL, NONE)
        assert served == sorted(served, reverse=True)

    simulate(3, story)


def test_a_flush_after_a_merge_is_shown_until_it_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(world: World) -> None:
        world.nodes["n1"].node.shard.budgets.by_resource["writes without a majority"].limit = 0
        isolate(world, "n1")
        await call(world, "n1", Increment("volatile:0", 1))
        await heal(world)
        assert causes(said(world, "n2")) == [Cause.MERGE_FLUSH]
        await asyncio.sleep(10)
        assert causes(said(world, "n2")) == []

    monkeypatch.setattr("cacheservice.node.succession.flushes.MERGE_FLUSH_MS", 10_000)
    simulate(3, story)


def test_clients_are_told_of_a_lost_majority_but_not_of_other_terms() -> None:
    async def story(world: World) -> None:
        told: list[tuple[str, bool]] = []

        def tell(node_id: str) -> None:
            told.append((node_id, world.nodes[node_id].node.agreement.lacks_majority))

        for node_id in ("n1", "n2"):
            world.nodes[node_id].node.agreement.on_majority_change = partial(tell, node_id)
        world.crash("n3")
        await asyncio.sleep(10)
        world.start("n3")
        joined = world.start("n4")
        await world.until_whole(60)
        await world.drain(joined)
        await world.until_whole(60)
        assert told == []
        isolate(world, "n1")
        await asyncio.sleep(3)
        assert told == [("n1", True)]
        await call(world, "n1", Increment("volatile:0", 1))
        await heal(world)
        await world.until_whole(60)
        assert told == [("n1", True), ("n1", False)]

    simulate(3, story, ALL_KINDS, has_disks=True)


@pytest.mark.parametrize(("nodes", "critical"), [(3, 1), (4, 2), (5, 0)])
def test_a_machine_is_critical_if_its_loss_stops_keys(nodes: int, critical: int) -> None:
    async def story() -> None:
        world = World(0, nodes, virtual_nodes=8, namespaces=ALL_KINDS, has_disks=True, workers=2)
        try:
            await world.until_whole(30)
            found = said(world, "n3")
            assert found.critical_domains == critical
            assert causes(found) == [Cause.CRITICAL_DOMAIN] * bool(critical)
            assert all(each.action.startswith("move nodes from 'h1'") for each in found.warnings)
            isolate(world, "n1", "n2")
            await asyncio.sleep(30)
            assert said(world, "n3").served(Guarantee.DURABLE) is (NONE if critical else ALL)
        finally:
            world.stop()

    run(story())


def test_dead_voters_make_every_machine_critical_for_strict_keys() -> None:
    async def story(world: World) -> None:
        isolate(world, "n4", "n5")
        await asyncio.sleep(60)
        found = assess(replace(facts_of(world.nodes["n1"].node), recently_dead=frozenset()))
        [warning] = found.warnings
        assert (found.critical_domains, warning.cause) == (3, Cause.CRITICAL_DOMAIN)
        assert warning.action.startswith("bring n4, n5 back")
        isolate(world, "n3")
        await asyncio.sleep(10)
        assert said(world, "n1").served(Guarantee.STRICT) is NONE

    simulate(5, story, ALL_KINDS, has_disks=True)
