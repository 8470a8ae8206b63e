"""Connections beyond their reserve borrow from evictable entries, and are refused beyond that."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import grpc
import pytest

from cacheservice.server import app
from cacheservice.server.config import IDLE_CONNECTION_BYTES
from cacheservice.testing import LocalCluster
from cacheservice.v1.cache_pb2 import GetRequest
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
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

    monkeypatch.setattr(app, "connection_reserve", lambda _: 6 * IDLE_CONNECTION_BYTES)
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
