"""One node's trouble stays its own: nodes recover one by one, and ring changes involve few keys and terms."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.operations import Get, Set
from cacheservice.node.rebalancing.handoff import Handoff
from cacheservice.node.rebalancing.hinted_handoff import HintedHandoff
from tests.simulation.scenarios import call, isolate, key_of, simulate, until
from tests.simulation.virtual_time import run
from tests.simulation.world import World

KEYS = [f"key{number}" for number in range(120)]


def current(world: World) -> Configuration:
    return world.nodes["n1"].node.ownership.configuration


async def write_all(world: World, value: bytes) -> None:
    await asyncio.gather(*(call(world, "n1", Set(key, value)) for key in KEYS))


async def values(world: World) -> set[bytes]:
    return {each.value for each in await asyncio.gather(*(call(world, "n1", Get(key)) for key in KEYS))}


async def miss(world: World, node_id: str, key: str) -> None:
    """Has the node miss the write of b"new", and returns once it is a member again."""
    await call(world, "n1", Set(key, b"old"))
    await asyncio.gather(world.stand_still(world.nodes[node_id], 2.5), call(world, "n1", Set(key, b"new")))
    await until(lambda: node_id in current(world).members)


@pytest.fixture
def held(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The keys whose hints are not delivered."""
    held, deliver = set[str](), HintedHandoff._deliver

    async def deliver_others(self: HintedHandoff, keys: list[str], *rest: Any) -> bool:
        return held.isdisjoint(keys) and await deliver(self, keys, *rest)

    monkeypatch.setattr(HintedHandoff, "_deliver", deliver_others)
    return held


def test_a_node_recovers_while_another_has_pending_hints_or_is_excluded(held: set[str]) -> None:
    async def story(world: World) -> None:
        slow, quick = key_of(world, "n2", "n1"), key_of(world, "n3", "n1")
        held.update((slow, quick))
        await miss(world, "n2", slow)
        await miss(world, "n3", quick)
        isolate(world, "n2")
        await until(lambda: "n2" not in current(world).members)
        held.remove(quick)
        await until(lambda: "n3" not in current(world).lagging)
        assert current(world).lagging == {"n2"}
        assert world.nodes["n1"].node.ownership.primary_of(quick) == "n3"
        assert (await call(world, "n1", Get(quick))).value == b"new"
        await asyncio.sleep(0.1)
        assert [name for name, each in world.nodes.items() if each.node.shard.holds(quick)] == ["n1", "n3"]

    simulate(5, story)


def test_a_node_waits_for_an_excluded_one_that_has_its_hints(held: set[str]) -> None:
    async def story(world: World) -> None:
        held.add(key := key_of(world, "n2", "n3"))
        await miss(world, "n2", key)
        stall = asyncio.create_task(world.stand_still(world.nodes["n3"], 4))
        await asyncio.sleep(3)
        held.clear()
        assert (await call(world, "n1", Get(key))).value == b"new"
        await stall
        await world.until_whole(5)

    simulate(5, story)


async def join(world: World) -> None:
    world.start("n7")
    await until(lambda: "n7" in current(world).volatile.ranks)


async def leave(world: World) -> None:
    await world.drain(world.nodes["n6"])
    assert "n6" not in current(world).records


async def begin_graceful_restart(world: World) -> None:
    world.restart_ms = 60_000
    await leave(world)
    assert "n6" in current(world).away


@pytest.mark.parametrize(
    "change",
    [join, *(pytest.param(each, marks=pytest.mark.slow) for each in (leave, begin_graceful_restart))],
)
def test_the_ring_changes_although_two_nodes_lag_at_all_times(
    change: Callable[[World], Awaitable[None]], held: set[str]
) -> None:
    async def story(world: World) -> None:
        keys = {name: key_of(world, name, "n1") for name in ("n2", "n3", "n4", "n5")}
        await write_all(world, b"v")
        held.update(keys.values())
        for name in "n2", "n3":
            await miss(world, name, keys[name])
        changing = asyncio.ensure_future(change(world))
        await asyncio.sleep(2)
        for name in "n4", "n5":
            await miss(world, name, keys[name])
        held.difference_update((keys["n2"], keys["n3"]))
        await changing
        assert current(world).lagging == {"n4", "n5"}
        assert await values(world) == {b"v"}
        held.clear()
        await until(lambda: not current(world).lagging)
        assert {(await call(world, "n1", Get(key))).value for key in keys.values()} == {b"new"}

    simulate(6, story, has_disks=True)


def test_a_handoff_goes_on_while_a_node_is_excluded() -> None:
    async def story(world: World) -> None:
        await write_all(world, b"v")
        stall = asyncio.create_task(world.stand_still(world.nodes["n2"], 4))
        await until(lambda: not current(world).is_whole)
        new = world.start("n6").node
        await until(lambda: new.ownership.joined)
        holders = {key: new.ownership.holders(key) for key in KEYS}
        well = {key for key, each in holders.items() if "n6" in each.targets and not each.excluded}
        await until(lambda: set(new.shard.store) == well)
        assert not current(world).is_whole
        await stall
        await world.until_whole(10)
        assert set(new.shard.store) == {key for key in KEYS if "n6" in new.ring.owners(key, 2)}

    simulate(5, story)


@pytest.mark.slow
@pytest.mark.parametrize(("restart_ms", "terms"), [(0, 4), (60_000, 5)])
def test_the_workers_of_a_machine_restart_in_one_change(
    restart_ms: int, terms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    visited, send_round = list[int](), Handoff._send_round

    def counted(self: Handoff, term: int, round_: Any, pass_: Any) -> Any:
        visited.append(round_.visited - len(round_.keys))
        return send_round(self, term, round_, pass_)

    async def story() -> None:
        world = World(0, 12, virtual_nodes=8, workers=3, has_disks=True)
        await world.until_whole(30)
        await write_all(world, b"v")
        world.restart_ms, before = restart_ms, world.nodes["n1"].node.agreement.terms
        monkeypatch.setattr(Handoff, "_send_round", counted)
        drains = []
        for name in "n4", "n5", "n6":
            drains.append(asyncio.create_task(world.drain(world.nodes[name])))
            await asyncio.sleep(0.3)
        await asyncio.gather(*drains)
        for name in "n4", "n5", "n6":
            world.start(name)
            await asyncio.sleep(0.3)
        await world.until_whole(10)
        assert world.nodes["n1"].node.agreement.terms - before == terms
        assert sum(visited) < len(KEYS) / 2, "entries without a receiver were visited"
        assert await values(world) == {b"v"}
        world.stop()

    run(story())


@pytest.mark.slow
def test_a_node_that_cannot_recover_for_its_disk_holds_up_no_join() -> None:
    async def story(world: World) -> None:
        world.disks.full.add("n2")
        await write_all(world, b"v")
        await asyncio.sleep(3)
        await miss(world, "n2", key_of(world, "n2", "n1"))
        await asyncio.sleep(3)
        assert current(world).lagging == {"n2"}
        await join(world)

    simulate(3, story, Namespaces(NamespacePolicy(journal=JournalMode.SECOND)), has_disks=True)
