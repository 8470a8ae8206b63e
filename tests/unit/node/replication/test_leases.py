"""A load lease belongs to the replicated state of its key, and outlives the primary that granted it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import permutations

import pytest

from cacheservice.errors import InvalidArgument, NotReady
from cacheservice.node.operations import (
    SHORT_FIRST,
    TO_LOAD,
    Delete,
    Get,
    GetResult,
    Operation,
    Release,
    Renew,
    RenewResult,
    Set,
)
from cacheservice.node.shard import merging, writing
from cacheservice.node.shard.columns import Reads
from cacheservice.node.shard.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.tasks import resolve
from cacheservice.server.codecs import replication as codec
from cacheservice.server.codecs.decode import Bounds
from cacheservice.v1.peer_pb2 import Copies
from tests.unit.node.cluster import TIMEOUT_MS, Cluster, key_owned_by
from tests.unit.node.leasing import Fixture

pytestmark = pytest.mark.usefixtures("virtual_time")

KEY = key_owned_by("n2", "n3")
Move = Callable[[Cluster], Awaitable[None]]


@pytest.fixture
async def cluster() -> Cluster:
    return await Cluster(namespaces=Namespaces(NamespacePolicy(lease_ms=3_000))).start()


async def take(cluster: Cluster) -> bytes:
    reads = await resolve(cluster.nodes["n2"].coordinator.get_many([KEY], TIMEOUT_MS, lease=True))
    return reads.leases[0].token


async def failover(cluster: Cluster) -> None:
    cluster.crash("n2")


async def failback(cluster: Cluster) -> None:
    await cluster.exclude("n2")
    await cluster.heal()


async def handoff(cluster: Cluster) -> None:
    cluster.gossip(leaving=["n2", "n3"])
    await cluster.until(lambda: cluster.nodes["n2"].is_drained)


@pytest.mark.parametrize("move", [failover, failback, handoff])
@pytest.mark.parametrize("is_stale", [False, True])
async def test_the_next_primary_knows_the_holder(cluster: Cluster, move: Move, is_stale: bool) -> None:
    await cluster.write("n1", KEY, b"old", ttl_ms=1, stale_ms=60_000 * is_stale)
    await asyncio.sleep(0.01)
    token = await take(cluster)
    await move(cluster)
    assert (await cluster.read("n1", KEY, lease=True)).lease is None
    assert (await cluster.write("n1", KEY, b"loaded", lease_token=token)).replicas == 2
    assert await cluster.values("n4", [KEY]) == [b"loaded"]


@pytest.mark.parametrize("move", [failover, failback, handoff])
@pytest.mark.parametrize("write", [Set(KEY, b"brief", 1), Delete(KEY)])
async def test_no_primary_accepts_a_fill_after_a_write(
    cluster: Cluster, move: Move, write: Operation
) -> None:
    token = await take(cluster)
    if move is failback:
        await cluster.exclude("n2")
    await cluster.one("n1", write)
    await asyncio.sleep(0.01)
    await move(cluster)
    assert not (await cluster.write("n1", KEY, b"loaded", lease_token=token)).stored


async def test_a_renewal_counts_after_a_failover_until_it_expires(cluster: Cluster) -> None:
    token = await take(cluster)
    await asyncio.sleep(2)
    assert await cluster.one("n1", Renew(KEY, token)) == RenewResult(True)
    cluster.crash("n2")
    for is_free in (False, True):
        await asyncio.sleep(2)
        assert bool((await cluster.read("n1", KEY, lease=True)).lease) == is_free


@pytest.mark.parametrize("waiter", ["n1", "n2", "n3"])
@pytest.mark.parametrize("holder", ["n1", "n2"])
async def test_a_waiter_inherits_a_short_lease_when_it_expires(
    cluster: Cluster, holder: str, waiter: str
) -> None:
    now, lease = asyncio.get_running_loop().time, TO_LOAD | SHORT_FIRST
    assert (await resolve(cluster.nodes[holder].coordinator.get_many([KEY], TIMEOUT_MS, lease=lease))).leases
    began = now()
    reads = await resolve(
        cluster.nodes[waiter].coordinator.get_many([KEY], 9_000, lease=lease, wait_ms=8_000)
    )
    assert reads.leases
    assert 0.99 <= now() - began <= 1.26


async def test_a_short_lease_stays_short_after_a_failover(cluster: Cluster) -> None:
    assert (await cluster.read("n1", KEY, lease=TO_LOAD | SHORT_FIRST)).lease
    cluster.crash("n2")
    for is_free in (False, True):
        await asyncio.sleep(0.6)
        assert bool((await cluster.read("n1", KEY, lease=True)).lease) == is_free


async def test_a_release_counts_after_a_failover(cluster: Cluster) -> None:
    await cluster.one("n1", Release(KEY, await take(cluster)))
    cluster.crash("n2")
    assert (await cluster.read("n1", KEY, lease=True)).lease


async def test_a_deposed_primary_grants_no_lease(cluster: Cluster) -> None:
    stale = key_owned_by("n2", "n1")
    await cluster.write("n2", stale, b"old", ttl_ms=1, stale_ms=60_000)
    await cluster.exclude("n2")
    columns = cluster.nodes["n2"].coordinator.get_many([key_owned_by("n2", "n4")], TIMEOUT_MS, lease=True)
    miss, hit = await cluster.execute("n2", Get(KEY, lease=True), Get(stale, lease=True))
    reads = await resolve(columns)
    assert (type(miss), type(reads.errors[0]), reads.leases) == (NotReady, NotReady, {})
    assert isinstance(hit, GetResult)
    assert (hit.value, hit.lease) == (b"old", None)


async def test_a_hit_involves_no_replica(cluster: Cluster) -> None:
    await cluster.write("n2", KEY, b"loaded", lease_token=await take(cluster))
    coordinator = cluster.nodes["n2"].coordinator
    assert isinstance(coordinator.get_many([KEY], TIMEOUT_MS, lease=True), Reads)
    assert isinstance(coordinator.execute([Get(KEY, lease=True)], TIMEOUT_MS), list)


@pytest.mark.parametrize("is_fill", [False, True])
async def test_a_late_renewal_revives_no_lease_and_removes_no_value(is_fill: bool) -> None:
    primary = Fixture()
    token = primary.token()
    grant, renewal = merging.state_of(primary.shard, "a"), merging.state_of(primary.shard, "a")
    _, write = writing.apply(
        primary.shard, Set("a", b"v", lease_token=token) if is_fill else Set("a", b"v", 1)
    )
    assert write is not None
    for order in permutations((renewal, write)):
        replica = Fixture()
        for change in (grant, *order):
            merging.merge(replica.shard, change)
            replica.clock.advance(10)
        assert (replica.shard.leases.is_held("a"), replica.shard.holds("a")) == (False, is_fill)


async def test_a_lease_survives_its_encoding() -> None:
    primary, message = Fixture(), Copies()
    primary.token("b")
    changes = [merging.state_of(primary.shard, key) for key in "ab"]
    codec.fill(message, changes, 0)
    assert [each and each.lease for each in codec.from_proto(message, 0, Bounds(1_000, 2))] == [
        each.lease for each in changes
    ]
    message.leases[1].position = 2
    with pytest.raises(InvalidArgument, match=r"copies\.leases\.position"):
        codec.from_proto(message, 0, Bounds(1_000, 2))
