"""The rules in docs/design/loading.md, for callers in one process and in two."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from itertools import cycle
from typing import Any

import pytest
import pytest_asyncio

from cacheservice import Client
from cacheservice.driver.v1 import driver_pb2
from cacheservice.node.loading.leases import Leases
from cacheservice.testing import LocalCluster
from cacheservice.v1 import admin_pb2
from cacheservice.v1.cache_pb2 import ERROR_KIND_OUTAGE
from clients.conformance.adapter import WAIT_SECONDS, Adapter, Call, CallError, polling, started
from clients.conformance.stored import HOUR_MS, take_lease

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]

TOO_LARGE = "x" * 2_000


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster() -> AsyncIterator[LocalCluster]:
    """One node, on which only the namespace makes a failure slow or a load overdue."""
    namespaces = {"slow": {"slow_failure_seconds": 0}, "overdue": {"lease_seconds": 0.2}}
    hour = dict.fromkeys(("lease_seconds", "retry_seconds", "slow_failure_seconds"), 3_600)
    async with LocalCluster(1, max_value_bytes=1_024, namespaces=namespaces, **hour) as cluster:
        yield cluster


class Callers:
    """Calls of `get_or_load`, which the processes make in turn. A key is also its value's tag."""

    def __init__(self, processes: list[Adapter], raw: Client) -> None:
        self.process_of: dict[Call, Adapter] = {}
        self._turns, self._raw = cycle(processes), raw
        self._loads = processes[-1].loads = processes[0].loads

    async def call(self, key: str) -> Call:
        """Starts a call, and returns when the node has counted its miss, and so has given it a ticket."""
        process, before = next(self._turns), await self._misses()
        call = process("get_or_load", key=key, tags=[key])
        self.process_of[call] = process
        async for _ in polling(0.002):
            if await self._misses() > before:
                break
        return call

    async def crowd(self, key: str) -> tuple[Call, set[Call]]:
        """Returns a call that is loading, and five that came during its load."""
        await self.call(key)
        return await self.next_loading(), {await self.call(key) for _ in range(5)}

    async def next_loading(self) -> Call:
        loading = await asyncio.wait_for(self._loads.get(), WAIT_SECONDS)
        return next(call for call in self.process_of if call.id == loading)

    async def finish(self, call: Call, **outcome: Any) -> Any:
        await self.process_of[call]("loaded", call=call.id, **outcome)
        return await call

    async def fail(self, call: Call, **kind: str) -> None:
        with pytest.raises(CallError, match=f"LOADER_ERROR: error {call.id} "):
            await self.finish(call, error=f"error {call.id}", **kind)

    async def _misses(self) -> int:
        node = self._raw.nodes.at(self._raw.nodes.targets[0])
        return (await node.admin.Stats(admin_pb2.StatsRequest())).misses


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def twins(commands: dict[str, list[str]]) -> AsyncIterator[dict[str, Adapter]]:
    """A second adapter of each language."""
    async with AsyncExitStack() as stack:
        yield {name: await stack.enter_async_context(started(name, commands[name])) for name in commands}


@pytest_asyncio.fixture(loop_scope="module", params=[1, 2], ids=["one_process", "two_processes"])
async def callers(
    request: pytest.FixtureRequest, adapter: Adapter, twins: dict[str, Adapter], raw: Client
) -> AsyncIterator[Callers]:
    processes = [adapter, twins[adapter.language]][: request.param]
    async with AsyncExitStack() as stack:
        for each in processes:
            await stack.enter_async_context(each.opened(*raw.nodes.targets, compress_above=1_000_000))
        yield Callers(processes, raw)


@pytest.mark.parametrize("value", [2, None])
async def test_an_invalidated_load_serves_only_its_original_waiters(
    callers: Callers, raw: Client, key: str, value: int | None
) -> None:
    first, waiting = await callers.crowd(key)
    await raw.invalidate_tag(key)
    assert await callers.finish(first, value=1) == 1
    second = await callers.next_loading()
    await raw.invalidate_tag(key)
    late = {await callers.call(key) for _ in range(2)}
    await callers.finish(second, value=value)
    assert await asyncio.gather(*waiting) == [value] * 5
    await callers.finish(await callers.next_loading(), value=3)
    assert await asyncio.gather(*late) == [3, 3]


async def test_deletions_let_only_two_loads_run(callers: Callers, raw: Client, key: str) -> None:
    calls = []
    for _ in range(4):
        await raw.delete(key)
        calls.append(await callers.call(key))
    assert {await callers.next_loading() for _ in range(2)} == set(calls[:2])
    assert [await callers.finish(call, value=1) for call in calls[:2]] == [1, 1]
    await callers.finish(await callers.next_loading(), value=2)
    assert await asyncio.gather(*calls[2:]) == [2, 2]


@pytest.mark.parametrize(
    ("outcome", "result"),
    [({"value": TOO_LARGE}, TOO_LARGE), ({"unencodable": True}, "unencodable")],
    ids=["too_large", "unencodable"],
)
async def test_callers_do_not_queue_for_a_value_that_cannot_be_cached(
    callers: Callers, raw: Client, key: str, outcome: dict[str, Any], result: str
) -> None:
    first, waiting = await callers.crowd(key)
    assert await callers.finish(first, **outcome) == result
    assert await callers.finish(await callers.next_loading(), **outcome) == result

    async def origin() -> None:
        while True:
            await callers.finish(await callers.next_loading(), **outcome)

    await take_lease(raw, key)  # So no caller has it, and those that wait for it never end.
    serving = asyncio.create_task(origin())
    try:
        assert await asyncio.gather(*waiting) == [result] * 5
    finally:
        serving.cancel()


async def test_after_a_quick_failure_each_caller_runs_its_own_loader(callers: Callers, key: str) -> None:
    first, waiting = await callers.crowd(key)
    await callers.fail(first)
    await callers.fail(second := await callers.next_loading())
    side_by_side = {await callers.next_loading() for _ in range(4)}
    assert side_by_side == waiting - {second}
    assert await callers.finish(side_by_side.pop(), value=1) == 1
    for call in side_by_side:
        await callers.fail(call)


async def test_after_answers_each_caller_runs_its_own_loader(callers: Callers, key: str) -> None:
    first, waiting = await callers.crowd(f"slow:{key}")
    await callers.fail(first, error_kind="http:403")
    for _ in waiting:
        await callers.fail(await callers.next_loading(), error_kind="http:403")


@pytest.mark.parametrize("namespace", ["quick", "slow"])
async def test_one_failure_costs_one_more_load(callers: Callers, key: str, namespace: str) -> None:
    first, waiting = await callers.crowd(f"{namespace}:{key}")
    await callers.fail(first)
    await callers.finish(await callers.next_loading(), value=1)
    assert await asyncio.gather(*waiting) == [1] * 5


async def test_two_slow_failures_pause_a_key_until_its_tag_is_invalidated(
    callers: Callers, raw: Client, key: str
) -> None:
    key = f"slow:{key}"
    first, waiting = await callers.crowd(key)
    await callers.fail(first)
    await callers.fail(second := await callers.next_loading())
    for call in [*waiting - {second}, await callers.call(key)]:
        with pytest.raises(CallError, match=f"LOAD_FAILED.*error {second.id}"):
            await call
    await raw.invalidate_tag(key)
    await callers.call(key)
    assert await callers.finish(await callers.next_loading(), value=1) == 1


async def test_an_overdue_load_lets_another_begin(callers: Callers, raw: Client, key: str) -> None:
    key = f"overdue:{key}"
    for _ in range(2):
        assert await callers.call(key) is await callers.next_loading()
    hung, extra = callers.process_of
    assert await callers.finish(extra, value=2) == 2
    assert await callers.finish(hung, value=1) == 1
    assert await raw.get(key) == b"2"


async def test_a_wait_ends(adapter: Adapter, raw: Client, key: str) -> None:
    await take_lease(raw, key)
    async with adapter.opened(*raw.nodes.targets, wait_ms=50) as client:
        with pytest.raises(CallError, match="DEADLINE_EXCEEDED"):
            await client("get_or_load", key=key)


@pytest.mark.parametrize(
    ("read", "page"), [("", "new"), ("get", [None]), ("get_many", [{}]), ("lookup", ["miss"])]
)
async def test_only_a_loader_misses_what_a_gradual_flush_will_remove(
    client: Adapter, raw: Client, key: str, read: str, page: Any
) -> None:
    prices = [f"{key}:{number}" for number in range(5)]  # The flush may reach one of them at once.
    await raw.set_many(dict.fromkeys(prices, b'"old"'))
    await client("invalidate_prefix", prefix=f"{key}:", over_ms=HOUR_MS)
    call = client("get_or_load", key=key)
    await client.next_load()
    price, *_ = await client("get_many", keys=prices)
    await client("loaded", call=call.id, value="new", nested=price, read=read)
    assert await call == page


async def test_a_failed_loader_says_how_long_it_has_waited_for_other_loads(
    client: Adapter, raw: Client, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, inner, fail, waited = raw.nodes.at(raw.nodes.targets[0]), f"slow:{key}", Leases.fail, {}

    def observed(leases: Leases, release: Any, policy: Any) -> bool:
        waited[release.key] = release.waited_ms
        return fail(leases, release, policy)

    async def fail_inner(token: bytes) -> None:
        await node.driver.ReleaseLease(
            driver_pb2.ReleaseLeaseRequest(
                key=inner, lease_token=token, error="down", error_kind=ERROR_KIND_OUTAGE
            )
        )

    monkeypatch.setattr(Leases, "fail", observed)
    await fail_inner(await take_lease(raw, inner))
    token, call = await take_lease(raw, inner), client("get_or_load", key=key)
    await client.next_load()
    await client("loaded", call=call.id, value=1, nested=inner)
    times_seen_waiting = 0
    async for _ in polling():
        times_seen_waiting += (await node.admin.Stats(admin_pb2.StatsRequest())).waiting > 0
        if times_seen_waiting == 2:
            break
    await fail_inner(token)
    with pytest.raises(CallError, match="down"):
        await call
    assert waited[key] > 0
