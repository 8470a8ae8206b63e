"""A servicer with methods of every kind, and clients that call them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2
from hpack import Decoder, Encoder

from cacheservice.errors import NotReady, Overloaded
from cacheservice.rpc.builtin.calls import Methods
from cacheservice.rpc.http2 import frames
from cacheservice.rpc.http2.frames import PREFACE, Flag, FrameKind, Setting, frame
from cacheservice.rpc.http2.headers import request_headers
from cacheservice.rpc.http2.server import Server
from tests.unit.rpc.handlers import add_handlers
from tests.unit.server.serving import MAX_MESSAGE_BYTES, serving

SERVICE = "test.Test"
RESULTS = {
    b"refused": Overloaded("full", retry_after_ms="7"),
    b"defect": ZeroDivisionError("secret"),
}


class Servicer:
    """Whose requests and responses are bytes."""

    def __init__(self) -> None:
        self.begun = 0
        self.cancelled = 0
        self.asked = 0
        self.written = 0
        self.let_go = asyncio.Event()
        self.remaining: float | None = None

    async def one(self, request: bytes, context: Any) -> bytes:
        self.begun += 1
        self.remaining = context.time_remaining()
        if request in RESULTS:
            raise RESULTS[request]
        if request == b"abort":
            await context.abort(grpc.StatusCode.NOT_FOUND, "gone: 100 % \u00e9")
        if request == b"cancelled":
            raise asyncio.CancelledError
        if request.isdigit():
            return bytes(int(request))
        if request.startswith(b"slow"):
            try:
                await self.let_go.wait()
            except asyncio.CancelledError:
                self.cancelled += 1
                raise
        return request.upper()

    async def many(self, request: bytes, context: Any) -> None:
        size, count = map(int, request.split())
        try:
            for _ in range(count):
                await context.write(bytes(size))
                self.written += 1
            if not count:
                await self.let_go.wait()
        except asyncio.CancelledError:
            self.cancelled += 1
            raise

    async def generated(self, request: bytes, context: Any) -> AsyncIterator[bytes]:
        for each in request.split():
            if each == b"refused":
                raise NotReady("later")
            yield each

    async def both(self, requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        async for each in requests:
            self.asked += 1
            if each == b"wait":
                await self.let_go.wait()
            yield each.upper()

    async def all_of(self, requests: AsyncIterator[bytes], context: Any) -> bytes:
        return b"".join([each async for each in requests])


def _parsed(message: bytes) -> bytes:
    if message == b"malformed":
        health_pb2.HealthCheckRequest.FromString(b"\xff")
    return message


class Http2Client:
    """Gives windows only as it is told to, and counts what comes."""

    def __init__(self, writer: asyncio.StreamWriter, settings: dict[Setting, int]) -> None:
        self.received = 0
        """Bytes of DATA."""
        self.ended = 0
        """Streams."""
        self.statuses: list[str] = []
        self._last = -1
        self._table_size = settings.get(Setting.HEADER_TABLE_SIZE, 4_096)
        self._writer = writer
        self._encoder = Encoder()
        writer.write(PREFACE + frames.settings(settings))

    def call(self, path: str, message: bytes, *more: tuple[str, str]) -> None:
        self._last += 2
        headers = [*request_headers(path, "localhost", is_tls=False), *more]
        self._writer.write(
            frame(FrameKind.HEADERS, Flag.END_HEADERS, self._last, self._encoder.encode(headers))
        )
        content = b"\0" + len(message).to_bytes(4) + message
        self._writer.write(frame(FrameKind.DATA, Flag.END_STREAM, self._last, content))

    def takes(self, size: int) -> None:
        self._writer.write(frames.window_update(0, size) + frames.window_update(self._last, size))

    async def listen(self, reader: asyncio.StreamReader) -> None:
        decoder = Decoder()
        decoder.max_allowed_table_size = self._table_size
        while True:
            upper, lower, kind, flags, _ = frames.parse_header(await reader.readexactly(9), 0)
            payload = await reader.readexactly(upper << 8 | lower)
            if kind == FrameKind.DATA:
                self.received += len(payload)
            elif kind == FrameKind.HEADERS:
                fields = dict(decoder.decode(payload, raw=True))
                if b"grpc-status" in fields:
                    self.statuses.append(fields[b"grpc-status"].decode())
                self.ended += bool(flags & Flag.END_STREAM)


@asynccontextmanager
async def http2_client(
    methods: Methods, settings: dict[Setting, int] | None = None
) -> AsyncIterator[tuple[Http2Client, Server]]:
    server = Server(methods.handlers, MAX_MESSAGE_BYTES)
    port = server.bind("127.0.0.1", 0)
    server.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    client = Http2Client(writer, settings or {})
    listening = asyncio.create_task(client.listen(reader))
    try:
        yield client, server
    finally:
        listening.cancel()
        await asyncio.wait([listening])
        writer.close()
        await server.close()


@pytest.fixture(name="servicer")
def servicer_fixture() -> Servicer:
    return Servicer()


@pytest.fixture(name="methods")
def methods_fixture(servicer: Servicer) -> Methods:
    made = Methods()
    kinds = {
        "one": grpc.unary_unary_rpc_method_handler,
        "many": grpc.unary_stream_rpc_method_handler,
        "generated": grpc.unary_stream_rpc_method_handler,
        "both": grpc.stream_stream_rpc_method_handler,
        "all_of": grpc.stream_unary_rpc_method_handler,
    }
    handlers = {name: kind(getattr(servicer, name), _parsed, bytes) for name, kind in kinds.items()}
    add_handlers(made, SERVICE, handlers)
    return made


@pytest.fixture(name="channel")
async def channel_fixture(methods: Methods, stack: AsyncExitStack) -> grpc.aio.Channel:
    options = [("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)]
    return await stack.enter_async_context(serving(methods, options=options))


def one(channel: grpc.aio.Channel, request: bytes, **options: Any) -> Any:
    method: Any = channel.unary_unary(f"/{SERVICE}/one")
    return method(request, **options)


def many(channel: grpc.aio.Channel, request: bytes, name: str = "many") -> Any:
    method: Any = channel.unary_stream(f"/{SERVICE}/{name}")
    return method(request)


def both(channel: grpc.aio.Channel) -> Any:
    return channel.stream_stream(f"/{SERVICE}/both")()


async def failure(call: Any) -> grpc.aio.AioRpcError:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await asyncio.wait_for(call, 20)
    return caught.value
