"""Scenarios with lost responses, delayed requests and failing nodes."""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, suppress
from itertools import count
from pathlib import Path
from time import monotonic
from typing import Any, NamedTuple

import pytest
import pytest_asyncio

from cacheservice import Client, TopicMessage
from cacheservice.rpc.channel import CallFailed
from cacheservice.testing import LocalCluster, ProcessCluster, free_port, wait_until
from cacheservice.v1.cache_pb2 import Attempt, IncrementRequest
from clients.conformance.adapter import TIMEOUT_MS, WAIT_SECONDS, Adapter, CallError, polling
from clients.conformance.loads import in_each
from clients.conformance.proxy import Proxy
from clients.conformance.shop import Shop
from tests.e2e.processes import patient_cluster, settled, wait_settled

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]

MEASURE = bool(os.environ.get("MEASURE"))
"""Whether nodes have production timeouts, clients one of 2 s, and the load is higher. For an idle machine."""


class ProxiedNode(NamedTuple):
    address: str
    proxy: Proxy
    raw: Client
    """A client that bypasses the proxy."""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node() -> AsyncIterator[ProxiedNode]:
    proxy, front, back = Proxy(), free_port(), free_port()
    async with (
        proxy.listening("127.0.0.1", front, back),
        LocalCluster(listen=f"127.0.0.1:{back}", advertise=f"127.0.0.1:{front}", lease_seconds=3_600),
        Client(f"127.0.0.1:{back}", routing="proxy", timeout=WAIT_SECONDS) as raw,
    ):
        # A node refuses retries of writes that may be older than itself, and clients underestimate its clock.
        retry = IncrementRequest(key="age", attempt=Attempt(request_id=1, retry_window_seconds=4))
        async for _ in polling():
            with suppress(CallFailed):
                await raw.nodes.at(f"127.0.0.1:{back}").cache.Increment(retry, timeout=1)
                break
        yield ProxiedNode(f"127.0.0.1:{front}", proxy, raw)


async def cut_off(
    adapter: Adapter, node: ProxiedNode, is_executed: bool, operation: str, **arguments: Any
) -> Any:
    """Makes a call whose first attempt loses its request or its response."""
    async with adapter.opened(node.address) as client:
        await learn_clock(client)
        intercepted = node.proxy.intercept(arguments["key"])
        call = client(operation, **arguments)
        connection = await intercepted
        if is_executed:
            await connection.deliver()
        connection.cut()
        return await call


@pytest.mark.parametrize("is_executed", [True, False], ids=["response", "request"])
async def test_a_write_happens_once_despite_a_lost(
    adapter: Adapter, node: ProxiedNode, key: str, is_executed: bool
) -> None:
    def interrupted(operation: str, **arguments: Any) -> Awaitable[Any]:
        return cut_off(adapter, node, is_executed, operation, key=f"{key}:{operation}", **arguments)

    assert await interrupted("increment", delta="1") == "1"
    assert await node.raw.get(f"{key}:increment") == b"1"
    assert await interrupted("set", value=1, if_absent=True)
    assert int(await interrupted("set", value=2)) == (await node.raw.lookup(f"{key}:set")).version
    assert await interrupted("delete", if_version=str((await node.raw.set(f"{key}:delete", b"1")).version))
    await node.raw.set(f"{key}:delete", b"1")
    assert await interrupted("delete")
    assert await interrupted("rate_limit", limit=1, period_ms=3_600_000) == {"allowed": True, "remaining": 0}


@pytest.mark.parametrize("is_executed", [True, False], ids=["response", "request"])
async def test_a_write_of_a_collection_happens_once_despite_a_lost(
    adapter: Adapter, node: ProxiedNode, key: str, is_executed: bool
) -> None:
    def interrupted(operation: str, **arguments: Any) -> Awaitable[Any]:
        name = f"{key}:{operation.partition('.')[0]}"
        return cut_off(adapter, node, is_executed, operation, key=name, **arguments)

    assert (await interrupted("hash.incr", name="a", delta="1"))["value"] == "1"
    assert (await interrupted("hash.set", fields={"b": 1}))["added"] == 1
    assert (await interrupted("unsorted_set.add", members=["a"], if_version="0"))["done"]
    assert (await interrupted("sorted_set.incr", member="a", delta=1))["value"] == 1
    assert (await interrupted("list.push", elements=[1, 2, 3]))["size"] == 3
    assert (await interrupted("list.pop"))["elements"] == [3]
    assert await node.raw.list(f"{key}:list").range() == [b"1", b"2"]


async def test_a_pop_that_is_cancelled_in_flight_loses_nothing(
    adapter: Adapter, node: ProxiedNode, key: str
) -> None:
    jobs = node.raw.list(key)
    await jobs.push(b"1", b"2", ttl=3_600, tags=["jobs"])
    async with adapter.opened(node.address) as client:
        await learn_clock(client)
        intercepted = node.proxy.intercept(key)
        call = client("list.pop", key=key, count=2, at_front=True)
        connection = await intercepted
        await client("cancel", call=call.id)
        await connection.deliver()
        connection.cut()
        with pytest.raises(CallError, match="CANCELLED"):
            await call
        assert await client("list.range", key=key) == [1, 2]
    [entry] = [each async for each in node.raw.scan(key)]
    assert (entry.tags, entry.ttl is None) == (("jobs",), False)


@pytest.mark.soak  # A client retries until its deadline.
async def test_a_pop_with_an_unknown_outcome_is_undone_later(
    adapter: Adapter, node: ProxiedNode, key: str
) -> None:
    jobs = node.raw.list(key)
    await jobs.push(b"1", b"2")
    async with adapter.opened(node.address, timeout_ms=5_000) as client:
        await until_connected(client)
        await learn_clock(client)
        intercepted = node.proxy.intercept(key)
        call = client("list.pop", key=key)
        await (await intercepted).deliver()
        with node.proxy.severed(), pytest.raises(CallError, match="OUTCOME_UNKNOWN"):
            await call
        async for _ in polling():
            if await jobs.range() == [b"1", b"2"]:
                break


async def test_a_message_is_never_published_twice(adapter: Adapter, node: ProxiedNode, key: str) -> None:
    async with node.raw.subscribe(key) as messages, adapter.opened(node.address) as client:
        await client("publish", topic="clock", value=0)
        intercepted = node.proxy.intercept(key)
        call = client("publish", topic=key, value=1)
        connection = await intercepted
        await connection.deliver()
        assert await messages.receive(WAIT_SECONDS) == TopicMessage(b"1")
        connection.cut()
        with pytest.raises(CallError, match="OUTCOME_UNKNOWN"):
            await call
        await node.raw.publish(key, b"2")
        assert await messages.receive(WAIT_SECONDS) == TopicMessage(b"2")


async def test_a_subscription_resumes_and_reports_its_gap(
    adapter: Adapter, node: ProxiedNode, key: str
) -> None:
    # The runner subscribes too, so that the node goes on counting the topic's messages.
    async with node.raw.subscribe(key), adapter.opened(node.address) as client:
        subscription = client("subscribe", topic=key)
        await subscription
        await node.raw.publish(key, b"1")
        assert await client("receive", subscription=subscription.id) == {"value": 1}
        with node.proxy.severed():
            receiving = client("receive", subscription=subscription.id)
            await node.raw.publish(key, b"2")
            await node.raw.publish(key, b"3")
        assert await receiving == {"lost": 2}
        await node.raw.publish(key, b"4")
        assert await client("receive", subscription=subscription.id) == {"value": 4}


async def test_a_lease_whose_response_was_lost_is_short(
    adapter: Adapter, node: ProxiedNode, key: str
) -> None:
    async with adapter.opened(node.address) as client:
        await until_connected(client)
        intercepted = node.proxy.intercept(key)
        call = client("get_or_load", key=key)
        connection = await intercepted
        await connection.deliver()
        connection.cut()
        await client.finish_load(value=1)
        assert await call == 1
        # A client may have loaded without the cache, so only another one shows that the lease has ended.
        assert await node.raw.get_or_load(key, other_loader, wait=WAIT_SECONDS)


async def other_loader(_: str) -> bytes:
    return b"2"


@pytest.mark.parametrize(
    ("fate", "later"),
    [
        ("cancelled", "delete_other"),
        pytest.param("cancelled", "delete", marks=pytest.mark.soak),
        pytest.param("retried", "delete", marks=pytest.mark.soak),
        pytest.param("cancelled", "invalidate_prefix", marks=pytest.mark.soak),
    ],
)
async def test_a_delayed_write_does_not_follow_a_later_one(
    adapters: list[Adapter], node: ProxiedNode, key: str, fate: str, later: str
) -> None:
    async def play(adapter: Adapter, key: str, fate: str = fate, later: str = later) -> bytes | None:
        if adapter.language == "java":  # Its writes cannot be cancelled, and so are always retried.
            fate, later = "retried", later.removesuffix("_other")
        async with adapter.opened(node.address) as client:
            await learn_clock(client)
            intercepted = node.proxy.intercept(key)
            write = client("set", key=key, value=adapter.language)
            connection = await intercepted
            if fate == "cancelled":
                await client("cancel", call=write.id)
                with pytest.raises(CallError, match=r"CANCELLED|OUTCOME_UNKNOWN"):
                    await write
            connection.cut()
            if fate == "retried":
                await write
            if later == "invalidate_prefix":
                await client(later, prefix=key)
            else:
                await client("delete", key=key if later == "delete" else "other")
            await connection.deliver()
            return await node.raw.get(key)

    # All languages at once, because a client may wait until its attempt has expired.
    left = await asyncio.gather(*(play(adapter, f"{key}:{adapter}:") for adapter in adapters))
    assert left == [None] * len(adapters)


@pytest.mark.soak  # A client may retry until its deadline.
async def test_a_retry_on_a_restarted_node_has_an_unknown_outcome(adapter: Adapter, key: str) -> None:
    proxy, front, back = Proxy(), free_port(), free_port()
    address = f"127.0.0.1:{front}"
    node = LocalCluster(listen=f"127.0.0.1:{back}", advertise=address)
    async with proxy.listening("127.0.0.1", front, back), adapter.opened(address, timeout_ms=5_000) as client:
        with ExitStack() as outage:
            async with node:
                await until_connected(client)
                await learn_clock(client)
                intercepted = proxy.intercept(key)
                call = client("increment", key=key, delta="1")
                connection = await intercepted
                await connection.deliver()
                outage.enter_context(proxy.severed())  # The stopping node could still answer a retry.
        async with node:
            with pytest.raises(CallError, match="OUTCOME_UNKNOWN"):
                await call
            await until_connected(client)
            assert await client("get", key=key) is None


async def learn_clock(client: Adapter) -> None:
    """A unary write's first attempt only asks for the node's clock, so intercepting it would show nothing."""
    await client("delete", key="any")


async def until_connected(client: Adapter) -> None:
    async for _ in polling():
        with suppress(CallError):
            await client("get", key="any")
            break


async def test_a_dead_target_is_skipped(adapter: Adapter, node: ProxiedNode, key: str) -> None:
    async with adapter.opened(f"127.0.0.1:{free_port()}", node.address) as client:
        assert await client("increment", key=key, delta="1") == "1"


async def test_without_nodes_calls_fail_but_loaders_run(adapter: Adapter, key: str) -> None:
    async with adapter.opened(f"127.0.0.1:{free_port()}", timeout_ms=200) as client:
        with pytest.raises(CallError, match=r"^(UNAVAILABLE|DEADLINE_EXCEEDED)"):
            await client("increment", key=key, delta="1")
        call = client("get_or_load", key=key)
        await client.finish_load(value=1)
        assert await call == 1


class Workload:
    """Callers that write and read their own keys through one client, and check every result."""

    def __init__(self, client: Adapter) -> None:
        self.client = client
        self.seconds: list[float] = []
        """The duration of each call."""
        self.unknown_outcomes = 0

    async def run_caller(self, prefix: str, stop: asyncio.Event) -> None:
        counters = [0] * 8
        for turn in count():
            index = turn % len(counters)
            if index == 0 and stop.is_set():
                return
            key = f"{prefix}:{index}"
            await self._call("set", key=key, value=turn)
            assert await self._call("get", key=key) == turn
            assert await self._call("get_or_load", key=key) == turn
            counters[index] = await self._increment(f"{key}:counter", counters[index])
            await asyncio.sleep(0.02 if MEASURE else 0.15)

    async def _increment(self, key: str, before: int) -> int:
        try:
            assert await self._call("increment", key=key, delta="1") == str(before + 1)
        except CallError as error:
            # Allowed if the key has moved before the retry, which takes a stalled machine.
            if MEASURE or not str(error).startswith("OUTCOME_UNKNOWN"):
                raise
            self.unknown_outcomes += 1
            await self._call("set", key=key, value=before + 1)
        return before + 1

    async def _call(self, operation: str, **arguments: Any) -> Any:
        start = monotonic()
        result = await self.client(operation, **arguments)
        self.seconds.append(monotonic() - start)
        return result


def killed(cluster: ProcessCluster) -> None:
    cluster["n1"].kill()


def frozen(cluster: ProcessCluster) -> None:
    cluster["n1"].pause()


def rolled(cluster: ProcessCluster) -> None:
    """Replaces each node by one at a new address, as Kubernetes does."""
    for old in cluster.running:
        assert old.stop() == 0
        cluster.add(old.node_id)
        wait_settled(cluster.running)


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[ProcessCluster]:
    with settled(ProcessCluster(3, folder=tmp_path)) if MEASURE else patient_cluster(tmp_path, 3) as cluster:
        yield cluster


@pytest.mark.parametrize("fault", [killed, frozen, pytest.param(rolled, marks=pytest.mark.soak)])
async def test_no_call_fails_while_a_node_is(
    fault: Callable[[ProcessCluster], None],
    adapters: list[Adapter],
    processes: ProcessCluster,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """The clients are given only the address of the node that fails."""
    workloads, stop = [Workload(adapter) for adapter in adapters], asyncio.Event()
    target, callers = processes["n1"].address, 8 if MEASURE else 2

    async def until_each_key_is_used() -> None:
        goals = {workload: len(workload.seconds) + 32 * callers for workload in workloads}
        async for _ in polling():
            if all(len(workload.seconds) >= goal for workload, goal in goals.items()):
                break

    async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        for workload in workloads:
            client = workload.client
            await stack.enter_async_context(
                client.opened(target, timeout_ms=2_000 if MEASURE else TIMEOUT_MS)
            )
            for number in range(callers):
                tasks.create_task(workload.run_caller(f"{client}:{number}", stop))
        await until_each_key_is_used()
        await asyncio.to_thread(fault, processes)
        if MEASURE and fault is not rolled:
            await asyncio.to_thread(wait_until, lambda: "n1" not in processes["n2"].in_ring(), "n1 is dead")
        await until_each_key_is_used()
        stop.set()
    with capsys.disabled():
        for each in workloads:
            calls = f"{len(each.seconds)} calls, {each.unknown_outcomes} with an unknown outcome"
            print(f"\n{fault.__name__}, {each.client}: {calls}, slowest {max(each.seconds):.2f} s", end="")


async def test_collections_topics_and_deletions_survive_a_killed_node(
    adapters: list[Adapter], processes: ProcessCluster
) -> None:
    async with AsyncExitStack() as stack:
        for adapter in adapters:
            await stack.enter_async_context(adapter.opened(processes["n1"].address, tenants={"shared": []}))
        shops = {adapter: Shop(adapter) for adapter in adapters}
        await in_each(adapters, lambda each: shops[each].open())
        is_killed = asyncio.create_task(asyncio.to_thread(killed, processes))
        await in_each(adapters, lambda each: shops[each].work_through(is_killed))
        await in_each(adapters, lambda each: shops[each].close())
