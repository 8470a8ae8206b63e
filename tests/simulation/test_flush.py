"""Gradual flushes in whole clusters whose clocks disagree."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import pytest

from cacheservice.errors import INVALIDATION_KEY, REFUSED, NoOwnerReachable, ResourceExhausted
from cacheservice.key_filters import Field, with_shapes
from cacheservice.node.invalidation import flusher
from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.operations import TO_LOAD, Get, Increment, Set, Touch
from cacheservice.node.regions.messages import RegionsConfig
from cacheservice.node.regions.modes import RegionMode, with_mode
from cacheservice.node.succession.flushes import MAX_FLUSHES, MERGE_FLUSH_MS
from cacheservice.node.tombstones.tombstones import RANGE_TOMBSTONE_MS, RangeKind, RangeTombstone
from tests.simulation.pages import KEYS, hits, write
from tests.simulation.regions.history import History
from tests.simulation.regions.region import Region
from tests.simulation.scenarios import call, heal, isolate
from tests.simulation.virtual_time import now, run
from tests.simulation.world import NO_NAMESPACES, SimNode, World

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
MIXED = Namespaces(
    NamespacePolicy(),
    {"cart": NamespacePolicy(journal=JournalMode.WRITE), "lock": NamespacePolicy(is_strict=True)},
)
RETAINING = Namespaces(
    NamespacePolicy(),
    {
        **MIXED.by_name,
        "jobs": NamespacePolicy(is_noeviction=True),
        "log": NamespacePolicy(journal=JournalMode.SECOND),
    },
)
RETAINED = [f"{namespace}:{number}" for namespace in RETAINING.by_name for number in range(20)]
NUMBERED_PAGES = with_shapes("page:", [[Field(["integer"], [], "")]])
CARTS = [f"page:{number}:cart" for number in range(50)]
ABOUT = partial(pytest.approx, abs=0.08)


def simulate(
    story: Callable[[World], Awaitable[None]],
    nodes: int = 3,
    namespaces: Namespaces = NO_NAMESPACES,
    *,
    has_disks: bool = False,
) -> None:
    """Tells the story in a cluster that holds KEYS. Only with disks do the clocks agree."""

    async def once() -> None:
        skew_ms = 0 if has_disks else HOUR_MS
        world = World(0, nodes, 8, skew_ms, namespaces=namespaces, has_disks=has_disks)
        try:
            await world.until_whole(30)
            await write(world, KEYS)
            await asyncio.sleep(6)  # Until then, edits keep their origins anyway; see JOIN_MS.
            await story(world)
            assert not world.bugs
        finally:
            print(*world.trace, sep="\n")
            world.stop()

    run(once())


async def flush(
    world: World, seconds: int, pattern: str = "", kind: RangeKind = RangeKind.PREFIX, node_id: str = "n1"
) -> float:
    """Returns the time at which the flush has begun."""
    host = world.nodes[node_id]
    await host.spawn(host.node.invalidations.invalidate(kind, pattern, 5_000, seconds * 1_000))
    return now()


def held_by(host: SimNode, prefix: str) -> set[str]:
    return {key for key in host.node.shard.store if key.startswith(prefix)}


async def until(time: float) -> None:
    assert now() <= time
    await asyncio.sleep(time - now())


async def check_flush(world: World, began: float, seconds: int, keys: Sequence[str] = KEYS) -> None:
    """Checks that the entries go evenly from now on, that none returns, and that no copy is left."""
    left = set(keys)
    while (remaining := began + seconds - now()) > 0:
        found = await hits(world, keys)
        assert found <= left
        assert len(found) / len(keys) == ABOUT(remaining / seconds)
        left = found
        await asyncio.sleep(min(remaining + 0.3, seconds / 10))
    await asyncio.sleep(0.3)
    assert not [key for host in world.nodes.values() for key in keys if host.node.shard.holds(key)]
    assert not any(host.node.flusher.remaining_ms() for host in world.nodes.values())


@pytest.mark.parametrize("schedule_bytes", [flusher.MAX_SCHEDULE_BYTES, 300])
def test_entries_go_evenly(schedule_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flusher, "MAX_SCHEDULE_BYTES", schedule_bytes)

    async def story(world: World) -> None:
        began = await flush(world, 20)
        await until(began + 10)
        copies = [sum(host.node.shard.holds(key) for host in world.nodes.values()) for key in KEYS]
        assert copies.count(1) < len(KEYS) / 50  # The replicas agree on each key's moment.
        await check_flush(world, began, 20)

    simulate(story)


def test_later_writes_and_other_prefixes_survive() -> None:
    async def story(world: World) -> None:
        others = [f"user:{number}" for number in range(50)]
        await write(world, others)
        began = await flush(world, 10, "page:")
        await write(world, KEYS[:100])
        await until(began + 5)
        await write(world, KEYS[100:200])
        await until(began + 11)
        assert await hits(world, KEYS + others) == {*KEYS[:200], *others}

    simulate(story)


def test_a_tag_covers_only_its_entries() -> None:
    async def story(world: World) -> None:
        await write(world, KEYS[:300], tags=("a", "b"))
        await check_flush(world, await flush(world, 10, "b", RangeKind.TAG), 10, KEYS[:300])
        assert await hits(world) == set(KEYS[300:])

    simulate(story)


@pytest.mark.parametrize("seconds", [10, 2 * RANGE_TOMBSTONE_MS // 1_000])
def test_touches_and_edits_do_not_escape(seconds: int) -> None:
    async def story(world: World) -> None:
        began = await flush(world, seconds)
        for fraction in (0, 0.3, 0.6):
            await asyncio.sleep(began + fraction * seconds - now())
            await asyncio.gather(*(call(world, "n2", Touch(key, HOUR_MS)) for key in KEYS[:200]))
            await asyncio.gather(*(call(world, "n2", Increment(key, if_present=True)) for key in KEYS[200:]))
        # Other tags, so that the entry does not vouch for the range tombstones of the past.
        await asyncio.gather(
            *(call(world, "n3", Set(key, b"2", tags=("new",), if_present=True)) for key in KEYS)
        )
        await check_flush(world, began, seconds)

    simulate(story)


def test_a_load_that_began_earlier_goes_too() -> None:
    async def story(world: World) -> None:
        keys = [f"new:{number}" for number in range(300)]
        reads = await asyncio.gather(*(call(world, "n1", Get(key, lease=TO_LOAD)) for key in keys))
        began = await flush(world, 10)
        await until(began + 3)
        loads = [
            Set(key, b"old", lease_token=read.lease.token) for key, read in zip(keys, reads, strict=True)
        ]
        await asyncio.gather(*(call(world, "n1", load) for load in loads))
        await check_flush(world, began, 10, keys)

    simulate(story)


def test_watchers_hear_of_each_entry_and_of_the_end() -> None:
    class Listener:
        def __init__(self) -> None:
            self.versions: dict[str, int] = {}
            self.range_tombstones: list[RangeTombstone] = []

        def key_changed(self, key: str, version: int) -> None:
            self.versions[key] = version

        def invalidated(self, tombstone: RangeTombstone) -> None:
            self.range_tombstones.append(tombstone)

    async def story(world: World) -> None:
        shard, listener = world.nodes["n2"].node.shard, Listener()
        held = {key: shard.version(key) for key in KEYS if shard.holds(key)}
        shard.changes.listeners.append(listener)
        await until(await flush(world, 10, "page:") + 5)
        assert not listener.range_tombstones
        assert listener.versions == {key: held[key] + 1 for key in held if not shard.holds(key)} != {}
        await asyncio.sleep(6)
        assert [tombstone[:2] for tombstone in listener.range_tombstones] == [(RangeKind.PREFIX, "page:")]
        assert shard.changes.listeners == [listener]

    simulate(story)


@pytest.mark.parametrize("clock_step_ms", [-5 * HOUR_MS, pytest.param(5 * HOUR_MS, marks=pytest.mark.soak)])
@pytest.mark.parametrize("event", ["crash", "restart", "join", "replace all"])
def test_the_flush_goes_on_while_nodes_change(event: str, clock_step_ms: int) -> None:
    async def story(world: World) -> None:
        began = await flush(world, 100)
        await until(began + 20)
        world.clock_steps_ms = {f"n{number}": clock_step_ms for number in range(1, 7)}
        if event in ("crash", "restart"):
            world.crash("n1")
        for node_id in {"restart": ["n1"], "join": ["n4"], "replace all": ["n4", "n5", "n6"]}.get(event, []):
            world.start(node_id)
        await world.until_whole(30)
        for node_id in ("n1", "n2", "n3") if event == "replace all" else ():
            await world.drain(world.nodes[node_id])
        assert now() < began + 60
        await check_flush(world, began, 100)

    simulate(story)


@pytest.mark.parametrize(
    "down_seconds", [pytest.param(5, marks=pytest.mark.soak), 100, 2 * RANGE_TOMBSTONE_MS // 1_000]
)
def test_the_flush_survives_a_restart_of_all_nodes(down_seconds: int) -> None:
    async def restart(world: World, seconds: int) -> None:
        await asyncio.gather(*map(world.drain, list(world.nodes.values())))
        await asyncio.sleep(seconds)
        for node_id in ("n1", "n2", "n3"):
            world.start(node_id)

    async def story(world: World) -> None:
        began = await flush(world, 100)
        await write(world, ["later"])
        await until(began + 20)
        await restart(world, down_seconds)
        due = min(1, (now() - began) / 100)
        while not all(host.is_open for host in world.nodes.values()):
            await asyncio.sleep(0.001)
        restored = {key for host in world.nodes.values() for key in KEYS if host.node.shard.holds(key)}
        assert len(restored) / len(KEYS) == ABOUT(1 - due)
        await world.until_whole(30)
        await check_flush(world, began, 100)
        await restart(world, 1)
        await world.until_whole(30)
        assert await hits(world, [*KEYS, "later"]) == {"later"}

    simulate(story, has_disks=True)


@pytest.mark.parametrize("seconds", [2, 20])
def test_an_excluded_node_has_not_caught_up_while_it_holds_overdue_entries(seconds: int) -> None:
    async def story(world: World) -> None:
        late = world.nodes["n3"]
        pause = asyncio.create_task(world.stand_still(late, 5))
        await asyncio.sleep(1.5)
        began = await flush(world, seconds)
        await pause
        reports = []
        term_began = late.node.flusher.term_began

        def observed() -> None:
            term_began()
            if late.node.ownership.joined:
                reports.append((late.node.progress().is_caught_up, len(late.node.shard.store)))

        held = len(late.node.shard.store)
        late.node.flusher.term_began = observed  # type: ignore[method-assign]
        await world.until_whole(30)
        assert reports[0] == (False, held)
        world.crash("n1")
        await check_flush(world, began, seconds)

    simulate(story)


@pytest.mark.parametrize("has_ended", [False, True])
def test_the_flush_of_the_losing_side_is_repeated_gradually(has_ended: bool) -> None:
    async def story(world: World) -> None:
        sides = {"n1": KEYS, "n3": [f"user:{number}" for number in range(400)]}
        await write(world, sides["n3"])
        isolate(world, "n1", "n2")
        await asyncio.sleep(20)
        for node_id, keys in sides.items():
            await flush(world, 20 if has_ended else 60, keys[0][:5], node_id=node_id)
        await asyncio.sleep(21)
        hosts = {"page:": world.nodes["n3"], "user:": world.nodes["n1"]}
        before = {prefix: held_by(host, prefix) for prefix, host in hosts.items()}
        world.network.cut.clear()
        await world.until_whole(10)
        await asyncio.sleep(1)
        carried = world.nodes["n1"].node.ownership.configuration.flushes
        assert {each.pattern for each in carried} == hosts.keys()
        _, lost, _, version, *_ = max(carried, key=lambda each: each.version)
        assert all(
            tombstone.version < version
            for host in world.nodes.values()
            for tombstone in host.node.shard.range_tombstones
        )
        assert len(held_by(hosts[lost], lost)) > len(before[lost]) / 2
        await asyncio.sleep(60)
        assert not await hits(world, [*KEYS, *sides["n3"]])

    simulate(story, nodes=4)


def test_an_edit_on_the_other_side_of_a_partition_does_not_escape() -> None:
    async def story(world: World) -> None:
        began = await flush(world, 100)
        isolate(world, "n1", "n2")
        await asyncio.sleep(20)
        for node_id in ("n1", "n3"):
            keys = [key for key in KEYS[node_id == "n1" :: 2] if world.nodes[node_id].node.shard.holds(key)]
            await asyncio.gather(*(call(world, node_id, Touch(key, HOUR_MS)) for key in keys))
        await heal(world)
        await world.until_whole(30)
        await until(began + 101)
        assert not await hits(world)

    simulate(story, nodes=4)


@pytest.mark.parametrize("kind", [RangeKind.PREFIX, RangeKind.TAG])
def test_journaled_and_strict_entries_go_at_once(kind: RangeKind) -> None:
    async def story(world: World) -> None:
        durable = [f"{namespace}:{number}" for namespace in ("cart", "lock") for number in range(20)]
        await write(world, KEYS + durable, tags=("t",))
        began = await flush(world, 20, "t" if kind is RangeKind.TAG else "", kind)
        assert not await hits(world, durable)
        await write(world, durable, tags=("t",))
        await check_flush(world, began, 20)
        assert await hits(world, durable) == set(durable)

    simulate(story, namespaces=MIXED)


async def empty(world: World, seconds: int, node_id: str = "n1") -> float:
    kind, pattern, _ = world.nodes[node_id].node.invalidations.emptying()
    return await flush(world, seconds, pattern, kind, node_id)


@pytest.mark.parametrize("seconds", [0, 20])
@pytest.mark.parametrize("event", ["none", "absence", "join", "restart of all"])
def test_emptying_the_cache_spares_what_cannot_be_loaded_again(event: str, seconds: int) -> None:
    async def story(world: World) -> None:
        await write(world, RETAINED)
        if event == "absence":
            isolate(world, "n3")
            await asyncio.sleep(5)
        await empty(world, seconds)
        if event == "absence":
            await heal(world)
        elif event == "join":
            world.start("n4")
        elif event == "restart of all":
            await asyncio.gather(*map(world.drain, list(world.nodes.values())))
            for node_id in ("n1", "n2", "n3"):
                world.start(node_id)
        await world.until_whole(60)
        for wait in (seconds + 1, RANGE_TOMBSTONE_MS / 1_000):
            await asyncio.sleep(wait)
            assert await hits(world, KEYS + RETAINED) == set(RETAINED)
        assert not [key for host in world.nodes.values() for key in held_by(host, "page:")]

    simulate(story, namespaces=RETAINING, has_disks=True)


def test_the_cache_is_emptied_while_journaled_keys_are_unavailable() -> None:
    async def story(world: World) -> None:
        world.crash("n2")
        world.crash("n3")
        await asyncio.sleep(20)
        await empty(world, 0)
        assert not held_by(world.nodes["n1"], "page:")

    simulate(story, namespaces=MIXED)


@pytest.mark.parametrize("coordinator", ["n1", "n4"])
def test_a_namespace_that_only_some_nodes_retain_stays_on_these(coordinator: str) -> None:
    async def story(world: World) -> None:
        world.namespaces = Namespaces(by_name={"jobs": NamespacePolicy(is_noeviction=True)})
        world.start("n4")
        await world.until_whole(60)
        await write(world, [f"jobs:{number}" for number in range(50)])
        before = {name: held_by(host, "jobs:") for name, host in world.nodes.items()}
        await empty(world, 0, coordinator)
        for name in world.nodes if coordinator == "n4" else ["n4"]:
            assert held_by(world.nodes[name], "jobs:") == before[name] != set()
        assert not await hits(world)

    simulate(story)


def test_the_flush_after_a_merge_spares_what_never_evicts() -> None:
    async def story(world: World) -> None:
        jobs = [f"jobs:{number}" for number in range(50)]
        await write(world, jobs)
        world.nodes["n1"].node.shard.budgets.by_resource["writes without a majority"].limit = 1_000
        isolate(world, "n1")
        for _ in range(40):
            await asyncio.gather(asyncio.sleep(0.5), call(world, "n1", Get("unused")), return_exceptions=True)
        await write(world, KEYS)
        await heal(world)
        await asyncio.sleep(MERGE_FLUSH_MS / 1_000 + 1)
        assert await hits(world, KEYS + jobs) == set(jobs)

    simulate(story, namespaces=Namespaces(by_name={"jobs": NamespacePolicy(is_noeviction=True)}))


@pytest.mark.parametrize("seconds", [0, 10])
def test_a_filter_covers_only_the_keys_of_its_shape_and_their_loads(seconds: int) -> None:
    async def story(world: World) -> None:
        await write(world, CARTS)
        loading = ["page:9999", "page:9999:cart"]
        leases = [(await call(world, "n1", Get(key, lease=TO_LOAD))).lease for key in loading]
        began = await flush(world, seconds, NUMBERED_PAGES)
        for key, lease in zip(loading, leases, strict=True):
            await call(world, "n1", Set(key, b"old", lease_token=lease.token))
        await check_flush(world, began, seconds)
        assert await hits(world, CARTS + loading) == {*CARTS, "page:9999:cart"}

    simulate(story)


@pytest.mark.parametrize(("kind", "pattern"), [(RangeKind.PREFIX, ""), (RangeKind.TAG, "t")])
def test_a_pattern_with_unavailable_keys_is_refused(kind: RangeKind, pattern: str) -> None:
    async def story(world: World) -> None:
        world.crash("n2")
        world.crash("n3")
        await asyncio.sleep(20)
        with pytest.raises(NoOwnerReachable) as refusal:
            await flush(world, 10, pattern, kind)
        assert refusal.value.metadata[INVALIDATION_KEY] == REFUSED
        assert not world.nodes["n1"].node.flusher.remaining_ms()
        await flush(world, 10, "page:")
        assert world.nodes["n1"].node.flusher.remaining_ms()

    simulate(story, namespaces=MIXED)


def test_concurrent_flushes_begin_once_each_and_are_bounded() -> None:
    async def story(world: World) -> None:
        calls = (flush(world, 5, f"{each}:", node_id=f"n{each % 3 + 1}") for each in range(MAX_FLUSHES + 3))
        errors = [
            each for each in await asyncio.gather(*calls, return_exceptions=True) if type(each) is not float
        ]
        assert [type(each) for each in errors] == [ResourceExhausted] * 3
        carried = world.nodes["n2"].node.ownership.configuration.flushes
        assert len({each.pattern for each in carried}) == len(carried) == MAX_FLUSHES
        await flush(world, 5)
        await asyncio.sleep(6 + RANGE_TOMBSTONE_MS / 1_000)
        await flush(world, 5, "page:")
        assert len(world.nodes["n1"].node.ownership.configuration.flushes) == 1

    simulate(story)


def simulate_regions(story: Callable[[Region, Region], Awaitable[None]]) -> None:
    """Tells the story in two regions that copy KEYS, and have each written them with the tag "t"."""

    async def once() -> None:
        namespaces = Namespaces(by_name={"page": with_mode(NamespacePolicy(), RegionMode.COPY)})
        regions: dict[str, Region] = {}
        for seed, (name, peer) in enumerate((("eu", "us"), ("us", "eu"))):
            config = RegionsConfig(name, (peer,), 1 << 20, lingering_bytes=1 << 20, backup_bytes=1 << 20)
            regions[name] = Region(
                seed, config, regions, History(0), max_skew_ms=HOUR_MS, namespaces=namespaces
            )
            for node_id in ("n1", "n2"):
                regions[name].start(node_id)
        try:
            for region in regions.values():
                await region.until_whole(30)
                await asyncio.sleep(15)
                await write(region, KEYS, tags=("t",))
            await asyncio.sleep(5)
            await story(*regions.values())
            assert not any(region.bugs for region in regions.values())
        finally:
            for region in regions.values():
                region.stop()

    run(once())


@pytest.mark.parametrize(
    ("kind", "pattern"),
    [
        pytest.param(RangeKind.PREFIX, "", marks=pytest.mark.soak),
        (RangeKind.PREFIX, "page:"),
        (RangeKind.TAG, "t"),
    ],
)
def test_another_region_flushes_its_replicated_namespaces_gradually(kind: RangeKind, pattern: str) -> None:
    async def story(eu: Region, us: Region) -> None:
        await write(us, ["local:1"], tags=("t",))
        began = await flush(eu, 60, pattern, kind)
        await write(eu, ["page:later"], tags=("t",))
        await asyncio.sleep(1)
        assert [len(each.nodes["n2"].node.flusher.remaining_ms()) for each in (eu, us)] == [1, 1]
        await asyncio.gather(check_flush(eu, began, 60), check_flush(us, began + 0.5, 60))
        assert await hits(us, ["local:1", "page:later"]) == {"local:1", "page:later"}

    simulate_regions(story)


def test_another_region_applies_a_filter() -> None:
    async def story(eu: Region, us: Region) -> None:
        await write(us, CARTS)
        await flush(eu, 0, NUMBERED_PAGES)
        await asyncio.sleep(2)
        assert [await hits(each, KEYS + CARTS) for each in (eu, us)] == [set(CARTS)] * 2

    simulate_regions(story)


@pytest.mark.parametrize("cut_seconds", [pytest.param(0, marks=pytest.mark.soak), 30])
def test_touches_do_not_escape_through_another_region(cut_seconds: int) -> None:
    async def story(eu: Region, us: Region) -> None:
        eu.links["us"].is_cut = cut_seconds > 0
        await flush(eu, 20)
        await asyncio.sleep(1)
        for region, keys in ((eu, KEYS[:100]), (us, KEYS[100:200])):
            await asyncio.gather(*(call(region, "n1", Touch(key, HOUR_MS)) for key in keys))
        await asyncio.sleep(cut_seconds)
        eu.links["us"].is_cut = False
        await asyncio.sleep(40)
        assert not await hits(eu)
        assert not await hits(us)

    simulate_regions(story)


def test_a_flush_that_is_repeated_after_a_merge_is_repeated_in_other_regions() -> None:
    async def story(eu: Region, us: Region) -> None:
        isolate(eu, "n1")
        await asyncio.sleep(20)
        for node_id in eu.nodes:
            await flush(eu, 600, f"page:{node_id}", node_id=node_id)
        await asyncio.sleep(5)
        assert len(us.nodes["n1"].node.flusher.remaining_ms()) == 2
        await heal(eu)
        await asyncio.sleep(10)
        assert len(us.nodes["n1"].node.flusher.remaining_ms()) == 3

    simulate_regions(story)


def test_a_gradual_flush_does_not_slow_down_an_unsent_plain_one() -> None:
    async def story(eu: Region, us: Region) -> None:
        eu.links["us"].refuses = True
        await flush(eu, 0)
        await flush(eu, 600)
        eu.links["us"].refuses = False
        await asyncio.sleep(15)
        assert not await hits(us)

    simulate_regions(story)


def test_a_region_without_room_for_a_flush_removes_the_entries_at_once() -> None:
    async def story(eu: Region, us: Region) -> None:
        await asyncio.gather(*(flush(us, 600, f"local{each}:") for each in range(MAX_FLUSHES)))
        await flush(eu, 600, "page:")
        await asyncio.sleep(5)
        assert not await hits(us)

    simulate_regions(story)
