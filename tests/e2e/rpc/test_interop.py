"""gRPC's official interoperability tests (grpc/doc/interop-test-descriptions.md), played by grpc-go's client.

It lacks those with compressed messages, which grpcio plays here, or a client that sends single frames.
"""

import asyncio
import gzip
import os
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from typing import Any

import grpc
import pytest

from cacheservice.rpc.http2.frames import Flag, FrameKind, frame
from cacheservice.rpc.http2.server import Server
from tests.e2e.rpc.interop_service import SERVICE, interop_methods, message
from tests.unit.rpc.methods import failure, http2_client
from tests.unit.rpc.raw_client import connected
from tests.unit.server.serving import MAX_MESSAGE_BYTES, serving
from tests.waiting import until

CASES = (
    "empty_unary",
    "large_unary",
    "client_streaming",
    "server_streaming",
    "ping_pong",
    "empty_stream",
    "custom_metadata",
    "status_code_and_message",
    "special_status_message",
    "unimplemented_method",
    "unimplemented_service",
    "cancel_after_begin",
    "cancel_after_first_response",
    "timeout_on_sleeping_server",
)


@pytest.fixture
async def port() -> AsyncIterator[int]:
    methods = interop_methods()
    server = Server(methods.handlers, MAX_MESSAGE_BYTES)
    port = server.bind("127.0.0.1", 0)
    server.start()
    yield port
    await methods.finish(0)
    await server.close()


@pytest.mark.parametrize("case", CASES)
async def test_the_official_interop_case_passes(port: int, tool: Callable[[str], str], case: str) -> None:
    command = (tool("client"), "--server_host=127.0.0.1", f"--server_port={port}", f"--test_case={case}")
    playing = await asyncio.create_subprocess_exec(
        *command, env={**os.environ, "GRPC_GO_LOG_SEVERITY_LEVEL": "info"}, stderr=asyncio.subprocess.PIPE
    )
    _, said = await playing.communicate()
    assert playing.returncode == 0, said.decode()
    assert b" done\n" in said.lower(), said.decode()


def method(channel: grpc.aio.Channel, kind: str, name: str, request: str, response: str) -> Any:
    """A method of the service, to call."""
    made = getattr(channel, kind)
    return made(f"/{SERVICE}/{name}", message(request).SerializeToString, message(response).FromString)


async def test_the_server_sees_whether_a_unary_request_was_compressed() -> None:
    """client_compressed_unary, beginning with its probe."""

    def request(expect_compressed: bool) -> Any:
        return message("SimpleRequest")(
            response_size=314_159,
            payload={"body": bytes(271_828)},
            expect_compressed={"value": expect_compressed},
        )

    async with serving(interop_methods()) as channel:
        ask = method(channel, "unary_unary", "UnaryCall", "SimpleRequest", "SimpleResponse")
        assert (await failure(ask(request(True)))).code() == grpc.StatusCode.INVALID_ARGUMENT
        assert (await ask(request(True), compression=grpc.Compression.Gzip)).payload.body == bytes(314_159)
        assert (await ask(request(False))).payload.body == bytes(314_159)


async def test_compressed_unary_calls_return_their_payload() -> None:
    """server_compressed_unary, with compressed requests."""
    async with serving(interop_methods(), compression=grpc.Compression.Gzip) as channel:
        ask = method(channel, "unary_unary", "UnaryCall", "SimpleRequest", "SimpleResponse")
        for is_compressed in (True, False):
            request = message("SimpleRequest")(
                response_size=314_159,
                payload={"body": bytes(271_828)},
                response_compressed={"value": is_compressed},
            )
            assert (await ask(request)).payload.body == bytes(314_159)


@pytest.mark.parametrize(("accepted", "is_compressed"), [("identity, gzip", True), ("deflate", False)])
async def test_responses_are_compressed_for_callers_that_accept_it(
    accepted: str, is_compressed: bool
) -> None:
    request = message("SimpleRequest")(response_size=10_000, response_compressed={"value": True})
    async with http2_client(interop_methods()) as (client, _):
        client.call(f"/{SERVICE}/UnaryCall", request.SerializeToString(), ("grpc-accept-encoding", accepted))
        await until(lambda: client.statuses)
    assert client.statuses == ["0"]
    assert (client.received < 1_000) == is_compressed


def part_of_input(size: int, *, expect_compressed: bool) -> Any:
    kind = message("StreamingInputCallRequest")
    return kind(payload={"body": bytes(size)}, expect_compressed={"value": expect_compressed})


async def test_compressed_requests_of_a_stream() -> None:
    """client_compressed_streaming, beginning with its probe. grpcio can only compress all requests."""
    name = "StreamingInputCall"
    requests = [part_of_input(size, expect_compressed=True) for size in (27_182, 45_904)]
    async with serving(interop_methods()) as channel:
        ask = method(channel, "stream_unary", name, f"{name}Request", f"{name}Response")
        assert (await failure(ask(iter(requests[:1])))).code() == grpc.StatusCode.INVALID_ARGUMENT
        response = await ask(iter(requests), compression=grpc.Compression.Gzip)
    assert response.aggregated_payload_size == 73_086


async def test_a_client_stream_may_mix_compressed_and_plain_requests(
    port: int, stack: AsyncExitStack
) -> None:
    """The rest of client_compressed_streaming: only the first request is compressed."""
    first = gzip.compress(part_of_input(27_182, expect_compressed=True).SerializeToString())
    client = await connected(stack, port)
    client.call(1, f"/{SERVICE}/StreamingInputCall", ("grpc-encoding", "gzip"))
    client.send(frame(FrameKind.DATA, 0, 1, b"\1" + len(first).to_bytes(4) + first))
    client.message(part_of_input(45_904, expect_compressed=False).SerializeToString())
    client.send(frame(FrameKind.DATA, Flag.END_STREAM, 1))
    response = message("StreamingInputCallResponse").FromString((await client.heard(FrameKind.DATA))[5:])
    assert response.aggregated_payload_size == 73_086


async def test_a_stream_may_mix_compressed_and_plain_messages() -> None:
    """server_compressed_streaming."""
    sizes = [(31_415, True), (92_653, False), (1, True)]
    async with serving(interop_methods()) as channel:
        name = "StreamingOutputCall"
        ask = method(channel, "unary_stream", name, f"{name}Request", f"{name}Response")
        request = message(f"{name}Request")(
            response_parameters=[{"size": size, "compressed": {"value": is_it}} for size, is_it in sizes]
        )
        received = [len(response.payload.body) async for response in ask(request)]
    assert received == [size for size, _ in sizes]
