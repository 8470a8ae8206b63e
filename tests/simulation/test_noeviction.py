"""Namespaces that never evict, while nodes come and go."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count

import pytest

from cacheservice.errors import NamespaceFull, NoOwnerReachable, TooFewReplicas
from cacheservice.node.cluster.availability import Cause
from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.operations import (
    Delete,
    Get,
    GetResult,
    Operation,
    Result,
    Set,
    SetResult,
    TransactionResult,
)
from cacheservice.server.diagnostics.outages import assess
from cacheservice.server.diagnostics.status import facts_of
from tests.simulation.restarts import play_story
from tests.simulation.scenarios import call, until
from tests.simulation.virtual_time import run
from tests.simulation.workload import transaction
from tests.simulation.world import World

VALUE = bytes(4_000)
JOURNALS = pytest.mark.parametrize(
    "journal", [JournalMode.NONE, JournalMode.WRITE], ids=["volatile", "journaled"]
)


def simulate(
    story: Callable[[World], Awaitable[None]], journal: JournalMode, share: float, **others: float
) -> None:
    """With a share of 0.95, two nodes cannot hold twice what three have accepted.

    `others` are the shares of further noeviction namespaces, which have no journal.
    """

    async def once() -> None:
        policies = dict.fromkeys(others, NamespacePolicy(is_noeviction=True))
        namespaces = Namespaces(
            by_name={"s": NamespacePolicy(is_noeviction=True, journal=journal), **policies}
        )
        world = World(
            0,
            3,
            64,
            max_bytes=int(200_000 / share),
            namespaces=namespaces,
            has_disks=True,
            shares={"s": share, **others},
        )
        await play_story(world, story)

    run(once())


async def attempt(world: World, operation: Operation) -> Result:
    node = next(each for each in world.nodes.values() if each.is_open)
    return (await node.spawn(node.serve(operation, 2_000)))[0]


async def fill(world: World) -> list[str]:
    """Writes until all nodes refuse. Returns the acknowledged keys."""
    results = {f"s:{number}": await attempt(world, Set(f"s:{number}", VALUE)) for number in range(100)}
    assert isinstance(results["s:99"], NamespaceFull)
    return [key for key, result in results.items() if isinstance(result, SetResult)]


async def missing(world: World, keys: list[str]) -> list[str]:
    return [key for key in keys if (await call(world, next(iter(world.nodes)), Get(key))).value != VALUE]


def single_copies(world: World, keys: list[str]) -> list[str]:
    return [key for key in keys if sum(each.node.shard.holds(key) for each in world.nodes.values()) == 1]


def under_replicated(world: World) -> int:
    return sum(each.node.anti_entropy.under_replicated["s"] for each in world.nodes.values())


def key_on(world: World, *owners: str) -> str:
    ring = world.nodes["n1"].ring
    return next(key for number in count() if ring.owners(key := f"s:new{number}", 2) == owners)


@JOURNALS
@pytest.mark.slow
def test_a_rolling_update_loses_nothing_though_copies_do_not_fit(journal: JournalMode) -> None:
    async def story(world: World) -> None:
        keys = await fill(world)
        for name in ("n3", "n2", "n1"):
            async with asyncio.timeout(10):
                await world.drain(world.nodes[name])
            await world.until_whole(10)
            await asyncio.sleep(3)
            assert under_replicated(world) == len(single_copies(world, keys)) > 0
            assert any(
                assess(facts_of(each.node)).warns_of(Cause.NO_ROOM_FOR_COPIES)
                for each in world.nodes.values()
            )
            assert not await missing(world, keys)
            for key in single_copies(world, keys):
                assert isinstance(await attempt(world, Set(key, VALUE)), SetResult)
            world.start(name)
            await world.until_whole(30)
            await asyncio.sleep(3)
            assert (single_copies(world, keys), under_replicated(world)) == ([], 0)

    simulate(story, journal, 0.95)


@JOURNALS
@pytest.mark.slow
def test_copies_return_once_entries_are_deleted(journal: JournalMode) -> None:
    async def story(world: World) -> None:
        keys = await fill(world)
        world.crash("n3")
        await world.until_whole(60)
        single = single_copies(world, keys)
        assert single
        for key in sorted(set(keys) - set(single))[:25]:
            await call(world, "n1", Delete(key))
        await until(lambda: not single_copies(world, keys) and world.nodes["n2"].node.ownership.is_stable)
        world.crash("n1")
        assert not await missing(world, single)

    simulate(story, journal, 0.95)


@pytest.mark.slow
def test_a_journaled_key_with_one_copy_is_refused_until_its_node_is_back() -> None:
    async def story(world: World) -> None:
        keys = await fill(world)
        world.crash("n3")
        await world.until_whole(60)
        key = single_copies(world, keys)[0]
        holder = next(name for name, each in world.nodes.items() if each.node.shard.holds(key))
        world.crash(holder)
        for _ in range(10):
            await asyncio.sleep(2)
            assert isinstance(await attempt(world, Get(key)), NoOwnerReachable)
        world.start(holder)
        await world.until_whole(60)
        assert not await missing(world, keys)

    simulate(story, JournalMode.WRITE, 0.95)


@JOURNALS
@pytest.mark.slow
def test_clients_keep_their_room_while_a_node_is_away(journal: JournalMode) -> None:
    async def story(world: World) -> None:
        keys = await fill(world)
        for key in keys[-12:]:
            await call(world, "n1", Delete(key))
        await world.drain(world.nodes["n3"])
        for step in range(40):
            if step == 10:
                assert world.nodes["n1"].node.shard.quota_usage.takeover_factor == 1.5
                world.start("n3")
            assert isinstance(await attempt(world, Set(keys[-1], VALUE)), SetResult)
            await call(world, "n1", Delete(keys[-1]))
            await asyncio.sleep(0.1)
        await world.until_whole(30)
        assert not single_copies(world, keys)
        assert not await missing(world, keys[:-12])
        assert all(each.node.shard.part("s:").takeover_factor == 1 for each in world.nodes.values())
        assert all(each.node.shard.quota_usage.takeover_factor == 1 for each in world.nodes.values())

    simulate(story, journal, 0.2)


@JOURNALS
@pytest.mark.slow
def test_a_replica_without_room_fails_the_write_and_holds_up_no_handoff(journal: JournalMode) -> None:
    async def story(world: World) -> None:
        key = key_on(world, "n1", "n2")
        await call(world, "n1", Set(key, b"old"))
        world.nodes["n2"].node.shard.part(key).set_aside(205_000)
        assert isinstance(await attempt(world, Set(key, VALUE * 4)), TooFewReplicas)
        world.start("n4")
        await world.until_whole(30)
        found = await attempt(world, Get(key))
        assert isinstance(found, GetResult)
        assert found.value in (b"old", VALUE * 4)

    simulate(story, journal, 0.95)


def test_status_warns_before_the_namespace_is_full() -> None:
    async def story(world: World) -> None:
        for number in count():
            if assess(facts_of(world.nodes["n1"].node)).warns_of(Cause.NAMESPACE_FULL):
                break
            assert isinstance(
                await attempt(world, Set(f"s:{{{key_on(world, 'n1', 'n2')}}}{number}", VALUE)), SetResult
            )

    simulate(story, JournalMode.NONE, 0.2)


def test_a_full_queue_can_be_moved_and_renamed() -> None:
    async def story(world: World) -> None:
        push = "RPUSH s:{q} " + "j" * 4_000
        while isinstance(await attempt(world, transaction(push)), TransactionResult):
            pass
        for command in ["LMOVE s:{q} s:{q}:work RIGHT LEFT"] * 3 + ["RENAME s:{q} s:{q}:old"]:
            assert isinstance(await attempt(world, transaction(command)), TransactionResult)
        assert isinstance(await attempt(world, transaction(push)), NamespaceFull)

    simulate(story, JournalMode.NONE, 0.2)


def test_a_worker_records_the_job_that_it_has_popped_from_a_full_queue() -> None:
    async def story(world: World) -> None:
        job = "j" * 2_000
        for number in range(3):
            while isinstance(await attempt(world, transaction(f"LPUSH s:{{q}} {job}")), TransactionResult):
                pass
            await asyncio.sleep(0.5)
            record = transaction(f"ZADD s:{{q}}:index 1 {number}", f"HSET s:{{q}}:unacked {number} {job * 2}")
            for operation in (transaction("RPOP s:{q}"), record):
                assert isinstance(await attempt(world, operation), TransactionResult)
        enqueue = transaction("SADD s:{q}:names q", f"LPUSH s:{{q}} {job}")
        assert isinstance(await attempt(world, enqueue), NamespaceFull)

    simulate(story, JournalMode.NONE, 0.2)


def without_room(world: World, key: str) -> None:
    """Has n2 lose its copy of the key, and all its free memory."""
    part = world.nodes["n2"].node.shard.part(key)
    part.drop(key)
    assert part.set_aside(part.limit + part.credit - part.bytes)


def test_only_writes_that_need_no_memory_go_without_a_full_replica() -> None:
    async def story(world: World) -> None:
        key = key_on(world, "n1", "n2")
        await call(world, "n1", transaction(f"RPUSH {key} {'a' * 200} b"))
        without_room(world, key)
        assert isinstance(await attempt(world, transaction(f"LPOP {key}")), TransactionResult)
        assert isinstance(await attempt(world, Set(key, VALUE)), (TooFewReplicas, NamespaceFull))

    simulate(story, JournalMode.NONE, 0.2)


def test_a_refused_transaction_leaves_no_old_value_of_an_evictable_key() -> None:
    async def story(world: World) -> None:
        tag = key_on(world, "n1", "n2")
        queue, page = f"s:{{{tag}}}", f"page:{{{tag}}}"
        await call(world, "n1", transaction(f"RPUSH {queue} a b c", f"SET {page} old"))
        without_room(world, queue)
        assert isinstance(await attempt(world, transaction(f"LPOP {queue}", f"SET {page} new")), Exception)
        world.start("n4")
        await world.until_whole(30)

    simulate(story, JournalMode.NONE, 0.2)


@JOURNALS
@pytest.mark.slow
def test_writes_stop_at_the_limit_of_a_smaller_replica(journal: JournalMode) -> None:
    async def story(world: World) -> None:
        await world.drain(world.nodes["n3"])
        world.max_bytes //= 2
        small = world.start("n3").node.shard.part("s:")
        await world.until_whole(30)
        await asyncio.sleep(3)
        keys = []
        for key in (f"s:{number}" for number in range(100)):
            result = await attempt(world, Set(key, VALUE))
            keys += [key] if isinstance(result, SetResult) else []
            assert isinstance(result, (SetResult, NamespaceFull))
            await asyncio.sleep(0.1)
        assert small.write_limit - len(VALUE) < small.bytes < small.max_bytes
        assert sum(len(each.node.shard.store) for each in world.nodes.values()) == 2 * len(keys)
        for key in keys:
            await call(world, "n1", Delete(key))
        await asyncio.sleep(0.3)
        assert isinstance(await attempt(world, Set(key_on(world, "n1", "n3"), VALUE)), SetResult)

    simulate(story, journal, 0.95)


def test_no_write_follows_the_one_that_a_replica_has_refused() -> None:
    async def story(world: World) -> None:
        key = key_on(world, "n1", "n2")
        without_room(world, key)
        for number in range(5):
            assert isinstance(await attempt(world, Set(f"s:{{{key}}}{number}", VALUE)), Exception)
        assert len(world.nodes["n1"].node.shard.store) <= 1

    simulate(story, JournalMode.NONE, 0.2)


@pytest.mark.slow
def test_journaled_keys_move_although_another_namespace_lacks_copies() -> None:
    async def story(world: World) -> None:
        keys = await fill(world)
        for number in range(100):
            await attempt(world, Set(f"other:{number}", VALUE))
        world.crash("n3")
        await world.until_whole(60)
        await asyncio.sleep(3)
        nodes = [each.node for each in world.nodes.values()]
        assert nodes[0].ownership.configuration.awaits_room
        for key in keys:
            await call(world, "n1", Delete(key))
        await until(lambda: not nodes[0].ownership.configuration.awaits_room)
        assert any(each.anti_entropy.under_replicated["other"] for each in nodes)

    simulate(story, JournalMode.WRITE, 0.49, other=0.49)
