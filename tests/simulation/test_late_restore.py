"""Clusters that were all gone at once, and serve while they read their snapshots."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from random import Random

import pytest

from cacheservice.node.operations import Delete, Increment, Operation, Set, Touch
from cacheservice.node.shard import writing
from cacheservice.node.tombstones import tombstones
from cacheservice.node.tombstones.tombstones import RangeKind
from cacheservice.server.codecs import collections as codec
from cacheservice.v1.collections_pb2 import SetRemoveRequest
from tests.simulation.restarts import (
    KEYS,
    TIMEOUT_MS,
    crash_all,
    padding,
    read,
    simulate,
    snapshot_all,
    start_all,
    stop_all,
    write,
)
from tests.simulation.scenarios import heal, isolate
from tests.simulation.world import World

OLD = b"7"
HALF = len(KEYS) // 2
RECENT_SECONDS = 10


@pytest.fixture(autouse=True)
def soon_older(monkeypatch: pytest.MonkeyPatch) -> None:
    """Spares each story ten minutes."""
    monkeypatch.setattr("cacheservice.persistence.snapshot.RECENT_MS", RECENT_SECONDS * 1_000)


async def write_long_ago(world: World) -> None:
    await write(world, KEYS, OLD)
    await asyncio.sleep(RECENT_SECONDS + 1)


async def restart(world: World, names: Sequence[str], read_seconds: float = 1) -> None:
    """The nodes serve before they have read any entry. A snapshot has eight blocks of them."""
    await asyncio.sleep(2)
    world.disks.restore_ms, world.disks.read_seconds = 0, read_seconds
    await start_all(world, names, pause=0)
    while any(len(node.ring.members) < len(names) for node in world.nodes.values()):
        await asyncio.sleep(0.01)


async def cut_the_power(world: World, read_seconds: float = 1) -> None:
    await write_long_ago(world)
    await snapshot_all(world)
    await restart(world, crash_all(world), read_seconds)


def is_reading(world: World) -> bool:
    return any(not world.disks.late[name].is_over for name in world.nodes if name in world.disks.late)


async def do(world: World, operations: Sequence[Operation], via: str = "n1") -> None:
    answers = await world.nodes[via].node.forwarder.execute(operations, timeout_ms=TIMEOUT_MS)
    assert not any(isinstance(answer, Exception) for answer in answers), answers


def evict(world: World, keys: Sequence[str]) -> None:
    for node in world.nodes.values():
        for key in keys:
            node.node.shard.store.drop(key)


async def never_old(world: World, keys: Sequence[str], via: str = "") -> None:
    """Reads the keys until the nodes have restored and compared all that they will."""
    for _ in range(300):
        is_last = world.is_whole()
        assert OLD not in await read(world.nodes[via or world.rng.choice(list(world.nodes))], keys)
        if is_last:
            return
        await asyncio.sleep(0.3)
    raise AssertionError(world.described())


def owners_hold(world: World, key: str) -> set[bytes | None]:
    owners = next(iter(world.nodes.values())).ring.owners(key, 2)
    changes = [world.nodes[owner].node.shard.change(key) for owner in owners]
    entries = [change.entry if change else None for change in changes]
    return {entry.value.removesuffix(padding(key)) if entry else None for entry in entries}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_nothing_comes_back_over_what_happens_meanwhile_and_all_else_does(seed: int) -> None:
    async def story(world: World) -> None:
        await cut_the_power(world)
        random = Random(seed)
        expected: dict[str, bytes | None] = {}
        for key in random.sample(KEYS, HALF):
            assert is_reading(world)
            choices: list[tuple[Operation, bytes | None]] = [
                (Set(key, b"new"), b"new"),
                (Set(key, b"brief", ttl_ms=1), None),
                (Set(key, b"red", tags=("red",)), None),
                (Delete(key), None),
            ]
            operation, value = random.choice(choices)
            await do(world, [operation], random.choice(list(world.nodes)))
            expected[key] = value
            if random.random() < 0.3:
                evict(world, [key])
                expected[key] = None
            await asyncio.sleep(0.04)
        invalidations = world.nodes["n1"].node.invalidations
        await invalidations.invalidate(RangeKind.TAG, "red", TIMEOUT_MS)
        await invalidations.invalidate(RangeKind.PREFIX, "key:2", TIMEOUT_MS)
        expected |= {key: None for key in KEYS if key.startswith("key:2")}
        assert is_reading(world)
        await never_old(world, list(expected))
        for key in KEYS:
            assert owners_hold(world, key) == {expected.get(key, OLD)}, key
        assert not any(node.node.shard.tombstones.is_retaining for node in world.nodes.values())

    simulate(seed, 3, story)


@pytest.mark.slow
@pytest.mark.parametrize(
    "operation",
    [
        Increment,
        lambda key: Touch(key, 1),
        lambda key: Set(key, b"new", if_present=True),
        lambda key: Delete(key, if_version=1),
        lambda key: codec.decode(SetRemoveRequest(key=key, members=["a"])),
    ],
    ids=["increment", "touch", "if_present", "if_version", "collection"],
)
def test_an_entry_stays_away_if_a_write_has_not_found_it(operation: Callable[[str], Operation]) -> None:
    async def story(world: World) -> None:
        await cut_the_power(world, read_seconds=2)
        missing = [key for key in KEYS[:HALF] if owners_hold(world, key) == {None}]
        assert len(missing) > HALF // 2
        await do(world, list(map(operation, missing)))
        evict(world, missing)
        await never_old(world, missing)
        assert await read(world.nodes["n1"], KEYS[HALF:]) == [OLD] * HALF

    simulate(0, 2, story)


@pytest.mark.slow
@pytest.mark.parametrize("has_read_all", [False, True])
def test_a_write_counts_that_one_owner_has_missed_and_the_other_evicted(
    has_read_all: bool,
) -> None:
    async def story(world: World) -> None:
        await write_long_ago(world)
        await snapshot_all(world)
        crash_all(world)
        if has_read_all:
            await start_all(world, ["n1"], pause=0)
        await restart(world, ["n2"] if has_read_all else ["n1", "n2"])
        await asyncio.sleep(0.5)
        owner = world.nodes["n1"].node
        # As if the copies had been lost, and the hints dropped.
        for key in KEYS[:HALF]:
            owner.replicator.forked.edited(key)
            writing.apply(owner.shard, Set(key, b"new"))
            owner.replicator.forked.replaced(key, owner.now_ms())
        evict(world, KEYS[:HALF])
        await never_old(world, KEYS[:HALF])
        assert await read(world.nodes["n2"], KEYS[HALF:]) == [OLD] * HALF

    simulate(0, 2, story)


@pytest.mark.slow
def test_keys_that_others_own_now_stay_as_those_have_them() -> None:
    async def story(world: World) -> None:
        await write_long_ago(world)
        await snapshot_all(world)
        await restart(world, [*crash_all(world), "n3", "n4", "n5"])
        moved = [key for key in KEYS if {"n1", "n2"}.isdisjoint(world.nodes["n1"].ring.owners(key, 2))]
        await write(world, moved, b"new")
        evict(world, moved)
        assert moved
        await never_old(world, moved)

    simulate(1, 2, story)


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0, 12], ids=["excluded", "declared dead"])
@pytest.mark.parametrize(("nodes", "away"), [(2, "n1"), (2, "n2"), (3, "n1"), (3, "n3")])
def test_a_node_restores_no_entry_that_was_replaced_while_it_was_cut_off(
    nodes: int, away: str, seconds: int
) -> None:
    async def story(world: World) -> None:
        await cut_the_power(world, read_seconds=4)
        await asyncio.sleep(1)
        isolate(world, away)
        await asyncio.sleep(2 + seconds)
        via = min(world.nodes.keys() - {away})
        operations = [Set(key, b"brief", ttl_ms=1) for key in KEYS]
        results = await world.nodes[via].node.forwarder.execute(operations, timeout_ms=1_000)
        replaced = [key for key, each in zip(KEYS, results, strict=True) if not isinstance(each, Exception)]
        await heal(world)
        assert is_reading(world)
        await never_old(world, replaced)

    simulate(0, nodes, story)


@pytest.mark.slow
def test_writes_of_the_last_node_to_stop_supersede_the_restored_entries_of_others() -> None:
    async def story(world: World) -> None:
        await write_long_ago(world)
        await asyncio.gather(*(world.drain(world.nodes[name]) for name in ("n2", "n3")))
        await write(world, KEYS, b"new")
        await stop_all(world, pause=0)
        await restart(world, ["n1", "n2", "n3"])
        await never_old(world, KEYS)
        assert set(await read(world.nodes["n1"])) == {b"new"}

    simulate(0, 3, story)


@pytest.mark.slow
def test_owners_with_snapshots_of_different_times_agree_on_the_later_entries() -> None:
    async def story(world: World) -> None:
        await write_long_ago(world)
        await snapshot_all(world)
        await write(world, KEYS[:HALF], b"new")
        await world.disks.write(world.nodes["n2"].node, world.nodes["n2"].clock)
        await restart(world, crash_all(world))
        assert is_reading(world)
        assert await read(world.nodes["n1"], KEYS[:HALF]) == [b"new"] * HALF
        await never_old(world, KEYS[:HALF])
        assert [owners_hold(world, key) for key in KEYS] == [{b"new"}] * HALF + [{OLD}] * HALF

    simulate(1, 2, story)


@pytest.mark.slow
def test_a_node_that_has_restored_first_waits_for_those_with_later_snapshots() -> None:
    async def story(world: World) -> None:
        await write_long_ago(world)
        await snapshot_all(world)
        await asyncio.sleep(2)
        await write(world, KEYS, b"new")
        await world.disks.write(world.nodes["n2"].node, world.nodes["n2"].clock)
        names = crash_all(world)
        await asyncio.sleep(2)
        world.disks.restore_ms, world.disks.recent_seconds = 0, 1
        first, _ = map(world.start, names)
        while not first.is_open:
            await asyncio.sleep(0.01)
        await never_old(world, KEYS, via=first.node_id)

    simulate(0, 2, story)


@pytest.mark.slow
def test_nodes_that_are_stopped_meanwhile_lose_nothing_and_bring_nothing_back() -> None:
    async def story(world: World) -> None:
        await cut_the_power(world)
        await do(world, [Set(key, b"brief", ttl_ms=1) for key in KEYS[:HALF]])
        names = list(world.nodes)
        await stop_all(world, pause=0)
        await restart(world, names)
        await never_old(world, KEYS[:HALF])
        assert await read(world.nodes["n1"], KEYS[HALF:]) == [OLD] * HALF

    simulate(1, 3, story)


@pytest.mark.slow
def test_pods_that_are_deleted_together_and_return_one_by_one_lose_nothing() -> None:
    async def story(world: World) -> None:
        await write_long_ago(world)
        world.disks.restore_ms, world.disks.read_seconds = 0, 1

        async def replace(name: str) -> None:
            await world.drain(world.nodes[name])
            await asyncio.sleep(world.rng.uniform(0.5, 3))
            world.start(name)

        await asyncio.gather(*map(replace, list(world.nodes)))
        await world.until_whole(60)
        assert all(owners_hold(world, key) == {OLD} for key in KEYS)

    simulate(0, 3, story)


async def write_too_much(world: World) -> None:
    await write(world, KEYS, b"new")
    evict(world, KEYS)


async def invalidate_too_much(world: World) -> None:
    for prefix in ("key:", "a", "b", "c"):
        await world.nodes["n1"].node.invalidations.invalidate(RangeKind.PREFIX, prefix, TIMEOUT_MS)


async def delete_too_much(world: World) -> None:
    await do(world, [Delete(key) for key in KEYS])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bound", "value", "exceed"),
    [
        ("tombstones.tombstones.MAX_RETAINED_BYTES", 1_000, write_too_much),
        ("memory.budgets.MAX_TABLE_BYTES", 3 * tombstones.RANGE_TOMBSTONE_BYTES, invalidate_too_much),
        ("memory.budgets.MAX_TABLE_BYTES", 1_000, delete_too_much),
    ],
)
def test_nothing_comes_back_if_more_happens_than_a_node_remembers(
    bound: str, value: int, exceed: Callable[[World], Awaitable[None]], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(world: World) -> None:
        await cut_the_power(world)
        await exceed(world)
        await never_old(world, KEYS)

    monkeypatch.setattr(f"cacheservice.node.{bound}", value)
    simulate(0, 2, story)
