"""The waits of GetOrLease, in virtual time."""

import asyncio
from typing import Any

import pytest

from cacheservice.errors import DeadlineExceeded, LoadFailed, OriginBusy, Overloaded
from cacheservice.node.loading.loading_read import LoadingRead
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import TO_LOAD, Delete, ErrorKind, Get, GetOutcome, Release
from tests.unit.node.nodes import NAMES, Cluster, keys_owned_by

pytestmark = pytest.mark.usefixtures("virtual_time")
each_way = pytest.mark.parametrize("via", ["n2", "n1"], ids=["primary", "forwarded"])

KEY, *OTHERS = keys_owned_by("n2", "n3")


@pytest.fixture
async def cluster() -> Cluster:
    return await Cluster().start()


def begin(cluster: Cluster, via: str, key: str = KEY, timeout_ms: int = 15_000, lease_ms: int = 0) -> Any:
    node, read = cluster.nodes[via], Get(key, lease=TO_LOAD, lease_ms=lease_ms)
    first = node.coordinator.execute([read], timeout_ms)
    return LoadingRead(
        node.coordinator, node.waiting._waits, node.shard.clock, read, first, timeout_ms
    ).future


async def take(cluster: Cluster, via: str = "n2", **options: Any) -> bytes:
    [found] = await begin(cluster, via, **options)
    return bytes(found.lease.token)


@pytest.mark.parametrize(("gap_seconds", "most_queries"), [(0, 3), (0.03, 14)])
async def test_40_callers_of_a_changing_row_share_loads_that_began_after_their_calls(
    cluster: Cluster, gap_seconds: float, most_queries: int
) -> None:
    row = 0

    async def call(number: int) -> None:
        nonlocal row
        await asyncio.sleep(number * gap_seconds)
        via, at_least = NAMES[number % 4], row
        [found] = await begin(cluster, via)
        if found.lease is None:
            assert int(found.value) >= at_least
            return
        loaded = b"%d" % row
        await asyncio.sleep(0.2)
        row += 1
        await cluster.one(via, Delete(KEY))
        assert not (await cluster.write(via, KEY, loaded, lease_token=found.lease.token)).stored

    await asyncio.gather(*map(call, range(40)))
    assert row <= most_queries


async def test_forwarded_hits_share_a_message_and_need_no_task(cluster: Cluster) -> None:
    await cluster.write("n2", KEY, b"v")
    cluster.requests.clear()
    calls = [begin(cluster, "n1") for _ in range(10)]
    assert not cluster.nodes["n1"].coordinator.tasks
    assert [each.value for [each] in await asyncio.gather(*calls)] == [b"v"] * 10
    assert [len(each.items) for each in cluster.requests if each.name == "forward"] == [1, 9]


@each_way
async def test_a_stated_lease_holds_also_after_a_wait(cluster: Cluster, via: str) -> None:
    await take(cluster, via, lease_ms=100)
    await take(cluster, via, lease_ms=20_000, timeout_ms=1_000)
    began = cluster.clock.now_ms()
    assert isinstance((await begin(cluster, via))[0], DeadlineExceeded)
    assert 14_900 < cluster.clock.now_ms() - began < 15_000
    await take(cluster, via)


@each_way
@pytest.mark.parametrize("timeout_ms", [10, 45, 500])
async def test_a_caller_waits_for_nearly_all_of_its_time(cluster: Cluster, via: str, timeout_ms: int) -> None:
    await take(cluster)
    began = cluster.clock.now_ms()
    assert isinstance((await begin(cluster, via, timeout_ms=timeout_ms))[0], DeadlineExceeded)
    assert 0.9 * timeout_ms <= cluster.clock.now_ms() - began < timeout_ms


@pytest.mark.parametrize("has_waited", [False, True])
async def test_the_lease_of_a_caller_that_has_left_is_released(cluster: Cluster, has_waited: bool) -> None:
    leases = cluster.nodes["n2"].shard.loading._leases
    if has_waited:
        await take(cluster, lease_ms=500)
    cluster.response_ms = 30
    call = begin(cluster, "n1")
    await cluster.until(lambda: leases.stats.granted == 1 + has_waited)
    assert call.cancel()
    await take(cluster, timeout_ms=1_000)


async def test_awaited_keys_are_limited_and_callers_that_have_left_make_room() -> None:
    cluster = await Cluster(max_awaited_keys=1).start()
    await take(cluster)
    await take(cluster, key=OTHERS[0])
    waiting = asyncio.gather(*[begin(cluster, "n2") for _ in range(3)])
    with pytest.raises(Overloaded, match="awaited keys"):
        await begin(cluster, "n2", OTHERS[0])
    assert cluster.nodes["n2"].waiting.callers == 3
    waiting.cancel()
    await asyncio.wait([waiting])
    assert isinstance(waiting.exception(), asyncio.CancelledError)
    await cluster.until(lambda: not cluster.nodes["n2"].waiting.callers, seconds=1.1)


async def test_a_wait_survives_the_primary(cluster: Cluster) -> None:
    await take(cluster)
    calls = [begin(cluster, "n1") for _ in range(3)]
    await asyncio.sleep(0.1)
    cluster.crash("n2")
    [loader], others = await asyncio.wait(calls, timeout=8)
    await cluster.write("n1", KEY, b"v", lease_token=loader.result()[0].lease.token)
    assert [each.value for [each] in await asyncio.gather(*others)] == [b"v"] * 2


@pytest.mark.parametrize(("seconds", "queries"), [(0.1, 8), (1, 2)])
async def test_only_slow_failures_are_shared(cluster: Cluster, seconds: float, queries: int) -> None:
    async def loads(via: str) -> bool:
        [found] = await begin(cluster, via)
        if type(found) is LoadFailed:
            return False
        await asyncio.sleep(seconds)
        await cluster.one(via, Release(KEY, found.lease.token, "down"))
        return True

    assert sum(await asyncio.gather(*map(loads, NAMES * 2))) == queries


@each_way
@pytest.mark.parametrize(("kind", "named"), [(ErrorKind.OUTAGE, None), (ErrorKind.OTHER, "OTHER")])
async def test_a_pause_names_the_kind_of_an_error_that_is_no_outage(
    cluster: Cluster, via: str, kind: ErrorKind, named: str | None
) -> None:
    for _ in range(2):
        [found] = await begin(cluster, via)
        await asyncio.sleep(1)
        await cluster.one(via, Release(KEY, found.lease.token, "failed", error_kind=kind))
    [refusal] = await begin(cluster, via)
    assert (type(refusal), refusal.metadata.get("error_kind")) == (LoadFailed, named)


@each_way
async def test_a_stale_value_is_served_while_one_caller_refreshes_it(cluster: Cluster, via: str) -> None:
    await cluster.write(via, KEY, b"old", ttl_ms=100, stale_ms=60_000)
    await asyncio.sleep(0.2)
    for has_lease in (True, False):
        [found] = await begin(cluster, via)
        assert (found.outcome, found.value, bool(found.lease)) == (GetOutcome.STALE, b"old", has_lease)


@each_way
async def test_a_caller_waits_for_a_permit_unless_the_queue_is_backed_up(via: str) -> None:
    cluster = await Cluster(namespaces=Namespaces(NamespacePolicy(max_concurrent_loads=1))).start()
    token = await take(cluster)
    admitted = begin(cluster, via, OTHERS[0])
    await asyncio.sleep(0.1)
    await cluster.write(via, KEY, b"v", lease_token=token)
    assert (await admitted)[0].lease
    queued = begin(cluster, via, OTHERS[1])
    await asyncio.sleep(1.5)
    assert not queued.done()
    assert isinstance((await asyncio.wait_for(begin(cluster, via, OTHERS[2]), 0.01))[0], OriginBusy)
    assert isinstance((await asyncio.wait_for(queued, 1))[0], OriginBusy)
