"""A client that sends whatever bytes a test wants to a server on a real socket."""

import asyncio
from contextlib import AsyncExitStack

import pytest
from hpack import Encoder

from cacheservice.rpc.http2 import frames
from cacheservice.rpc.http2.frames import PREFACE, Flag, FrameKind, frame
from cacheservice.rpc.http2.headers import request_headers
from tests.unit.rpc.echo import METHOD, Echoes

HELLO = PREFACE + frames.settings({})


class Client:
    """Speaks as much HTTP/2 as the test wants it to."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        self.encoder = Encoder()

    def send(self, data: bytes) -> None:
        self.writer.write(data)

    def call(self, number: int = 1, method: str = METHOD, *more: tuple[str, str]) -> None:
        headers = [*request_headers(method, "localhost", is_tls=False), *more]
        self.send(frame(FrameKind.HEADERS, Flag.END_HEADERS, number, self.encoder.encode(headers)))

    def message(self, content: bytes, number: int = 1) -> None:
        self.send(frame(FrameKind.DATA, 0, number, b"\0" + len(content).to_bytes(4) + content))

    async def heard(self, kind: int) -> bytes:
        """The payload of the next frame of the kind."""
        async with asyncio.timeout(20):
            while True:
                upper, lower, found, _, _ = frames.parse_header(await self.reader.readexactly(9), 0)
                payload = await self.reader.readexactly(upper << 8 | lower)
                if found == kind:
                    return payload

    async def is_closed(self) -> bool:
        """Whether the server closes the connection, sooner or later."""
        async with asyncio.timeout(20):
            try:
                while await self.reader.read(65_536):
                    pass
            except OSError:
                pass
        return True

    async def is_read(self) -> bool:
        """Whether the server reads all that was sent, sooner or later."""
        self.send(frame(FrameKind.PING, 0, 0, b"all read"))
        return await self.heard(FrameKind.PING) == b"all read"

    async def echoes(self) -> bool:
        self.message(b"still there")
        return (await self.heard(FrameKind.DATA))[5:] == b"still there"


@pytest.fixture(name="echoes")
async def echoes_fixture(stack: AsyncExitStack) -> Echoes:
    made = Echoes()
    stack.push_async_callback(made.close)
    return made


@pytest.fixture(name="port")
async def port_fixture(echoes: Echoes) -> int:
    return echoes.listen()


async def connected(stack: AsyncExitStack, port: int, hello: bytes = HELLO) -> Client:
    client = Client(*await asyncio.open_connection("127.0.0.1", port))
    stack.callback(client.writer.close)
    client.send(hello)
    return client
