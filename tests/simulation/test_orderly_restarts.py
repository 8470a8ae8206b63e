"""Nodes that stop in order return with all that they acknowledged, even if others have served meanwhile."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

import pytest

from cacheservice.errors import CacheServiceError
from cacheservice.node.namespaces import NamespacePolicy
from cacheservice.node.operations import Get, Increment, Set
from tests.simulation.absences import ITEMS, NAMESPACES, Site, on_site
from tests.simulation.marks import SEEDS, in_simulation
from tests.simulation.restarts import TIMEOUT_MS, read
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
from tests.simulation.scenarios import call, isolate

pytestmark = pytest.mark.slow

FLUSH_SECONDS = 20
LOCKS = [f"lock:{number}" for number in range(30)]
WITH_STRICT = replace(NAMESPACES, by_name={**NAMESPACES.by_name, "lock": NamespacePolicy(is_strict=True)})


@pytest.fixture(autouse=True)
def _short_flush(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.node.succession.flushes.MERGE_FLUSH_MS", FLUSH_SECONDS * 1_000)


async def miss_a_round(
    site: Site, stopping: Sequence[str], *, in_turn: bool = False, seconds: float = 60
) -> None:
    """The nodes acknowledge round "a" and stop, while the others pause. Those then serve round "b"."""
    await prepare(site)
    others = sorted(site.world.nodes.keys() - stopping)
    async with standing_still(site, *others):
        await change(site, "a", stopping[-1])
        await stop(site, stopping, in_turn=in_turn, seconds=seconds)
    await asyncio.sleep(3)
    await change(site, "b", others[0])


@pytest.mark.parametrize("drain_seconds", [60, 2, 0])
def test_one_of_two_nodes_restarts_while_the_other_wakes(drain_seconds: float) -> None:
    async def story(site: Site) -> None:
        await miss_a_round(site, ["n1"], seconds=drain_seconds)
        await start(site, ["n1"])
        await check_exact(site)

    on_site(story, 2)


@pytest.mark.parametrize("order", [("n1", "n2"), ("n2", "n1")])
@pytest.mark.parametrize("restarts_alone", [False, True])
def test_both_of_two_nodes_serve_alone_and_stop(order: Sequence[str], restarts_alone: bool) -> None:
    """Whichever side wins must know from its saved list that it has not deleted the other's new keys."""

    async def story(site: Site) -> None:
        await miss_a_round(site, ["n1"])
        await site.write(keys_of("job:new:a")[::2], deletes=True)
        await site.until(lambda: site.node("n2").is_balanced, 60)
        await stop(site, ["n2"])
        if restarts_alone:
            await start(site, ["n2"])
            await site.until(lambda: site.node("n2").ownership.joined, 60)
        await start(site, [each for each in order if each not in site.world.nodes])
        await check_exact(site)

    on_site(story, 2)


@pytest.mark.parametrize("has_lost_a_node", [False, True])
def test_writes_that_wait_for_a_paused_node_undo_no_later_ones(has_lost_a_node: bool) -> None:
    """If the node stored them when it wakes, they would seem later than what the other did meanwhile.

    A real node dates them by their arrival. Here they keep their times, so the other's clock is set ahead.
    After the loss of a node, the merge would keep such a value. Otherwise it would remove the key.
    """

    async def story(site: Site) -> None:
        await prepare(site)
        if has_lost_a_node:
            site.crash("n3")
            await site.until(lambda: site.configuration.records.keys() == {"n1", "n2"})
            await site.until(lambda: site.node("n2").is_balanced)
        await asyncio.sleep(5)
        holders = site.node("n1").ownership.holders
        keys = [key for key in keys_of("deleted:a") + keys_of("replaced:a") if holders(key).primary == "n1"]
        pause = asyncio.create_task(site.world.stand_still(site.world.nodes["n2"], 9_999))
        await asyncio.sleep(0.01)
        await site.write(keys, via="n1")
        await site.write(keys[::3], via="n1")
        await site.write(keys[1::3], deletes=True, via="n1")
        assert all(len(site.allowed[key]) == 1 for key in keys)
        await stop(site, ["n1"], seconds=2)
        pause.cancel()
        await site.until(lambda: site.node("n2").ownership.configuration.members == {"n2"})
        site.world.clock_steps_ms["n1"] = 3_000
        await start(site, ["n1"])
        await check_exact(site)

    on_site(story, 2 + has_lost_a_node)


@pytest.mark.parametrize("in_turn", [False, True])
@pytest.mark.parametrize(
    ("order", "pause"), [(("n1", "n2"), 0), (("n1", "n2"), 20), (("n2", "n1"), 20), (("n1", "n2"), 40)]
)
def test_a_majority_restarts_while_the_third_node_wakes(
    order: Sequence[str], pause: float, in_turn: bool
) -> None:
    async def story(site: Site) -> None:
        await site.write(LOCKS)
        await prepare(site)
        async with standing_still(site, "n3"):
            await change(site, "a", "n2")
            await site.write(CARTS[::2] + LOCKS[::2])
            await site.write(CARTS[1::4] + LOCKS[1::4], deletes=True)
            await stop(site, ["n1", "n2"], in_turn=in_turn)
        await asyncio.sleep(3)
        await change(site, "b", "n3")
        operations = [operation for key in CARTS + LOCKS for operation in (Get(key), Set(key, b"forked"))]
        results = await site.node("n3").forwarder.execute(operations, timeout_ms=1_000)
        assert all(isinstance(each, CacheServiceError) for each in results)
        await start(site, order, pause)
        await check_exact(site)

    on_site(story, namespaces=WITH_STRICT)


@pytest.mark.parametrize("nodes", [2, 3])
@pytest.mark.parametrize("moment", ["writing", "reading"])
def test_a_node_wakes_while_the_others_are_busy_with_their_snapshots(nodes: int, moment: str) -> None:
    """It learns that it has missed writes, and has no up-to-date entries until they are back."""

    async def story(site: Site) -> None:
        await prepare(site)
        *stopping, paused = sorted(site.world.nodes)
        async with standing_still(site, paused):
            await change(site, "a", "n1")
            agreements = [site.node(each).agreement for each in stopping]
            stopped = asyncio.create_task(stop(site, stopping, seconds=0.5))
            await site.until(lambda: all(each.has_retired for each in agreements))
            if moment == "reading":
                await stopped
                site.world.disks.recent_seconds = 3
                await start(site, stopping)
                await asyncio.sleep(6)
        await stopped
        await asyncio.sleep(20)
        await change(site, "b", paused)
        if moment == "writing":
            await start(site, stopping)
        await check_exact(site)

    on_site(story, nodes)


@pytest.mark.parametrize("nodes", [3, 4])
@pytest.mark.parametrize("seed", [1, 2, *in_simulation(range(3, 10))])
def test_a_node_that_wakes_after_the_restart_of_all_others_does_not_part_them(nodes: int, seed: int) -> None:
    """It spreads the records of their former processes, of which the new ones have never heard."""

    async def story(site: Site) -> None:
        await prepare(site)
        *stopping, paused = sorted(site.world.nodes)
        async with standing_still(site, paused):
            await change(site, "a", "n1")
            await stop(site, stopping)
            await start(site, stopping)
            await site.until(lambda: all(site.node(each).is_balanced for each in stopping), 90)
            await change(site, "b", "n1")
        for _ in range(1_000):
            await asyncio.sleep(0.01)
            assert all(site.node(each).ownership.configuration.members >= {*stopping} for each in stopping)
        await check_exact(site)

    on_site(story, nodes, seed)


def test_a_node_that_wakes_while_the_last_member_stops_keeps_its_entries() -> None:
    """It has the only up-to-date copies of the keys that it shares with the node that has stepped aside."""

    async def story(site: Site) -> None:
        await prepare(site)
        await stop(site, ["n1"])
        await change(site, "a", "n3")
        async with standing_still(site, "n2"):
            stopped = asyncio.create_task(stop(site, ["n3"]))
            await site.until(lambda: site.node("n3").ownership.configuration.is_moving)
        await stopped
        await start(site, ["n1", "n3"])
        await check_exact(site)

    on_site(story)


def test_a_minority_stays_one_until_the_node_that_stopped_last_is_back() -> None:
    async def story(site: Site) -> None:
        await miss_a_round(site, ["n1", "n2"], in_turn=True)
        await start(site, ["n1"], pause=120)
        assert site.configuration.members == {"n1", "n3"}
        await site.write(keys_of("job:joined"))
        await site.write(ITEMS[:50], deletes=True)
        await start(site, ["n2"])
        await check_exact(site)

    on_site(story)


@pytest.mark.parametrize("is_slow", [False, True])
def test_both_sides_stop_in_order(is_slow: bool) -> None:
    """If the majority reads its snapshots for too long, the third node gives up the entries of both sides."""

    async def story(site: Site) -> None:
        await miss_a_round(site, ["n1", "n2"])
        await stop(site, ["n3"])
        disks, usual = site.world.disks, site.world.disks.recent_seconds
        disks.recent_seconds = 170 if is_slow else usual
        await start(site, ["n1", "n2"], pause=0.5)
        disks.recent_seconds = usual
        await start(site, ["n3"])
        await site.until(lambda: site.world.nodes["n1"].is_open, 200)
        await check(site, may_miss=keys_of("replaced:b") + keys_of("job:new:b") if is_slow else ())

    on_site(story)


def test_edits_of_the_side_that_stopped_and_of_the_one_that_woke_both_count() -> None:
    async def story(site: Site) -> None:
        await prepare(site)
        for key in ("first", "second"):
            await call(site.world, "n1", Increment(key, 1))
        async with standing_still(site, "n3"):
            await call(site.world, "n1", Increment("first", 1))
            await stop(site, ["n1", "n2"])
        await call(site.world, "n3", Increment("second", 1))
        await start(site, ["n1", "n2"])
        await check_exact(site)
        assert await read(site.host, ["first", "second"]) == [b"2", b"2"]

    on_site(story, 3)


async def serve_apart_and_stop(site: Site) -> None:
    """n3 acknowledges round "a" behind a partition, and stops. The majority serves round "b"."""
    await prepare(site)
    isolate(site.world, "n3")
    await asyncio.sleep(2)
    await call(site.world, "n3", Set("apart", b""))
    await change(site, "a", "n3")
    await site.until(lambda: site.node("n3").is_balanced)
    await stop(site, ["n3"])
    site.world.network.cut.clear()
    await change(site, "b", "n1")


def test_a_minority_that_restarts_offers_its_writes_to_the_majority() -> None:
    async def story(site: Site) -> None:
        await serve_apart_and_stop(site)
        await start(site, ["n3"])
        await check_exact(site)

    on_site(story)


def test_a_minority_that_restarts_behind_the_partition_keeps_its_list() -> None:
    async def story(site: Site) -> None:
        await serve_apart_and_stop(site)
        await start(site, ["n3"])
        isolate(site.world, "n3")
        await site.until(lambda: site.node("n3").ownership.joined, 90)
        site.world.network.cut.clear()
        await check_exact(site)

    on_site(story)


def test_a_node_that_stops_again_before_it_has_joined_still_merges() -> None:
    async def story(site: Site) -> None:
        await serve_apart_and_stop(site)
        host = site.world.start("n3")
        await site.until(lambda: host.is_open, step=0.0001)
        await stop(site, ["n3"])
        assert host.node.agreement.status().is_new
        await start(site, ["n3"])
        await check_exact(site)

    on_site(story)


@pytest.mark.parametrize("is_minority", [False, True])
def test_a_volume_that_is_restored_twice_brings_nothing_back(is_minority: bool) -> None:
    async def story(site: Site) -> None:
        disks = site.world.disks
        await serve_apart_and_stop(site)
        copy = disks.copy("n3")
        await start(site, ["n3"])
        await check_exact(site)
        await site.write(keys_of("job:new:a") + keys_of("replaced:a")[::2], deletes=True)
        await site.write(keys_of("replaced:a")[1::2])
        await stop(site, ["n3"])
        await asyncio.sleep(660)
        if is_minority:
            site.crash("n2")
            await site.until(lambda: site.configuration.may_be_split and not site.configuration.is_moving)
        disks.put_back("n3", copy)
        await start(site, ["n3"])
        await site.until(lambda: site.node("n3").is_balanced)
        await site.lost([key for key in site.allowed if key not in CARTS])

    on_site(story)


@pytest.mark.parametrize("drain_seconds", [60, 0])
def test_a_side_whose_snapshot_has_no_list_wins(drain_seconds: float) -> None:
    """As after an upgrade from a version that saved none."""

    async def story(site: Site) -> None:
        await miss_a_round(site, ["n1"], seconds=drain_seconds)
        snapshots = site.world.disks.snapshots
        snapshots["n1"] = replace(snapshots["n1"], writes=None)
        await start(site, ["n1"])
        await check_exact(site)

    on_site(story, 2)


async def check_flushed(site: Site, may_miss: Sequence[str]) -> None:
    """The flush costs no job, and the side that has refused them brings no old one back."""
    await asyncio.sleep(FLUSH_SECONDS)
    await check(site, may_miss=[key for key in may_miss if not key.startswith(("job:", "cart:"))])


def test_a_minority_without_a_list_has_the_majority_flush() -> None:
    async def story(site: Site) -> None:
        await serve_apart_and_stop(site)
        snapshots = site.world.disks.snapshots
        snapshots["n3"] = replace(snapshots["n3"], writes=None)
        await start(site, ["n3"])
        await site.world.until_whole(60)
        await check_flushed(site, may_miss=list(site.allowed))

    on_site(story)


@pytest.mark.parametrize("reason", ["its list is incomplete", "it has become a majority"])
def test_a_side_that_cannot_lose_keeps_its_writes_and_flushes_older_entries(reason: str) -> None:
    async def story(site: Site) -> None:
        await miss_a_round(site, ["n1", "n2"], in_turn=True)
        if reason == "its list is incomplete":
            site.node("n3").replicator.forked.has_gap = True
        else:
            await start(site, ["n1"])
            await site.until(lambda: not site.configuration.may_be_split, 700)
        await start(site, sorted({"n1", "n2"} - site.world.nodes.keys()))
        await site.world.until_whole(60)
        if reason != "its list is incomplete":  # Their last holder was away for over ten minutes.
            site.allowed |= {
                key: {None, *each} for key, each in site.allowed.items() if key.startswith("job:")
            }
        await check_flushed(site, may_miss=[key for key in site.allowed if ":b:" not in key])

    on_site(story)


@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, 10))])
def test_full_nodes_that_stop_in_turn_bring_nothing_back(seed: int) -> None:
    async def story(site: Site) -> None:
        await prepare(site)
        pages = [f"page:{number}" for number in range(130)]
        await site.host.node.forwarder.execute(
            [Set(key, bytes(3_000)) for key in pages], timeout_ms=TIMEOUT_MS
        )
        for name, node_id in (("a", "n3"), ("b", "n2")):
            await stop(site, [node_id])
            await change(site, name, "n1")
        assert site.node("n1").shard.dropped_for_room
        await stop(site, ["n1"])
        await start(site, site.world.rng.sample(["n1", "n2", "n3"], 3), site.world.rng.choice((0, 5)))
        await check(site, may_miss=[key for key in site.allowed if not key.startswith(("job:", "cart:"))])

    on_site(story, 3, seed, max_bytes=400_000, shared=("job", "cart"))


@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, SEEDS // 2))])
def test_nothing_is_undone_whenever_a_node_wakes_during_the_restart_of_the_others(seed: int) -> None:
    async def story(site: Site) -> None:
        random = site.world.rng
        await prepare(site)
        paused, *stopping = random.sample(sorted(site.world.nodes), len(site.world.nodes))
        pause = asyncio.create_task(site.world.stand_still(site.world.nodes[paused], 9_999))
        await asyncio.sleep(random.choice((2, 2, 20)))
        await change(site, "a", stopping[0])
        asyncio.get_running_loop().call_later(random.uniform(0, 45), pause.cancel)
        await stop(site, stopping, in_turn=random.random() < 0.5, seconds=random.choice((20, 60)))
        await asyncio.sleep(random.uniform(1, 30))
        if pause.done():
            await asyncio.sleep(3)
            await change(site, "b", paused)
        await start(site, random.sample(stopping, len(stopping)), random.choice((0, 1, 5)))
        await asyncio.wait((pause,))
        await check_exact(site)

    on_site(story, 2 + seed % 3, seed)
