"""A database that counts its calls, and clients that load from it through a real server."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

import grpc
import pytest

from cacheservice.client import Client
from cacheservice.client.loading.waiting import LoadCall
from cacheservice.server.config import NamespaceSettings
from cacheservice.v1.admin_pb2 import StatsRequest, StatsResponse
from cacheservice.v1.admin_pb2_grpc import AdminServiceStub
from tests.unit.client.conftest import Start, Way

Connect = Callable[..., Awaitable[Client]]


@pytest.fixture(name="address")
async def address_fixture(start: Start) -> str:
    """That of a node."""
    namespaces = {
        "eager": NamespaceSettings(early_refresh=100),
        "short": NamespaceSettings(lease_seconds=1),
    }
    return await start(namespaces=namespaces)


@pytest.fixture(name="connect")
def connect_fixture(address: str, stack: AsyncExitStack, way: Way) -> Connect:
    """A client of its own, as another process has one."""

    async def connected(**options: Any) -> Client:
        return await stack.enter_async_context(Client(address, timeout=20, **way.options, **options))

    return connected


@pytest.fixture(name="cache")
async def cache_fixture(connect: Connect) -> Client:
    return await connect()


class Origin:
    """Loads from a dict, once it may; counts the calls."""

    def __init__(self, **values: bytes) -> None:
        self.values = values
        self.calls: list[list[str]] = []
        self.may_go_on = asyncio.Event()
        self.may_go_on.set()
        self.error: Exception | None = None
        self.at_once = self.most_at_once = 0

    async def load(self, key: str) -> bytes | None:
        return (await self.load_many([key])).get(key)

    async def load_many(self, keys: list[str]) -> dict[str, bytes]:
        self.calls.append(keys)
        found = {key: self.values[key] for key in keys if key in self.values}
        self.at_once += 1
        self.most_at_once = max(self.most_at_once, self.at_once)
        await self.may_go_on.wait()
        self.at_once -= 1
        if self.error is not None:
            raise self.error
        return found

    async def has_been_called(self, times: int) -> None:
        async with asyncio.timeout(10):
            while len(self.calls) < times:
                await asyncio.sleep(0)


async def all_wait(*tasks: asyncio.Task[Any]) -> None:
    """Until whatever the tasks can do at once is done."""
    for _ in range(50):
        await asyncio.sleep(0.001)
    assert not any(task.done() for task in tasks)


def waiting_calls(monkeypatch: pytest.MonkeyPatch) -> set[LoadCall]:
    """Returns a set that gets each call, of any client, once it waits for another's load."""
    calls: set[LoadCall] = set()
    wait = LoadCall.wait

    async def counted(call: LoadCall) -> None:
        calls.add(call)
        await wait(call)

    monkeypatch.setattr(LoadCall, "wait", counted)
    return calls


async def misses(address: str) -> int:
    async with grpc.aio.insecure_channel(address) as channel:
        stats: StatsResponse = await AdminServiceStub(channel).Stats(StatsRequest())
    return stats.misses
