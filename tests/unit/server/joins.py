"""Starts a node that tries to join, and finds out why it is refused."""

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import grpc
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from cacheservice.server.app import NodeServer
from cacheservice.server.config import Settings
from cacheservice.server.diagnostics.readiness import READINESS
from tests.unit.server.serving import address_of

NOBODY = "127.0.0.1:1"


async def joining(
    stack: AsyncExitStack, *siblings: str, **settings: Any
) -> tuple[NodeServer, asyncio.Task[None]]:
    server = NodeServer(
        Settings(listen="127.0.0.1:0", drain_seconds=0, **{"join_timeout_seconds": 0.1} | settings), siblings
    )
    await server.start()
    stack.push_async_callback(server.stop)

    async def get_ready() -> None:
        await server.join()
        await server.until_ready()

    task = asyncio.create_task(get_ready())
    stack.callback(task.cancel)
    return server, task


async def readiness(server: NodeServer) -> tuple[int, str]:
    """What it answers, and the reason that goes with that."""
    async with grpc.aio.insecure_channel(address_of(server)) as channel:
        stub: Any = HealthStub(channel)
        call = stub.Check(HealthCheckRequest(service=READINESS))
        answer = await call
        return answer.status, dict(await call.trailing_metadata()).get("reason", "")


async def refused(server: NodeServer) -> str:
    """Why it is not ready, once it says so."""
    async with asyncio.timeout(20):
        while True:
            status, reason = await readiness(server)
            assert status == HealthCheckResponse.NOT_SERVING
            if reason:
                return reason
            await asyncio.sleep(0.01)
