"""Writes that find no collection, while somebody may be loading it."""

import asyncio
from typing import Any

import pytest

from cacheservice.driver.v1 import driver_pb2
from cacheservice.node.operations import CollectionOutcome, Get, GetResult
from cacheservice.server.codecs import collections as codec
from cacheservice.v1 import collections_pb2 as pb
from tests.simulation.collection_cluster import simulate
from tests.simulation.restarts import TIMEOUT_MS
from tests.simulation.world import World

KEY = "feed"
ADD = pb.SetAddRequest(key=KEY, members=["new"], options=pb.CollectionOptions(if_present=True))
WRITES = (
    ADD,
    pb.SetRemoveRequest(key=KEY, members=["old"]),
    pb.HashRemoveRequest(key=KEY, names=["old"]),
    driver_pb2.ListPopRequest(key=KEY, options=pb.CollectionOptions(idempotency_key=b"1")),
    pb.SortedSetAddRequest(key=KEY, members=[pb.ScoredMember(member="old")], rule=pb.SCORE_RULE_IF_PRESENT),
)


async def call(world: World, request: Any, *, reaches_owner: bool = True) -> Any:
    owner, replica = world.nodes["n1"].ring.owners(KEY, 2)
    if not reaches_owner:
        world.network.hung.add(world.nodes[owner].address)
        await asyncio.sleep(2)
    [answer] = await world.nodes[replica].serve(codec.decode(request), TIMEOUT_MS)
    world.network.hung.clear()
    await world.until_whole(30)
    return answer


async def begin_load(world: World) -> pb.SetAddRequest:
    """Takes the lease, and returns the request that ends the load."""
    [answer] = await world.nodes["n1"].node.forwarder.execute([Get(KEY, lease=True)], timeout_ms=TIMEOUT_MS)
    assert isinstance(answer, GetResult)
    assert answer.lease is not None
    return pb.SetAddRequest(
        key=KEY, members=["old"], options=pb.CollectionOptions(lease_token=answer.lease.token)
    )


@pytest.mark.parametrize("write", WRITES, ids=lambda write: type(write).__name__)
@pytest.mark.parametrize("writer_reaches_owner", [True, False])
def test_a_write_voids_the_load_of_a_collection(write: Any, writer_reaches_owner: bool) -> None:
    async def story(world: World) -> None:
        fill = await begin_load(world)
        await call(world, write, reaches_owner=writer_reaches_owner)
        for reaches_owner in (False, True):
            assert (
                await call(world, fill, reaches_owner=reaches_owner)
            ).outcome is CollectionOutcome.LEASE_VOID
        assert not any(node.node.shard.holds(KEY) for node in world.nodes.values())
        assert (await call(world, await begin_load(world))).outcome is CollectionOutcome.DONE

    simulate(story, nodes=3)


def test_without_a_load_nothing_is_left_behind() -> None:
    async def story(world: World) -> None:
        for write in WRITES:
            await call(world, write)
        conditional = pb.SetAddRequest(key=KEY, members=["new"], options=pb.CollectionOptions(if_version=7))
        await call(world, conditional, reaches_owner=False)
        assert not any(node.node.shard.knows(KEY) for node in world.nodes.values())

    simulate(story, nodes=3)


def test_the_ids_of_earlier_writes_outlast_a_void_load() -> None:
    async def story(world: World) -> None:
        once = pb.SetAddRequest(key=KEY, members=["a"], options=pb.CollectionOptions(idempotency_key=b"1"))
        await call(world, once)
        await call(world, pb.SetRemoveRequest(key=KEY, members=["a"]))
        fill = await begin_load(world)
        await call(world, ADD)
        assert (await call(world, fill)).outcome is CollectionOutcome.LEASE_VOID
        assert (await call(world, once)).outcome is CollectionOutcome.ALREADY_DONE

    simulate(story)
