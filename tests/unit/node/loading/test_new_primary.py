"""Only a key's primary knows its leases. When it changes, a load is repeated, and no old value returns."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from cacheservice.errors import CacheServiceError, DeadlineExceeded
from cacheservice.node.collections.stored import start_of
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import (
    SHORT_FIRST,
    TO_LOAD,
    Delete,
    Get,
    GetResult,
    NotStored,
    Operation,
    Release,
    Renew,
    RenewResult,
    Result,
    Set,
)
from cacheservice.node.shard import writing
from cacheservice.node.tasks import resolve
from cacheservice.server.codecs.collections import decode
from cacheservice.store import value_start
from cacheservice.v1.collections_pb2 import CollectionOptions, SetAddRequest
from tests.unit.node.loading.leasing import lease_waits
from tests.unit.node.nodes import TIMEOUT_MS, Cluster, key_owned_by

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
async def test_a_load_is_repeated_once_on_the_next_primary(
    cluster: Cluster, move: Move, is_stale: bool
) -> None:
    await cluster.write("n1", KEY, b"old", ttl_ms=1, stale_ms=60_000 * is_stale)
    await asyncio.sleep(0.01)
    token = await take(cluster)
    await move(cluster)
    second = (await cluster.read("n1", KEY, lease=True)).lease
    assert second is not None
    assert await cluster.one("n1", Renew(KEY, token)) == RenewResult(False)
    assert (await cluster.write("n1", KEY, b"first", lease_token=token)).reason is NotStored.LEASE_UNKNOWN
    assert (await cluster.read("n1", KEY, lease=True)).lease is None
    assert (await cluster.write("n1", KEY, b"second", lease_token=second.token)).replicas == 2
    assert await cluster.values("n4", [KEY]) == [b"second"]


async def test_a_lease_outlives_the_terms_that_keep_its_primary(cluster: Cluster) -> None:
    token = await take(cluster)
    await cluster.exclude("n3")
    await cluster.heal()
    assert (await cluster.write("n1", KEY, b"loaded", lease_token=token)).stored


async def test_a_lease_ends_when_its_key_moves_away_and_back(cluster: Cluster) -> None:
    token = await take(cluster)
    await handoff(cluster)
    await cluster.write("n1", KEY, b"brief", ttl_ms=1)
    await cluster.heal()
    assert not (await cluster.write("n1", KEY, b"loaded", lease_token=token)).stored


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


async def test_a_lease_involves_no_replica(cluster: Cluster) -> None:
    cluster.requests.clear()
    token = await take(cluster)
    await cluster.execute("n2", Renew(KEY, token), Release(KEY, token, "down"), Get(KEY, lease=True))
    assert cluster.calls == []


async def test_a_deposed_primary_stores_no_loaded_value(cluster: Cluster) -> None:
    await cluster.exclude("n2")
    token = await take(cluster)
    await cluster.write("n1", KEY, b"brief", ttl_ms=1)
    assert isinstance(await cluster.one("n2", Set(KEY, b"old", lease_token=token)), CacheServiceError)
    await cluster.heal()
    assert await cluster.values("n1", [KEY]) == [None]


async def test_a_deposed_primary_grants_no_lease_of_a_strict_key() -> None:
    cluster = await Cluster(namespaces=Namespaces(NamespacePolicy(is_strict=True))).start()
    await cluster.exclude("n2")
    assert isinstance(await cluster.one("n2", Get(KEY, lease=True)), CacheServiceError)


async def begin_wait(cluster: Cluster, via: str) -> asyncio.Task[list[Result]]:
    first = await cluster.read(via, KEY, lease=True)
    assert first.is_awaited
    poll = Get(KEY, lease=True, ticket=first.ticket)
    return asyncio.create_task(cluster.nodes[via].waiting.wait_for_loads([poll], [first], 20_000, 21_000))


@pytest.mark.parametrize("via", ["n1", "n2"])
async def test_waiters_share_polls_only_with_equal_tickets(cluster: Cluster, via: str) -> None:
    await take(cluster)
    early = [await begin_wait(cluster, via) for _ in range(2)]
    writing.apply(cluster.nodes["n2"].shard, Delete(KEY))
    token = await take(cluster)
    await cluster.one("n2", Delete(KEY))
    late = await begin_wait(cluster, via)
    await asyncio.sleep(0.1)
    await cluster.write("n2", KEY, b"void", lease_token=token)
    found = [each for [each] in await asyncio.gather(*early, late) if isinstance(each, GetResult)]
    assert [(each.value, bool(each.lease)) for each in found] == [(b"void", False)] * 2 + [(b"", True)]


async def test_a_new_primary_gives_waiters_a_new_ticket_and_no_old_value(cluster: Cluster) -> None:
    old = await take(cluster)
    waiting = await begin_wait(cluster, "n1")
    other = await begin_wait(cluster, "n1")
    cluster.crash("n2")
    await cluster.write("n1", KEY, b"old", lease_token=old)
    [loader], [waiter] = await asyncio.gather(waiting, other)
    assert isinstance(loader, GetResult)
    assert isinstance(waiter, GetResult)
    assert loader.lease is not None
    assert (waiter.is_awaited, waiter.ticket) == (True, loader.ticket)


async def test_after_a_takeover_a_protected_set_may_be_as_old_as_a_lease() -> None:
    policy = NamespacePolicy(lease_ms=3_000, settle_ms=1_000, load_wait_ms=500)
    cluster = await Cluster(namespaces=Namespaces(policy)).start()
    unchanged, not_moved = f"{{{KEY}}}", key_owned_by("n3", "n1")
    keys = [KEY, unchanged, not_moved]

    async def stored(after_seconds: float) -> list[bytes | None]:
        await asyncio.sleep(after_seconds)
        await cluster.execute("n1", *(Set(key, b"v") for key in keys))
        return await cluster.values("n1", keys)

    await asyncio.sleep(5)
    await cluster.execute("n1", Delete(KEY), Delete(not_moved))
    await take(cluster)
    cluster.crash("n2")
    assert await stored(0) == [b"v"] * 3
    assert await stored(1.5) == [None, b"v", b"v"]
    await cluster.one("n1", Delete(KEY))
    assert await stored(1.6) == [b"v"] * 3


async def test_a_waits_last_poll_has_the_calls_deadline(cluster: Cluster) -> None:
    node, timeouts = cluster.nodes["n1"], []
    await take(cluster)
    miss = await cluster.read("n1", KEY, lease=True)

    async def execute(_reads: list[Get], timeout_ms: int) -> list[Result]:
        timeouts.append(timeout_ms)
        return [miss]

    waits = lease_waits(node.shard, node.transport, execute)
    await waits.wait(Get(KEY, lease=True, ticket=miss.ticket), 1_000, 20_000)
    assert min(timeouts) > 18_000


async def test_a_wait_goes_on_if_a_shared_poll_runs_out_of_another_callers_time(cluster: Cluster) -> None:
    await take(cluster)
    shard, miss = cluster.nodes["n1"].shard, await cluster.read("n1", KEY, lease=True)
    await cluster.write("n1", KEY, b"v")
    late, hit = DeadlineExceeded("late"), await cluster.read("n1", KEY)
    results: list[Result] = [late, miss, hit]

    async def execute(_reads: list[Get], _timeout_ms: int) -> list[Result]:
        return [results.pop(0)]

    waits, read = (
        lease_waits(shard, cluster.nodes["n1"].transport, execute),
        Get(KEY, lease=True, ticket=miss.ticket),
    )
    assert await asyncio.gather(*[waits.wait(read, 1_000, each) for each in (100, 20_000)]) == [late, hit]


async def test_a_free_permit_wakes_a_waiting_caller() -> None:
    cluster = await Cluster(namespaces=Namespaces(NamespacePolicy(max_concurrent_loads=1))).start()
    other, node = key_owned_by("n2", "n1"), cluster.nodes["n2"]
    lease = (await cluster.read("n2", other, lease=True)).lease
    assert lease is not None
    waiting = await begin_wait(cluster, "n2")
    await asyncio.sleep(5)
    writing.apply(node.shard, Release(other, lease.token))
    released_at = node.now_ms()
    await waiting
    assert node.shard.loading._leases.running_since(KEY) == [released_at]


async def test_a_value_without_room_ends_its_lease(cluster: Cluster) -> None:
    refused = await cluster.one("n2", Set(KEY, bytes(1 << 17), lease_token=await take(cluster)))
    assert isinstance(refused, CacheServiceError)
    assert await take(cluster)


@pytest.mark.parametrize("kind", ["value", "elements", "whole collection"])
async def test_a_slow_load_loses_against_a_write_on_the_other_half(cluster: Cluster, kind: str) -> None:
    await cluster.split("n1", "n2")
    token = await take(cluster)
    await asyncio.sleep(3)
    await cluster.write("n3", KEY, b"new")
    await asyncio.sleep(3)
    write: Operation = Set(KEY, b"old", lease_token=token)
    if kind == "elements":
        write = decode(SetAddRequest(key=KEY, members=["old"], options=CollectionOptions(lease_token=token)))
    elif kind == "whole collection":
        await cluster.one("n2", decode(SetAddRequest(key=f"{{{KEY}}}", members=["old"])))
        packed = cluster.nodes["n2"].shard.store.peek(f"{{{KEY}}}", 0)
        assert packed is not None
        write = Set(KEY, packed[start_of(packed, value_start(packed)) :], lease_token=token, collection=True)
    await cluster.one("n2", write)
    assert "n2" in cluster.holders(KEY)
    await cluster.heal()
    assert await cluster.values("n3", [KEY]) == [b"new"]
