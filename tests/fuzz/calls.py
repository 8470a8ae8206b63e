"""Unary calls must end alike whether they arrive in one read, and so begin without a stream, or in pieces."""

import asyncio
from collections.abc import Iterator
from typing import Any

from hpack import Encoder, NeverIndexedHeaderTuple

from cacheservice.errors import NotReady
from cacheservice.rpc.builtin.calls import Methods
from cacheservice.rpc.http2 import frames
from cacheservice.rpc.http2.connection import Connection
from cacheservice.rpc.http2.dispatch import CallDispatcher
from cacheservice.rpc.http2.frames import PREFACE, ErrorCode, Flag, FrameKind, ProtocolError, Setting, frame
from cacheservice.rpc.http2.headers import request_headers
from cacheservice.rpc.server import Context, Method, PendingResponse

_PATH = "/test.Test/Call"
_HEADERS = Encoder().encode(
    [NeverIndexedHeaderTuple(*each) for each in request_headers(_PATH, "localhost", is_tls=False)]
)


def call(stream: int, request: bytes, between: bytes = b"") -> bytes:
    data = frame(FrameKind.DATA, Flag.END_STREAM, stream, b"\0" + len(request).to_bytes(4) + request)
    return frame(FrameKind.HEADERS, Flag.END_HEADERS, stream, _HEADERS) + between + data


class Served:
    """A server's connection that has accepted the headers of `call`, on stream 1."""

    def __init__(self) -> None:
        self.written = bytearray()
        self.open_streams: list[int] = []
        """How many streams the connection had at each call of the method."""
        methods = Methods()
        methods.add(_PATH, Method(self._handle, bytes, bytes, needs_task=False), has_priority=True)
        accept = CallDispatcher(methods.handlers, None, None).accept
        write = self.written.extend
        self.connection = Connection(write, lambda parts: write(b"".join(parts)), 30_000, accept)
        self.connection.receive(PREFACE + frames.settings({}) + call(1, b""))

    def _handle(self, request: bytes, context: Context) -> Any:
        self.open_streams.append(len(self.connection.streams))
        if request == b"fail":
            raise NotReady("later")
        if request.startswith(b"wait"):
            return PendingResponse(asyncio.Future(), bytes)
        if request == b"note":
            context.set_trailing_metadata((("note", "1"),))
        return bytes(int(request[:5])) if request.isdigit() else request


def _frames_in(data: bytes) -> Iterator[bytes]:
    while data:
        size = frames.HEADER_BYTES + int.from_bytes(data[:3])
        yield data[:size]
        data = data[size:]


def _outcome(reads: list[bytes]) -> object:
    """Returns what was sent, and what is still open and charged; None after a violation of the protocol."""
    served = Served()
    connection, budget = served.connection, served.connection.budget
    try:
        for data in reads:
            connection.receive(data)
    except ProtocolError:
        return None
    else:
        streams = [(each.id, each.call_bytes, each.send_window) for each in connection.streams]
        return bytes(served.written), streams, budget.held, connection.send_window
    finally:
        connection.lost("the end")
        assert budget.held == budget.shared_budget.call_bytes == 0


async def _compare(data: bytes) -> None:
    pieces = list(_frames_in(data))
    _outcome([data])
    # Queued data leaves at the end of a read, so both sides end one wherever a window may have grown.
    reads = [b""]
    for piece in pieces:
        reads[-1] += piece
        if piece[3:4] in (bytes([FrameKind.SETTINGS]), bytes([FrameKind.WINDOW_UPDATE])):
            reads.append(b"")
    assert _outcome(reads) == _outcome(pieces)


def serve_calls(data: bytes) -> None:
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(_compare(data))


def seeds() -> Iterator[bytes]:
    requests = [b"note", b"a", b"fail", b"wait" * 300, b"40000", b"20000", *[b"16000"] * 3, b"b"]
    yield b"".join(call(3 + 2 * number, each) for number, each in enumerate(requests))
    yield b"".join(call(stream, b"wait") for stream in range(3, 33, 2)) + frames.reset(5, ErrorCode.CANCEL)
    narrow = frames.settings({Setting.INITIAL_WINDOW_SIZE: 7})
    yield narrow + call(3, b"ab") + call(5, b"abc") + call(7, b"abc", frames.window_update(7, 5))
