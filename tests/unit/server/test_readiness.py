"""What probes and load balancers are told of a node, from its first socket to its last answer."""

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from cacheservice.client import Client
from cacheservice.server.app import NodeServer
from cacheservice.server.config import Settings
from cacheservice.server.control.admin import Drained
from cacheservice.server.diagnostics.readiness import LIVENESS, READINESS, Health, Readiness
from cacheservice.testing import free_port
from cacheservice.v1.cache_pb2 import GET_OUTCOME_MISS, GetRequest
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from tests.unit.server.serving import address_of, started
from tests.waiting import until

pytestmark = pytest.mark.usefixtures("transport")

CACHE = "cacheservice.v1.CacheService"
UNRESOLVABLE = "no..host:7700"
"""A name that fails without a question to any server."""


async def serving(server: NodeServer) -> set[str]:
    """For what the node says that it serves."""
    async with grpc.aio.insecure_channel(address_of(server)) as channel:
        stub: Any = HealthStub(channel)
        answers = {
            service: await stub.Check(HealthCheckRequest(service=service), timeout=20)
            for service in (LIVENESS, "", CACHE, READINESS)
        }
    return {name for name, answer in answers.items() if answer.status == HealthCheckResponse.SERVING}


async def beginning(stack: AsyncExitStack, **settings: Any) -> NodeServer:
    """A node that has yet to join."""
    server = NodeServer(Settings(**{"listen": "127.0.0.1:0", "drain_seconds": 0, **settings}))
    await server.start()
    stack.push_async_callback(server.stop)
    return server


async def test_each_asker_is_told_what_it_asks_for(stack: AsyncExitStack) -> None:
    server = await beginning(stack)
    assert await serving(server) == {LIVENESS}
    await server.join()
    assert await serving(server) == {LIVENESS, "", CACHE}
    await server.until_ready()
    assert await serving(server) == {LIVENESS, "", CACHE, READINESS}
    await server.drain(0)
    assert await serving(server) == {LIVENESS}


async def test_a_node_whose_only_seed_is_itself_waits_for_nobody(stack: AsyncExitStack) -> None:
    address = f"127.0.0.1:{free_port()}"
    server = await beginning(stack, listen=address, seeds=(address,), join_timeout_seconds=3_600)
    await server.join()
    assert "" in await serving(server)


async def test_a_call_that_comes_too_early_is_answered_once_the_node_has_joined(
    stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As from a proxy that uses each node that accepts connections."""
    monkeypatch.setattr("cacheservice.server.app.START_SECONDS", 600.0)
    server = await beginning(stack)
    async with grpc.aio.insecure_channel(address_of(server)) as channel:
        stub: Any = CacheServiceStub(channel)
        reading = asyncio.ensure_future(stub.Get(GetRequest(key="k"), timeout=20))
        assert await serving(server) == {LIVENESS}
        await server.join()
        assert (await reading).outcome == GET_OUTCOME_MISS


@pytest.mark.slow
async def test_a_ready_node_has_the_entries_that_it_owns(stack: AsyncExitStack) -> None:
    first = await started(stack, node_id="n1")
    async with Client(address_of(first), timeout=20) as cache:
        await cache.set_many({f"k{number}": b"v" for number in range(300)})
    second = await started(stack, node_id="n2", seeds=(address_of(first),))
    assert len(second._node.shard.store) == 300


async def test_a_node_that_cannot_resolve_its_seeds_does_not_serve_alone(stack: AsyncExitStack) -> None:
    server = await beginning(stack, node_id="n2", seeds=(UNRESOLVABLE,), join_timeout_seconds=0)
    joining = asyncio.create_task(server.join())
    async with asyncio.timeout(20):
        while UNRESOLVABLE not in server._gossip.describe_seed_errors():
            await asyncio.sleep(0.01)
    assert not joining.done()
    assert await serving(server) == {LIVENESS}
    # Somebody who could resolve them calls.
    await started(stack, node_id="n1", seeds=(address_of(server),))
    await joining


async def test_a_drain_ends_with_the_shortest_time_that_it_was_given(stack: AsyncExitStack) -> None:
    """As when somebody asked for a long one, and then the process is told to stop."""
    first = await started(stack, node_id="n1", handoff_rate=64 * 1024)
    async with Client(address_of(first), timeout=20) as cache:
        await cache.set_many({f"k{number}": bytes(100_000) for number in range(100)})
    second = await beginning(stack, node_id="n2", seeds=(address_of(first),))
    await second.join()
    long = asyncio.create_task(first.drain(600))
    await asyncio.sleep(0)
    async with asyncio.timeout(20):
        assert (await first.drain(0)).left_behind == (await long).left_behind > 0


async def test_a_drain_counts_only_the_entries_that_it_has_handed_off(stack: AsyncExitStack) -> None:
    first = await started(stack, node_id="n1")
    async with Client(address_of(first), timeout=20) as cache:
        await cache.set_many({f"k{number}": b"v" for number in range(20)})
    second = await started(stack, node_id="n2", seeds=(address_of(first),))
    await until(lambda: len(second._node.shard.store) == 20 and second._node.is_balanced)
    assert await first.drain(600) == Drained(handed_off=0, left_behind=0)


@pytest.mark.parametrize("is_cut_short", [False, True])
async def test_a_node_leaves_only_after_the_cleanup_of_the_last_handoff(
    stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch, is_cut_short: bool
) -> None:
    """A rolling update stops the next node while large stores still drop their temporary replicas."""
    server = await started(stack)
    await until(lambda: not server._node.is_purging)
    monkeypatch.setattr(server._node.handoff, "_purge", lambda *_, **__: asyncio.sleep(0))
    server._node.handoff.has_unowned = True
    draining = asyncio.create_task(server.drain(600))
    assert await serving(server) == {LIVENESS}
    assert server._node.ring.members
    async with asyncio.timeout(20):
        if is_cut_short:
            await server.drain(0)
        else:
            server._node.handoff.has_unowned = False
        await draining
    assert not server._node.ring.members


async def test_a_node_is_ready_after_its_time_whatever_is_in_the_way(
    caplog: pytest.LogCaptureFixture,
) -> None:
    health = Health()
    readiness = Readiness(health, (), [lambda: "", lambda: "n1 may have entries for this node"])
    await readiness.until_ready(0)
    assert health.is_ready()
    assert "although n1 may have entries for this node" in caplog.text


async def test_the_log_has_the_current_reason(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.server.diagnostics.readiness._LOG_SECONDS", 0)
    caplog.set_level("INFO")
    reasons = iter(["outdated", "current"])
    await Readiness(Health(), (), [lambda: next(reasons, "")]).until_ready(20)
    assert caplog.messages == ["not ready yet: current"]


async def test_all_obstacles_must_go() -> None:
    obstacles = ["one", "other"]
    readiness = Readiness(Health(), (), [lambda: obstacles[0], lambda: obstacles[1]])
    ready = asyncio.create_task(readiness.until_ready(20))
    for place in (1, 0):
        await asyncio.sleep(0)
        assert not ready.done()
        obstacles[place] = ""
        readiness.changed()
    await ready
