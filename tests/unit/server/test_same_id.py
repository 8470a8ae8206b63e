"""Two processes with one node id: the one that started first stays, and no entry is lost."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import grpc
import pytest

from cacheservice.client import Client
from cacheservice.errors import NotReady
from cacheservice.membership.messages import SeedsResolved
from cacheservice.server.app import NodeServer
from cacheservice.server.config import Settings
from cacheservice.testing.local import TEST_SETTINGS
from cacheservice.v1.cache_pb2 import GetRequest
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from tests.grpcio import from_rpc_error
from tests.unit.server.serving import address_of, settled, started

ENTRIES = {f"k{number}": f"{number}".encode() for number in range(1_000)}


@pytest.fixture
async def stack() -> AsyncIterator[AsyncExitStack]:
    async with AsyncExitStack() as stack:
        yield stack


@pytest.mark.slow
@pytest.mark.parametrize("others", [0, 1])
async def test_a_second_process_gives_way_each_time_and_changes_nothing(
    stack: AsyncExitStack, caplog: pytest.LogCaptureFixture, others: int
) -> None:
    first = await started(stack, node_id="n1", replication_factor=1)
    servers = [first]
    if others:
        servers.append(await started(stack, node_id="n2", replication_factor=1, seeds=[address_of(first)]))
    await settled(*servers)
    seeds = [address_of(servers[-1])]
    async with Client(seeds, timeout=20) as cache:
        await cache.set_many(ENTRIES)
        for _ in range(2):
            second = NodeServer(Settings(**TEST_SETTINGS, replication_factor=1, seeds=tuple(seeds)))
            await second.start()
            joining = asyncio.create_task(second.join())
            assert await second.name_taken == address_of(first)
            joining.cancel()
            await second.stop()
        assert await cache.get_many(ENTRIES) == ENTRIES
    assert not first.name_taken.done()
    assert {server._core.members[0].address for server in servers} == {address_of(first)}
    assert "Traceback" not in caplog.text


async def test_a_second_process_that_has_served_reports_its_entries_as_left_behind(
    stack: AsyncExitStack,
) -> None:
    first = await started(stack, node_id="n1", replication_factor=1)
    second = await started(stack, node_id="n1", replication_factor=1, drain_seconds=60)
    async with Client(address_of(second), timeout=20) as cache:
        await cache.set_many({**ENTRIES, "removed": b"v"})
        await cache.delete("removed")
    second._gossip._handle(SeedsResolved((address_of(first),)))
    assert await second.name_taken == address_of(first)
    async with grpc.aio.insecure_channel(address_of(second)) as channel:
        stub: Any = CacheServiceStub(channel)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await stub.Get(GetRequest(key="k1"))
    error = from_rpc_error(caught.value)
    assert isinstance(error, NotReady)
    assert f"the process at {address_of(first)} has its id now" in error.message
    assert (await second.drain(60)).left_behind == len(ENTRIES)
    async with Client(address_of(first), timeout=20) as cache:
        assert await cache.get_many([*ENTRIES, "removed"]) == {}, "the cluster may have deleted them"


@pytest.mark.slow
async def test_a_node_without_seeds_gets_its_id_and_entries_back(stack: AsyncExitStack) -> None:
    """It serves before it hears of its predecessor."""
    async with AsyncExitStack() as earlier:
        first = await started(earlier, node_id="n1")
        other = await started(stack, node_id="n2", seeds=[address_of(first)])
        await settled(first, other)
        async with Client(address_of(other), timeout=20) as cache:
            await cache.set_many(ENTRIES)
    again = await started(stack, node_id="n1", listen=address_of(first))
    other._gossip._handle(SeedsResolved((address_of(again),)))
    await settled(again, other)
    assert len(again._node.shard.store) == len(ENTRIES)
