"""Once a write is acknowledged, no node that may take over its key holds the earlier state."""

import asyncio

import pytest

from cacheservice.clock import MAX_FOLLOWED_MS
from cacheservice.errors import CacheServiceError, InvalidArgument, NotOnDisk
from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.operations import (
    Delete,
    Get,
    GetOutcome,
    GetResult,
    Increment,
    Operation,
    ReadCollection,
    Set,
    Touch,
)
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone
from cacheservice.ring import Ring, RingMember
from tests.unit.node.nodes import TIMEOUT_MS, Cluster, key_owned_by, keys_owned_by, outsider

pytestmark = pytest.mark.usefixtures("virtual_time")

KEY = key_owned_by("n2", "n3")


@pytest.mark.parametrize("is_restoring", [False, True])
@pytest.mark.parametrize("journal", [JournalMode.NONE, JournalMode.SECOND])
@pytest.mark.parametrize(
    "write",
    [Delete(KEY), Touch(KEY, 1), Set(KEY, b"2", if_present=True), Increment(KEY, 1, if_present=True)],
    ids=lambda write: type(write).__name__,
)
async def test_a_write_that_finds_its_key_evicted_removes_the_replica(
    write: Operation, journal: JournalMode, is_restoring: bool
) -> None:
    cluster = await Cluster(namespaces=Namespaces(NamespacePolicy(journal=journal))).start()
    if is_restoring:
        cluster.nodes["n2"].serve_restored(0)
    await cluster.write("n2", KEY, b"1")
    cluster.nodes["n2"].shard.store.drop(KEY)
    assert not isinstance(await cluster.one("n2", write), CacheServiceError)
    assert not cluster.holders(KEY)


@pytest.mark.parametrize("write", [Set(KEY, b"new"), Delete(KEY)], ids=["set", "delete"])
async def test_a_replica_whose_clock_was_reset_drops_the_old_value(
    cluster: Cluster, write: Operation
) -> None:
    await cluster.write("n2", KEY, b"old")
    await asyncio.sleep(1)
    cluster.clocks["n3"].skew_ms = -2 * MAX_FOLLOWED_MS
    assert not isinstance(await cluster.one("n2", write), CacheServiceError)
    cluster.clocks["n3"].skew_ms = 0
    cluster.crash("n2")
    assert await cluster.values("n3", [KEY]) == [None]


async def test_a_range_tombstone_reaches_a_replica_once_its_clock_is_corrected(cluster: Cluster) -> None:
    await cluster.write("n2", KEY, b"old")
    await asyncio.sleep(1)
    cluster.clocks["n3"].skew_ms = -2 * MAX_FOLLOWED_MS
    sender = cluster.nodes["n1"]
    sender.invalidations.record(RangeTombstone(RangeKind.PREFIX, KEY, sender.shard.next_version()))
    await asyncio.sleep(1)
    cluster.clocks["n3"].skew_ms = 0
    await cluster.until(lambda: not cluster.holders(KEY), 1)


async def test_a_journaled_write_fails_if_a_replica_rejects_it() -> None:
    cluster = await Cluster(namespaces=Namespaces(NamespacePolicy(journal=JournalMode.WRITE))).start()
    await cluster.write("n2", KEY, b"old")
    await asyncio.sleep(1)
    cluster.clocks["n3"].skew_ms = -2 * MAX_FOLLOWED_MS
    assert isinstance(await cluster.one("n2", Set(KEY, b"new")), NotOnDisk)
    assert cluster.holders(KEY) == {"n2", "n3"}


async def test_a_lone_node_offers_a_deletion_that_found_its_key_evicted() -> None:
    ring = Ring([RingMember("n1"), RingMember("n2")])
    key = keys_owned_by("n1", "n2", ring=ring)[0]
    cluster = await Cluster(ring).start()
    await cluster.write("n1", key, b"old")
    await cluster.split("n2")
    cluster.nodes["n2"].shard.store.drop(key)
    assert not isinstance(await cluster.one("n2", Delete(key)), CacheServiceError)
    await cluster.heal()
    assert await cluster.values("n1", [key]) == [None]


async def test_a_strict_collection_is_not_read_under_the_rules_of_another_namespace() -> None:
    namespaces = Namespaces(NamespacePolicy(), {"strict": NamespacePolicy(is_strict=True)})
    cluster = await Cluster(namespaces=namespaces).start()
    read = ReadCollection("{a}", lambda _: (None, 0), None, ("strict:{a}",))
    assert isinstance(await cluster.one("n1", read), InvalidArgument)


async def test_a_waiter_does_not_share_a_read_that_began_before_it() -> None:
    cluster = await Cluster(namespaces=Namespaces(NamespacePolicy(is_strict=True))).start()
    via, read = outsider(KEY), Get(KEY, lease=True)
    waits = cluster.nodes[via].waiting._waits
    await cluster.write("n2", KEY, b"old")
    cluster.response_ms = 100
    first = asyncio.create_task(waits.wait(read, 1_000, TIMEOUT_MS))
    await asyncio.sleep(0.02)
    cluster.response_ms = 0
    await cluster.one("n2", Delete(KEY))
    assert (await cluster.read("n2", KEY, lease=True)).lease
    [second] = await waits.wait_for_loads([read], await cluster.execute(via, read), 1_000, TIMEOUT_MS)
    outcomes = [each.outcome for each in (await first, second) if isinstance(each, GetResult)]
    assert outcomes == [GetOutcome.HIT, GetOutcome.MISS]
