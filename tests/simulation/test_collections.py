"""A collection of each kind is an entry like any other, whatever happens to the nodes."""

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest

from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import CollectionTooLarge
from cacheservice.node.changes import Change
from cacheservice.node.collections.checks import check
from cacheservice.node.collections.lists import PackedList
from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.operations import CollectionRead, CollectionWritten
from cacheservice.server.codecs import collections as codec
from cacheservice.v1 import collections_pb2 as pb
from tests.simulation.collection_cluster import simulate
from tests.simulation.restarts import TIMEOUT_MS, crash_all, start_all, stop_all
from tests.simulation.world import SimNode, World

KINDS = ("sorted_set", "hash", "list", "set")
MEMBERS = [f"member-{number:03}" for number in range(100)]


async def call(world: World, request: Any) -> Any:
    node = next(iter(world.nodes.values())).node
    [answer] = await node.forwarder.execute([codec.decode(request)], timeout_ms=TIMEOUT_MS)
    assert isinstance(answer, CollectionRead | CollectionWritten), answer
    return answer.response


async def add(world: World, members: Sequence[str], prefix: str = "", ttl: float = 0) -> None:
    """Adds the members to a collection of each kind."""
    terms = pb.CollectionOptions(ttl_seconds=ttl)
    scored = [pb.ScoredMember(member=member) for member in members]
    fields = [pb.HashField(name=member) for member in members]
    await call(world, pb.SortedSetAddRequest(key=f"{prefix}sorted_set", members=scored, options=terms))
    await call(world, pb.HashSetRequest(key=f"{prefix}hash", fields=fields, options=terms))
    await call(
        world, pb.ListPushRequest(key=f"{prefix}list", elements=map(str.encode, members), options=terms)
    )
    await call(world, pb.SetAddRequest(key=f"{prefix}set", members=members, options=terms))


async def expect(world: World, members: list[str]) -> None:
    assert (await call(world, driver_pb2.SortedSetRangeRequest(key="sorted_set"))).members == members
    assert [
        field.name for field in (await call(world, driver_pb2.HashGetRequest(key="hash"))).fields
    ] == members
    assert (await call(world, driver_pb2.ListRangeRequest(key="list"))).elements == list(
        map(str.encode, members)
    )
    assert (await call(world, driver_pb2.SetMembersRequest(key="set"))).members == members


def test_collections_expire() -> None:
    async def story(world: World) -> None:
        await add(world, MEMBERS, ttl=10)
        await expect(world, MEMBERS)
        await asyncio.sleep(11)
        await expect(world, [])

    simulate(story)


@pytest.mark.slow
def test_collections_count_in_bytes_and_are_evicted() -> None:
    max_bytes, prefixes = 100_000, [f"{number}-" for number in range(100)]

    async def story(world: World) -> None:
        for prefix in prefixes:
            await add(world, MEMBERS, prefix)
        shard = world.nodes["n1"].node.shard
        held = sum(shard.holds(prefix + kind) for prefix in prefixes for kind in KINDS)
        assert 0 < held * len("".join(MEMBERS)) <= max_bytes

    simulate(story, max_bytes=max_bytes)


def test_a_collection_that_is_set_as_a_whole_has_a_bound_on_its_elements() -> None:
    edit = PackedList().push_back([b""] * 250_001)
    assert edit is not None
    with pytest.raises(CollectionTooLarge, match="at most 250,000"):
        check(edit.value())


def test_collections_are_handed_over() -> None:
    async def story(world: World) -> None:
        await add(world, MEMBERS)
        for old, new in (("n1", "n3"), ("n2", "n4")):
            world.start(new)
            await world.until_whole(60)
            await world.drain(world.nodes[old])
        await expect(world, MEMBERS)

    simulate(story)


def test_collections_are_restored_from_snapshots() -> None:
    async def story(world: World) -> None:
        await add(world, MEMBERS)
        await stop_all(world, pause=0)
        await start_all(world, ["n1", "n2"], pause=1)
        await expect(world, MEMBERS)

    simulate(story, has_disks=True)


@pytest.mark.parametrize("lost", ["n1", "n2"])
def test_collections_are_restored_from_the_journal_of_owner_or_replica(lost: str) -> None:
    async def story(world: World) -> None:
        await add(world, MEMBERS[:-1])
        await add(world, MEMBERS[-1:])
        names = crash_all(world)
        world.disks.lose(lost)
        await start_all(world, names, pause=1)
        await world.until_whole(60)
        assert await world.nodes["n1"].node.proposer.forget([lost])  # It may have written alone.
        await world.until_whole(60)
        await expect(world, MEMBERS)

    simulate(story, namespaces=Namespaces(NamespacePolicy(journal=JournalMode.WRITE)))


def test_a_replica_gets_the_change_and_the_whole_only_if_it_lacks_the_version_before(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sent: list[str] = []
    replicate = SimNode.replicate

    async def noting(node: SimNode, to: str, changes: Sequence[Change], **options: int) -> list[int]:
        sent.extend("whole" if change.patch is None else "patch" for change in changes)
        return await replicate(node, to, changes, **options)

    async def story(world: World) -> None:
        await add(world, MEMBERS[:-2])
        monkeypatch.setattr(SimNode, "replicate", noting)
        await add(world, MEMBERS[-2:-1])
        assert sent == ["patch"] * len(KINDS)
        sent.clear()
        for key in KINDS:
            _, replica = world.nodes["n1"].ring.owners(key, 2)
            world.nodes[replica].node.shard.store.drop(key)
        await add(world, MEMBERS[-1:])
        assert sent == ["patch", "whole"] * len(KINDS)
        world.crash("n1")
        await expect(world, MEMBERS)

    simulate(story)
