"""Near caches while nodes are killed or pause: nothing old is served for longer than the bound."""

import asyncio
import signal
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Literal

import pytest

from cacheservice.client import Client, NearCache, SyncClient
from cacheservice.client.near_cache.tracked.watch import LIVE_SECONDS
from cacheservice.errors import CacheServiceError
from cacheservice.testing import ProcessCluster
from tests.e2e.processes import PATIENT, settled

NAMES = ("n1", "n2", "n3")
KEYS = [f"near:{number}" for number in range(60)]
DEADLINE_SECONDS = 30


@pytest.fixture
def cluster(tmp_path: Path, fault: signal.Signals) -> Iterator[ProcessCluster]:
    """A paused node must be excluded at once, so that its keys are overwritten meanwhile."""
    made = ProcessCluster(len(NAMES), *(() if fault == signal.SIGSTOP else PATIENT), folder=tmp_path)
    yield settled(made)
    made.stop()


@pytest.fixture
async def stack() -> AsyncIterator[AsyncExitStack]:
    async with AsyncExitStack() as opened:
        yield opened


class Values:
    """What was written to each key, and acknowledged when."""

    def __init__(self, writer: Client, reader: Client) -> None:
        self._writer = writer
        self._reader = reader
        self._acknowledged: dict[str, list[tuple[float, int]]] = {key: [] for key in KEYS}
        self.written = 0
        self.copies = 0

    async def write(self, key: str) -> None:
        """Until it is acknowledged."""
        async with asyncio.timeout(DEADLINE_SECONDS):
            while True:
                self.written += 1
                try:
                    await self._writer.set(key, b"%d" % self.written)
                except CacheServiceError:
                    continue
                self._acknowledged[key].append((time.monotonic(), self.written))
                return

    async def check(self) -> None:
        """Reads all keys; none may have a value that was overwritten too long before."""
        near: Any = self._reader._near
        self.copies = sum(near.copies.get(key) is not None for key in KEYS)
        asked_at = time.monotonic()
        try:
            found = await self._reader.get_many(KEYS)
        except CacheServiceError:
            return
        for key, value in found.items():
            known = [number for at, number in self._acknowledged[key] if at < asked_at - LIVE_SECONDS]
            assert int(value) >= max(known, default=0), key

    async def go_on(self, seconds: float) -> None:
        """Writes and reads for so long."""
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            await self.write(KEYS[self.written % len(KEYS)])
            await self.check()
            await asyncio.sleep(0.01)  # Think time, which leaves the cores to other tests.

    async def all_are_kept(self) -> None:
        async with asyncio.timeout(DEADLINE_SECONDS):
            while self.copies < len(KEYS):
                await self.check()


@pytest.mark.parametrize(
    ("routing", "fault"),
    [
        ("direct", signal.SIGSTOP),
        pytest.param("proxy", signal.SIGKILL, marks=pytest.mark.soak),
        pytest.param("direct", signal.SIGKILL, marks=pytest.mark.soak),
        pytest.param("proxy", signal.SIGSTOP, marks=pytest.mark.soak),
    ],
)
async def test_nothing_old_is_served_when_a_node_fails(
    cluster: ProcessCluster,
    stack: AsyncExitStack,
    routing: Literal["direct", "proxy"],
    fault: signal.Signals,
) -> None:
    writer = await stack.enter_async_context(Client(cluster.addresses, timeout=5))
    reader = await stack.enter_async_context(
        Client(cluster["n1"].address, timeout=5, routing=routing, near_cache=NearCache())
    )
    values = Values(writer, reader)
    for key in KEYS:
        await values.write(key)
    await values.all_are_kept()
    cluster["n2"].signal(fault)
    await values.go_on(2 * LIVE_SECONDS)
    if fault == signal.SIGSTOP:
        cluster["n2"].resume()
    else:
        cluster["n2"].process.wait()
    await values.go_on(LIVE_SECONDS)
    await values.all_are_kept()


async def test_nothing_old_is_served_after_the_reader_itself_stood_still(
    own_cluster: ProcessCluster, stack: AsyncExitStack
) -> None:
    """What its streams have for it then begins with what happened first."""
    reader = await stack.enter_async_context(
        Client(own_cluster.addresses, timeout=20, near_cache=NearCache())
    )
    values = Values(reader, reader)
    for key in KEYS:
        await values.write(key)
    await values.all_are_kept()
    with SyncClient(own_cluster.addresses, timeout=20) as other:
        time.sleep(1.5 * LIVE_SECONDS)  # noqa: ASYNC251
        for key in KEYS:
            other.set(key, b"0")
        time.sleep(1.5 * LIVE_SECONDS)  # noqa: ASYNC251
    near: Any = reader._near
    for _ in range(1_000):
        assert all(near.copies.get(key) in (None, b"0") for key in KEYS)
        await asyncio.sleep(0)
    assert await reader.get_many(KEYS) == dict.fromkeys(KEYS, b"0")
