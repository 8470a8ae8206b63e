"""What clients/conformance cannot show of permits: batches, threads, and a client without a topology."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from threading import Event
from typing import Any

import pytest

from cacheservice import Client, SyncClient
from cacheservice.client.client import ClientHost
from cacheservice.client.loading.backend import ValueBackend
from cacheservice.client.loading.load import enter_loads
from cacheservice.errors import DeadlineExceeded, OriginBusy
from cacheservice.limits import PERMIT_MS
from cacheservice.testing import LocalCluster
from cacheservice.v1.cluster_pb2 import Topology
from tests.unit.client.conftest import Connect
from tests.unit.client.internals import renewed_loads
from tests.unit.client.origin import Origin
from tests.waiting import until


@pytest.fixture
async def address(stack: AsyncExitStack) -> str:
    """The partner has one permit, and all other namespaces share another."""
    namespaces = {"partner": {"origin": "partner", "max_concurrent_loads": 1}}
    cluster = LocalCluster(1, max_concurrent_loads=1, lease_seconds=3_600, namespaces=namespaces)
    return (await stack.enter_async_context(cluster)).addresses[0]


@pytest.fixture
async def busy_partner(address: str, connect: Connect) -> AsyncIterator[Origin]:
    origin = Origin()
    origin.may_go_on.clear()
    call = asyncio.create_task((await connect(address)).get_or_load("partner:slow", origin.load))
    await origin.has_been_called(1)
    yield origin
    origin.may_go_on.set()
    await call


async def test_a_nested_batch_needs_a_permit_only_for_the_other_origin(
    address: str, connect: Connect, busy_partner: Origin
) -> None:
    cache, origin = await connect(address), Origin()

    async def page(_: str) -> None:
        await cache.get_or_load_many(["users:1", "partner:1"], origin.load_many)

    call = asyncio.create_task(cache.get_or_load("page", page))
    await origin.has_been_called(1)
    busy_partner.may_go_on.set()
    await call
    assert origin.calls == [["users:1"], ["partner:1"]]


@pytest.mark.usefixtures("busy_partner")
async def test_a_loader_asks_for_the_origins_if_they_have_not_arrived(
    address: str, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache, origin = await connect(address), Origin()
    monkeypatch.setattr(ClientHost, "known_topology", lambda _: Topology())
    with pytest.raises(OriginBusy):
        await cache.get_or_load("page", lambda _: cache.get_or_load("partner:1", origin.load, wait=0))


@pytest.mark.usefixtures("busy_partner")
@pytest.mark.parametrize("routing", ["direct", "proxy"])
async def test_the_first_call_of_a_blocking_client_may_be_nested(
    address: str, connect: Connect, routing: Any
) -> None:
    def nested() -> bytes | None:
        with SyncClient(address, timeout=60, routing=routing) as blocking:
            with pytest.raises(OriginBusy):
                blocking.get_or_load("partner:1", str.encode, wait=0)
            return blocking.get_or_load("users:1", str.encode, wait=0)

    assert await (await connect(address)).get_or_load("page", lambda _: asyncio.to_thread(nested))


@pytest.mark.usefixtures("busy_partner")
async def test_a_load_without_a_permit_lends_none(address: str, connect: Connect) -> None:
    """As dogpile's creators are."""
    cache, loads = await connect(address), list[Any]()
    enter_loads([ClientHost(cache).loading().loads.begin("partner:lock", loads)])
    with pytest.raises(OriginBusy):
        await cache.get_or_load("partner:1", Origin().load, wait=0)
    loads[0].end()


@pytest.mark.usefixtures("busy_partner")
async def test_a_loader_that_has_waited_long_does_not_pass_the_limit(
    address: str, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache, origin = await connect(address), Origin()
    monkeypatch.setattr("cacheservice.client.loading.waiting.NESTED_WAIT_SECONDS", 0)
    with pytest.raises(DeadlineExceeded):
        await cache.get_or_load("page", lambda _: cache.get_or_load("partner:slow", origin.load, wait=0.01))


@pytest.mark.parametrize("ending", ["returns", "overdue"])
async def test_a_query_in_a_thread_keeps_renewing_its_permit(
    address: str, connect: Connect, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    cache: Client = await connect(address)
    began, may_end, kept = Event(), Event(), list[int]()
    stack.callback(may_end.set)
    leased = renewed_loads(cache)

    def query() -> None:
        began.set()
        may_end.wait()

    def note(send: Any) -> Any:
        def noted(backend: ValueBackend, requests: Any, *others: Any) -> Any:
            kept.extend(each.permit_ms for each in requests)
            return send(backend, requests, *others)

        return noted

    await cache.get("connects")
    await until(lambda: ClientHost(cache).known_topology().cluster_id)
    call = asyncio.create_task(cache.get_or_load("a", lambda _: asyncio.to_thread(query)))
    await until(began.is_set)
    for name in ("renew", "release"):
        monkeypatch.setattr(ValueBackend, name, note(getattr(ValueBackend, name)))
    call.cancel()
    await until(lambda: len(kept) >= 3)
    assert set(kept) == {PERMIT_MS}
    if ending == "returns":
        may_end.set()
    else:
        next(iter(leased)).overdue_at = 0
    await until(lambda: not leased)
