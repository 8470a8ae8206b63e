"""Pops with a timeout: through both clients, and through generated stubs."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from cacheservice.client import Client, SyncClient
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.errors import InvalidArgument, OutcomeUnknown, WrongKind
from cacheservice.server.codecs import collections as codec
from cacheservice.testing import LocalCluster
from tests.stubs import collection_stub
from tests.unit.frontends.faults import cancel_calls_as_they_pop
from tests.unit.frontends.resp.clients import until_blocked
from tests.unit.server.internals import gateway_of


@pytest.fixture
async def cluster() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(2) as running:
        yield running


@pytest.fixture
async def client(cluster: LocalCluster) -> AsyncIterator[Client]:
    async with Client(cluster.addresses) as connected:
        yield connected


@pytest.fixture
async def stub(cluster: LocalCluster) -> AsyncIterator[Any]:
    async with grpc.aio.insecure_channel(cluster.addresses[0]) as channel:
        yield collection_stub(channel)


@pytest.mark.parametrize("is_async", [True, False])
async def test_waiters_of_all_clients_are_served_in_order(
    cluster: LocalCluster, client: Client, stub: Any, is_async: bool
) -> None:
    def pop_blocking() -> Any:
        with SyncClient(cluster.addresses) as blocking_client:
            return blocking_client.list("k").pop(timeout=600)

    jobs, waiters = client.list("k"), []
    for start in (
        lambda: jobs.pop(timeout=None) if is_async else asyncio.to_thread(pop_blocking),
        lambda: stub.ListPop(pb.ListPopRequest(key="k", wait_seconds=600)),
    ):
        waiters.append(asyncio.ensure_future(start()))
        await until_blocked(cluster, len(waiters))
    for waiter in waiters:
        await jobs.push(b"job")
        assert len((await waiter).elements) == 1


async def test_a_blocking_pop_ends_at_its_timeout_or_an_error(client: Client, stub: Any) -> None:
    jobs = client.list("k")
    assert not await jobs.pop(timeout=0.01)
    assert not (await stub.ListPop(pb.ListPopRequest(key="k", wait_seconds=0.001))).elements
    await jobs.push(b"a", b"b")
    assert (await jobs.pop(timeout=1e-9)).elements == [b"b"]
    assert not (await jobs.pop(timeout=None, if_version=1)).done
    assert (await jobs.pop(timeout=None, idempotency_key="once")).elements == [b"a"]
    with pytest.raises(OutcomeUnknown):
        await jobs.pop(timeout=None, idempotency_key="once")
    await client.set("text", b"v")
    with pytest.raises(WrongKind):
        await client.list("text").pop(timeout=None)
    with pytest.raises(InvalidArgument):
        await jobs.pop(timeout=-1)
    with pytest.raises(InvalidArgument, match="0 in a batch"):
        codec.operation(pb.CollectionOperation(list_pop=pb.ListPopRequest(key="k", wait_seconds=0.001)))


async def test_a_cancelled_wait_takes_nothing(cluster: LocalCluster, client: Client) -> None:
    waiter = asyncio.create_task(client.list("k").pop(timeout=None))
    await until_blocked(cluster, 1)
    waiter.cancel()
    await until_blocked(cluster, 0)
    await client.list("k").push(b"a")
    assert await client.list("k").range() == [b"a"]


async def test_a_wait_outlasts_its_node(cluster: LocalCluster, client: Client) -> None:
    jobs = client.list("k")
    waiter = asyncio.create_task(jobs.pop(timeout=None))
    await until_blocked(cluster, 1)
    await cluster.remove(
        next(name for name, each in cluster.servers.items() if gateway_of(each).blocked_callers())
    )
    await jobs.push(b"a")
    assert (await waiter).elements == [b"a"]


async def test_the_node_puts_back_what_it_took_for_a_cancelled_call(
    client: Client, stub: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    writes = cancel_calls_as_they_pop(monkeypatch)
    await client.list("k").push(b"a", b"b", b"c")
    with pytest.raises(grpc.aio.AioRpcError):
        await stub.ListPop(pb.ListPopRequest(key="k", count=2, wait_seconds=600))
    assert len((await (await writes.get())).elements) == 2
    await (await writes.get())
    assert await client.list("k").range() == [b"a", b"b", b"c"]
