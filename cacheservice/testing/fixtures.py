"""A pytest plugin whose fixtures give each test an empty cache. Enable it in the top-level conftest.py:

    pytest_plugins = ["cacheservice.testing.fixtures"]

It has no entry point on purpose: pytest would load it, and rewrite the assertions of this whole package, in
every project that merely uses the client.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from cacheservice.client import Client, SyncClient
from cacheservice.client.sync.locks import SyncLock
from cacheservice.testing.local import LocalCluster

try:
    from pytest_asyncio import fixture as asyncio_fixture
except ModuleNotFoundError:
    from pytest import fixture as asyncio_fixture  # type: ignore[no-redef]  # noqa: PT013

_TIMEOUT_SECONDS = 30


class _TidyClient(SyncClient):
    """Remembers its locks. One that stays held would keep a thread, and log its loss in a later test."""

    locks: list[SyncLock]

    def lock(self, *arguments: Any, **options: Any) -> SyncLock:
        lock = super().lock(*arguments, **options)
        self.locks.append(lock)
        return lock


@pytest.fixture
def cacheservice_settings() -> dict[str, Any]:
    """Keyword arguments for the test's LocalCluster. Override this fixture to change them."""
    return {}


@pytest.fixture
def cacheservice_cluster(cacheservice_settings: dict[str, Any]) -> Iterator[LocalCluster]:
    """A new, empty LocalCluster that runs in a background thread until the test ends."""
    with LocalCluster(**cacheservice_settings) as cluster:
        yield cluster


@pytest.fixture
def sync_cache(cacheservice_cluster: LocalCluster) -> Iterator[SyncClient]:
    """A SyncClient connected to the test's own empty cache. Its locks and queues end with the test."""
    client = _TidyClient(cacheservice_cluster.addresses, timeout=_TIMEOUT_SECONDS)
    client.locks = []
    with client:
        yield client
        for lock in client.locks:
            if lock._claim is not None:
                lock.release()
        for queue in client._unsaved.queues():
            queue.close()


@pytest.fixture
def async_cache(request: pytest.FixtureRequest, cacheservice_cluster: LocalCluster) -> Client:  # noqa: ARG001
    """A Client connected to the test's own empty cache, for tests run by pytest-asyncio or AnyIO."""
    # Each of the two plugins has its own event loop, and the client must be closed on the test's loop.
    runner = "anyio" if "anyio_backend" in request.fixturenames else "asyncio"
    client: Client = request.getfixturevalue(f"_cacheservice_{runner}_client")
    return client


@asyncio_fixture
async def _cacheservice_asyncio_client(cacheservice_cluster: LocalCluster) -> AsyncIterator[Client]:
    client = Client(cacheservice_cluster.addresses, timeout=_TIMEOUT_SECONDS)
    yield client
    loop = client._loop
    if loop is None or loop.is_running() or loop.is_closed():
        await client.close()
    else:  # The test had a `loop_scope` of its own, and its loop is idle now.
        await asyncio.to_thread(loop.run_until_complete, client.close())


@pytest.fixture
async def _cacheservice_anyio_client(cacheservice_cluster: LocalCluster) -> AsyncIterator[Client]:
    async with Client(cacheservice_cluster.addresses, timeout=_TIMEOUT_SECONDS) as client:
        yield client
