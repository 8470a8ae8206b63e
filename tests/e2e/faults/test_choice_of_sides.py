"""Which side of a partition each kind of client uses. Its only target is the node that is cut off."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from cacheservice import Client, SyncClient
from cacheservice.errors import CacheServiceError
from cacheservice.testing import NodeProcess
from clients.conformance.adapter import TIMEOUT_MS, Adapter, CallError, polling, started
from clients.conformance.languages import BUILDERS
from tests.e2e.network import OBSERVER, NodesOnHosts, require_privileges
from tests.e2e.processes import FAILOVER, read_via

pytestmark = pytest.mark.network

Write = Callable[[str], Awaitable[object]]
_numbers = count()


@pytest.fixture(scope="module")
def commands() -> dict[str, list[str]]:
    require_privileges()
    return {language: build() for language, build in BUILDERS.items()}


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[NodesOnHosts]:
    nodes = NodesOnHosts(tmp_path, 3, *FAILOVER)
    yield nodes
    nodes.stop()


@asynccontextmanager
async def clients(
    commands: dict[str, list[str]], target: str, timeout_ms: int = TIMEOUT_MS
) -> AsyncIterator[dict[str, Write]]:
    """Opens a client of each kind. Yields for each a function that writes a key."""

    def write(adapter: Adapter, key: str) -> Awaitable[object]:
        return adapter("set", key=key, value=1)

    async with AsyncExitStack() as stack:
        blocking = stack.enter_context(SyncClient(target, timeout=timeout_ms / 1_000))
        writes: dict[str, Write] = {"sync": lambda key: asyncio.to_thread(blocking.set, key, b"1")}
        for language, command in commands.items():
            adapter = await stack.enter_async_context(started(language, command))
            await stack.enter_async_context(adapter.opened(target, timeout_ms=timeout_ms))
            writes[language] = partial(write, adapter)
        yield writes


async def write_keys(name: str, write: Write) -> list[str]:
    """Writes ten new keys, and returns those that were acknowledged."""
    written = []
    for key in [f"{name}:{next(_numbers)}" for _ in range(10)]:
        with suppress(CallError, CacheServiceError):
            await write(key)
            written.append(key)
    return written


async def missing_at(node: NodeProcess, keys: list[str]) -> list[str]:
    found = await asyncio.to_thread(read_via, node, keys)
    return [key for key in keys if not isinstance(found.get(key), tuple)]


async def until_writes_reach(node: NodeProcess, writes: dict[str, Write]) -> None:
    async def until_reached(name: str) -> None:
        async for _ in polling():
            keys = await write_keys(name, writes[name])
            if len(keys) == 10 and not await missing_at(node, keys):
                return

    await asyncio.gather(*map(until_reached, writes))


async def test_clients_use_the_minority_only_while_the_majority_is_out_of_reach(
    commands: dict[str, list[str]], nodes: NodesOnHosts
) -> None:
    cut_off, other, _ = nodes.nodes
    async with clients(commands, cut_off.address) as writes:
        await until_writes_reach(other, writes)
        assert not any(node.topology().lacks_majority for node in nodes.nodes)
        nodes.network.cut(1, [2, 3])
        acknowledged: list[str] = []
        is_split = asyncio.Event()

        async def keep_writing(name: str) -> None:
            while not is_split.is_set():
                acknowledged.extend(await write_keys(name, writes[name]))
                await asyncio.sleep(0.5)
            last = await write_keys(name, writes[name])
            assert len(last) == 10
            acknowledged.extend(last)

        async with asyncio.TaskGroup() as tasks, Client(cut_off.address, routing="proxy") as beside:
            for name in writes:
                tasks.create_task(keep_writing(name))
            async for _ in polling():
                with suppress(CacheServiceError):
                    await beside.set("minority", b"1")
                    if nodes.views() == [{"n1"}, {"n2", "n3"}, {"n2", "n3"}]:
                        break
            is_split.set()
        assert [node.topology().lacks_majority for node in nodes.nodes] == [True, False, False]
        assert await missing_at(other, acknowledged) == []

    # New clients learn of the majority only as the dead members of the minority's topology.
    async with clients(commands, cut_off.address, 3_000) as writes:
        await until_writes_reach(other, writes)
        for host in (2, 3):
            nodes.network.cut(host, [OBSERVER])
        await until_writes_reach(cut_off, writes)
        nodes.network.heal(2, 3)
        await until_writes_reach(other, writes)
