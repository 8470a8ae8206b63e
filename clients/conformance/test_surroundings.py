"""Scenarios with what surrounds a client: its environment, its process, and servers that hang or refuse."""

import asyncio
import signal
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import pytest

from cacheservice.testing import NodeProcess, ProcessCluster, free_port
from clients.conformance.adapter import Adapter, CallError, polling, started

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]


@pytest.fixture(scope="module")
def lone_node() -> Iterator[NodeProcess]:
    with ProcessCluster(1) as cluster:
        yield cluster["n1"]


@pytest.fixture
def node(lone_node: NodeProcess) -> Iterator[NodeProcess]:
    yield lone_node
    lone_node.resume()


async def until_served(client: Adapter) -> None:
    async for _ in polling():
        with suppress(CallError):
            await client("get", key="any")
            break


async def load(client: Adapter, key: str, **options: int) -> bool:
    """Whether a call gets a value, from the cache or from a loader that returns at once."""
    call, loading = client("get_or_load", key=key, **options), asyncio.ensure_future(client.loads.get())
    await asyncio.wait((call, loading), return_when=asyncio.FIRST_COMPLETED)
    if not loading.cancel():
        await client("loaded", call=loading.result(), value=1)
    [result] = await asyncio.gather(call, return_exceptions=True)
    return bool(result == 1)


async def test_proxies_for_the_web_are_not_used(
    adapter: Adapter, commands: dict[str, list[str]], node: NodeProcess, key: str
) -> None:
    proxies = dict.fromkeys(("http_proxy", "https_proxy", "grpc_proxy", "all_proxy"), "http://127.0.0.1:1")
    variables = {
        case(name): url for name, url in (proxies | {"no_proxy": ""}).items() for case in (str, str.upper)
    }
    target = node.address.replace("127.0.0.1", "0.0.0.0")  # Go never sends loopback addresses to a proxy.
    if adapter.language == "java":  # The JVM takes 0.0.0.0 for its host, and has properties for proxies.
        target = node.address
        properties = "-Dhttps.proxyHost=127.0.0.1 -Dhttps.proxyPort=1 -Dhttp.nonProxyHosts="
        variables["JAVA_TOOL_OPTIONS"] = properties
    async with started(adapter.language, commands[adapter.language], **variables) as own, own.opened(target):
        assert await own("increment", key=key, delta="1") == "1"


async def test_a_hung_node_is_noticed_although_callers_give_up_first(
    adapters: list[Adapter], node: NodeProcess, key: str
) -> None:
    async def play(adapter: Adapter) -> None:
        async with adapter.opened(node.address, timeout_ms=2_000) as client:
            await until_served(client)
            await steps.wait()
            node.pause()
            await steps.wait()
            in_a_row = 0
            async for _ in polling():
                in_a_row = in_a_row + 1 if await load(client, f"{key}:{client}", deadline_ms=400) else 0
                if in_a_row == 30:  # That takes longer than the pause between two probes.
                    break
            await steps.wait()
            node.resume()
            async for _ in polling():
                with suppress(CallError):
                    if await load(client, f"{key}:{client}") and await client("get", key=f"{key}:{client}"):
                        break

    steps = asyncio.Barrier(len(adapters))
    async with asyncio.TaskGroup() as tasks:
        for adapter in adapters:
            tasks.create_task(play(adapter))


@pytest.mark.parametrize("is_connected", [True, False], ids=["connected", "connecting"])
async def test_a_program_ends_although_its_node_hangs(
    adapter: Adapter, commands: dict[str, list[str]], node: NodeProcess, is_connected: bool
) -> None:
    if not is_connected:
        node.pause()
    async with (
        started(adapter.language, commands[adapter.language]) as own,
        own.opened(node.address, timeout_ms=500),
    ):
        if is_connected:
            await until_served(own)
            node.pause()
        with pytest.raises(CallError, match=r"UNAVAILABLE|DEADLINE_EXCEEDED"):
            await own("get", key="any")


async def test_a_process_goes_on_after_it_was_frozen(adapter: Adapter, node: NodeProcess, key: str) -> None:
    """As a serverless function is between two requests. Meanwhile it loses its lease and its connection."""
    async with adapter.opened(node.address) as client:
        call = client("get_or_load", key=key)
        await client.next_load()
        client.process.send_signal(signal.SIGSTOP)
        await asyncio.to_thread(node.restart)
        client.process.send_signal(signal.SIGCONT)
        await client("loaded", call=call.id, value=1)
        assert await call == 1
        await until_served(client)


async def test_a_call_that_times_out_names_the_last_reason_of_a_node(
    adapters: list[Adapter], key: str
) -> None:
    async def play(adapter: Adapter) -> None:
        async with adapter.opened(*addresses, timeout_ms=3_000) as client:
            await until_served(client)
            await steps.wait()
            for node in cluster.nodes[1:]:
                node.pause()
            async for _ in polling():
                [result] = await asyncio.gather(client("set", key=key, value=1), return_exceptions=True)
                if "min_members" in str(result):
                    break

    steps = asyncio.Barrier(len(adapters))
    with await asyncio.to_thread(ProcessCluster, 2, min_members=2) as cluster:
        addresses = cluster.addresses
        await asyncio.gather(*map(play, adapters))


async def test_another_servers_port_is_an_error(adapter: Adapter, key: str) -> None:
    class Silent(BaseHTTPRequestHandler):
        def log_message(self, *_: object) -> None:
            pass

    with HTTPServer(("127.0.0.1", free_port()), Silent) as server:
        server.handle_error = lambda *_: None  # type: ignore[method-assign]
        Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            async with adapter.opened(f"127.0.0.1:{server.server_port}", timeout_ms=1_000) as client:
                with pytest.raises(CallError, match=r"UNAVAILABLE|DEADLINE_EXCEEDED"):
                    await client("get", key=key)
        finally:
            server.shutdown()
