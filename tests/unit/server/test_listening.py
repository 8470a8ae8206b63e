"""The port of a whole node, and who comes to it."""

import asyncio
import gc
import logging
import socket
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from cacheservice.client import Client
from cacheservice.errors import Overloaded
from cacheservice.server.app import START_SECONDS, NodeServer
from cacheservice.server.config import Settings
from cacheservice.util.address import is_wildcard, split_address
from cacheservice.v1.admin_pb2 import StatusRequest
from cacheservice.v1.admin_pb2_grpc import AdminServiceStub
from cacheservice.v1.cache_pb2 import GetRequest, SetRequest
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from tests.certificates import Authority, settings_of
from tests.grpcio import from_rpc_error
from tests.loop_time import let_pass
from tests.unit.rpc.handlers import builtin_of
from tests.unit.rpc.methods import failure
from tests.unit.rpc.raw_client import connected
from tests.unit.server.serving import address_of, channel_to, settled, started
from tests.waiting import until

Start = Callable[..., Awaitable[NodeServer]]


@pytest.fixture
def start(stack: AsyncExitStack) -> Start:
    return partial(started, stack)


@pytest.fixture
def taken() -> Iterator[int]:
    """A port at which somebody else listens."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield int(listening.getsockname()[1])


@pytest.mark.parametrize("field", ["listen", "health_listen"])
async def test_a_port_that_is_taken_is_named(taken: int, field: str) -> None:
    chosen: dict[str, Any] = {"listen": "127.0.0.1:0", field: f"127.0.0.1:{taken}"}
    server = NodeServer(Settings(**chosen))
    with pytest.raises(OSError, match=f"cannot listen on 127.0.0.1:{taken}: Address already in use"):
        await server.start()


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]", "localhost"])
async def test_a_node_is_reachable_on_each_kind_of_host(start: Start, host: str) -> None:
    server = await start(listen=f"{host}:0", advertise=None if host == "localhost" else "127.0.0.1:1")
    async with Client(address_of(server), routing="proxy", timeout=10) as cache:
        assert await cache.get("k") is None


async def test_alone_at_all_addresses_it_needs_no_other(start: Start) -> None:
    """As in a container whose port is published."""
    server = await start(listen="[::]:0")
    [member] = server._gossip.members
    assert not is_wildcard(split_address(member.address)[0])


async def test_beyond_max_connections_only_probes_and_operators_are_answered(
    start: Start, stack: AsyncExitStack
) -> None:
    server = await start(max_connections=1)
    first = await connected(stack, server.port)
    assert await first.is_read()
    channel = await channel_to(stack, server)
    error = await failure(CacheServiceStub(channel).Get(GetRequest(key="k")))
    assert isinstance(from_rpc_error(error), Overloaded)
    assert "max_connections" in str(error.details())
    admin: Any = AdminServiceStub(channel)
    assert (await admin.Status(StatusRequest())).node_id
    health: Any = HealthStub(channel)
    assert (await health.Check(HealthCheckRequest())).status == HealthCheckResponse.SERVING


async def test_other_nodes_take_no_place_of_a_client(stack: AsyncExitStack) -> None:
    full = await started(stack, max_connections=1)
    other = await started(stack, node_id="n2", seeds=(address_of(full),))
    await settled(full, other)
    cache: Any = CacheServiceStub(await channel_to(stack, full))
    assert (await cache.Set(SetRequest(key="k"), timeout=20)).replicas == 2
    [port] = full._pool.ports
    assert port.count_peers() >= 3
    assert full._pool.limit_of(port) <= full._pool.capacity - port.count_peers() - 3


async def test_a_node_has_room_for_peers_before_it_knows_any() -> None:
    assert NodeServer(Settings())._pool.max_peers >= 3


async def test_health_is_answered_while_other_calls_wait(start: Start, stack: AsyncExitStack) -> None:
    server = await start()
    channel = await channel_to(stack, server)
    queue = builtin_of(server)._methods._queue
    await let_pass(START_SECONDS)  # The timer of the start would release the queue.
    await until(lambda: not queue._is_scheduled)
    queue.hold()
    waiting = asyncio.ensure_future(CacheServiceStub(channel).Get(GetRequest(key="k")))
    await until(lambda: queue._queues)
    health: Any = HealthStub(channel)
    assert (await health.Check(HealthCheckRequest(), timeout=20)).status == HealthCheckResponse.SERVING
    assert queue._queues
    queue.release()
    await waiting


async def test_other_nodes_are_served_while_clients_wait(stack: AsyncExitStack) -> None:
    """Else a node with too many calls would be suspected, and hold up the writes of others."""
    busy = await started(stack)
    queue = builtin_of(busy)._methods._queue
    await let_pass(START_SECONDS)
    await until(lambda: not queue._is_scheduled)
    queue.hold()
    stack.callback(queue.release)
    async with asyncio.timeout(60):
        other = await started(stack, node_id="n2", seeds=(address_of(busy),))
        await settled(busy, other)
    cache: Any = CacheServiceStub(await channel_to(stack, other))
    assert (await cache.Set(SetRequest(key="k"), timeout=20)).replicas == 2
    assert queue._is_held


@pytest.mark.slow
async def test_a_node_stops_without_errors_for_connected_clients(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    """Its clients go on at the other one. Neither node logs an error."""
    servers = [await start(node_id="n1")]
    servers.append(await start(node_id="n2", seeds=(address_of(servers[0]),)))
    async with Client([address_of(server) for server in servers], timeout=10) as cache:
        async with asyncio.timeout(20):
            while (await cache.set("k", b"v")).replicas != 2:
                await asyncio.sleep(0.01)
        is_over = False

        async def go_on(number: int) -> int:
            rounds = 0
            while not is_over:
                key = f"{number}:{rounds % 20}"
                await cache.set(key, key.encode())
                assert await cache.get(key) in (None, key.encode())
                rounds += 1
            return rounds

        callers = [asyncio.create_task(go_on(number)) for number in range(10)]
        async with asyncio.timeout(20):
            while not all(builtin_of(server)._pipelines._open for server in servers):
                await asyncio.sleep(0.01)
        await servers[1].stop()
        await asyncio.sleep(0.2)
        is_over = True
        assert all(await asyncio.gather(*callers))
        await servers[0].stop()
    gc.collect()  # Tasks that failed unnoticed are logged when they are freed.
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []


@pytest.mark.slow
async def test_a_node_stops_during_a_handshake(tmp_path: Path, stack: AsyncExitStack) -> None:
    tls = Authority().issue(tmp_path / "tls")
    server = NodeServer(Settings(listen="127.0.0.1:0", drain_seconds=0, **settings_of(tls)))  # type: ignore[arg-type]
    await server.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    stack.callback(writer.close)
    writer.write(b"\x16\x03\x01")
    async with asyncio.timeout(20):
        while not builtin_of(server)._http2._handshakes:
            await asyncio.sleep(0.01)
        await server.stop()
        assert await reader.read() == b""
