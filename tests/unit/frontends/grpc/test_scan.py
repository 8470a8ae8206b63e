"""Scans while nodes come and go: what is there all the time is listed once."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable
from itertools import batched
from typing import Any

import grpc
import pytest

from cacheservice.driver.v1 import driver_pb2
from cacheservice.driver.v1.driver_pb2_grpc import DriverServiceStub
from cacheservice.v1 import admin_pb2, cluster_pb2
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.admin_pb2_grpc import AdminServiceStub
from cacheservice.v1.cluster_pb2_grpc import ClusterServiceStub
from tests.stubs import cache_stub
from tests.unit.server.conftest import StartNode

pytestmark = pytest.mark.usefixtures("transport")

KEYS = [f"item:{number}" for number in range(600)]


async def until(is_so: Callable[[], Any]) -> None:
    async with asyncio.timeout(20):
        while not await is_so():
            await asyncio.sleep(0.02)


async def members(channel: grpc.aio.Channel) -> list[cluster_pb2.Member]:
    response = await ClusterServiceStub(channel).Describe(cluster_pb2.DescribeRequest())
    return list(response.topology.members)


async def let_go(channel: grpc.aio.Channel) -> int:
    stats: admin_pb2.StatsResponse = await AdminServiceStub(channel).Stats(admin_pb2.StatsRequest())
    return stats.let_go


@pytest.fixture
async def two(start_node: StartNode) -> tuple[list[grpc.aio.Channel], str]:
    """Two nodes with the entries, and the address of one."""
    first = await start_node(node_id="n1")
    [member] = await members(first)
    second = await start_node(node_id="n2", seeds=member.address)

    async def know_each_other() -> bool:
        alive = cluster_pb2.MEMBER_STATE_ALIVE
        return all([[m.state for m in await members(node)] == [alive] * 2 for node in (first, second)])

    await until(know_each_other)
    requests = [driver_pb2.SetRequest(key=key, value=b"v") for key in KEYS]
    await DriverServiceStub(first).BatchSet(driver_pb2.BatchSetRequest(requests=requests))
    return [first, second], member.address


async def page(
    channel: grpc.aio.Channel, token: str, seen: Counter[str], size: int
) -> driver_pb2.ScanResponse:
    request = pb.ScanRequest(page_size=size, page_token=token)
    answer: driver_pb2.ScanResponse = await DriverServiceStub(channel).Scan(request)
    seen.update(entry.key for entry in answer.entries)
    return answer


@pytest.mark.slow
async def test_a_node_that_comes_during_a_scan_changes_nothing(
    start_node: StartNode, two: tuple[list[grpc.aio.Channel], str]
) -> None:
    (first, second), address = two
    seen: Counter[str] = Counter()
    answer = await page(first, "", seen, 50)
    await start_node(node_id="n3", seeds=address)
    while answer.next_page_token:
        answer = await page(second, answer.next_page_token, seen, 50)
    assert (seen, list(answer.unreachable)) == (Counter(KEYS), [])


@pytest.mark.slow
async def test_entries_that_move_during_a_scan_are_listed_once(
    start_node: StartNode, two: tuple[list[grpc.aio.Channel], str]
) -> None:
    (first, second), address = two
    seen: Counter[str] = Counter()
    answer = await page(first, "", seen, 50)
    await start_node(node_id="n3", seeds=address)

    async def have_let_go() -> bool:
        return await let_go(first) > 0 and await let_go(second) > 0

    await until(have_let_go)
    while answer.next_page_token:
        answer = await page(first, answer.next_page_token, seen, 50)
    assert (seen, list(answer.unreachable)) == (Counter(KEYS), [])


@pytest.mark.slow
async def test_a_node_that_leaves_during_a_scan(two: tuple[list[grpc.aio.Channel], str]) -> None:
    (first, second), _ = two
    seen: Counter[str] = Counter()
    answer = await page(first, "", seen, 50)
    await AdminServiceStub(second).Drain(admin_pb2.DrainRequest(deadline_seconds=20))
    while answer.next_page_token:
        answer = await page(first, answer.next_page_token, seen, 50)
    assert (seen, list(answer.unreachable)) == (Counter(KEYS), [])


@pytest.mark.parametrize("token", ["abc:n1:::", "é", "=", "AAAA"])
async def test_a_token_of_no_scan_is_refused(start_node: StartNode, token: str) -> None:
    with pytest.raises(grpc.aio.AioRpcError, match="page_token") as caught:
        await page(await start_node(), token, Counter(), 50)
    assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT


async def test_patterns_find_entries_and_running_loads_on_all_nodes(
    two: tuple[list[grpc.aio.Channel], str],
) -> None:
    stub = cache_stub(two[0][0])
    loading = [f"item:loading{number}" for number in range(20)]
    await stub.BatchGet(
        driver_pb2.BatchGetRequest(keys=[*loading, "other:loading"], lease=driver_pb2.LeaseOptions())
    )
    request, found = pb.ScanRequest(prefix="item:", patterns=["*7", "*load*"], page_size=5), set[str]()
    while request.page_token or not found:
        response = await stub.Scan(request)
        found.update(entry.key for entry in response.entries)
        request.page_token = response.next_page_token
    assert found == {*loading, *KEYS[7::10]}
    sample = pb.ScanRequest(prefix="item:", patterns=["*load*"], read_only=True)
    assert not (await stub.Scan(sample)).entries
    for invalid in (pb.ScanRequest(patterns=["*"] * 5), pb.ScanRequest(patterns=["*"], page_token="x")):
        with pytest.raises(grpc.aio.AioRpcError, match="INVALID_ARGUMENT"):
            await stub.Scan(invalid)


async def test_tags_narrow_a_scan_with_patterns(two):
    stub = cache_stub(two[0][0])
    tagged = {f"{namespace}:{number}": f"t{number % 3}" for namespace in "ab" for number in range(900)}
    for keys in batched(tagged, 600, strict=True):
        requests = [driver_pb2.SetRequest(key=key, value=b"v", tags=[tagged[key]]) for key in keys]
        await stub.BatchSet(driver_pb2.BatchSetRequest(requests=requests))
    request, found = pb.ScanRequest(patterns=[""], tags=["t0", "t2", "unused"], page_size=50), Counter()
    while request.page_token or not found:
        response = await stub.Scan(request)
        found.update(entry.key for entry in response.entries)
        request.page_token = response.next_page_token
    assert found == Counter(key for key, tag in tagged.items() if tag != "t1")
    with pytest.raises(grpc.aio.AioRpcError, match="at least one in a scan with tags"):
        await stub.Scan(pb.ScanRequest(tags=["t0"]))


async def test_a_scan_for_recent_loads_finds_them_without_the_other_entries(two):
    stub, loaded = cache_stub(two[0][0]), {f"item:loaded{number}" for number in range(20)}

    async def listed(seconds):
        request = pb.ScanRequest(
            prefix="item:", patterns=["*"], page_size=1_000, loaded_within_seconds=seconds
        )
        found = set()
        while True:
            response = await stub.Scan(request)
            found.update(entry.key for entry in response.entries)
            request.page_token = response.next_page_token
            if not request.page_token:
                return found

    async def is_short():  # Once the term is older than that.
        return not await listed(0.2)

    await until(is_short)
    began = time.monotonic()
    for key in (*loaded, "other:loaded"):
        miss = await stub.Get(driver_pb2.GetRequest(key=key, lease=driver_pb2.LeaseOptions()))
        await stub.Set(driver_pb2.SetRequest(key=key, value=b"v", lease_token=miss.lease_token))

    async def has_only_loads():  # A request that is slow on its way reaches back less far.
        return await listed(time.monotonic() - began + 0.2) == loaded

    await until(has_only_loads)
    assert await listed(3_600) == {*loaded, *KEYS}
