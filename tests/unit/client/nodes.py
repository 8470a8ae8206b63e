"""Nodes for the tests of a client: real ones in this process, and scripted ones."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from typing import Any

import grpc
import pytest

from cacheservice.client import Client
from cacheservice.driver.v1 import driver_pb2
from cacheservice.driver.v1.driver_pb2_grpc import add_DriverServiceServicer_to_server
from cacheservice.errors import CacheServiceError
from cacheservice.server.app import NodeServer
from cacheservice.testing import LocalCluster
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.cluster_pb2_grpc import add_ClusterServiceServicer_to_server
from cacheservice.wire.status import to_status
from tests.unit.client.scripted import Answer, Script, ScriptedNode, Teller
from tests.waiting import until


def hits(request: driver_pb2.ExchangeRequest) -> driver_pb2.ExchangeResponse:
    """Finds every key, with itself as its value."""
    keys = request.get.keys
    values = [key.encode() for key in keys]
    columns = driver_pb2.GetResultColumns(outcomes=[pb.GET_OUTCOME_HIT] * len(keys), values=values)
    return driver_pb2.ExchangeResponse(get=columns)


def refusing(error: CacheServiceError) -> Script:
    return lambda _: driver_pb2.ExchangeResponse(refused=to_status(error))


def silence(_: driver_pb2.ExchangeRequest) -> Answer:
    return None


Play = Callable[..., Awaitable[tuple[Any, str]]]
Connect = Callable[..., Awaitable[Client]]


@pytest.fixture(name="play")
def play_fixture(stack: AsyncExitStack) -> Play:
    """Starts a scripted node, which may be a teller too; the node and its address."""

    async def start(script: Script, teller: Teller | None = None) -> tuple[ScriptedNode, str]:
        server, servicer = grpc.aio.server(), ScriptedNode(script)  # type: ignore[abstract]
        add_DriverServiceServicer_to_server(servicer, server)
        if teller is not None:
            add_ClusterServiceServicer_to_server(teller, server)
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        stack.push_async_callback(server.stop, 0)
        return servicer, f"127.0.0.1:{port}"

    return start


@pytest.fixture(name="connect")
def connect_fixture(stack: AsyncExitStack) -> Connect:
    async def open_client(targets: Sequence[str], timeout: float = 20, **options: Any) -> Client:
        return await stack.enter_async_context(Client(targets, timeout=timeout, **options))

    return open_client


async def cluster(stack: AsyncExitStack, count: int, **settings: Any) -> list[NodeServer]:
    """Starts a cluster of n0, n1 and so on, which stops with the stack."""
    local = await stack.enter_async_context(LocalCluster(0, **settings))
    for number in range(count):
        await local.add(f"n{number}")
    await local.wait_converged()
    return list(local.servers.values())


def address_of(server: NodeServer) -> str:
    return f"127.0.0.1:{server.port}"


async def routed_by(cache: Client, nodes: int) -> None:
    """Waits until the client knows so many nodes."""
    async with asyncio.timeout(20):
        while len(cache.nodes.addresses) != nodes:
            await cache.get("a")
            await asyncio.sleep(0.01)


async def connected(cache: Client) -> Client:
    """Waits until there is a stream to each target, so that connecting is no part of a short timeout."""
    router = cache._router()
    router.stream("any")
    for stream in router._streams.values():
        stream.wake()
    await until(lambda: all(stream.is_open for stream in router._streams.values()))
    return cache


def timeout_for(script: Script) -> float:
    """A timeout that is short only if the test has to wait for its end."""
    return 1 if script is silence else 20


def served(request: driver_pb2.ExchangeRequest) -> driver_pb2.ExchangeResponse:
    """Does writes, and finds every key."""
    if request.get.keys:
        return hits(request)
    ones = [1] * len(request.set.keys)
    return driver_pb2.ExchangeResponse(set=driver_pb2.SetResultColumns(versions=ones, replicas=ones))
