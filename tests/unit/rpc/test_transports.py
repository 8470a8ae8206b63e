"""The contract of rpc.server.Server, for both implementations; and clusters with nodes of both kinds."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any
from unittest.mock import Mock

import grpc
import pytest

from cacheservice import Client
from cacheservice.errors import Overloaded, PermissionDenied
from cacheservice.rpc.builtin.server import BuiltinServer
from cacheservice.rpc.grpcio import GrpcioServer
from cacheservice.rpc.server import (
    Context,
    Identity,
    MaybePending,
    Method,
    PendingResponse,
    Server,
    ServerOptions,
)
from cacheservice.server.config import Settings
from tests.grpcio import from_rpc_error
from tests.unit.rpc.handlers import pipelined
from tests.unit.rpc.methods import failure
from tests.unit.server.serving import address_of, settled, started
from tests.waiting import until

MAX_BYTES = 1_000


class Service:
    """Echoes requests. The response to b"later" is pending until `later` is done."""

    def __init__(self) -> None:
        self.later: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self.begun = self.built = 0

    def begin(self, request: bytes, _: object = None) -> MaybePending:
        self.begun += 1
        if request == b"bug":
            raise KeyError("secret")
        if request == b"full":
            raise Overloaded("full", retry_after_ms="7")
        if request == b"large":
            return bytes(MAX_BYTES + 1)
        return PendingResponse(self.later, self._build) if request == b"later" else request

    def _build(self) -> bytes:
        self.built += 1
        return self.later.result()

    async def watch(self, request: bytes, context: Context) -> None:
        await context.write(request)
        await asyncio.Event().wait()


def refuse_marked(caller: Identity, _: str) -> None:
    if "cacheservice-marked" in caller.headers:
        raise PermissionDenied("cacheservice-marked")


@pytest.fixture
async def service() -> Service:
    return Service()


@pytest.fixture(params=[BuiltinServer, GrpcioServer])
async def server(request: pytest.FixtureRequest) -> AsyncIterator[Server]:
    made = request.param(ServerOptions(MAX_BYTES, check=refuse_marked))
    yield made
    await made.stop(0)


@pytest.fixture
async def channel(server: Server, service: Service) -> AsyncIterator[grpc.aio.Channel]:
    port = server.bind("127.0.0.1", 0)
    methods = {
        "/t.T/Unary": Method(service.begin, bytes, bytes),
        "/t.T/Watch": Method(service.watch, bytes, bytes, response_streaming=True),
        "/t.T/Pipeline": pipelined(bytes, service.begin),
    }
    await server.start(methods)
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as opened:
        yield opened


@pytest.mark.parametrize(
    ("message", "error"),
    [
        (b"bug", "InternalError"),
        (b"full", "Overloaded"),
        (b"large", "AnswerTooLarge"),
        pytest.param(bytes(MAX_BYTES + 1), "ResourceExhausted", id="large request"),
    ],
)
async def test_errors_become_statuses(channel: Any, message: bytes, error: str) -> None:
    received = from_rpc_error(await failure(channel.unary_unary("/t.T/Unary")(message)))
    assert type(received).__name__ == error
    assert "secret" not in received.message


async def test_a_caller_is_refused_before_it_sends_a_request(channel: Any) -> None:
    call = channel.stream_stream("/t.T/Unary")(metadata=[("cacheservice-marked", "yes")])
    assert await call.code() == grpc.StatusCode.PERMISSION_DENIED


@pytest.mark.parametrize("timeout", [None, 600])
@pytest.mark.parametrize("kind", [BuiltinServer, GrpcioServer])
async def test_a_new_verdict_applies_to_headers_that_were_accepted(
    kind: Any, timeout: float | None, service: Service
) -> None:
    check = Mock(return_value=None)
    server = kind(ServerOptions(MAX_BYTES, check=check))
    port = server.bind("127.0.0.1", 0)
    await server.start({"/t.T/Unary": Method(service.begin, bytes, bytes)})
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            call: Any = channel.unary_unary("/t.T/Unary")
            for _ in range(4):
                await call(b"", timeout=timeout)
            check.side_effect = PermissionDenied("revoked")
            server.end_calls(check)
            for _ in range(2):
                assert await call(b"", timeout=timeout).code() == grpc.StatusCode.PERMISSION_DENIED
    finally:
        await server.stop(0)


async def test_a_pending_response_is_built_even_if_its_caller_has_gone(
    channel: Any, service: Service
) -> None:
    call = channel.unary_unary("/t.T/Unary")(b"later")
    await until(lambda: service.begun)
    call.cancel()
    await until(lambda: service.built == 1)


async def test_a_cancelled_future_ends_its_call(channel: Any, service: Service) -> None:
    service.later.cancel()
    assert await channel.unary_unary("/t.T/Unary")(b"later").code() == grpc.StatusCode.CANCELLED


@pytest.mark.parametrize("path", ["/t.T/Watch", "/t.T/Pipeline"])
async def test_open_streams_end_when_they_are_revoked(channel: Any, server: Server, path: str) -> None:
    def revoke(*_: object) -> None:
        raise PermissionDenied("revoked")

    call = channel.stream_stream(path)()
    await call.write(b"first")
    if path.endswith("Watch"):
        await call.done_writing()
    assert await call.read() == b"first"
    server.end_calls(revoke)
    assert (await failure(call.read())).details() == "revoked"


async def test_a_pipeline_responds_out_of_order_and_completes_before_the_server_stops(
    channel: Any, server: Server, service: Service
) -> None:
    call = channel.stream_stream("/t.T/Pipeline")()
    await call.write(b"later")
    await call.write(b"now")
    assert await call.read() == b"now"
    stopping = asyncio.ensure_future(server.stop(60))
    asyncio.get_running_loop().call_soon(service.later.set_result, b"at last")
    assert await call.read() == b"at last"
    assert await call.code() == grpc.StatusCode.OK
    await stopping


async def test_calls_beyond_the_grace_period_may_be_retried_elsewhere(channel: Any, server: Server) -> None:
    call = channel.unary_stream("/t.T/Watch")(b"first")
    await call.read()
    await server.stop(0)
    assert await call.code() == grpc.StatusCode.UNAVAILABLE


async def test_a_server_that_never_started_frees_its_port(server: Server) -> None:
    port = server.bind("127.0.0.1", 0)
    await server.stop(0)
    socket.create_server(("127.0.0.1", port)).close()


@pytest.mark.slow
@pytest.mark.usefixtures("ignore_stalls")
@pytest.mark.parametrize("kinds", [("builtin", "grpcio"), ("grpcio", "builtin")], ids="-".join)
async def test_nodes_of_both_kinds_forward_and_hand_off(
    stack: AsyncExitStack, kinds: tuple[str, str]
) -> None:
    staying = await started(stack, node_id="n1", transport=kinds[0], replication_factor=1)
    leaving = await started(
        stack,
        node_id="n2",
        transport=kinds[1],
        replication_factor=1,
        seeds=(address_of(staying),),
        drain_seconds=60,
    )
    await settled(staying, leaving)
    entries = {f"k{number}": b"v" for number in range(50)}
    async with Client(address_of(staying), routing="proxy", timeout=20) as cache:
        await cache.set_many(entries)
        assert 0 < len(staying._node.shard.store) < len(entries)
        await leaving.stop()
        assert await cache.get_many(list(entries)) == entries


@pytest.mark.parametrize(
    "setting",
    [
        {"max_buffer_memory": "64MiB"},
        {"max_connection_memory": "1MiB"},
        {"max_connections": 9},
        {"tls_client_auth": "optional"},
    ],
)
def test_settings_that_grpcio_cannot_honour_are_refused(setting: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=f"grpcio does not support {next(iter(setting))}"):
        Settings(transport="grpcio", **setting)
