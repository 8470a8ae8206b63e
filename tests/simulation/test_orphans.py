"""Primaries and replicas evict differently. No copy outlives a deletion, whichever node takes over."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import product
from typing import Any
from unittest.mock import patch

import pytest

from cacheservice.errors import CacheServiceError
from cacheservice.node.cluster.configuration import MAX_SCANNED, covering
from cacheservice.node.operations import Delete, Get, GetOutcome, Set
from cacheservice.node.tasks import resolve
from cacheservice.node.tombstones.tombstones import RangeKind
from cacheservice.v1.cache_pb2 import ScanRequest
from tests.simulation import redis_commands
from tests.simulation.absences import ITEMS, Site, on_site
from tests.simulation.marks import SEEDS, in_simulation
from tests.simulation.scans import LISTINGS, pages, scans_of
from tests.simulation.scenarios import call, heal, isolate, key_of, simulate
from tests.simulation.virtual_time import run
from tests.simulation.world import World

pytestmark = pytest.mark.slow

PRICES = [f"price:{number}" for number in range(150)]
WAYS = (*LISTINGS, "tag", "prefix", "FLUSHDB", "DEL", "GETDEL", "LPOP")
FAULTS = ("none", "crash", "crash midway", "restart", "stalled", "silent", "stopped", "joining")


async def evict_differently(site: Site) -> None:
    """Writes the prices. Each node then evicts a third of its own, in its own order of use."""
    await site.host.node.forwarder.execute(
        [Set(key, b"old", tags=("prices",)) for key in PRICES], timeout_ms=1_000
    )
    for host in site.world.nodes.values():
        shard, random = host.node.shard, site.world.rng
        part, held = shard.part("price:"), list(filter(shard.holds, PRICES))
        cold = set(random.sample(held, len(held) // 3))
        for key in sorted(set(part) - cold):
            part.warm(key)
        size = part.limit - part.bytes + sum(part.cost(key, part.peek(key, -1) or b"") for key in cold)
        assert part.set_aside(size)
        part.set_aside(-size)
        assert not any(map(shard.holds, cold))
        host.node.anti_entropy._is_paused = lambda: True  # As if the replicas had no room.


async def delete(site: Site, way: str, *, crashes_midway: bool = False) -> None:
    world, node = site.world, site.node("n1")
    if way in LISTINGS:
        async for keys in pages(world, way, "price:"):
            await asyncio.gather(*(call(world, "n1", Delete(key)) for key in keys))
            if crashes_midway and "n2" in world.nodes and "n2" in map(node.ownership.primary_of, keys):
                site.crash("n2")
    elif way in ("tag", "prefix", "FLUSHDB"):
        ranges = {"tag": (RangeKind.TAG, "prices"), "prefix": (RangeKind.PREFIX, "price:")}
        await node.invalidations.invalidate(*ranges.get(way, (RangeKind.DATABASE_0, "")), 5_000)
    else:
        for key in PRICES:
            if (await redis_commands.call(world.nodes["n1"], f"{way} {key}")).startswith(b"-WRONGTYPE"):
                await call(world, "n1", Delete(key))  # A pop that finds nothing must suffice for the rest.


@asynccontextmanager
async def around_deletion(site: Site, fault: str) -> AsyncIterator[None]:
    world = site.world
    if fault in ("silent", "stopped"):
        async with site.paused("n2") if fault == "silent" else site.stopped("n2"):
            yield
        return
    if fault == "stalled":
        world.nodes["n1"].spawn(world.stand_still(world.nodes["n2"], 4))
        await site.write(ITEMS)
    elif fault == "joining":
        world.start("n9")
        await asyncio.sleep(world.rng.uniform(9, 12))
    yield
    if fault == "crash":
        site.crash("n2")
    elif fault == "restart":
        await site.stop("n2")
        world.start("n2")


def check(way: str, fault: str, nodes: int = 3, seed: int = 0, copies: int = 2) -> None:
    async def story(site: Site) -> None:
        world = site.world
        if copies > 2:
            world.replication_factor = copies
            world.start("n8")
            world.replication_factor = 2  # The highest counts. A node that returns must keep its own.
            await site.settle()
        handoff = site.configuration.full_handoff
        await evict_differently(site)
        async with around_deletion(site, fault):
            await delete(site, way, crashes_midway=fault == "crash midway")
        await world.until_whole(120)
        await site.until(lambda: site.configuration.is_stable)  # A crash's handoff may not have begun yet.
        await asyncio.sleep(1)
        assert not [(name, key) for name in world.nodes for key in PRICES if site.node(name).shard.holds(key)]
        assert way == "FLUSHDB" or not await site.lost()
        assert site.configuration.full_handoff == handoff or fault.startswith(("crash", "joining"))
        assert not any(site.node(name).orphans.scanned for name in world.nodes)

    on_site(story, nodes, seed)


@pytest.mark.parametrize(
    ("way", "fault"), [*product(("Scan", "SCAN"), FAULTS[1:]), *product(WAYS[1:2] + WAYS[3:], ["stopped"])]
)
def test_no_copy_outlives_a_deletion(way: str, fault: str) -> None:
    check(way, fault)


@pytest.mark.parametrize("seed", in_simulation(range(SEEDS * 3 // 4)))
def test_no_copy_outlives_a_deletion_in_any_cluster(seed: int) -> None:
    check(WAYS[seed % 9], FAULTS[seed % 8], 3 + seed % 5 % 3, seed, 2 + seed // 72 % 2)


@pytest.mark.parametrize("listing", LISTINGS)
def test_a_scan_drops_only_orphans_with_its_prefix(listing: str) -> None:
    async def story(site: Site) -> None:
        def copies() -> set[tuple[str, str]]:
            return {(name, key) for name in site.world.nodes for key in site.node(name).shard.store}

        await evict_differently(site)
        before = copies()
        listed = [key async for keys in pages(site.world, listing, "price:1") for key in keys]
        assert len(listed) == len(set(listed))
        assert copies() == {each for each in before if each[1] in listed or not each[1].startswith("price:1")}
        assert (
            sum(each.node.orphans.dropped for each in site.world.nodes.values()) == len(before - copies()) > 0
        )

    on_site(story)


@pytest.mark.parametrize("listing", ["Scan", "SCAN"])
@pytest.mark.parametrize("is_returning", [False, True])
def test_a_deletion_covers_the_entries_that_only_an_absent_node_has(listing: str, is_returning: bool) -> None:
    async def story(site: Site) -> None:
        await site.write(PRICES)
        async with site.stopped("n3"):
            await site.write(PRICES[:50])
            site.crash("n2")
            assert await site.lost()
            if not is_returning:
                await delete(site, listing)
        if is_returning:
            await site.until(lambda: site.node("n3").ownership.joined)
            await delete(site, listing)
        site.allowed |= {key: {None} for key in PRICES}
        await site.settle()
        assert not await site.lost(PRICES + ITEMS)

    on_site(story)


@pytest.mark.parametrize("seconds", [3, 9])
def test_a_deletion_covers_the_keys_whose_holders_are_both_away(seconds: int) -> None:
    async def story(site: Site) -> None:
        world = site.world
        await site.write(PRICES)
        async with site.stopped("n3"):
            world.nodes["n1"].spawn(world.stand_still(world.nodes["n2"], seconds))
            await site.until(lambda: not all(map(site.node("n1").ownership.primary_of, PRICES)))
            await delete(site, "SCAN")
            await asyncio.sleep(seconds)
        site.allowed |= {key: {None} for key in PRICES}
        await site.settle()
        assert not await site.lost(PRICES + ITEMS)

    on_site(story)


def test_a_read_only_or_an_abandoned_scan_gives_up_no_entry_of_an_absent_node() -> None:
    async def story(site: Site) -> None:
        async with site.stopped("n3"):
            site.crash("n2")
            assert await site.lost()
            scans = scans_of(site.world, site.node("n1"))
            counted = await scans.page_at(0, ScanRequest(page_size=1_000, read_only=True), 5_000)
            assert not counted.following
            backup = ScanRequest(page_size=1_000, read_only=True)
            assert not (await scans.page(backup, 5_000)).next_page_token
            assert (await scans.page(ScanRequest(page_size=10), 5_000)).next_page_token
        await site.settle()
        assert not await site.lost()

    on_site(story)


def test_a_scan_waits_for_a_copy_whose_entry_was_evicted_on_the_way() -> None:
    async def story(world: World) -> None:
        key, primary, replica = key_of(world, "n1", "n2"), world.nodes["n1"].node, world.nodes["n2"].node
        await call(world, "n1", Set(key, b"old"))
        accept, has_left = replica.receiver.accept_handoff, asyncio.Event()

        async def arrive_late(*arguments: Any, **options: Any) -> list[int]:
            has_left.set()
            await asyncio.sleep(1)
            return await accept(*arguments, **options)

        with patch.object(replica.receiver, "accept_handoff", arrive_late):
            replica.shard.part(key).evict(key)
            await has_left.wait()
            primary.shard.part(key).evict(key)
            scans, began = scans_of(world, primary), primary.now_ms()
            await scans.page(ScanRequest(page_size=10, read_only=True), 5_000)
            await scans.page_at(0, ScanRequest(page_size=10, read_only=True), 5_000)
            assert primary.now_ms() - began < 500  # Virtual time: these do not wait.
            assert not any([keys async for keys in pages(world, "SCAN", "")])
            await asyncio.sleep(2)
        assert not replica.shard.holds(key)

    simulate(3, story)


def test_a_scan_that_began_without_a_majority_lists_the_entries_of_the_other_side() -> None:
    async def story(world: World) -> None:
        node = world.nodes["n1"].node
        await node.forwarder.execute([Set(key, b"old") for key in PRICES], timeout_ms=1_000)
        isolate(world, "n1")
        for _ in range(60):  # A minority serves only if it has clients.
            with suppress(CacheServiceError):
                await resolve(node.coordinator.execute([Get("k")], 100, False))
            await asyncio.sleep(1)
        assert node.ownership.is_minority
        scan = pages(world, "Scan", "price:")
        listed = await anext(scan) + await anext(scan)
        await heal(world)
        assert {*listed, *[key async for keys in scan for key in keys]} == set(PRICES)

    simulate(3, story)


def test_reads_on_a_replica_keep_the_entry_on_its_primary() -> None:
    async def story() -> None:
        world = World(1, 3, max_bytes=200_000)
        await world.until_whole(30)
        key, replica = key_of(world, "n1", "n2"), world.nodes["n2"].node
        await call(world, "n1", Set(key, b"read"))
        for number in range(40):
            await call(world, "n1", Set(f"{{{key}}}{number}", bytes(15_000)))
            await resolve(replica.coordinator.get_many([key], 1_000, nearest=True))
            await asyncio.sleep(0.5)
        assert (await call(world, "n1", Get(key))).outcome is GetOutcome.HIT
        assert world.nodes["n1"].node.shard.dropped_for_room
        world.stop()

    run(story())


def test_too_many_scanned_prefixes_are_shortened() -> None:
    prefixes = [f"{name}:{number}:" for name in ("page", "user") for number in range(MAX_SCANNED)]
    shortened = covering(prefixes)
    assert len(shortened) <= MAX_SCANNED
    assert all(each.startswith(shortened) for each in prefixes)
    assert not "price:1".startswith(shortened)
