"""Writes that derive from an entry while it is being invalidated."""

from __future__ import annotations

import asyncio

import pytest

from cacheservice.node.operations import Increment, IncrementResult, Operation, Set, Touch
from cacheservice.node.shard.tombstones import FENCE_MS, Fence, FenceKind
from cacheservice.server.codecs import collections as codec
from cacheservice.store import is_plain
from cacheservice.v1 import collections_pb2 as pb
from tests.simulation.workload import transaction
from tests.unit.node.cluster import TIMEOUT_MS, Cluster

pytestmark = pytest.mark.usefixtures("virtual_time")

KEY, OTHER = "a:{k}", "a:{k}2"
VALUE = Set(KEY, b"1000000", tags=("t",))
LIST = codec.decode(pb.ListPushRequest(key=KEY, elements=[b"1000000"], terms=pb.CollectionTerms(tags=["t"])))
EDITS: dict[str, tuple[Operation, Operation]] = {
    "touch": (VALUE, Touch(KEY, 60_000)),
    "increment": (VALUE, Increment(KEY)),
    "condition": (VALUE, Set(KEY, b"1000001", tags=("t",), if_present=True)),
    "push": (LIST, codec.decode(pb.ListPushRequest(key=KEY, elements=[b"x"]))),
    "RPUSH": (LIST, transaction(f"RPUSH {KEY} x")),
    "EXPIRE": (VALUE, transaction(f"EXPIRE {KEY} 60")),
    "APPEND": (VALUE, transaction(f"APPEND {KEY} x")),
    "COPY": (VALUE, transaction(f"COPY {KEY} {OTHER} REPLACE")),
    "RENAME": (VALUE, transaction(f"RENAME {KEY} {OTHER}", f"RENAME {OTHER} {KEY}")),
}


def stored(cluster: Cluster, key: str) -> list[bytes]:
    found = [node.shard.store.peek(key, node.now_ms()) for node in cluster.nodes.values()]
    return list(filter(None, found))


async def race(cluster: Cluster, kind: FenceKind, edit: Operation) -> list[object]:
    """Starts the edit in every turn of the event loop until an invalidation has returned."""
    call = asyncio.create_task(cluster.nodes["n1"].invalidations.invalidate(kind, ["t", "a:"], TIMEOUT_MS))
    edits = []
    while not call.done():
        edits.append(asyncio.create_task(cluster.one("n1", edit)))
        await asyncio.sleep(0)
    await call
    return list(await asyncio.gather(*edits))


@pytest.fixture
async def cluster(cluster: Cluster) -> Cluster:
    """A cluster whose members are no longer new."""
    await asyncio.sleep(6)
    return cluster


@pytest.mark.parametrize("kind", [FenceKind.TAG, FenceKind.PREFIX])
async def test_no_edit_saves_the_old_contents(cluster: Cluster, kind: FenceKind) -> None:
    survivors = []
    for name, (first, edit) in EDITS.items():
        await cluster.execute("n1", transaction(f"DEL {KEY} {OTHER}"), first)
        await race(cluster, kind, edit)
        if any(b"10000" in each for each in stored(cluster, KEY) + stored(cluster, OTHER)):
            survivors.append(name)
        assert len({cluster.nodes[each].shard.version(KEY) for each in cluster.holders(KEY)}) <= 1
        assert len(cluster.holders(KEY)) in (0, 2)
    assert not survivors


async def test_a_counter_begins_anew_exactly_once(cluster: Cluster) -> None:
    await cluster.one("n1", VALUE)
    results = await race(cluster, FenceKind.PREFIX, Increment(KEY))
    totals = sorted(each.value for each in results if isinstance(each, IncrementResult))
    new = sum(total < 1_000_000 for total in totals)
    assert totals == [*range(1, new + 1), *range(1_000_001, 1_000_001 + len(results) - new)]
    assert await cluster.values("n1", [KEY]) == [b"%d" % new]


async def test_an_old_value_may_move_under_the_prefix_afterwards(cluster: Cluster) -> None:
    await cluster.write("n1", "b:{k}", b"v")
    await cluster.nodes["n1"].invalidations.invalidate(FenceKind.PREFIX, "a:", TIMEOUT_MS)
    await cluster.one("n1", transaction(f"RENAME b:{{k}} {KEY}"))
    for node in cluster.nodes.values():
        [fence] = node.shard.fences
        assert not any(node.shard.store.invalidate_prefix("a:", fence.version))
    assert len(cluster.holders(KEY)) == 2


async def test_a_fence_holds_before_its_sweep_arrives(cluster: Cluster) -> None:
    shard = cluster.nodes["n1"].shard
    shard.apply(VALUE)
    fence = Fence(FenceKind.TAG, "t", shard.next_version())
    sweep = asyncio.create_task(cluster.nodes["n1"].invalidations.apply([fence]))
    await asyncio.sleep(0)
    assert shard.holds(KEY)
    shard.apply(Touch(KEY, FENCE_MS))
    await sweep
    assert not shard.holds(KEY)


async def test_a_repeated_fence_removes_what_the_winning_side_keeps_touching(cluster: Cluster) -> None:
    await cluster.split("n3", "n4")
    await cluster.one("n1", VALUE)
    await cluster.nodes["n3"].invalidations.invalidate(FenceKind.TAG, "t", TIMEOUT_MS)
    healing = asyncio.create_task(cluster.heal())
    while not healing.done():
        await cluster.one("n1", Touch(KEY, FENCE_MS))
        await asyncio.sleep(0.005)
    await healing
    assert not cluster.holders(KEY)


async def test_entries_that_no_invalidation_can_cover_stay_plain(cluster: Cluster) -> None:
    invalidations = cluster.nodes["n1"].invalidations
    await invalidations.invalidate(FenceKind.PREFIX, "b:", 100)
    await asyncio.sleep(0.2)
    await invalidations.invalidate(FenceKind.TAG, "t", TIMEOUT_MS)
    await cluster.execute("n1", Increment(KEY), Increment(KEY))
    assert list(map(is_plain, stored(cluster, KEY))) == [True, True]
