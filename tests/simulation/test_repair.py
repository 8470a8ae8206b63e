"""A second fault strikes while the nodes are repairing the first one."""

import asyncio
from typing import Any

import pytest

from cacheservice.node.agreement.agreement import PROPOSER_BITS
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import Delete, Get, Set
from cacheservice.node.succession.succession import Survey
from cacheservice.node.tombstones.tombstones import RangeKind
from tests.simulation.scenarios import call, heal, isolate, key_of, simulate, until
from tests.simulation.world import World

STRICT = Namespaces(NamespacePolicy(is_strict=True))


def test_a_late_response_does_not_remove_a_newer_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(world: World) -> None:
        key, replica = key_of(world, "n1", "n2"), world.nodes["n2"]
        await call(world, "n1", Set(key, b"old"))
        pass_hints, has_responded = replica.pass_hints, asyncio.Event()

        async def respond_late(*arguments: Any, **options: Any) -> None:
            monkeypatch.undo()
            await pass_hints(*arguments, **options)
            await asyncio.sleep(0.3)
            isolate(world, "n1")
            await call(world, "n2", Delete(key))
            has_responded.set()

        monkeypatch.setattr(replica, "pass_hints", respond_late)
        replica.node.replicator.hints.add(key)
        await has_responded.wait()
        await heal(world)
        assert not (await call(world, "n1", Get(key))).value

    simulate(3, story)


@pytest.mark.slow
def test_a_stale_owner_is_compared_when_the_awaited_one_returns() -> None:
    async def story(world: World) -> None:
        key, stale = key_of(world, "n1"), world.nodes["n1"].node
        _, second, third = stale.ring.owners(key, 3)
        holder = world.nodes[third].node
        await call(world, "n1", Set(key, b"old"))
        isolate(world, "n1", second)
        await call(world, third, Delete(key))
        await until(lambda: len(holder.ownership.configuration.records) == 3)
        world.network.cut.clear()
        isolate(world, third)
        await until(lambda: stale.is_balanced and len(stale.ownership.configuration.records) == 4)
        assert not stale.ownership.holders(key).primary
        holder.replicator.hints.clear()  # As a restart from its disk would.
        await heal(world)
        await world.until_whole(30)
        assert not (await call(world, "n1", Get(key))).value

    simulate(5, story, STRICT)


@pytest.mark.slow
def test_a_new_owner_is_compared_again_when_the_primary_dies(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(world: World) -> None:
        key, primary = key_of(world, "n4", "n2", "n3"), world.nodes["n2"]
        await world.drain(world.nodes["n4"])
        await call(world, "n2", Set(key, b"old"))
        hand_over = primary.hand_over

        async def arrive_late(*arguments: Any, **options: Any) -> None:
            primary.spawn(primary.serve(Set(key, b"new", ttl_ms=50), 1_000))
            await asyncio.sleep(0.1)
            await hand_over(*arguments, **options)
            world.crash("n2")
            await asyncio.Future()

        monkeypatch.setattr(primary, "hand_over", arrive_late)
        world.start("n4")
        await until(lambda: "n2" not in world.nodes)
        await world.until_whole(30)
        assert not (await call(world, "n4", Get(key))).value

    simulate(4, story)


@pytest.mark.slow
def test_a_node_that_was_replaced_before_it_was_declared_dead_loses_its_vote() -> None:
    async def story(world: World) -> None:
        await call(world, "n1", Set("key", b"value"))
        for old, new in ("n3", "n4"), ("n2", "n5"):
            world.crash(old)
            world.start(new)
            await world.until_whole(30)
        assert (await call(world, "n1", Get("key"))).value == b"value"

    simulate(3, story, STRICT)


def test_an_invalidation_outlives_the_node_that_made_it() -> None:
    async def story(world: World) -> None:
        key, origin = key_of(world, "n1", "n2"), world.nodes["n3"]
        await origin.node.invalidations.invalidate(RangeKind.PREFIX, "earlier", 1_000)
        await call(world, "n1", Set(key, b"old"))
        await asyncio.sleep(1)
        world.network.part([origin.address], [world.nodes["n1"].address])
        await origin.node.invalidations.invalidate(RangeKind.PREFIX, key, 500)
        world.crash("n3")
        await asyncio.sleep(1)
        assert not (await call(world, "n1", Get(key))).value

    simulate(3, story)


@pytest.mark.slow
def test_strict_keys_can_be_read_while_a_new_owner_has_no_room(caplog: pytest.LogCaptureFixture) -> None:
    async def story(world: World) -> None:
        key = key_of(world, "n1", "n2", "n3")
        await call(world, "n1", Set(key, b"value"))
        full = world.nodes["n4"].node.shard.store.parts[""]
        full.limit = 0
        drain = asyncio.create_task(world.drain(world.nodes["n3"], 100))
        await until(lambda: "n4 has no room" in caplog.text)
        assert (await call(world, "n1", Get(key))).value == b"value"
        assert not drain.done()
        full.limit = full.max_bytes
        await drain
        assert key in set(full)

    simulate(4, story, STRICT)


def test_the_slower_end_of_a_cut_link_does_not_exclude_the_faster(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(world: World) -> None:
        slow, fast = world.nodes["n2"], world.nodes["n1"]
        key, propose = key_of(world, "n1", "n2"), slow.node.proposer._propose

        async def propose_late(survey: Survey, participants: frozenset[str], ballot: int) -> bool:
            monkeypatch.undo()
            await until(lambda: not fast.node.ownership.configuration.is_whole)
            return await propose(survey, participants, ballot + (1 << PROPOSER_BITS))

        monkeypatch.setattr(slow.node.proposer, "_propose", propose_late)
        world.network.part([slow.address], [fast.address])
        slow.node.agreement.suspect("n1")
        await asyncio.sleep(3)
        assert fast.node.ownership.may_serve([key])

    simulate(3, story)
