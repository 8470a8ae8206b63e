"""Methods served at a free port, and a channel of grpcio's to it; and whole nodes."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import grpc

from cacheservice.rpc.http2.server import Server
from cacheservice.rpc.methods import Methods
from cacheservice.server.app import NodeServer
from cacheservice.server.config import Settings
from tests.waiting import until

MAX_MESSAGE_BYTES = 64 * 1024 * 1024
OF_TESTS: Mapping[str, Any] = {
    "node_id": "n1",
    "listen": "127.0.0.1:0",
    "drain_seconds": 0,
    "default_timeout_seconds": 60,
    "forward_timeout_seconds": 20,
    "replication_timeout_seconds": 20,
}
"""Settings of nodes that wait for each other however busy the machine is."""


@asynccontextmanager
async def serving(methods: Methods, **options: Any) -> AsyncIterator[grpc.aio.Channel]:
    server = Server(methods.handlers, MAX_MESSAGE_BYTES)
    port = server.bind("127.0.0.1", 0)
    server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", **options) as channel:
            yield channel
    finally:
        await methods.finish(0)
        await server.close()


async def started(stack: AsyncExitStack, *siblings: str, **settings: Any) -> NodeServer:
    """A node in this process that is ready, and stops with the stack."""
    server = NodeServer(Settings(**{**OF_TESTS, **settings}), siblings)
    await server.start()
    await server.join()
    await server.until_ready()
    stack.push_async_callback(server.stop)
    return server


async def settled(*servers: NodeServer) -> None:
    """Waits until each node has all in its ring, and none is warming. One is ready before the others know."""

    def is_settled(server: NodeServer) -> bool:
        view = server._node.peers.view
        return len(view.ring.members) == len(servers) and view.before is None and not server._node.awaited()

    await until(lambda: all(map(is_settled, servers)))


async def two_settled(stack: AsyncExitStack, **settings: Any) -> list[NodeServer]:
    """A cluster of n1 and n2."""
    first = await started(stack, node_id="n1", **settings)
    second = await started(stack, node_id="n2", seeds=(address_of(first),), **settings)
    await settled(first, second)
    return [first, second]


async def channel_to(stack: AsyncExitStack, server: NodeServer) -> grpc.aio.Channel:
    return await stack.enter_async_context(grpc.aio.insecure_channel(address_of(server)))


def address_of(server: NodeServer) -> str:
    return f"127.0.0.1:{server.port}"
