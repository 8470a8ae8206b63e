"""Nodes lend each other an origin's permits, in virtual time."""

import asyncio
from collections.abc import Awaitable
from dataclasses import replace
from typing import Any

import pytest

from cacheservice.node.batches.columns import Reads
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.loading.loading_read import LoadingRead
from cacheservice.node.loading.permits import SHORTAGE_SECONDS
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import (
    CANNOT_WAIT,
    QUERY_SHIFT,
    SHORT_FIRST,
    TO_LOAD,
    TOKENLESS,
    Get,
    GetOutcome,
    GetResult,
    Release,
    Set,
)
from cacheservice.node.tasks import resolve
from cacheservice.ring import Ring, RingMember
from tests.unit.node.nodes import NAMES, Cluster, keys_owned_by

pytestmark = pytest.mark.usefixtures("virtual_time")

POLICY = NamespacePolicy(lease_ms=60_000)
KEYS = {name: keys_owned_by(name) for name in NAMES}
SILENCE_SECONDS = 0.25


async def limited(limit: int, *names: str) -> Cluster:
    cluster = await Cluster(namespaces=Namespaces(replace(POLICY, max_concurrent_loads=limit))).start(*names)
    cluster.travel_ms = {"borrow": 1, "lend": 1}
    return cluster


def roles(cluster: Cluster) -> list[str]:
    """Returns the lender, and then the others."""
    lender = cluster.nodes["n1"].ownership.primary_of(" origin")
    return [lender, *[name for name in NAMES if name != lender]]


def messages(cluster: Cluster) -> int:
    return sum(each.name in ("borrow", "lend") for each in cluster.requests)


async def leases(cluster: Cluster, name: str, count: int, first: int = 0, flags: int = 0) -> dict[str, bytes]:
    """Asks once for each of so many keys of one primary, and returns the tokens."""
    keys = KEYS[name][first : first + count]
    found = await asyncio.gather(*(cluster.read(name, key, lease=TO_LOAD | flags) for key in keys))
    return {key: each.lease.token for key, each in zip(keys, found, strict=True) if each.lease}


async def release(cluster: Cluster, tokens: dict[str, bytes]) -> None:
    await cluster.execute(next(iter(cluster.nodes)), *(Release(*each) for each in tokens.items()))


def wait_for(cluster: Cluster, via: str, key: str, timeout_ms: int = 30_000) -> Any:
    node, read = cluster.nodes[via], Get(key, lease=TO_LOAD)
    first = node.coordinator.execute([read], timeout_ms)
    return LoadingRead(
        node.coordinator, node.waiting._waits, node.shard.clock, read, first, timeout_ms
    ).future


async def timed(work: Awaitable[Any]) -> tuple[Any, float]:
    loop = asyncio.get_running_loop()
    began = loop.time()
    return await work, loop.time() - began


@pytest.mark.parametrize("limit", [1, 3, 12])
async def test_each_node_in_turn_gets_the_whole_limit_at_the_first_attempt(limit: int) -> None:
    cluster = await limited(limit)
    for name in NAMES * 2:
        tokens = await leases(cluster, name, limit + 2)
        assert len(tokens) == limit
        assert not any([await leases(cluster, other, 1, first=20) for other in NAMES])
        await release(cluster, tokens)
        await asyncio.sleep(0.02)


@pytest.mark.parametrize("way", ["one value", "columns", "forwarded", "Redis"])
async def test_no_way_of_reading_gets_an_old_value_while_the_origin_has_room(way: str) -> None:
    cluster = await limited(1)
    _, name, other, _ = roles(cluster)
    key, coordinator = KEYS[name][0], cluster.nodes[name].coordinator
    await cluster.write(name, key, b"old", ttl_ms=1, stale_if_error_ms=60_000)
    await release(cluster, await leases(cluster, other, 1))
    await asyncio.sleep(0.1)
    if way in ("forwarded", "Redis"):
        flags = TOKENLESS | CANNOT_WAIT if way == "Redis" else 0
        assert (await cluster.read(other, key, lease=TO_LOAD | flags)).lease
        return
    reads: Any = (
        coordinator.get_many([key], 1_000, lease=TO_LOAD)
        if way == "columns"
        else coordinator.get_value(key, 1_000, False, TO_LOAD)
    )
    found: Reads = await resolve(reads)
    assert (found.outcomes, list(found.leases)) == ([GetOutcome.MISS], [0])


async def test_hits_and_loads_far_below_the_limit_need_no_message() -> None:
    cluster = await limited(40)
    await cluster.write("n1", "hit", b"v")
    assert (await cluster.read("n2", "hit", lease=TO_LOAD)).value == b"v"
    assert not messages(cluster)
    for turn in range(20):
        if turn == 2:
            cluster.requests.clear()
        for tokens in [await leases(cluster, name, 2) for name in NAMES]:
            await release(cluster, tokens)
        await asyncio.sleep(1)
    assert not messages(cluster)


async def test_blocks_return_after_a_shortage() -> None:
    cluster = await limited(8)
    await release(cluster, await leases(cluster, "n1", 20))
    await asyncio.sleep(SHORTAGE_SECONDS + 0.1)
    await release(cluster, await leases(cluster, "n2", 1))
    cluster.requests.clear()
    await release(cluster, await leases(cluster, "n2", 1))
    await asyncio.sleep(5)
    assert not messages(cluster)


@pytest.mark.parametrize("is_forwarded", [False, True])
async def test_a_free_permit_goes_at_once_to_the_waiting_node_with_the_fewest(is_forwarded: bool) -> None:
    cluster = await limited(3)
    _, busy, poor, other = roles(cluster)
    tokens = await leases(cluster, busy, 3)
    queued = [wait_for(cluster, busy, key) for key in KEYS[busy][3:6]]
    waiting = wait_for(cluster, other if is_forwarded else poor, KEYS[poor][0])
    await asyncio.sleep(1.3)
    await release(cluster, dict([tokens.popitem()]))
    [found], seconds = await timed(waiting)
    assert found.lease
    assert seconds < 0.01
    await asyncio.gather(*queued)


async def test_a_permit_that_is_kept_for_a_woken_caller_delays_no_refusal() -> None:
    cluster = await limited(1)
    _, holder, gone, other = roles(cluster)
    tokens = await leases(cluster, holder, 1)
    await asyncio.gather(*(wait_for(cluster, other, key, timeout_ms=100) for key in KEYS[gone][:5]))
    await release(cluster, tokens)
    await asyncio.sleep(0.01)
    tokens, seconds = await timed(leases(cluster, other, 1))
    assert not tokens
    assert seconds < 0.01


async def test_a_caller_that_has_left_keeps_no_permit_from_others() -> None:
    cluster = await limited(1)
    _, holder, gone, other = roles(cluster)
    tokens = await leases(cluster, holder, 1)
    await wait_for(cluster, other, KEYS[gone][0], timeout_ms=100)
    await release(cluster, tokens)
    [found], seconds = await timed(wait_for(cluster, other, KEYS[other][0]))
    assert found.lease
    assert seconds < 0.1


@pytest.mark.parametrize("names", [NAMES, ("n1",)], ids=len)
async def test_a_permit_that_lapses_goes_to_a_waiting_caller_at_once(names: tuple[str, ...]) -> None:
    cluster = await limited(1, *names)
    assert await leases(cluster, "n1", 1, flags=SHORT_FIRST)
    [found], seconds = await timed(wait_for(cluster, names[-1], KEYS["n2"][0]))
    assert found.lease
    assert seconds < 1.01


@pytest.mark.parametrize("limit", [1, 2, 5])
@pytest.mark.parametrize("at_once", [False, True])
async def test_a_query_for_keys_of_all_nodes_is_one_load_and_is_admitted_whole(
    limit: int, at_once: bool
) -> None:
    cluster = await limited(limit)

    async def leased(query: int) -> int:
        reads = [Get(KEYS[name][query], lease=TO_LOAD | query << QUERY_SHIFT) for name in NAMES]
        found = await cluster.execute("n1", *reads)
        return sum(isinstance(each, GetResult) and each.lease is not None for each in found)

    queries = range(1, limit + 3)
    found = (
        await asyncio.gather(*map(leased, queries)) if at_once else [await leased(each) for each in queries]
    )
    assert sorted(found) == [0, 0] + [len(NAMES)] * limit


async def test_busy_nodes_reuse_their_fair_shares_without_a_message() -> None:
    cluster = await limited(4)
    tokens = await leases(cluster, "n1", 2) | await leases(cluster, "n2", 2)
    waiting = [wait_for(cluster, name, key) for name in ("n1", "n2") for key in KEYS[name][2:4]]
    await asyncio.sleep(0.3)
    cluster.requests.clear()
    await release(cluster, tokens)
    assert all(each.lease for [each] in await asyncio.gather(*waiting))
    assert not messages(cluster)


async def test_redis_readers_of_one_key_get_half_of_the_whole_limit() -> None:
    cluster = await limited(12)
    found = [await cluster.read("n1", "hot", lease=TO_LOAD | TOKENLESS | CANNOT_WAIT) for _ in range(9)]
    assert sum(each.lease is not None for each in found) == 7


@pytest.mark.parametrize("fault", ["hangs", "refuses"])
async def test_without_its_lender_a_node_has_its_fixed_share(
    fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node of a build without lending refuses."""
    cluster = await limited(8)
    _, name, *_ = roles(cluster)

    async def borrow(node_id: str, *_: object, term: int, timeout_ms: int) -> None:  # noqa: ARG001
        await asyncio.sleep(timeout_ms / 1_000 if fault == "hangs" else 0)
        raise PeerUnreachable(node_id, fault, maybe_executed=False)

    with monkeypatch.context() as patch:
        patch.setattr(cluster.nodes[name].transport, "borrow", borrow)
        tokens, seconds = await timed(leases(cluster, name, 5))
        assert len(tokens) == 2
        assert seconds == pytest.approx(SILENCE_SECONDS * (fault == "hangs"), abs=0.01)
        await release(cluster, tokens)
        tokens, seconds = await timed(leases(cluster, name, 5))
        assert (len(tokens), seconds) == (2, 0)
    await asyncio.sleep(3 * SILENCE_SECONDS)
    assert len(await leases(cluster, name, 10, first=5)) == 6


def silence(cluster: Cluster, patch: pytest.MonkeyPatch, *names: str) -> None:
    """Makes these nodes refuse the lender's calls, as those of an older build do."""
    transport = cluster.nodes[roles(cluster)[0]].transport
    lend = transport.lend

    async def refuse(node_id: str, *others: Any, **options: Any) -> Any:
        if node_id in names:
            raise PeerUnreachable(node_id, "unknown request", maybe_executed=False)
        return await lend(node_id, *others, **options)

    patch.setattr(transport, "lend", refuse)


@pytest.mark.parametrize(("limit", "left"), [(8, 4), (2, 1), (1, 1)])
async def test_the_lender_leaves_silent_members_their_fixed_shares_but_has_one_permit(
    limit: int, left: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = await limited(limit)
    _, name, *silent = roles(cluster)
    with monkeypatch.context() as patch:
        silence(cluster, patch, *silent)
        assert len(await leases(cluster, name, 10)) == left
    await asyncio.sleep(1)
    assert len(await leases(cluster, name, 10, first=10)) == limit - left


async def test_silent_members_take_nothing_from_a_colocated_origin(monkeypatch: pytest.MonkeyPatch) -> None:
    ring = Ring([RingMember(name, colocated=("@db0",)) for name in NAMES])
    cluster = await Cluster(ring, Namespaces(replace(POLICY, max_concurrent_loads=4))).start()
    name = roles(cluster)[0]
    silence(cluster, monkeypatch, *roles(cluster)[1:])
    assert len(await leases(cluster, name, 10)) == 4


async def test_a_member_that_has_missed_a_recall_loses_its_block_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = await limited(8)
    _, name, missing, _ = roles(cluster)
    for _ in range(2):
        await release(cluster, await leases(cluster, missing, 6))
        await asyncio.sleep(0.1)
    with monkeypatch.context() as patch:
        silence(cluster, patch, missing)
        assert len(await leases(cluster, name, 6)) == 6
    await asyncio.sleep(1)
    assert len(await leases(cluster, missing, 6)) == 2


@pytest.mark.parametrize("role", [0, 3], ids=["the lender", "another"])
async def test_running_loads_still_count_after_a_failover(role: int) -> None:
    cluster = await limited(6)
    names = roles(cluster)
    assert len(await leases(cluster, names[1], 4)) == 4
    await asyncio.sleep(0.1)
    cluster.crash(names[role])
    cluster.gossip()
    await cluster.settle()
    assert len(await leases(cluster, names[2], 6)) == 2


async def test_a_node_that_was_excluded_has_lost_its_block() -> None:
    cluster = await limited(6)
    _, name, other, _ = roles(cluster)
    for _ in range(2):
        await release(cluster, await leases(cluster, name, 5))
    await cluster.exclude(name)
    assert len(await leases(cluster, other, 9)) == 6
    await cluster.heal()
    assert not await leases(cluster, name, 6)


@pytest.mark.parametrize("is_queued", [False, True])
async def test_a_forwarded_waiter_hears_of_the_value_when_it_arrives(is_queued: bool) -> None:
    cluster, key = await limited(1), KEYS["n2"][0]
    token = (await leases(cluster, "n2", 1, first=int(is_queued))).get(key, b"")
    waiting = wait_for(cluster, "n1", key)
    await asyncio.sleep(1.3)
    await cluster.one("n2", Set(key, b"v", lease_token=token))
    [found], seconds = await timed(waiting)
    assert (found.value, seconds) == (b"v", 0)
