"""What callers and operators see of the limits on loads."""

from __future__ import annotations

import asyncio
import pickle
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress
from contextvars import Context
from functools import partial
from threading import Event
from typing import Any

import pytest
from asgiref.sync import sync_to_async

from cacheservice import Client, SyncClient
from cacheservice.client.client import ClientHost
from cacheservice.driver.v1 import driver_pb2
from cacheservice.driver.v1.driver_pb2_grpc import DriverServiceStub
from cacheservice.errors import OriginBusy
from cacheservice.explain.loads import concurrent_loads
from cacheservice.origin import AT_LIMIT
from cacheservice.testing import LocalCluster
from cacheservice.v1.admin_pb2 import StatsRequest, StatusRequest
from cacheservice.v1.admin_pb2_grpc import AdminServiceStub
from tests.steady_time import SteadyTime
from tests.stubs import cache_stub
from tests.unit.client.conftest import Connect
from tests.unit.client.origin import Origin
from tests.unit.server.serving import channel_to
from tests.waiting import until

PAGE = [f"post:{number}" for number in range(30)]


@pytest.fixture
def client_time(steady_time: SteadyTime, monkeypatch: pytest.MonkeyPatch) -> SteadyTime:
    for module in ("load", "outage_origins", "waiting"):
        monkeypatch.setattr(f"cacheservice.client.loading.{module}.real_time", steady_time.now)
    return steady_time


@pytest.fixture
async def cut_off(connect: Connect, client_time: SteadyTime) -> Client:  # noqa: ARG001
    """A client that reaches no node, and has one permit."""
    return await after_nodes_have_gone(connect, "direct", max_concurrent_loads=1)


async def after_nodes_have_gone(connect: Connect, routing: str, **settings: Any) -> Client:
    async with LocalCluster(1, **settings) as cluster:
        cache = await connect(cluster.addresses, routing=routing)
        await cache.get_or_load("post:first", Origin().load)
        await until(lambda: ClientHost(cache).known_topology().cluster_id)
    return cache


async def with_settings(connect: Connect, stack: AsyncExitStack, **settings: Any) -> Client:
    cache = await connect((await stack.enter_async_context(LocalCluster(1, **settings))).addresses)
    await cache.get("connects")
    await until(lambda: ClientHost(cache).known_topology().cluster_id)
    return cache


async def test_a_nested_load_that_is_not_marked_gets_the_overdue_permit(
    connect: Connect, stack: AsyncExitStack, steady_time: SteadyTime
) -> None:
    cache, origin = (
        await with_settings(connect, stack, max_concurrent_loads=1),
        Origin(**{"post:inner": b"v"}),
    )

    def unmarked(wait: float | None) -> asyncio.Task[bytes | None]:
        return asyncio.create_task(cache.get_or_load("post:inner", origin.load, wait=wait), context=Context())

    async def outer(_: str) -> bytes | None:
        await cache.get_or_load("post:marked", origin.load, wait=0)
        with pytest.raises(OriginBusy, match=re.escape(AT_LIMIT)):
            await unmarked(0)
        steady_time.advance(10)
        return await unmarked(None)

    assert await cache.get_or_load("post:outer", outer) == b"v"


async def test_a_batch_takes_one_permit_in_an_outage(cut_off: Client) -> None:
    origin = Origin()
    origin.may_go_on.clear()
    first = asyncio.create_task(cut_off.get_or_load_many(PAGE[:10], origin.load_many))
    await origin.has_been_called(1)
    second = asyncio.create_task(cut_off.get_or_load_many(PAGE[10:], origin.load_many))
    with pytest.raises(OriginBusy, match="the cache does not respond, and too many"):
        await cut_off.get_or_load("post:other", origin.load, wait=0.01)
    origin.may_go_on.set()
    await asyncio.gather(first, second)
    assert (list(map(len, origin.calls)), origin.most_at_once) == ([10, 20], 1)


@pytest.mark.parametrize("caller", ["direct", "proxy", "stub"])
async def test_a_batch_runs_whole_if_one_of_its_primaries_admits_it(
    connect: Connect, stack: AsyncExitStack, caller: str
) -> None:
    cluster = await stack.enter_async_context(LocalCluster(2, max_loads_per_second=0.001))
    stub = cache_stub(await channel_to(stack, cluster.servers["n1"]))

    async def leases(keys: list[str]) -> int:
        found = await stub.BatchGet(driver_pb2.BatchGetRequest(keys=keys, lease=driver_pb2.LeaseOptions()))
        return sum(bool(each.response.lease_token) for each in found.results)

    assert await leases(["post:takes the turn of one node"]) == 1
    if caller == "stub":
        assert await leases(PAGE) == len(PAGE)
    else:
        cache, origin = await connect(cluster.addresses, routing=caller), Origin()
        await cache.get("connects")
        await until(lambda: caller == "proxy" or cache.placement)
        await cache.get_or_load_many(PAGE, origin.load_many, wait=0)
        assert list(map(len, origin.calls)) == [len(PAGE)]
    assert await leases([f"{key}:next" for key in PAGE]) == 0


async def test_a_stubs_batch_that_has_waited_gets_all_its_leases(stack: AsyncExitStack) -> None:
    cluster = await stack.enter_async_context(LocalCluster(2, max_loads_per_second=20))
    stub = cache_stub(await channel_to(stack, cluster.servers["n1"]))
    for page in "ab":
        request = driver_pb2.BatchGetRequest(
            keys=[key + page for key in PAGE], lease=driver_pb2.LeaseOptions(wait_ms=500)
        )
        found = await stub.BatchGet(request, timeout=20)
        assert all(each.response.lease_token for each in found.results)


async def test_a_client_behind_a_proxy_learns_the_origins(connect: Connect) -> None:
    cache = await after_nodes_have_gone(connect, "proxy", namespaces={"api": {"max_concurrent_loads": 1}})
    origin = Origin()
    origin.may_go_on.clear()
    loads = asyncio.gather(*(cache.get_or_load(key, origin.load) for key in [*PAGE, "api:1"]))
    await origin.has_been_called(len(PAGE) + 1)
    with pytest.raises(OriginBusy) as refused:
        await cache.get_or_load("api:2", origin.load, wait=0)
    origin.may_go_on.set()
    await loads
    assert AT_LIMIT in refused.value.message
    assert cache.placement is None


@pytest.mark.parametrize(("limit", "warning"), [(0, "have piled up"), (4, "have queued")])
async def test_operators_are_told_of_the_setting(
    stack: AsyncExitStack, steady_time: SteadyTime, limit: int, warning: str
) -> None:
    cluster = await stack.enter_async_context(LocalCluster(1, max_concurrent_loads=limit))
    channel = await channel_to(stack, cluster.servers["n1"])
    admin = AdminServiceStub(channel)
    for _ in range(5):
        for key in PAGE[:10]:
            await DriverServiceStub(channel).Get(
                driver_pb2.GetRequest(key=key, lease=driver_pb2.LeaseOptions())
            )
        steady_time.advance(0.6)
        status = await admin.Status(StatusRequest())
    assert warning in status.warnings[0].reason
    assert "max_concurrent_loads" in str(status.warnings[0])
    [loads] = concurrent_loads([await admin.Stats(StatsRequest())])
    assert (loads.highest, loads.max_concurrent_loads, loads.suggested) == (limit or 10, limit, 10)


@pytest.mark.parametrize("routing", ["direct", "proxy"])
async def test_a_batch_across_namespaces_is_one_load(
    connect: Connect, stack: AsyncExitStack, routing: str
) -> None:
    cluster = await stack.enter_async_context(LocalCluster(2, max_concurrent_loads=2, lease_seconds=600))
    cache, origin = await connect(cluster.addresses, routing=routing), Origin()
    await cache.get_or_load("connects", Origin().load)
    await until(lambda: ClientHost(cache).known_topology().origins)
    stub = cache_stub(await channel_to(stack, cluster.servers["n1"]))
    await stub.Get(driver_pb2.GetRequest(key="takes one node's permit", lease=driver_pb2.LeaseOptions()))
    await cache.get_or_load_many([f"kind{number}:a" for number in range(30)], origin.load_many, wait=0)
    assert list(map(len, origin.calls)) == [30]


async def test_a_writer_takes_no_permit(connect: Connect, stack: AsyncExitStack) -> None:
    cluster = await stack.enter_async_context(LocalCluster(1, max_concurrent_loads=1))
    cache, origin = await connect(cluster.addresses), Origin()

    async def write(_key: str, _value: object) -> None:
        await asyncio.create_task(cache.get_or_load("b", origin.load, wait=0), context=Context())

    await cache.write_through("a", b"v", write)
    assert origin.calls == [["b"]]


@pytest.mark.parametrize("in_outage", [False, True])
@pytest.mark.parametrize("ending", ["cancelled", "swallowed", "timed out"])
async def test_a_query_in_a_thread_keeps_the_permit_of_its_loader(
    connect: Connect, stack: AsyncExitStack, ending: str, in_outage: bool
) -> None:
    settings: dict[str, Any] = {"max_concurrent_loads": 1, "lease_seconds": 600}
    if in_outage:
        cache = await after_nodes_have_gone(connect, "direct", **settings)
    else:
        cache = await with_settings(connect, stack, **settings)
    began, may_end, timeout, origin = Event(), Event(), asyncio.timeout(None), Origin(a=b"next")
    stack.callback(may_end.set)

    def query() -> None:
        began.set()
        may_end.wait()

    async def load(_: str) -> bytes:
        with suppress(*[asyncio.CancelledError] * (ending == "swallowed")):
            async with timeout:
                await (
                    asyncio.to_thread(query) if in_outage else sync_to_async(query, thread_sensitive=False)()
                )
        return b"fallback"

    call = asyncio.create_task(cache.get_or_load("a", load))
    await until(began.is_set)
    if ending == "timed out":
        timeout.reschedule(0)
    else:
        call.cancel()
    await asyncio.gather(call, return_exceptions=True)
    with pytest.raises(OriginBusy):
        await cache.get_or_load("b", origin.load, wait=0.05)
    may_end.set()
    assert await cache.get_or_load("a", origin.load) == b"next"


async def test_a_cancelled_loaders_thread_does_not_queue_behind_its_own_permit(
    connect: Connect, stack: AsyncExitStack
) -> None:
    cache = await with_settings(connect, stack, max_concurrent_loads=1, lease_seconds=600)
    began, may_go_on, nested = Event(), Event(), list[object]()
    stack.callback(may_go_on.set)

    def query() -> None:
        began.set()
        may_go_on.wait()
        with SyncClient(cache.nodes.targets, timeout=60) as blocking:
            try:
                nested.append(blocking.get_or_load("inner", lambda _: b"v", wait=0))
            except OriginBusy as error:
                nested.append(error)

    call = asyncio.create_task(cache.get_or_load("outer", lambda _: asyncio.to_thread(query)))
    await until(began.is_set)
    call.cancel()
    await asyncio.wait([call])
    may_go_on.set()
    await until(lambda: nested)
    assert nested == [b"v"]


@pytest.mark.parametrize("limit", [0, 1])
async def test_the_loop_is_changed_only_if_permits_count(
    connect: Connect, stack: AsyncExitStack, limit: int
) -> None:
    cache, loop = await with_settings(connect, stack, max_concurrent_loads=limit), asyncio.get_running_loop()
    before = loop.run_in_executor
    await cache.get_or_load("a", Origin().load)
    assert (loop.run_in_executor != before) == bool(limit)


async def test_the_loop_sees_a_loaders_functions_as_they_are(
    connect: Connect, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache, loop = await with_settings(connect, stack, max_concurrent_loads=1), asyncio.get_running_loop()

    async def load(_: str) -> None:
        seen: Any = partial(loop.run_in_executor, None)
        assert (seen(len).__name__, seen(len).__module__, repr(seen(len))) == ("len", "builtins", repr(len))
        assert seen(partial(len)).func is len
        assert seen(load) is load

    with monkeypatch.context() as patch:
        patch.setattr(loop, "run_in_executor", lambda _, function: function)
        await cache.get_or_load("a", load)


async def test_a_loader_may_use_an_executor_that_pickles(connect: Connect, stack: AsyncExitStack) -> None:
    cache = await with_settings(connect, stack, max_concurrent_loads=1)

    class Pickling(ThreadPoolExecutor):
        def submit(self, function: Any, /, *arguments: Any, **_: Any) -> Any:
            return super().submit(pickle.loads(pickle.dumps(function)), *arguments)

    with Pickling() as pool:
        loop = asyncio.get_running_loop()
        assert await cache.get_or_load("a", lambda key: loop.run_in_executor(pool, str.encode, key)) == b"a"


@pytest.mark.parametrize("background", [False, True])
async def test_a_threads_late_result_is_stored_only_through_its_loader(
    connect: Connect, stack: AsyncExitStack, background: bool
) -> None:
    cache = await with_settings(connect, stack, max_concurrent_loads=1, lease_seconds=600)
    began, may_end = Event(), Event()
    stack.callback(may_end.set)

    def query() -> bytes:
        began.set()
        may_end.wait()
        return b"public secret"

    async def load(_: str) -> bytes:
        return (await asyncio.to_thread(query)).removesuffix(b" secret")

    call = asyncio.create_task(cache.get_or_load("a", load, background=background))
    await until(began.is_set)
    call.cancel()
    await asyncio.wait([call])
    may_end.set()
    assert await cache.get_or_load("a", Origin(a=b"next").load) == (b"public" if background else b"next")
