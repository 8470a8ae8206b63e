"""A noeviction key without a journal is refused, and never missing, while a node may still have it."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from cacheservice.errors import NoOwnerReachable, NotReady
from cacheservice.node.cluster.absences import NOEVICTION_WAIT_MS
from cacheservice.node.cluster.availability import Cause
from cacheservice.node.namespaces import Guarantee, NamespacePolicy, Namespaces
from cacheservice.node.operations import Set
from cacheservice.node.tombstones.tombstones import RangeKind
from cacheservice.server.diagnostics.outages import assess
from cacheservice.server.diagnostics.status import facts_of
from cacheservice.v1.cache_pb2 import ScanRequest
from tests.simulation import scenarios
from tests.simulation.absences import ITEMS, on_site
from tests.simulation.marks import SEEDS, in_simulation
from tests.simulation.redis_commands import call
from tests.simulation.restarts import TIMEOUT_MS
from tests.simulation.scans import LISTINGS, pages, scans_of
from tests.simulation.scenarios import isolate
from tests.simulation.virtual_time import now

pytestmark = pytest.mark.slow

JOBS = [f"job:{number}" for number in range(90)]
NAMESPACES = Namespaces(by_name={"job": NamespacePolicy(is_noeviction=True)})
with_and_without_disks = pytest.mark.parametrize("has_disks", [False, True], ids=["memory", "disks"])


def with_jobs(story, nodes=3, seed=0, **options):
    async def filled(site):
        await site.write(JOBS)
        await site.write(JOBS[::9], tags=("tag",))
        await story(site)

    on_site(filled, nodes, seed, namespaces=NAMESPACES, **options)


def held_by(site, *node_ids, keys=JOBS):
    found = [key for key in keys if set(site.host.node.ring.owners(key, 2)) == set(node_ids)]
    assert found
    return found


async def lost(site):
    await site.settle()
    return await site.lost(JOBS)


@asynccontextmanager
async def paused(site, node_id):
    pause = asyncio.create_task(site.world.stand_still(site.world.nodes[node_id], 9_999))
    await asyncio.sleep(0)
    yield
    pause.cancel()
    await asyncio.wait([pause])


@asynccontextmanager
async def last_holder_away(site):
    """n1 crashes and starts again, and n2 pauses before it has handed anything over. Yields their jobs."""
    theirs = held_by(site, "n1", "n2")
    site.crash("n1")
    site.world.start("n1")
    await site.until(lambda: site.node("n1").ownership.joined)
    async with paused(site, "n2"):
        await site.until(lambda: "n2" not in site.configuration.records)
        await asyncio.sleep(1)
        yield theirs


def forget_deletions(site):
    for host in site.world.nodes.values():
        for key in JOBS:
            host.node.shard.tombstones.forget(key)


def report(site):
    return assess(facts_of(site.host.node))


def loss_of(site):
    return [each.reason for each in report(site).warnings if each.cause is Cause.LOST]


@with_and_without_disks
@pytest.mark.parametrize("seconds", [0, 30, pytest.param(560, marks=pytest.mark.simulation)])
def test_jobs_wait_for_their_last_holder_while_all_else_goes_on(has_disks, seconds):
    async def story(site):
        async with last_holder_away(site) as theirs:
            await site.write(ITEMS)
            assert not await site.lost(ITEMS)
            await site.host.node.invalidations.invalidate(RangeKind.TAG, "tag", TIMEOUT_MS)
            await site.host.node.invalidations.invalidate(RangeKind.PREFIX, "job:1", TIMEOUT_MS)
            site.allowed |= {key: {None} for key in JOBS if key in JOBS[::9] or key.startswith("job:1")}
            await asyncio.sleep(seconds)
            assert await site.refused(JOBS) == theirs
            [result] = await site.host.serve(Set(theirs[0], b"anew"), TIMEOUT_MS)
            assert isinstance(result, NoOwnerReachable)
            problem = report(site).outages[Guarantee.VOLATILE].problem
            assert (
                problem.reason
                == "noeviction keys of the namespace job have no up-to-date copy in reach: n2 is away"
            )
            assert "cacheservice forget n2" in problem.action
        assert not await lost(site)
        assert site.configuration.is_stable
        assert not loss_of(site)

    with_jobs(story, has_disks=has_disks)


@with_and_without_disks
@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("seconds", [2, 8])
def test_a_holder_that_was_behind_brings_back_what_was_not_written_since(has_disks, nodes, seconds):
    async def story(site):
        theirs = held_by(site, "n1", "n2")
        site.node("n2").handoff._is_paused = lambda: True
        async with paused(site, "n1"):
            await asyncio.sleep(seconds)
            await site.write(JOBS[::3])
            await site.write(JOBS[1::6], deletes=True)
            await site.host.node.forwarder.execute(
                [Set(key, b"brief", ttl_ms=50) for key in JOBS[4::6]], timeout_ms=TIMEOUT_MS
            )
            site.allowed |= {key: {None} for key in JOBS[4::6]}
            forget_deletions(site)
            site.crash("n2")
            site.world.start("n2")
            await asyncio.sleep(40)
            assert set(await site.refused(JOBS)) >= set(theirs)
        assert not await lost(site)
        assert not loss_of(site)

    with_jobs(story, nodes, has_disks=has_disks)


@pytest.mark.parametrize("flaw", ["crash", "overflow"])
def test_no_deleted_job_returns_if_nobody_remembers_its_deletion(flaw):
    async def story(site):
        async with paused(site, "n1"):
            await asyncio.sleep(2)
            await site.write(JOBS[::2], deletes=True)
            forget_deletions(site)
            if flaw == "overflow":
                survivors = site.node("n3").replicator.survivors
                survivors._written.clear()
                survivors.has_gap = True
            for node_id in ("n2", "n3") if flaw == "crash" else ("n2",):
                site.crash(node_id)
                site.world.start(node_id)
                await asyncio.sleep(3)
        await lost(site)
        assert loss_of(site)

    with_jobs(story, 5, has_disks=False)


@pytest.mark.parametrize("end", ["crash", "empty", "forget", pytest.param("time", marks=pytest.mark.sampled)])
def test_the_wait_ends_without_a_person_and_says_what_was_lost(end):
    async def story(site):
        async with last_holder_away(site) as theirs:
            began = now()
            if end == "forget":
                await site.host.node.proposer.forget(["n2"])
            elif end != "time":
                site.crash("n2")
            if end == "empty":
                site.world.start("n2")
            await site.until(lambda: loss_of(site), NOEVICTION_WAIT_MS / 1_000 + 30, step=1)
            assert (now() - began > NOEVICTION_WAIT_MS / 1_000 - 5) == (end == "time")
            assert await site.lost(JOBS) == theirs
            [reason] = loss_of(site)
            assert "n1, n2 had the only up-to-date copies of about" in reason
            assert reason.endswith("of the keys of the namespace job")
            await site.write(theirs[::2])
            await site.write(theirs[1::2], deletes=True)
            forget_deletions(site)
        assert not await lost(site)

    with_jobs(story, has_disks=False)


@with_and_without_disks
@pytest.mark.parametrize("second", ["crash", "pause"])
def test_jobs_get_their_new_copies_first_and_then_outlast_a_second_fault(has_disks, second):
    async def story(site):
        world = site.world
        world.stated_entries = 0
        await site.host.node.forwarder.execute(
            [Set(key, bytes(10_000)) for key in ITEMS], timeout_ms=TIMEOUT_MS
        )
        for key in ITEMS:
            del site.allowed[key]
        for host in world.nodes.values():
            host.node.handoff._transfer._pace = lambda size: asyncio.sleep(size / 20_000)
        site.crash("n1")
        n1 = world.start("n1").node
        await site.until(lambda: any(map(n1.shard.holds, ITEMS)), step=0.001)
        await site.until(lambda: site.configuration.noeviction.has_copies, 3)
        assert not all(map(n1.shard.holds, held_by(site, "n1", "n2", keys=ITEMS)))
        if second == "crash":
            site.crash("n2")
            await asyncio.sleep(1)
            assert not await site.refused(JOBS)
        else:
            async with paused(site, "n2"):
                await asyncio.sleep(1)
                assert not await site.refused(JOBS)
                await site.write(JOBS[::2])
        await site.world.until_whole(300)
        assert not await site.lost(JOBS)

    with_jobs(story, has_disks=has_disks)


@pytest.mark.parametrize("kind", [RangeKind.TAG, RangeKind.PREFIX])
def test_jobs_without_tags_outlast_more_invalidations_of_other_keys_than_fit(kind):
    async def story(site):
        async with last_holder_away(site) as theirs:
            node = site.host.node
            await node.invalidations.invalidate(RangeKind.TAG, "tag", TIMEOUT_MS)
            site.allowed |= {key: {None} for key in JOBS[::9]}
            for host in (site.node("n1"), site.node("n3")):
                host.shard.range_tombstones._table.budget.limit = 2_000
            await node.invalidations.invalidate(kind, [f"page:{each}" for each in range(100)], TIMEOUT_MS)
            assert node.shard.range_tombstones.forgotten
            assert set(theirs) & set(JOBS[::9])
            await asyncio.sleep(15)
        await site.world.until_whole(120)
        assert not await site.lost(JOBS)

    with_jobs(story, has_disks=False)


@pytest.mark.parametrize("listing", LISTINGS)
def test_a_listing_does_not_pass_over_refused_jobs(listing):
    async def story(site):
        async with last_holder_away(site):
            await asyncio.sleep(20)
            if listing == "Scan":
                page = await scans_of(site.world, site.host.node).page(ScanRequest(prefix="job:"), TIMEOUT_MS)
                assert "n2" in page.unreachable
            else:
                with pytest.raises(NotReady):
                    await anext(pages(site.world, listing, "job:"))
        await site.settle()
        assert {key async for keys in pages(site.world, listing, "job:") for key in keys} == set(JOBS)

    with_jobs(story, has_disks=False)


def test_a_command_on_cached_keys_and_refused_jobs_is_refused():
    async def story(site):
        tag = next(
            f"{{{n}}}" for n in range(99) if set(site.host.node.ring.owners(f"{{{n}}}", 2)) == {"n1", "n2"}
        )
        await call(site.host, f"RPUSH job:{tag} a b")
        async with last_holder_away(site):
            await call(site.host, f"RPUSH item:{tag} c")
            with pytest.raises(NoOwnerReachable, match="job:"):
                await call(site.host, f"RPOPLPUSH item:{tag} job:{tag}")
        await site.settle()
        await call(site.host, f"RPOPLPUSH item:{tag} job:{tag}")
        assert await call(site.host, f"LLEN job:{tag}") == b":3\r\n"

    with_jobs(story, has_disks=False)


@pytest.mark.parametrize("end", ["heal", "forget", "crashes"])
def test_a_minority_begins_no_queue_anew(end):
    async def story(site):
        theirs = held_by(site, "n1", "n2")
        isolate(site.world, "n3")
        await call(site.world.nodes["n1"], "RPUSH job:queue a")
        await scenarios.call(site.world, "n3", Set("item:0", b"x"))
        del site.allowed["item:0"]
        n3 = site.world.nodes["n3"]
        with pytest.raises(NoOwnerReachable, match=r"may have later writes are away \(n1, n2\)"):
            await call(n3, "RPUSH job:queue b")
        assert (
            "may have been written elsewhere"
            in assess(facts_of(n3.node)).outages[Guarantee.VOLATILE].problem.reason
        )
        if end != "forget":
            site.world.network.cut.clear()
        if end == "heal":
            assert not await lost(site)
            assert await call(n3, "RPUSH job:queue b") == b":2\r\n"
            return
        for node_id in ("n1", "n2"):
            site.crash(node_id)
        if end == "forget":
            await n3.node.proposer.forget(["n1", "n2"])
        await asyncio.sleep(15)
        assert await site.lost(JOBS) == theirs

    with_jobs(story, has_disks=False)


@pytest.mark.parametrize("seed", [*range(3), 11, *in_simulation(sorted({*range(3, SEEDS)} - {11}))])
def test_no_job_misses_amid_pauses_slow_stops_and_one_crash(seed):
    has_disks = seed % 2 > 0

    async def story(site):
        world, random = site.world, site.world.rng
        site.allowed = {key: site.allowed[key] for key in JOBS}
        world.stated_entries = random.choice((0, 100_000, 500_000))
        staying, crashing, *others = random.sample(sorted(world.nodes), len(world.nodes))

        async def crash():
            await asyncio.sleep(random.uniform(0, 20))
            site.crash(crashing)
            await asyncio.sleep(random.choice((0.1, 3, 20)))
            world.start(crashing)

        async def be_away(node_id):
            await asyncio.sleep(random.uniform(0, 20))
            if has_disks and random.random() < 0.5:
                await world.drain(world.nodes[node_id], random.choice((1, 3, 60)))
                await asyncio.sleep(random.choice((0.1, 5, 25)))
                world.start(node_id)
            else:
                await world.stand_still(world.nodes[node_id], random.choice((1, 3, 10, 30)))

        events = asyncio.gather(crash(), *map(be_away, others[: max(1, len(others) - 1)]))
        while not (events.done() and world.is_whole()):
            keys = random.sample(JOBS, 2)
            await site.write(keys, deletes=random.random() < 0.3, via=staying)
            forget_deletions(site)
            await site.refused(random.sample(JOBS, 5), staying)
            await asyncio.sleep(random.uniform(0, 0.4))
            assert now() < 400
        await events
        assert not await lost(site)

    with_jobs(story, 3 + seed // 2 % 3, seed, has_disks=has_disks)
