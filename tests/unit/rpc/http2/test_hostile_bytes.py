"""Bytes of somebody who does not keep to the protocol: they cost that connection, and nothing else."""

from contextlib import suppress

import pytest
from hpack import Encoder
from hypothesis import given, settings
from hypothesis import strategies as st

from cacheservice.rpc.http2 import frames
from cacheservice.rpc.http2.connection import Connection
from cacheservice.rpc.http2.frames import (
    MAX_BLOCK_BYTES,
    PREFACE,
    ErrorCode,
    Flag,
    FrameKind,
    ProtocolError,
    Setting,
    frame,
)
from cacheservice.rpc.http2.memory_budget import SERVER_WINDOW_BYTES
from tests.effort import examples
from tests.unit.rpc.both_ends import MAX_MESSAGE_BYTES
from tests.unit.rpc.victim import END_HEADERS, END_STREAM, Victim, held


@pytest.fixture(params=[True, False], ids=["server", "client"])
def victim(request: pytest.FixtureRequest) -> Victim:
    return Victim(request.param)


@pytest.fixture
def server() -> Victim:
    return Victim(is_server=True)


PAYLOADS = st.one_of(
    st.binary(max_size=40),
    st.builds(
        bytes, st.sampled_from([16_383, 16_384, 16_385, frames.MAX_FRAME_BYTES, frames.MAX_FRAME_BYTES + 1])
    ),
    st.lists(st.tuples(st.text(max_size=20), st.text(max_size=20)), max_size=5).map(
        lambda pairs: bytes(Encoder().encode([(name.encode(), value.encode()) for name, value in pairs]))
    ),
)
KINDS = st.one_of(st.integers(0, 10), st.integers(0, 255))
FLAGS = st.one_of(st.sampled_from([0, 1, 4, 5, 8, 9, 13, 0x24, 0x2C]), st.integers(0, 255))
NUMBERS = st.one_of(st.integers(0, 8), st.sampled_from([2**31 - 1, 2**31, 2**32 - 1]))


class Sent(bytes):
    """Bytes that hypothesis shows briefly: it warns of long texts."""

    def __repr__(self) -> str:
        return f"{self[:60]!r}, {len(self)} bytes"


FRAMES = st.builds(frame, KINDS, FLAGS, NUMBERS, PAYLOADS).map(Sent)
TRUNCATED = st.builds(lambda data, cut: Sent(data[: len(data) - cut]), FRAMES, st.integers(1, 5))
BYTES = st.lists(st.one_of(FRAMES, FRAMES, FRAMES, TRUNCATED, st.binary(max_size=30)), max_size=12)


@pytest.mark.slow
@settings(max_examples=examples(300))
@given(data=BYTES, is_server=st.booleans(), size=st.integers(1, 200))
def test_nothing_but_a_protocol_error_comes_of_it(data: list[bytes], is_server: bool, size: int) -> None:
    victim = Victim(is_server)
    whole = b"".join(data)
    chunks = data if size > 100 else [whole[at : at + size] for at in range(0, len(whole), size)]
    with suppress(ProtocolError):
        for chunk in chunks:
            victim.receive(chunk)
    assert held(victim.connection) <= len(whole) + 200 * len(data)
    victim.connection.lost("cut")
    assert all(len(heard.ends) <= 1 for heard in victim.heard)
    assert victim.connection.streams == []


@settings(max_examples=examples(100))
@given(st.binary(max_size=100))
def test_arbitrary_bytes_raise_only_protocol_errors(data: bytes) -> None:
    for accept in (None, lambda _, __: None):
        connection = Connection(lambda _: None, lambda _: None, MAX_MESSAGE_BYTES, accept)
        connection.begin()
        with suppress(ProtocolError):
            connection.receive(data)


@pytest.mark.parametrize("first", [b"GET / HTTP/1.1\r\n", b"PRI * HTTP/1", b"\x16\x03\x01\x02\x00", b"\0"])
def test_another_protocol_is_detected_at_once(first: bytes) -> None:
    connection = Connection(lambda _: None, lambda _: None, MAX_MESSAGE_BYTES, lambda _, __: None)
    with pytest.raises(ProtocolError, match="connection preface"):
        connection.receive(first)


BAD = {
    "too large a frame": (
        frames.header(FrameKind.DATA, 0, 1, frames.MAX_FRAME_BYTES + 1),
        ErrorCode.FRAME_SIZE_ERROR,
    ),
    "too large a frame of another kind": (
        frames.header(FrameKind.PING, 0, 0, MAX_BLOCK_BYTES + 1),
        ErrorCode.FRAME_SIZE_ERROR,
    ),
    "DATA of no stream": (frame(FrameKind.DATA, 0, 0, b"x"), ErrorCode.PROTOCOL_ERROR),
    "DATA of a stream that never was": (frame(FrameKind.DATA, 0, 9, b"x"), ErrorCode.PROTOCOL_ERROR),
    "too much padding": (frame(FrameKind.DATA, Flag.PADDED, 1, b"\x05abc"), ErrorCode.PROTOCOL_ERROR),
    "padding without a length": (frame(FrameKind.DATA, Flag.PADDED, 1), ErrorCode.FRAME_SIZE_ERROR),
    "priority cut off": (
        frame(FrameKind.HEADERS, Flag.PRIORITY | END_HEADERS, 1, b"abc"),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "CONTINUATION of nothing": (frame(FrameKind.CONTINUATION, END_HEADERS, 1), ErrorCode.PROTOCOL_ERROR),
    "headers not continued": (
        frame(FrameKind.HEADERS, 0, 1) + frame(FrameKind.PING, 0, 0, bytes(8)),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "DATA amid headers": (
        frame(FrameKind.HEADERS, 0, 1) + frame(FrameKind.DATA, 0, 1, b"x"),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "headers of another stream amid": (
        frame(FrameKind.HEADERS, 0, 1) + frame(FrameKind.CONTINUATION, END_HEADERS, 3),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "no header at that index": (
        frame(FrameKind.HEADERS, END_HEADERS, 1, b"\xff\x7f"),
        ErrorCode.COMPRESSION_ERROR,
    ),
    "a push": (frame(FrameKind.PUSH_PROMISE, END_HEADERS, 1, bytes(4)), ErrorCode.PROTOCOL_ERROR),
    "SETTINGS cut off": (frame(FrameKind.SETTINGS, 0, 0, b"abc"), ErrorCode.FRAME_SIZE_ERROR),
    "too large a first window": (
        frames.settings({Setting.INITIAL_WINDOW_SIZE: 2**31}),
        ErrorCode.FLOW_CONTROL_ERROR,
    ),
    "frames that are too small": (
        frames.settings({Setting.MAX_FRAME_SIZE: frames.DEFAULT_FRAME_BYTES - 1}),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "frames that are too large": (
        frames.settings({Setting.MAX_FRAME_SIZE: 2**24}),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "PING cut off": (frame(FrameKind.PING, 0, 0, b"abc"), ErrorCode.FRAME_SIZE_ERROR),
    "a window of nothing more": (frames.window_update(1, 0), ErrorCode.PROTOCOL_ERROR),
    "WINDOW_UPDATE cut off": (frame(FrameKind.WINDOW_UPDATE, 0, 0, b"abc"), ErrorCode.FRAME_SIZE_ERROR),
    "too large a window of all": (frames.window_update(0, 2**31 - 1), ErrorCode.FLOW_CONTROL_ERROR),
    "too large a window": (frames.window_update(1, 2**31 - 1), ErrorCode.FLOW_CONTROL_ERROR),
    "a window of a stream that never was": (frames.window_update(9, 1), ErrorCode.PROTOCOL_ERROR),
    "a reset of a stream that never was": (frames.reset(9, ErrorCode.CANCEL), ErrorCode.PROTOCOL_ERROR),
    "RST_STREAM cut off": (frame(FrameKind.RST_STREAM, 0, 1, b"abc"), ErrorCode.FRAME_SIZE_ERROR),
    "RST_STREAM too long": (frame(FrameKind.RST_STREAM, 0, 1, b"abcde"), ErrorCode.FRAME_SIZE_ERROR),
    "WINDOW_UPDATE too long": (frame(FrameKind.WINDOW_UPDATE, 0, 0, b"abcde"), ErrorCode.FRAME_SIZE_ERROR),
    "GOAWAY cut off": (frame(FrameKind.GOAWAY, 0, 0), ErrorCode.FRAME_SIZE_ERROR),
    "GOAWAY of a stream": (frame(FrameKind.GOAWAY, 0, 1, bytes(8)), ErrorCode.PROTOCOL_ERROR),
    "PING of a stream": (frame(FrameKind.PING, 0, 1, bytes(8)), ErrorCode.PROTOCOL_ERROR),
    "SETTINGS of a stream": (frame(FrameKind.SETTINGS, 0, 1), ErrorCode.PROTOCOL_ERROR),
    "SETTINGS that are taken, with more": (
        frame(FrameKind.SETTINGS, Flag.ACK, 0, bytes(6)),
        ErrorCode.FRAME_SIZE_ERROR,
    ),
    "a push that is neither on nor off": (
        frames.settings({Setting.ENABLE_PUSH: 2}),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "PRIORITY of no stream": (frame(FrameKind.PRIORITY, 0, 0, bytes(5)), ErrorCode.PROTOCOL_ERROR),
    "PRIORITY cut off": (frame(FrameKind.PRIORITY, 0, 1, b"abc"), ErrorCode.FRAME_SIZE_ERROR),
    "headers of no stream": (frame(FrameKind.HEADERS, END_HEADERS, 0), ErrorCode.PROTOCOL_ERROR),
    "a reset of no stream": (frames.reset(0, ErrorCode.CANCEL), ErrorCode.PROTOCOL_ERROR),
}


@pytest.mark.parametrize(("data", "code"), BAD.values(), ids=BAD.keys())
def test_a_protocol_violation_is_refused_with_its_error_code(
    victim: Victim, data: bytes, code: ErrorCode
) -> None:
    victim.refuses(data, code)


def test_settings_come_first() -> None:
    connection = Connection(lambda _: None, lambda _: None, MAX_MESSAGE_BYTES, lambda _, __: None)
    with pytest.raises(ProtocolError, match="first frame must be SETTINGS"):
        connection.receive(PREFACE + frame(FrameKind.DATA, 0, 1, b"x"))


def test_after_the_last_of_a_request_comes_no_more(server: Victim) -> None:
    server.receive(frame(FrameKind.DATA, END_STREAM, 1, b"\0\0\0\0\1x"))
    server.receive(frame(FrameKind.DATA, END_STREAM, 1, b"\0\0\0\0\1x"))
    server.has_reset(1, ErrorCode.STREAM_CLOSED)
    assert server.heard[0].messages == [b"x"]


@pytest.mark.parametrize("flags", [END_HEADERS, END_HEADERS | END_STREAM])
def test_headers_after_the_end_of_a_stream_reset_it(server: Victim, flags: int) -> None:
    server.receive(frame(FrameKind.DATA, END_STREAM, 1))
    server.receive(server.headers(1, flags))
    server.has_reset(1, ErrorCode.STREAM_CLOSED)


def test_headers_amid_a_request_reset_the_stream(server: Victim) -> None:
    server.receive(server.headers(1))
    server.has_reset(1, ErrorCode.PROTOCOL_ERROR)


def test_a_malformed_grpc_message_ends_only_its_call(server: Victim) -> None:
    server.receive(server.headers(3))
    server.receive(frame(FrameKind.DATA, 0, 1, b"\2\0\0\0\1x") + frame(FrameKind.DATA, 0, 1, b"x"))
    assert [stream.id for stream in server.connection.streams] == [3]
    assert [len(heard.ends) for heard in server.heard] == [1, 0]


def test_headers_at_the_end_of_a_request_are_its_end(server: Victim) -> None:
    server.receive(server.headers(1, END_HEADERS | END_STREAM))
    assert server.heard[0].is_last


METHOD, SCHEME, PATH = (":method", "POST"), (":scheme", "http"), (":path", "/a/B")


@pytest.mark.parametrize(
    "fields",
    [
        [SCHEME, PATH],
        [METHOD, PATH],
        [METHOD, SCHEME],
        [METHOD, SCHEME, (":path", "")],
        [METHOD, METHOD, SCHEME, PATH],
        [METHOD, SCHEME, ("te", "trailers"), PATH],
        [METHOD, SCHEME, PATH, (":status", "200")],
        [METHOD, SCHEME, PATH, (":what", "x")],
        [METHOD, SCHEME, PATH, ("Content-Type", "application/grpc")],
        [METHOD, SCHEME, PATH, ("connection", "close")],
        [METHOD, SCHEME, PATH, ("te", "gzip")],
    ],
    ids=str,
)
def test_a_malformed_request_is_reset_alone(server: Victim, fields: list[tuple[str, str]]) -> None:
    server.receive(frame(FrameKind.HEADERS, END_HEADERS, 3, server.encoder.encode(fields)))
    assert server.written[-1] == frames.reset(3, ErrorCode.PROTOCOL_ERROR)
    server.receive(frame(FrameKind.DATA, END_STREAM, 3, b"\0\0\0\0\1x"))
    assert [stream.id for stream in server.connection.streams] == [1]


def test_streams_of_clients_have_odd_numbers_that_grow(server: Victim) -> None:
    server.refuses(server.headers(4), ErrorCode.PROTOCOL_ERROR)


def test_more_data_than_the_window(server: Victim) -> None:
    [stream] = server.connection.streams
    stream.pause()
    part = frame(FrameKind.DATA, 0, 1, bytes(16_380))
    for _ in range(SERVER_WINDOW_BYTES // 16_380):
        server.receive(part)
    server.refuses(part, ErrorCode.FLOW_CONTROL_ERROR)


def test_late_frames_of_an_ended_stream_are_ignored(victim: Victim) -> None:
    victim.connection.streams[0].cancel()
    for late in (
        frame(FrameKind.DATA, 0, 1, b"x"),
        frames.window_update(1, 1),
        frames.reset(1, ErrorCode.CANCEL),
    ):
        victim.receive(late)
    assert victim.connection.streams == []


def test_kinds_that_nobody_knows_are_nothing(victim: Victim) -> None:
    victim.receive(frame(FrameKind.PRIORITY, 0, 1, bytes(5)) + frame(77, 255, 2**31 - 1, b"what"))
    assert len(victim.connection.streams) == 1
