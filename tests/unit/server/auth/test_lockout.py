"""No caller can take all open calls, connections, buffers or requests in flight of a node."""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from grpc_health.v1 import health_pb2

from cacheservice.client import Client
from cacheservice.errors import Overloaded
from cacheservice.rpc.channel import CallFailed, Channel, node_connector, stub
from cacheservice.server.app import NodeServer
from cacheservice.server.config import MiB
from cacheservice.util.certificates import Certificates, Tls
from cacheservice.v1 import cache_pb2
from cacheservice.wire.status import from_call
from tests.unit.rpc.handlers import only_builtin
from tests.unit.server.auth.access import RULES, Start, authority, hashed, identity, rules, start, write
from tests.unit.server.serving import address_of, started
from tests.waiting import until

__all__ = ["authority", "identity", "rules", "start"]

Connect = Callable[[NodeServer, str], Channel]
TOO_MANY = 150
"""More calls than fit into buffers of 1 MiB."""


@pytest.fixture(autouse=True)
def _small_buffers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.server.config.Settings.buffer_bytes", MiB)


@pytest.fixture
def connect(stack: AsyncExitStack, identity: Callable[[str], Tls]) -> Connect:
    """Opens a new channel as the named caller; without a name, in plaintext to the health port."""

    def open_channel(node: NodeServer, name: str) -> Channel:
        address = address_of(node) if name else f"127.0.0.1:{node.health_port}"
        channel = Channel(address, node_connector(MiB, Certificates(identity(name)) if name else None))
        stack.push_async_callback(channel.close)
        return channel

    return open_channel


async def hold_calls(channel: Channel, count: int) -> list[CallFailed]:
    """Opens streams that need no rights, and leaves them open. Returns the errors of the refused ones."""
    file: Any = health_pb2.DESCRIPTOR
    watch = stub(channel, file, "Health").Watch
    calls = [anext(watch(health_pb2.HealthCheckRequest())) for _ in range(count)]
    results = await asyncio.gather(*calls, return_exceptions=True)
    return [result for result in results if isinstance(result, CallFailed)]


async def get(channel: Channel) -> None:
    await stub(channel, cache_pb2.DESCRIPTOR, "CacheService").Get(
        cache_pb2.GetRequest(key="product:1"), timeout=60
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("greedy", "account"),
    [("shop.test", "shop"), ("nobody.test", "unknown callers"), ("", "unknown callers")],
)
async def test_open_calls_are_charged_to_their_caller(
    start: Start, connect: Connect, greedy: str, account: str
) -> None:
    node = await start(health_listen="127.0.0.1:0")
    channels = connect(node, greedy), connect(node, "token of web")
    refused = await hold_calls(channels[0], TOO_MANY)
    assert not await hold_calls(channels[1], 20)
    error = from_call(*refused[0].status)
    resource = error.metadata["resource"]
    assert resource in ("open calls", "waiting calls")  # A stream counts as waiting once it has begun.
    assert f"{account} has used up its share of this node's memory for {resource}" in error.message
    assert error.metadata["retry_after_ms"]
    assert not await hold_calls(connect(node, greedy), 1)  # Such as a health probe.
    for channel in channels:
        await channel.close()
    budgets = node._access.budgets.by_resource
    await until(lambda: not (budgets["open calls"].total or budgets["waiting calls"].total))


async def test_open_calls_are_limited_without_an_access_file(stack: AsyncExitStack, connect: Connect) -> None:
    node = await started(stack, health_listen="127.0.0.1:0")
    assert await hold_calls(connect(node, ""), TOO_MANY)


@pytest.mark.slow
@only_builtin
@pytest.mark.parametrize("greedy", ["shop.test", "nobody.test"])
async def test_a_caller_with_all_connections_loses_one_to_another(
    start: Start, connect: Connect, greedy: str
) -> None:
    node = await start(max_connections=3)
    for _ in range(3 + 8):  # The reserve for peers and probes, too.
        assert not await hold_calls(connect(node, greedy), 1)
    await get(connect(node, "token of web"))


@only_builtin
async def test_only_a_known_caller_with_fewer_connections_takes_one(start: Start, connect: Connect) -> None:
    node = await start(max_connections=3)
    for _ in range(3):
        await get(connect(node, "shop.test"))
    for name in ("nobody.test", "shop.test"):
        with pytest.raises(CallFailed, match="max_connections"):
            await get(connect(node, name))
    await get(connect(node, "token of web"))
    with pytest.raises(CallFailed, match="max_connections"):
        await get(connect(node, "token of web"))


@only_builtin
async def test_a_caller_keeps_its_share_of_buffers_that_others_have_filled(
    start: Start, connect: Connect
) -> None:
    node = await start()
    shop = stub(connect(node, "shop.test"), cache_pb2.DESCRIPTOR, "CacheService")
    await get(connect(node, "token of web"))
    buffers = node._buffers.of_clients
    buffers.used += 2 * MiB
    await shop.Set(cache_pb2.SetRequest(key="cart:1", value=bytes(50_000)), timeout=60)
    with pytest.raises(CallFailed, match="large messages in flight"):
        await shop.Set(cache_pb2.SetRequest(key="cart:1", value=bytes(200_000)), timeout=60)
    await until(lambda: not any(share.used for share in buffers.shares.values()))


async def test_requests_in_flight_are_charged_to_their_caller(
    start: Start, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = await start(max_in_flight=4)
    shop = stub(connect(node, "shop.test"), cache_pb2.DESCRIPTOR, "CacheService")
    responds = asyncio.Event()

    async def slow_page(*_: object) -> cache_pb2.ScanResponse:
        await responds.wait()
        return cache_pb2.ScanResponse()

    monkeypatch.setattr("cacheservice.server.listing.scan.ClusterScan.page", slow_page)
    request = cache_pb2.ScanRequest(prefix="cart:")
    scans = asyncio.gather(*(shop.Scan(request, timeout=60) for _ in range(5)), return_exceptions=True)
    await until(lambda: node._admission.count + node._admission.refused == 5)
    await get(connect(node, "token of web"))
    responds.set()
    refused = [str(result) for result in await scans if isinstance(result, CallFailed)]
    assert len(refused) == 2
    assert "shop has 3 requests in flight" in refused[0]
    await shop.Scan(request, timeout=60)


@only_builtin
async def test_a_revoked_token_loses_its_streams_and_its_applications_connections(
    start: Start,
    connect: Connect,
    identity: Callable[[str], Tls],
    rules: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("cacheservice.server.auth.reload.REVOCATION_GRACE_SECONDS", 0)
    node = await start(max_connections=6)
    server: Any = node._server
    async with Client(address_of(node), tls=identity("token of web"), timeout=60) as stolen:
        await stolen.get("product:1")
        while len(server._http2._admitted) < 6:
            await get(connect(node, "token of web"))
        write(rules, RULES.replace(hashed("of web"), hashed("newer")))
        await until(lambda: not len(server._pipelines._open))
        await get(connect(node, "token newer"))


@pytest.mark.slow
async def test_a_burst_of_calls_is_not_cancelled_at_random(stack: AsyncExitStack, connect: Connect) -> None:
    node = await started(stack, health_listen="127.0.0.1:0")
    refused = await asyncio.gather(*(hold_calls(connect(node, ""), 900) for _ in range(4)))
    assert {type(from_call(*error.status)) for errors in refused for error in errors} == {Overloaded}
