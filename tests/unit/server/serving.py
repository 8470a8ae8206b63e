"""Shorthands for serving RPC methods, or whole nodes of a LocalCluster, on the test's event loop."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import grpc

from cacheservice.rpc.builtin.calls import Methods
from cacheservice.rpc.http2.server import Server
from cacheservice.rpc.server import MemoryBudget
from cacheservice.server.app import NodeServer
from cacheservice.testing import LocalCluster
from tests.waiting import until

MAX_MESSAGE_BYTES = 64 * 1024 * 1024


@asynccontextmanager
async def serving(
    methods: Methods, buffers: MemoryBudget | None = None, **options: Any
) -> AsyncIterator[grpc.aio.Channel]:
    server = Server(methods.handlers, MAX_MESSAGE_BYTES, shared_budget=buffers)
    port = server.bind("127.0.0.1", 0)
    server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", **options) as channel:
            yield channel
    finally:
        await methods.finish(0)
        await server.close()


async def started(stack: AsyncExitStack, node_id: str = "n1", **settings: Any) -> NodeServer:
    """Starts one node, which joins others only if the settings name `seeds`. It stops with the stack."""
    cluster = await stack.enter_async_context(LocalCluster(0))
    await cluster.add(node_id, **settings)
    return cluster.servers[node_id]


async def settled(*servers: NodeServer) -> None:
    """Waits until nodes that were started one by one agree on the ring, and none is warming up."""
    await until(lambda: all(server.has_stable_ring(len(servers)) for server in servers))


async def two_settled(stack: AsyncExitStack, **settings: Any) -> list[NodeServer]:
    """Starts a cluster of n1 and n2, which stops with the stack."""
    cluster = await stack.enter_async_context(LocalCluster(2, **settings))
    return list(cluster.servers.values())


async def channel_to(stack: AsyncExitStack, server: NodeServer) -> grpc.aio.Channel:
    return await stack.enter_async_context(grpc.aio.insecure_channel(address_of(server)))


def address_of(server: NodeServer) -> str:
    return f"127.0.0.1:{server.port}"
