"""One side of a connection, for tests of what the other side may send."""

import sys

import pytest
from hpack import Encoder

from cacheservice.rpc.http2 import frames
from cacheservice.rpc.http2.connection import Connection, Stream
from cacheservice.rpc.http2.frames import PREFACE, ErrorCode, Flag, FrameKind, ProtocolError, frame
from cacheservice.rpc.http2.headers import encode_headers
from tests.unit.rpc.both_ends import MAX_MESSAGE_BYTES, REQUEST, Heard, joining

END_HEADERS, END_STREAM = Flag.END_HEADERS, Flag.END_STREAM
SETTINGS = frames.settings({})


class Victim:
    """One side, with a stream that is open, and what it has written."""

    def __init__(self, is_server: bool) -> None:
        self.written: list[bytes] = []
        self.heard: list[Heard] = []
        accept = self._accept if is_server else None
        write = self.written.append
        self.connection = Connection(write, joining(write), MAX_MESSAGE_BYTES, accept)
        self.connection.begin()
        self.connection.receive((PREFACE if is_server else b"") + SETTINGS)
        self.encoder = Encoder()
        if is_server:
            self.receive(self.headers(1))
        else:
            self.heard.append(Heard())
            self.connection.open(encode_headers(REQUEST), self.heard[0])

    def _accept(self, stream: Stream, headers: dict[str, str]) -> None:
        self.heard.append(Heard())
        stream.receiver = self.heard[-1]
        stream.send_headers()

    def headers(self, stream: int, flags: int = END_HEADERS) -> bytes:
        return frame(FrameKind.HEADERS, flags, stream, self.encoder.encode(REQUEST))

    def receive(self, data: bytes) -> None:
        self.connection.receive(data)

    def refuses(self, data: bytes, code: ErrorCode) -> None:
        """Ends the connection, and tells the other side why."""
        with pytest.raises(ProtocolError) as caught:
            self.receive(data)
        assert caught.value.code == code
        assert self.written[-1][3] == FrameKind.GOAWAY
        assert int.from_bytes(self.written[-1][13:17]) == code

    def has_reset(self, number: int, code: ErrorCode) -> None:
        """Has ended the stream, and nothing else."""
        assert frames.reset(number, code) in self.written
        assert number not in [stream.id for stream in self.connection.streams]
        assert len(self.heard[0].ends) == 1


def held(connection: Connection) -> int:
    """Bytes that the connection keeps for what may come, about."""
    parts = [part for stream in connection.streams for part in stream._parts]
    return len(connection._buffer) + len(connection.headers._block) + sum(map(sys.getsizeof, parts))
