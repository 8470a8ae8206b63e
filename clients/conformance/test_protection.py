"""The brake, and what else docs/guides/protecting-the-database.md promises.

No client lets a test set its clock, so the scenarios that need time play in all languages at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from itertools import count
from typing import Any

import pytest
import pytest_asyncio

from cacheservice import Client
from cacheservice.brake import BRAKING, LIFT_SECONDS, WINDOW_LOADS, WINDOW_SECONDS
from cacheservice.client.loading.load import SLOW_FAILURE_SECONDS
from cacheservice.errors import Overloaded
from cacheservice.node.shard.brakes import Brakes
from cacheservice.server.admission import Admission
from cacheservice.testing import LocalCluster, free_port
from cacheservice.v1.cache_pb2 import ExplainRequest
from clients.conformance.adapter import WAIT_SECONDS, Adapter, Call, CallError, polling
from clients.conformance.stored import take_lease

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]

_numbers = count()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(1, lease_seconds=3_600) as cluster:
        yield cluster


def new_key(namespace: str) -> str:
    return f"{namespace}:{next(_numbers)}"


async def in_each(clients: list[Adapter], play: Callable[..., Awaitable[None]], *arguments: Any) -> None:
    """Plays a scenario with all clients at once, and lets each end even if another fails."""
    for error in await asyncio.gather(*(play(each, *arguments) for each in clients), return_exceptions=True):
        if error is not None:
            raise error


async def begin(client: Adapter, namespace: str, loads: int) -> list[Call]:
    """Returns calls whose loaders are all running."""
    calls = [client("get_or_load", key=new_key(namespace)) for _ in range(loads)]
    async with asyncio.timeout(LIFT_SECONDS / 2):
        assert {await client.next_load() for _ in calls} == {call.id for call in calls}
    return calls


async def leave(client: Adapter, calls: list[Call]) -> None:
    """Cancels the calls. Their loaders go on."""
    await asyncio.gather(*(client("cancel", call=call.id) for call in calls))
    async with asyncio.timeout(WAIT_SECONDS):
        assert {await client.stops.get() for _ in calls} == {call.id for call in calls}


async def end(client: Adapter, calls: list[Call], **outcome: Any) -> None:
    await asyncio.gather(*(client("loaded", call=call.id, **outcome) for call in calls))
    await asyncio.gather(*calls, return_exceptions=True)


async def assert_held_back(client: Adapter, namespace: str, limit: str, reason: str) -> None:
    for doublings in range(7):  # A caller may give up before it has learnt of the brake.
        with pytest.raises(CallError) as error:
            await client("get_or_load", key=new_key(namespace), **{limit: 50 << doublings})
        assert client.loads.empty(), client
        if BRAKING in str(error.value):
            assert error.match(reason)
            return
    raise error.value


async def until_braked(raw: Client, namespace: str) -> None:
    node = raw.nodes.at(raw.nodes.targets[0])
    async for _ in polling(0.01):
        if (await node.cache.Explain(ExplainRequest(key=new_key(namespace)))).loads.brake_limit:
            break


async def play_the_brake(client: Adapter, raw: Client | None) -> None:
    """Each rule has its namespace, so that all share one window. Without `raw`, no node responds."""
    names = ("cancelled", "failed", "overdue", "quick", "returned")
    cancelled, failed, overdue, quick, returned = (f"{name}_{client}" for name in names)
    slow = [cancelled, failed, returned, "unbraked", *([overdue] if raw else [])]
    calls = {name: await begin(client, name, WINDOW_LOADS) for name in slow}
    calls[quick] = await begin(client, quick, 1)
    await asyncio.sleep(WINDOW_SECONDS)

    for _ in range(4):
        await end(client, await begin(client, quick, WINDOW_LOADS // 4), error="no such table")
    await end(client, calls[returned], unencodable=True)
    for name in (quick, "unbraked", failed):
        await end(client, calls[name], error="timeout")
    for name in (quick, "unbraked", returned):
        await end(client, await begin(client, name, 10), value=1)

    await leave(client, calls[cancelled])
    await end(client, calls[cancelled], error="cancelled")
    if raw:
        latest = await begin(client, overdue, 1)  # The others lose their places, but still count.
        await leave(client, calls[overdue])
        await end(client, calls[overdue], error="cancelled")
        for name in (cancelled, failed, overdue):
            await until_braked(raw, name)
        await end(client, latest, value=1)
    await a_place_is_held_until_the_loader_ends(client, cancelled)
    if not raw:
        await a_futile_wait_ends_early(client, failed)
    await a_nested_load_needs_no_place(client, failed)


async def a_place_is_held_until_the_loader_ends(client: Adapter, namespace: str) -> None:
    holder = await begin(client, namespace, 1)
    await leave(client, holder)
    waiting = client("get_or_load", key=new_key(namespace))
    await assert_held_back(client, namespace, "wait_ms", "DEADLINE_EXCEEDED")
    if client.language == "typescript":  # Go's wait_ms is a context. In Python, asyncio makes the error.
        await assert_held_back(client, namespace, "deadline_ms", "TimeoutError")
    await end(client, holder, error="cancelled")
    await client.finish_load(value=1)
    assert await waiting == 1


async def a_futile_wait_ends_early(client: Adapter, namespace: str) -> None:
    """Two callers wait while a load is lost. One gets its place, and the other fails."""
    holder = await begin(client, namespace, 1)
    calls = [client("get_or_load", key=new_key(namespace), wait_ms=3_600_000) for _ in range(2)]
    await assert_held_back(client, namespace, "wait_ms", "DEADLINE_EXCEEDED")
    await asyncio.sleep(SLOW_FAILURE_SECONDS)
    await end(client, holder, error="timeout")
    loading = await client.next_load()
    admitted, held_back = sorted(calls, key=lambda call: call.id != loading)
    with pytest.raises(CallError, match=f"LOAD_FAILED.*{BRAKING}"):
        await asyncio.wait_for(held_back, LIFT_SECONDS / 2)
    await end(client, [admitted], error="timeout")


async def a_nested_load_needs_no_place(client: Adapter, namespace: str) -> None:
    [outer] = await begin(client, namespace, 1)
    await assert_held_back(client, namespace, "wait_ms", "DEADLINE_EXCEEDED")
    await end(client, [outer], nested=new_key(namespace), value=1)
    assert await outer == 1


async def test_the_brake_of_a_node_and_then_that_of_the_client(adapters: list[Adapter]) -> None:
    namespaces = {f"overdue_{each}": {"lease_seconds": WINDOW_SECONDS} for each in adapters}
    namespaces["unbraked"] = {"load_brake": False}
    async with AsyncExitStack() as opened:
        async with (
            LocalCluster(1, lease_seconds=3_600, namespaces=namespaces) as cluster,
            Client(cluster.addresses, timeout=WAIT_SECONDS) as raw,
        ):
            for each in adapters:
                await opened.enter_async_context(each.opened(*cluster.addresses))
            await in_each(adapters, play_the_brake, raw)
        await in_each(adapters, play_the_brake, None)


async def test_go_keeps_the_place_of_a_loader_beyond_its_load_timeout(
    adapters: list[Adapter], raw: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    freed: asyncio.Queue[str] = asyncio.Queue()
    monkeypatch.setattr(Brakes, "end", lambda _, key, *__: freed.put_nowait(key))
    for adapter in [each for each in adapters if each.language == "go"]:
        async with adapter.opened(*raw.nodes.targets, wait_ms=200) as client:
            call = client("get_or_load", key=(key := new_key("late")))
            await client.next_load()
            await take_lease(raw, key)
            assert freed.empty()
            await end(client, [call], value=1)
            assert await asyncio.wait_for(freed.get(), WAIT_SECONDS) == key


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
