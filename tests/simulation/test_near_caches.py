"""Exact copies: none is old once a change is acknowledged, and writes wait only for their own."""

import asyncio
from random import Random

import pytest

from cacheservice.errors import NotReady, OutcomeUnknown
from cacheservice.node.invalidation.sweeps import Sweeps
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.near_cache import table
from cacheservice.node.near_cache.holder import EXACT_LEASE_MS, MAX_LAPSES, SUSPENSION_MS
from cacheservice.node.operations import Delete, Increment, Set
from cacheservice.node.tombstones.tombstones import RangeKind
from tests.simulation.holders import NearCache, Rows
from tests.simulation.marks import SEEDS, in_simulation
from tests.simulation.nemesis import Nemesis
from tests.simulation.scans import LISTINGS, clear_by_script, pages
from tests.simulation.scenarios import call, simulate
from tests.simulation.virtual_time import now, run
from tests.simulation.world import World

EXACT = Namespaces(by_name={name: NamespacePolicy(near_cache=True) for name in ("price", "stock")})
KEYS = [f"price:{number}:" for number in range(8)]
LEASE = EXACT_LEASE_MS / 1_000
PROMPT = 0.03
"""A few round trips."""


async def holding(world, keys=KEYS):
    rows = Rows(world, Random(0), keys)
    for key in keys:
        await rows.change(key)
    cache = NearCache(world, Random(0), rows)
    cache.asking = cache.start()
    await asyncio.sleep(0.5)
    assert cache.held() == set(keys)
    return rows, cache


@pytest.fixture
def long_sweeps(monkeypatch):
    async def run_slowly(sweeps, steps, run=Sweeps._run):
        await asyncio.sleep(1)
        await run(sweeps, steps)

    monkeypatch.setattr(Sweeps, "_run", run_slowly)


def story_with_faults(seed, *, waits=True):
    async def disturb(cache, random):
        while True:
            await asyncio.sleep(random.expovariate(1 / 3))
            if random.random() < 0.7:
                await cache.stand_still(random.choice((0.02, 0.1, 0.3)))
            elif streams := [each for each in cache.streams if not each.is_lost]:
                random.choice(streams).lose()

    async def story():
        random = Random(seed)
        world = World(seed, random.choice((3, 4)), virtual_nodes=8, namespaces=EXACT)
        await world.until_whole(30)
        rows, nemesis = Rows(world, random, KEYS), Nemesis(world, random)
        caches = [NearCache(world, random, rows) for _ in range(2)]
        tasks = [each.start() for each in caches]
        tasks += [asyncio.create_task(disturb(each, random)) for each in caches]
        tasks += [asyncio.create_task(rows.keep_changing(key)) for key in KEYS]
        faults = [nemesis.crash, nemesis.stall, nemesis.restart, lambda _: nemesis.join()]
        for fault in random.sample(faults, len(faults)):
            for host in () if waits else world.nodes.values():
                host.node.near_caches.is_on = False
            await asyncio.sleep(1)
            await fault(random.choice((0.15, 0.6, 2)))
            await world.until_whole(60)
        for task in tasks:
            assert not task.done()
            task.cancel()
        world.stop()
        assert not world.bugs
        return rows

    return run(story())


@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, SEEDS // 4))])
def test_no_copy_is_old_through_stalls_failovers_and_rolls(seed):
    rows = story_with_faults(seed)
    assert rows.old_reads == []
    assert rows.audits > 1_000


@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, SEEDS // 4))])
@pytest.mark.usefixtures("long_sweeps")
def test_no_copy_is_old_while_sweeps_outlast_their_invalidations(seed):
    assert story_with_faults(seed).old_reads == []


@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, SEEDS // 4))])
def test_no_copy_is_old_if_the_table_is_full(seed, monkeypatch):
    monkeypatch.setattr(table, "MAX_TABLE_BYTES", 2 * table.ROW_BYTES + 100)
    assert story_with_faults(seed).old_reads == []


@pytest.mark.slow
def test_the_check_finds_old_copies_if_nothing_waits():
    assert story_with_faults(0, waits=False).old_reads


@pytest.mark.parametrize("how", ["set", "delete", "tag", "prefix"])
def test_a_change_waits_for_a_confirmation_or_for_one_lease(how):
    async def story(world):
        rows, cache = await holding(world)
        assert await rows.change(KEYS[0], how) < PROMPT
        term = world.nodes["n1"].node.ownership.term
        cache.process.is_suspended = True
        waits = await asyncio.gather(*(rows.change(key, how) for key in KEYS[1:]))
        assert PROMPT < max(waits) < LEASE + PROMPT
        assert rows.old_reads == []
        assert await rows.change(KEYS[1], how) < PROMPT
        await asyncio.sleep(2)
        assert world.nodes["n1"].node.ownership.term == term
        cache.process.resume()

    simulate(3, story, EXACT)


def test_a_write_that_changes_nothing_waits_for_the_recall_of_an_earlier_one():
    async def story(world):
        rows, cache = await holding(world)
        cache.process.is_suspended = True
        first = asyncio.create_task(rows.change(KEYS[0], "delete"))
        await asyncio.sleep(0.01)
        await rows.change(KEYS[0], "delete")
        assert rows.old_reads == []
        await first
        cache.process.resume()

    simulate(3, story, EXACT)


@pytest.mark.parametrize("listing", [*LISTINGS, "script"])
@pytest.mark.parametrize("cause", ["deletion", "eviction"])
def test_a_listing_ends_only_when_no_copy_of_an_entry_that_is_gone_is_served(listing, cause, monkeypatch):
    monkeypatch.setattr(World, "colocated", ("price",) if listing == "script" else ())

    async def story(world):
        _, cache = await holding(world, KEYS[:1])
        cache.process.is_suspended = True
        primary = world.nodes[world.nodes["n1"].ring.owners(KEYS[0], 1)[0]]
        if cause == "deletion":
            primary.spawn(primary.serve(Delete(KEYS[0]), 2_000))
        else:
            primary.node.shard.store.evict(KEYS[0])
        await asyncio.sleep(0.001)
        assert list(cache.servable())
        if listing == "script":
            await clear_by_script(world, "price:")
        else:
            assert [key async for page in pages(world, listing, "price:") for key in page] == []
        assert not list(cache.servable())
        cache.process.resume()

    simulate(3, story, EXACT)


def test_a_holder_that_stands_still_delays_no_other_key_or_namespace():
    async def story(world):
        rows, cache = await holding(world)
        cache.process.is_suspended = True
        held = asyncio.gather(*(rows.change(key, through="n1") for key in KEYS))
        others = [f"{name}:{number}" for name in ("stock", "plain") for number in range(10)]
        waits = await asyncio.gather(
            *(rows.change(key, through="n1") for key in others), rows.change("stock:", "prefix")
        )
        assert max(waits) < PROMPT < max(await held)
        cache.process.resume()

    simulate(3, story, EXACT)


@pytest.mark.parametrize(
    ("write", "error"), [(Delete(KEYS[0]), NotReady), (Increment(KEYS[0]), OutcomeUnknown)]
)
def test_a_hasty_write_is_told_that_it_was_applied(write, error):
    async def story(world):
        _, cache = await holding(world)
        cache.process.is_suspended = True
        host = world.nodes["n1"]
        [result] = await host.spawn(host.serve(write, 20))
        assert isinstance(result, error)
        assert "was applied" in result.message
        cache.process.resume()

    simulate(1, story, EXACT)


def test_a_lost_stream_is_awaited_and_a_released_one_is_not():
    async def story(world):
        rows, cache = await holding(world)
        cache.asking.cancel()
        cache.streams[0].lose()
        assert await rows.change(KEYS[0]) > PROMPT
        await asyncio.sleep(1)
        assert not len(world.nodes["n1"].node.near_caches.table)
        cache.ask()
        await asyncio.sleep(0.01)
        assert cache.held() == set(KEYS)
        cache.streams[-1].release()
        cache.process.is_suspended = True
        assert await rows.change(KEYS[0]) < PROMPT
        assert rows.old_reads == []
        cache.process.resume()

    simulate(1, story, EXACT)


@pytest.mark.parametrize("how", ["set", "tag"])
def test_the_leases_of_a_crashed_primary_are_waited_out(how):
    async def story(world):
        rows, cache = await holding(world)
        key = next(each for each in KEYS if world.nodes["n3"].node.ownership.is_primary(each))
        cache.ask()
        await asyncio.sleep(0.01)
        world.crash("n3")
        assert await rows.change(key, how, "n1") < 2 * LEASE
        assert rows.old_reads == []

    simulate(3, story, EXACT)


@pytest.mark.usefixtures("long_sweeps")
def test_a_new_term_or_a_long_sweep_recalls_only_what_it_concerns():
    async def story(world):
        rows, cache = await holding(world)
        cache.asking.cancel()
        await call(world, "n1", Set("page:1", b"", tags=("pages",)))
        host = world.nodes["n1"]
        await host.spawn(host.node.invalidations.invalidate(RangeKind.TAG, ["pages", KEYS[0]], 1_000))
        moved = {key for key in KEYS if world.nodes["n3"].node.ownership.is_primary(key)}
        await world.drain(world.nodes["n3"])
        rows.keys = []
        cache.ask()
        await asyncio.sleep(0.1)
        assert cache.held() == set(KEYS[1:]) - moved

    simulate(3, story, EXACT)


def test_a_holder_that_keeps_being_late_gets_no_exact_copies_for_a_minute(caplog):
    async def story(world):
        rows, cache = await holding(world)
        for _ in range(MAX_LAPSES):
            await asyncio.gather(cache.stand_still(0.2), rows.change(KEYS[0]))
            await asyncio.sleep(0.2)
        suspended_at = now()
        assert list(cache.servable()) == []
        assert "keeps delaying writes" in caplog.text
        cache.process.is_suspended = True
        assert await rows.change(KEYS[1]) < PROMPT
        await asyncio.sleep(suspended_at + SUSPENSION_MS / 1_000 - now())
        cache.process.resume()
        await asyncio.sleep(0.2)
        assert {key for key, _ in cache.servable()} == set(KEYS)

    simulate(1, story, EXACT)


def test_copies_are_exact_only_of_namespaces_for_which_all_members_wait():
    async def story(world):
        _, cache = await holding(world, [*KEYS, "stock:1"])
        world.namespaces = Namespaces(by_name={"stock": NamespacePolicy(near_cache=True)})
        world.start("n4")
        await world.until_whole(30)
        await asyncio.sleep(0.5)
        assert {key for key, _ in cache.servable()} == {"stock:1"}
        await world.drain(world.nodes["n4"])
        await asyncio.sleep(0.5)
        assert {key for key, _ in cache.servable()} == {*KEYS, "stock:1"}

    simulate(3, story, EXACT)
