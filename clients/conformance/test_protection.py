"""The limits on loads, and what else docs/guides/protecting-the-database.md promises.

No client lets a test set its clock, so the scenarios that need time play in all languages at once.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import AsyncExitStack
from itertools import count
from threading import Event
from typing import Any

import pytest
import pytest_asyncio

from cacheservice import Client, SyncClient
from cacheservice.errors import DeadlineExceeded, OriginBusy, OutcomeUnknown, Overloaded
from cacheservice.node.loading.lease_waits import LeaseWaits
from cacheservice.node.loading.origins import NodeOrigin
from cacheservice.node.operations import Get
from cacheservice.origin import AT_LIMIT
from cacheservice.server.gateway import Gateway
from cacheservice.server.requests.admission import Admission
from cacheservice.testing import LocalCluster, free_port
from cacheservice.v1.cluster_pb2 import DescribeRequest
from clients.conformance.adapter import WAIT_SECONDS, Adapter, Call, CallError, polling
from clients.conformance.loads import assert_queued, begin, end, in_each, leave, load, new_key
from clients.conformance.stored import HOUR_MS, ask_for_lease, take_lease, until_stored

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster() -> AsyncIterator[LocalCluster]:
    """The namespaces users and orders share one permit. The queue of polled serves only one scenario."""
    limited = {"origin": "shop", "max_concurrent_loads": 1, "slow_failure_seconds": 3_600}
    namespaces = {"users": limited, "orders": limited, "polled": limited | {"origin": "polled"}}
    async with LocalCluster(1, lease_seconds=3_600, namespaces=namespaces) as cluster:
        yield cluster


async def a_permit_is_held_until_the_loader_ends(client: Adapter, namespace: str, why: str) -> None:
    holder = await begin(client, namespace, 1)
    await leave(client, holder)
    patience = {"wait_ms": HOUR_MS} if client.language == "java" else {}  # Its callers hold threads.
    waiting = client("get_or_load", key=new_key(namespace), **patience)
    await assert_queued(client, namespace, why)
    if client.language == "typescript":  # Go's wait_ms is a context. In Python, asyncio makes the error.
        await assert_queued(client, namespace, why, "deadline_ms", "TimeoutError")
    await end(client, holder, error="cancelled")
    await client.finish_load(value=1)
    assert await waiting == 1


async def a_nested_load_needs_no_permit(client: Adapter, namespace: str, why: str) -> None:
    [outer] = await begin(client, namespace, 1)
    await assert_queued(client, namespace, why)
    await end(client, [outer], nested=new_key(namespace), value=1)
    assert await outer == 1


async def play_the_share(client: Adapter, permits: int) -> None:
    """The client has an origin of two namespaces to itself."""
    users, orders = f"users_{client}", f"orders_{client}"
    others = await begin(client, users, permits - 1)
    await a_permit_is_held_until_the_loader_ends(client, orders, AT_LIMIT)
    await a_nested_load_needs_no_permit(client, orders, AT_LIMIT)
    others += await begin(client, orders, 1)
    await end(client, others + await begin(client, "unlimited", permits + 1), value=1)


async def test_in_an_outage_each_client_keeps_to_its_share(adapters: list[Adapter]) -> None:
    share, limit = 2, 2 * (len(adapters) + 1)
    namespaces = {
        f"{name}_{each}": {"origin": each.language, "max_concurrent_loads": limit}
        for name in ("users", "orders")
        for each in adapters
    }
    async with AsyncExitStack() as opened:
        async with (
            LocalCluster(1, lease_seconds=3_600, namespaces=namespaces) as cluster,
            Client(cluster.addresses, timeout=WAIT_SECONDS) as raw,
        ):
            await raw.get_or_load("any", lambda _: asyncio.sleep(0, b"1"))
            async with AsyncExitStack() as earlier:
                for each in adapters:
                    await earlier.enter_async_context(each.opened(*cluster.addresses))
                    await each("get_or_load", key="any")
            described = await raw.nodes.at(raw.nodes.targets[0]).cluster.Describe(DescribeRequest())
            assert described.topology.loading_clients == limit // share
            # Those still count. Their successors learn that at once, and not at their next refresh.
            for each in adapters:
                await opened.enter_async_context(each.opened(*cluster.addresses))
                for _ in range(20):
                    await each("get", key="any")
        await in_each(adapters, play_the_share, share)


async def test_the_limit_holds_across_namespaces_and_clients(clients: list[Adapter], raw: Client) -> None:
    for holder in clients:
        old = new_key("users")
        await end(holder, [await load(holder, old, ttl_ms=1, stale_if_error_ms=HOUR_MS)], value=1)
        await until_stored(raw, old, "MISS")
        calls = await begin(holder, "orders", 1)
        await in_each(clients, assert_queued, "users", AT_LIMIT)
        assert {await each("get_or_load", key=old, stale_if_error_ms=HOUR_MS) for each in clients} == {1}
        await end(holder, calls, nested=new_key("users"), value=2)
        assert await calls[0] == 2
        await a_permit_is_held_until_the_loader_ends(holder, "users", AT_LIMIT)


@pytest.mark.parametrize("outcome", [{"error": "no such row"}, {"unencodable": True}], ids=str)
async def test_callers_that_load_for_themselves_need_permits(
    client: Adapter, raw: Client, outcome: dict[str, Any]
) -> None:
    calls = [await load(client, key := new_key("users"))]
    calls += [client("get_or_load", key=key, wait_ms=HOUR_MS) for _ in range(4)]
    for turn in range(len(calls)):
        loading = await client.next_load() if turn else calls[0].id
        assert (await ask_for_lease(raw, new_key("orders"))).load_failure.may_wait
        assert client.loads.empty()
        await client("loaded", call=loading, **outcome)
    await asyncio.gather(*calls, return_exceptions=True)
    await end(client, await begin(client, "orders", 1), value=1)  # No lease was left unused.


async def test_a_caller_that_is_queued_asks_once_a_second(
    adapter: Adapter, raw: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Polls take most of a client's CPU time in a storm. The time for a failover must not shorten them."""
    waits, wait = asyncio.Queue[int](), LeaseWaits.wait

    def note(self: LeaseWaits, read: Get, wait_ms: int, *others: Any) -> Awaitable[Any]:
        if read.key == key:
            waits.put_nowait(wait_ms)
        return wait(self, read, wait_ms, *others)

    key = new_key("polled")
    monkeypatch.setattr(LeaseWaits, "wait", note)
    async with adapter.opened(*raw.nodes.targets, f"127.0.0.1:{free_port()}", timeout_ms=3_000) as client:
        holder = await begin(client, "polled", 1)
        call = client("get_or_load", key=key)
        wait_ms = await asyncio.wait_for(waits.get(), WAIT_SECONDS)
        await end(client, holder, value=1)
        await client.finish_load(value=2)
        assert (await call, wait_ms) == (2, 1_000)


async def test_a_thread_does_not_join_a_backed_up_queue_unless_it_asks_to(raw: Client) -> None:
    """Python's blocking client holds the permit itself, so it cannot overtake the queue."""
    has_begun, may_end = Event(), Event()

    def hold_permit(_: str) -> bytes:
        has_begun.set()
        may_end.wait()
        return b"1"

    with SyncClient(raw.nodes.targets, timeout=WAIT_SECONDS) as client:

        async def call(loader: Any = lambda _: b"1", **options: Any) -> bytes | None:
            return await asyncio.to_thread(client.get_or_load, new_key("users"), loader, **options)

        holder = asyncio.create_task(call(hold_permit))
        try:
            assert await asyncio.to_thread(has_begun.wait, WAIT_SECONDS)
            job = asyncio.create_task(call(wait=WAIT_SECONDS))
            task = asyncio.create_task(raw.get_or_load(new_key("users"), lambda _: asyncio.sleep(0, b"1")))
            await asyncio.to_thread(client.call, until_the_queue_stands)
            with pytest.raises(OriginBusy):
                await call()
        finally:
            may_end.set()
        assert await holder == await job == await task == b"1"
        await asyncio.to_thread(client.close)


async def test_java_leaves_a_backed_up_queue_unless_it_asks_to_wait(
    adapters: list[Adapter], raw: Client
) -> None:
    for adapter in [each for each in adapters if each.language == "java"]:
        async with adapter.opened(*raw.nodes.targets, wait_ms=HOUR_MS) as client:
            holder = await begin(client, "orders", 1)
            job = client("get_or_load", key=new_key("users"), wait_ms=HOUR_MS)
            for _ in ("queued before it is backed up", "refused at once"):
                with pytest.raises(CallError, match="ORIGIN_BUSY"):
                    await client("get_or_load", key=new_key("users"))
            await end(client, holder, value=1)
            await client.finish_load(value=2)
            assert await job == 2


async def test_a_permit_is_taken_in_the_name_of_its_client(
    client: Adapter, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the node could not share the permits evenly."""
    names, begin_load = [], NodeOrigin.begin

    def note(self: NodeOrigin, key: str, token: bytes, query: int, name: int, *others: Any) -> Any:
        names.append(name)
        return begin_load(self, key, token, query, name, *others)

    monkeypatch.setattr(NodeOrigin, "begin", note)
    while len(names) < 20:
        await end(client, await begin(client, "users", 1), value=1)
    assert all(names)


async def until_the_queue_stands(client: Client) -> None:
    async for _ in polling():
        if (await ask_for_lease(client, new_key("orders"))).load_failure.queue_stands:
            break


async def test_a_batch_is_one_load(client: Adapter, raw: Client) -> None:
    values = {new_key(name): 1 for name in ("users", "orders") * 3}
    call = client("get_or_load_many", keys=list(values))
    await client.next_load()
    assert sorted(client.asked_keys) == sorted(values)
    assert (await ask_for_lease(raw, new_key("users"))).load_failure.may_wait
    await end(client, [call], value=values)
    assert await call == values


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_late_value_is_stored_if_its_lease_is_valid(
    client: Adapter, raw: Client, is_deleted: bool
) -> None:
    call = await load(client, key := new_key("users"), deaf=True)
    await client("cancel", call=call.id)
    if is_deleted:
        await raw.delete(key)
    await assert_queued(client, "orders", AT_LIMIT)
    await end(client, [call], value=1)
    with pytest.raises(CallError, match="CANCELLED"):
        await call
    await end(client, await begin(client, "orders", 1), value=1)
    assert await raw.get(key) == (None if is_deleted else b"1")


async def test_go_keeps_the_permit_of_a_loader_beyond_its_load_timeout(
    adapters: list[Adapter], raw: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    freed = asyncio.Event()
    monkeypatch.setattr(NodeOrigin, "end", lambda *_: freed.set())
    for adapter in [each for each in adapters if each.language == "go"]:
        async with adapter.opened(*raw.nodes.targets, wait_ms=200) as client:
            call = client("get_or_load", key=(key := new_key("late")))
            await client.next_load()
            await take_lease(raw, key)
            assert not freed.is_set()
            await end(client, [call], value=1)
            await asyncio.wait_for(freed.wait(), WAIT_SECONDS)


async def test_in_an_outage_a_background_load_ends_with_its_last_caller(adapter: Adapter, key: str) -> None:
    async def cancel(call: Call) -> None:
        await client("cancel", call=call.id)
        with pytest.raises(CallError, match="CANCELLED"):
            await call

    async def let_calls_proceed() -> None:
        for _ in range(5):
            await end(client, await begin(client, "other", 1), value=1)

    async with adapter.opened(f"127.0.0.1:{free_port()}") as client:
        await let_calls_proceed()
        calls = [client("get_or_load", key=key, background=True) for _ in range(2)]
        loading = await client.next_load()
        first, second = sorted(calls, key=lambda call: call.id != loading)
        await let_calls_proceed()
        await cancel(first)
        await let_calls_proceed()
        assert client.stops.empty()
        await cancel(second)
        assert await asyncio.wait_for(client.stops.get(), WAIT_SECONDS) == loading
        await client("loaded", call=loading, error="cancelled")


class Overload:
    """Makes all nodes refuse so many requests."""

    refusals = 0

    def check(self, _account: str = "") -> None:
        if self.refusals:
            self.refusals -= 1
            raise Overloaded("busy", retry_after_ms="1")


@pytest.fixture
def overload(monkeypatch: pytest.MonkeyPatch) -> Overload:
    overload = Overload()
    monkeypatch.setattr(Admission, "check", overload.check)
    return overload


async def test_reads_wait_for_an_overloaded_node(
    client: Adapter, raw: Client, key: str, overload: Overload
) -> None:
    await raw.set(key, b"1")
    for read, result in [("get", 1), ("lookup", "hit"), ("get_or_load", 1)]:
        overload.refusals = 2
        assert await client(read, key=key) == result


async def test_a_write_whose_attempt_has_run_out_on_a_node_goes_to_the_next(
    adapter: Adapter, monkeypatch: pytest.MonkeyPatch
) -> None:
    execute, attempts = Gateway.execute, count()

    def miss_the_first_deadline(*arguments: Any) -> Any:
        return execute(*arguments) if next(attempts) else [DeadlineExceeded("too late")]

    async with LocalCluster(2) as cluster, adapter.opened(*cluster.addresses) as client:
        monkeypatch.setattr(Gateway, "execute", miss_the_first_deadline)
        assert await client("increment", key="a", delta="1") == "1"
        assert next(attempts) > 1


async def test_a_plain_write_of_unknown_outcome_is_retried_with_its_request_id(
    adapter: Adapter, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nodes report that outcome for a strict key whose primary stalls."""
    execute, attempts = Gateway.execute, list[Any]()

    def lose_the_first_result(gateway: Gateway, caller: Any, writes: Any, *arguments: Any) -> Any:
        attempts.extend(writes)
        return execute(gateway, caller, writes, *arguments) if attempts[1:] else [OutcomeUnknown("stalled")]

    async with LocalCluster(2) as cluster, adapter.opened(*cluster.addresses) as client:
        monkeypatch.setattr(Gateway, "execute", lose_the_first_result)
        await client("delete", key="a")
        assert attempts[1].request_id == attempts[0].request_id
        assert attempts[1].retry_window_ms


async def test_a_wait_for_a_load_outlasts_an_overload(
    client: Adapter, raw: Client, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests, has_outlasted = count(), asyncio.Event()

    def refuse_the_first_polls(*_: object) -> None:
        if (number := next(requests)) in (1, 2):
            raise Overloaded("busy", retry_after_ms="1")
        if number:
            has_outlasted.set()

    await take_lease(raw, key)
    monkeypatch.setattr(Admission, "check", refuse_the_first_polls)
    call = client("get_or_load", key=key)
    await asyncio.wait_for(has_outlasted.wait(), WAIT_SECONDS)
    await raw.set(key, b"1")
    assert await call == 1


async def test_a_wait_goes_on_while_the_node_has_no_room_for_it(
    client: Adapter, raw: Client, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusals = asyncio.Queue[None]()
    await take_lease(raw, key)
    monkeypatch.setattr(LeaseWaits, "wait", lambda *_: refusals.put(None))
    call = client("get_or_load", key=key)
    for _ in range(3):
        await asyncio.wait_for(refusals.get(), WAIT_SECONDS)
    await raw.set(key, b"1")
    assert await call == 1


async def test_a_caller_with_a_deadline_does_not_bypass_an_overloaded_node(
    clients: list[Adapter], key: str, overload: Overload
) -> None:
    async def play(client: Adapter) -> None:
        async for _ in polling():  # Go loads if a busy machine delays the first refusal by half of its time.
            call = client("get_or_load", key=key, deadline_ms=400)
            loading = asyncio.ensure_future(client.loads.get())
            await asyncio.wait((call, loading), return_when=asyncio.FIRST_COMPLETED)
            if loading.cancel():
                break
            await end(client, [call], value=1)
        with pytest.raises(CallError, match=r"DEADLINE_EXCEEDED|OVERLOADED|TimeoutError"):
            await call

    overload.refusals = 1_000_000
    await in_each(clients, play)


async def test_an_overload_is_reported_and_bypassed_after_the_timeout(
    adapters: list[Adapter], raw: Client, key: str, overload: Overload
) -> None:
    async def play(adapter: Adapter) -> None:
        async with adapter.opened(*raw.nodes.targets, timeout_ms=500) as client:
            async for _ in polling():  # A busy machine may not respond at all in that time.
                read = client("get", key=key)
                await end(client, await begin(client, "any", 1), value=1)
                [error] = await asyncio.gather(read, return_exceptions=True)
                if str(error).startswith("OVERLOADED"):
                    break

    overload.refusals = 1_000_000
    await in_each(adapters, play)
