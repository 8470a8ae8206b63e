"""Clusters that lose all nodes at once, again and again, and must not lose what they had acknowledged."""

import asyncio
from collections.abc import Sequence
from math import inf
from random import Random

import pytest

from cacheservice.errors import NotOnDisk, NotReady
from cacheservice.node.namespaces import Guarantee, JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.operations import Increment, IncrementResult, Set, SetResult
from cacheservice.node.tombstones.tombstones import RangeKind
from cacheservice.persistence.blocks import RANGE_TOMBSTONES
from cacheservice.server.diagnostics.outages import assess
from cacheservice.server.diagnostics.status import facts_of
from tests.simulation.journaled import COUNTERS, SKEW_MS, Counters
from tests.simulation.marks import SEEDS, in_simulation
from tests.simulation.model import TIMEOUT_MS, ModelClient, check_agreement
from tests.simulation.redis_commands import call
from tests.simulation.restarts import read, snapshot_all
from tests.simulation.virtual_time import run
from tests.simulation.world import SimNode, World

CLIENTS = 4
KEYS_OF_A_CLIENT = 6
PAUSE_SECONDS = 0.05
"""Between two operations of a client, on average: at any moment, some are in progress."""
POWER_CUTS = 4
HOUR_MS = 3_600_000


class JournalClient(ModelClient):
    """Also remembers what was possible earlier, because a power cut may bring that back."""

    def __init__(self, world: World, name: str, random: Random) -> None:
        super().__init__(world, name, KEYS_OF_A_CLIENT, random, is_strict=True)
        self._earlier: list[tuple[float, dict[str, set[bytes | None]], dict[str, int]]] = [(-inf, {}, {})]
        """`possible` and `versions` after each operation, and when that was."""
        self._invalidated_at = -inf

    def may_have_lost(self, since: float) -> None:
        """Each key may hold again whatever it could at that time of the loop, or later."""
        first = max(place for place, (at, _, _) in enumerate(self._earlier) if at <= since)
        for _, possible, _ in self._earlier[first:]:
            for key, values in self.possible.items():
                values |= possible.get(key, {None})
        if self._invalidated_at > since:
            # The invalidation may be on a disk, and hit a value whose replacement is not.
            for values in self.possible.values():
                values.add(None)
        self.versions = dict(self._earlier[first][2])
        self._earlier.clear()
        self._remember(-inf)

    async def _operate(self, node: SimNode) -> None:
        await super()._operate(node)
        self._remember(asyncio.get_running_loop().time())

    async def _invalidate(self, node: SimNode) -> None:
        await super()._invalidate(node)
        self._invalidated_at = asyncio.get_running_loop().time()

    def _remember(self, at: float) -> None:
        possible = {key: set(values) for key, values in self.possible.items()}
        self._earlier.append((at, possible, dict(self.versions)))


async def write_snapshots(world: World, random: Random) -> None:
    """Each node writes one now and then, so that some are unfinished when the power goes."""
    while True:
        await asyncio.sleep(random.uniform(0, 5))
        node = random.choice(list(world.nodes.values()))
        if node.is_open and node.node.is_balanced:
            node.spawn(world.disks.write(node.node, node.clock))


async def fill_a_disk(world: World, clients: Sequence[JournalClient], random: Random) -> None:
    """Lets the clients work for some time while the disk of one node is full."""
    failures = sum(client.failures for client in clients)
    world.disks.full.add(random.choice(list(world.nodes)))
    await asyncio.sleep(random.uniform(0, 5))
    if world.namespaces.default.journal is JournalMode.SECOND:
        assert sum(client.failures for client in clients) == failures, "writes have to go on"
        # Only the other owner has these on its disk, and it may return later than this one.
        world.may_be_old = True


async def cut_the_power(
    world: World, clients: Sequence[JournalClient], random: Random, *, lose_a_disk: bool
) -> None:
    """All nodes crash, and return within some seconds, in any order."""
    world.may_miss = True
    cut_at = asyncio.get_running_loop().time()
    names = list(world.nodes)
    for name in names:
        world.crash(name)
    if lose_a_disk:
        world.disks.lose(random.choice(names))
    random.shuffle(names)
    # A process takes longer to start than clocks differ. Otherwise the first nodes to return could write a
    # key at an earlier version than one that is on the disk of another.
    await asyncio.sleep(2 * SKEW_MS / 1_000)
    if world.namespaces.default.journal is JournalMode.SECOND:
        for client in clients:
            client.may_have_lost(cut_at - 1)
    for name in names:
        await asyncio.sleep(random.choice((0.01, 1, 5)))
        world.start(name)


async def story(seed: int, mode: JournalMode, *, lose_a_disk: bool, has_full_disk: bool = False) -> None:
    random = Random(seed)
    namespaces = Namespaces(NamespacePolicy(journal=mode, is_compressed=bool(seed % 2)))
    world = World(seed, random.randint(3, 5), max_skew_ms=SKEW_MS, namespaces=namespaces)
    await world.until_whole(30)
    clients = [JournalClient(world, f"client{number}", Random(random.random())) for number in range(CLIENTS)]
    snapshots = asyncio.create_task(write_snapshots(world, random))
    try:
        for _ in range(2 if seed == 0 else POWER_CUTS):  # CI runs seed 0.
            for client in clients:
                client.is_told_to_stop = False
            working = [asyncio.create_task(client.work(PAUSE_SECONDS)) for client in clients]
            await asyncio.sleep(random.uniform(1, 20))
            if has_full_disk:
                await fill_a_disk(world, clients, random)
            await cut_the_power(world, clients, random, lose_a_disk=lose_a_disk)
            world.disks.full.clear()
            if random.random() < 0.5:
                # Again before everybody has what it owns.
                await asyncio.sleep(random.uniform(0, 3))
                world.may_be_old = True
                await cut_the_power(world, clients, random, lose_a_disk=False)
            for client in clients:
                client.is_told_to_stop = True
            await asyncio.gather(*working)
            await world.until_whole(60)
            await asyncio.sleep(20)
            world.may_miss = world.may_be_old = False
            check_agreement(world, clients)
            for client in clients:
                for key in client.possible:
                    await client.read(random.choice(list(world.nodes.values())), key)
    except BaseException:
        print("\n".join(world.trace))
        raise
    finally:
        snapshots.cancel()
        world.stop()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, 40))])
@pytest.mark.parametrize("lose_a_disk", [False, True])
def test_nothing_is_lost_that_was_acknowledged(seed: int, lose_a_disk: bool) -> None:
    run(story(seed, JournalMode.WRITE, lose_a_disk=lose_a_disk))


@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, 20))])
@pytest.mark.slow
def test_nothing_is_lost_that_was_acknowledged_while_a_disk_was_full(seed: int) -> None:
    run(story(seed, JournalMode.WRITE, lose_a_disk=False, has_full_disk=True))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, 20))])
@pytest.mark.parametrize("has_full_disk", [False, True])
def test_nothing_is_lost_that_is_older_than_a_second(seed: int, has_full_disk: bool) -> None:
    run(story(seed, JournalMode.SECOND, lose_a_disk=False, has_full_disk=has_full_disk))


def step_a_clock(world: World, name: str, random: Random) -> None:
    """Sets a machine's wall clock right or wrong, whether its node runs or not."""
    world.clock_steps_ms[name] = random.choice((0, 5_000, -5_000, HOUR_MS, -HOUR_MS))
    if name in world.nodes:
        world.nodes[name].clock.skew_ms = world.clock_steps_ms[name]


async def stops_and_crashes(seed: int) -> None:
    random = Random(seed)
    counters = Counters(seed, random.randint(3, 5))
    world, names = counters.world, list(counters.world.nodes)

    async def restart(name: str, *, loses_disk: bool) -> None:
        await asyncio.sleep(0 if loses_disk else random.choice((0.001, 0.02, 1, 8)))
        if loses_disk or random.random() < 0.6:
            world.crash(name)
        else:
            await world.drain(world.nodes[name], seconds=5)
        if loses_disk:
            world.disks.lose(name)
        await asyncio.sleep(random.choice((0.1, 2, 10, 20)))
        step_a_clock(world, random.choice(names), random)
        world.start(name)

    try:
        await world.until_whole(30)
        for _ in range(2):
            assert await counters.increment() == len(COUNTERS)
            victims = random.sample(names, random.randint(2, len(names)))
            lost = victims[0] if random.random() < 0.3 else ""
            faults = asyncio.gather(*(restart(name, loses_disk=name == lost) for name in victims))
            while not faults.done():
                await counters.increment()
                await asyncio.sleep(random.uniform(0, 2))
            await faults
            await world.until_whole(90)
        assert await counters.increment() == len(COUNTERS)
        assert not world.bugs
    except BaseException:
        print("\n".join(world.trace))
        raise
    finally:
        world.stop()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, 10))])
def test_nothing_is_lost_whichever_nodes_stop_or_crash_in_any_order(seed: int) -> None:
    run(stops_and_crashes(seed))


async def random_walk(seed: int) -> None:
    """Nodes stop, crash and start one at a time, so that any subset of them may run for long."""
    random = Random(seed)
    counters = Counters(seed, random.choice((2, 3, 3, 4, 4, 5)))
    world, names = counters.world, list(counters.world.nodes)
    try:
        await world.until_whole(30)
        served = await counters.increment()
        for name in random.choices(names, k=12):
            step_a_clock(world, random.choice(names), random)
            if name not in world.nodes:
                world.start(name)
            elif world.nodes[name].is_open and random.random() < 0.3:
                await world.drain(world.nodes[name], seconds=5)
            else:
                world.crash(name)
            await asyncio.sleep(random.choice((0.02, 1, 12, 12 if len(world.nodes) > 2 else 70)))
            await counters.increment()
        for name in names:
            if name not in world.nodes:
                world.start(name)
        await world.until_whole(120)
        assert await counters.increment() == served
        assert not world.bugs
    except BaseException:
        print("\n".join(world.trace))
        raise
    finally:
        world.stop()


@pytest.mark.parametrize("seed", in_simulation(range(SEEDS // 4)))
def test_nothing_is_lost_whichever_nodes_run(seed: int) -> None:
    run(random_walk(seed))


@pytest.mark.slow
@pytest.mark.parametrize("return_empty", [False, True])
def test_keys_are_refused_until_their_nodes_are_forgotten(return_empty: bool) -> None:
    async def scenario() -> None:
        counters = Counters(0, 3)
        world, survivor = counters.world, counters.world.nodes["n1"]
        try:
            await world.until_whole(30)
            assert await counters.increment() == len(COUNTERS)
            held = [b"1" if survivor.node.shard.holds(key) else None for key in COUNTERS]
            world.crash("n2")
            world.crash("n3")
            for name in ("n2", "n3") if return_empty else ():  # The old volumes may only be mounted wrongly.
                world.disks.lose(name)
                world.start(name)
            await world.until_whole(60)
            assert await counters.increment() == 0
            assert "cacheservice forget n2 n3" in str(assess(facts_of(survivor.node)).outages)
            assert await survivor.node.proposer.forget(["n2", "n3"])
            await world.until_whole(30)
            assert await read(survivor, COUNTERS) == held
        finally:
            world.stop()

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, pytest.param(4, marks=pytest.mark.slow)])
def test_an_outdated_half_that_restarts_first_waits_for_the_other(count: int) -> None:
    async def scenario() -> None:
        counters = Counters(0, count)
        world, names = counters.world, list(counters.world.nodes)
        outdated, current = names[: count // 2], names[count // 2 :]
        try:
            for half in (outdated, current):
                await world.until_whole(60)
                assert await counters.increment()
                for name in half:
                    world.crash(name)
            for half in (outdated, current):
                for name in half:
                    world.start(name)
                await world.until_whole(120)
                assert bool(await counters.increment()) == (half is current)
        finally:
            world.stop()

    run(scenario())


@pytest.mark.slow
def test_neither_a_write_nor_a_handoff_completes_without_a_disk_that_hangs() -> None:
    async def scenario() -> None:
        world = World(0, 2, namespaces=Namespaces(NamespacePolicy(journal=JournalMode.WRITE)))
        try:
            await world.until_whole(30)
            primary, replica = world.nodes["n1"].ring.owners("cart", 2)
            world.disks.hung = {replica}
            [result] = await world.nodes[primary].serve(Set("cart", b"v"), 10_000)
            assert isinstance(result, NotOnDisk)
            world.disks.hung = {"n3"}
            joining = world.start("n3")
            await asyncio.sleep(5)
            assert not joining.node.is_balanced
            world.disks.hung.clear()
            await world.until_whole(30)
        finally:
            world.stop()

    run(scenario())


@pytest.mark.parametrize("role", [0, 1], ids=["primary", "replica"])
def test_a_forwarded_pop_waits_for_a_disk_that_stalls_for_longer_than_one_attempt(role: int) -> None:
    """An error would lose the element, and end a Celery worker."""

    async def scenario() -> None:
        world = World(0, 3, namespaces=Namespaces(NamespacePolicy(journal=JournalMode.WRITE)))
        try:
            await world.until_whole(30)
            owners = world.nodes["n1"].ring.owners("jobs", 3)
            other = world.nodes[owners[2]]
            await call(other, "RPUSH jobs a b")
            world.disks.hung = {owners[role]}
            popped = other.spawn(call(other, "LPOP jobs"))
            await asyncio.sleep(1.3)
            assert not popped.done()
            world.disks.hung.clear()
            assert await popped == b"$1\r\na\r\n"
            assert await call(other, "LLEN jobs") == b":1\r\n"
        finally:
            world.stop()

    run(scenario())


@pytest.mark.slow
def test_journaled_keys_are_served_again_after_disks_were_too_slow_to_store_votes() -> None:
    async def scenario() -> object:
        world = World(0, 3, namespaces=Namespaces(NamespacePolicy(journal=JournalMode.WRITE)))
        try:
            await world.until_whole(30)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr("cacheservice.node.agreement.votes.SAVE_MS", 0)
                node = world.nodes["n1"].node
                node.agreement.end_term(node.ownership.term, "n2")
                await asyncio.sleep(2)
                assert node.ownership.configuration.refuses_keys(Guarantee.DURABLE)
            await asyncio.sleep(5)
            [result] = await world.nodes["n1"].serve(Increment("visits", 1), TIMEOUT_MS)
            return result
        finally:
            world.stop()

    assert isinstance(run(scenario()), IncrementResult)


@pytest.mark.slow
@pytest.mark.parametrize("away_seconds", [2, 20], ids=["hint", "handoff"])
@pytest.mark.parametrize("expires", [False, True], ids=["evicted", "expired"])
def test_an_entry_does_not_return_from_the_disk_of_a_node_that_missed_its_successor(
    away_seconds: float, expires: bool
) -> None:
    async def scenario() -> object:
        world = World(0, 3, namespaces=Namespaces(NamespacePolicy(journal=JournalMode.WRITE)))
        try:
            await world.until_whole(30)
            primary, replica = (world.nodes[name] for name in world.nodes["n1"].ring.owners("cart", 2))
            await primary.serve(Set("cart", b"old", ttl_ms=1_900 if expires else 0), TIMEOUT_MS)
            store = primary.node.shard.store.parts[""]
            store.limit = store.max_bytes if expires else 0
            store.maintain(primary.clock.now_ms())
            store.limit = store.max_bytes
            stall = asyncio.create_task(world.stand_still(primary, away_seconds))
            await asyncio.sleep(away_seconds - 0.5)
            [written] = await replica.serve(Set("cart", b"new", ttl_ms=10), TIMEOUT_MS)
            assert isinstance(written, SetResult)
            await stall
            await asyncio.sleep(1)
            await world.until_whole(30)
            names = list(world.nodes)
            for name in names:
                world.crash(name)
            world.disks.lose(replica.node_id)
            world.clock_steps_ms[primary.node_id], crashed = -HOUR_MS, len(world.trace)
            for name in names:
                world.start(name)
            await world.until_whole(60)
            assert any(f"{primary.node_id} restores 0 entries" in line for line in world.trace[crashed:])
            return await read(world.nodes["n1"], ["cart"])
        finally:
            world.stop()

    assert run(scenario()) == [None]


@pytest.mark.slow
@pytest.mark.parametrize("wrong", ["n1", "n2", "n3"])
@pytest.mark.parametrize("crashes_alone", [False, True])
def test_a_node_that_reboots_with_its_clock_ahead_costs_no_entry(wrong: str, crashes_alone: bool) -> None:
    keys = [f"session{number}" for number in range(20)]

    async def scenario() -> object:
        world = World(0, 3, namespaces=Namespaces(NamespacePolicy(journal=JournalMode.WRITE)))
        try:
            await world.until_whole(30)
            for key in keys:
                await world.nodes["n1"].serve(Set(key, b"kept", ttl_ms=HOUR_MS), TIMEOUT_MS)
            world.clock_steps_ms[wrong] = 24 * HOUR_MS
            names = [wrong] if crashes_alone else list(world.nodes)
            for name in names:
                world.crash(name)
            for name in names:
                world.start(name)
            await world.until_whole(60)
            return await read(world.nodes["n1"], keys)
        finally:
            world.stop()

    assert run(scenario()) == [b"kept"] * len(keys)


@pytest.mark.parametrize("coordinator", ["n1", "n2"])
def test_an_invalidation_during_a_restore_reaches_that_disk(coordinator: str) -> None:
    async def scenario() -> None:
        world = World(0, 3, namespaces=Namespaces(NamespacePolicy(journal=JournalMode.WRITE)))
        try:
            await world.until_whole(30)
            for number in range(10):
                await world.nodes["n1"].serve(Set(f"page:{number}", b"old"), TIMEOUT_MS)
            await snapshot_all(world)
            world.disks.recent_seconds = 3
            world.crash("n2")
            restoring = world.start("n2").node
            await asyncio.sleep(2)
            assert restoring.is_restoring
            invalidations = world.nodes[coordinator].node.invalidations
            if coordinator == "n2":
                with pytest.raises(NotReady):
                    await invalidations.invalidate(RangeKind.PREFIX, "page:", TIMEOUT_MS)
                return
            await invalidations.invalidate(RangeKind.PREFIX, "page:", TIMEOUT_MS)
            await world.until_whole(60)
            assert RANGE_TOMBSTONES in [
                kind for each in world.disks.journals["n2"] for kind, _ in each.blocks
            ]
        finally:
            world.stop()

    run(scenario())
