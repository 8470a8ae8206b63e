"""Connections beyond their reserve borrow from evictable entries, and are refused beyond that."""

import asyncio
import socket
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import grpc
import pytest

from cacheservice.rpc.acceptor import UNSENT_BYTES
from cacheservice.server.config import IDLE_CONNECTION_BYTES
from cacheservice.server.ports.services import REGION
from cacheservice.testing import LocalCluster
from cacheservice.util.sockets import RECEIVE_BUFFER_BYTES, limit_receive_buffer
from cacheservice.v1.cache_pb2 import GetRequest, SetRequest
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from tests.unit.frontends.resp.clients import redis_cluster
from tests.waiting import until


async def test_both_ports_borrow_up_to_a_fifth_and_give_it_back(monkeypatch: pytest.MonkeyPatch) -> None:
    async def ping() -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", node.redis_port)
        redis_clients.callback(writer.close)
        writer.write(b"PING\r\n")
        return await reader.readline()

    async def connect() -> grpc.aio.Channel:
        options = [("grpc.use_local_subchannel_pool", 1)]
        return await stack.enter_async_context(grpc.aio.insecure_channel(f"127.0.0.1:{node.port}", options))

    monkeypatch.setattr(
        "cacheservice.server.lifecycle.memory.connection_reserve", lambda _: 6 * IDLE_CONNECTION_BYTES
    )
    async with (
        LocalCluster(1, max_memory="1MiB", redis_listen="127.0.0.1:0") as cluster,
        AsyncExitStack() as stack,
        AsyncExitStack() as redis_clients,
    ):
        node, request = cluster.servers["n1"], GetRequest(key="k")
        store = node._node.shard.part("k")
        assert {await ping() for _ in range(15)} == {b"+PONG\r\n"}
        assert await ping() == b"-ERR max number of clients reached\r\n"
        await CacheServiceStub(await connect()).Get(request)  # Each port has places of its own.
        late = await connect()
        with pytest.raises(grpc.aio.AioRpcError, match="memory_limit"):
            await CacheServiceStub(late).Get(request)
        probe: Any = late.unary_unary("/grpc.health.v1.Health/Check")
        assert await probe(b"")
        assert "no-memory-for-connections" in [each.cause for each in node._process_warnings()]
        await until(lambda: store.limit == store.max_bytes - store.max_bytes // 5)

        await redis_clients.aclose()
        await until(lambda: store.limit == store.max_bytes)
        await CacheServiceStub(late).Get(request)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc/net/tcp")
async def test_the_kernel_holds_little_for_a_client_that_does_not_read() -> None:
    def queued() -> int:
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
        ends = f":{port:04X}", f":{client.getsockname()[1]:04X}"
        return sum(int(row[4].partition(":")[0], 16) for row in rows if (row[1][-5:], row[2][-5:]) == ends)

    async with LocalCluster(1, redis_listen="127.0.0.1:0") as cluster:
        port, loop, size = cluster.servers["n1"].redis_port, asyncio.get_running_loop(), 4_000_000
        with socket.create_connection(("127.0.0.1", port)) as client:
            client.setblocking(False)
            await loop.sock_sendall(client, b"*2\r\n$4\r\nECHO\r\n$%d\r\n%b\r\n" % (size, bytes(size)))
            await until(lambda: queued() > UNSENT_BYTES // 2)
            assert queued() < 4 * UNSENT_BYTES


@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not charge sockets to a container")
async def test_only_nodes_get_receive_buffers_that_grow(monkeypatch: pytest.MonkeyPatch) -> None:
    def noting(accepted: socket.socket) -> None:
        limit_receive_buffer(accepted)
        limited.append(accepted)

    limited: list[socket.socket] = []
    for module in ("rpc.http2.protocol", "frontends.resp.listener"):
        monkeypatch.setattr(f"cacheservice.{module}.limit_receive_buffer", noting)
    value = bytes(1_000_000)
    async with redis_cluster(2) as cluster:
        assert await (await cluster.connect())(["SET", "a", value]) == b"OK"
        async with grpc.aio.insecure_channel(cluster.addresses[0]) as channel:
            of_a_region: Any = channel.unary_unary(f"/{REGION}/Unknown")
            with pytest.raises(grpc.aio.AioRpcError):
                await of_a_region(b"")
            assert len(limited) == 1, "neither the other node nor a region is limited"
            await CacheServiceStub(channel).Set(SetRequest(key="a", value=value))
            sizes = [each.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) for each in limited]
    assert sizes == [RECEIVE_BUFFER_BYTES] * 2
