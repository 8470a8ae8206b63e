"""Callers who send more than is reasonable, each part of it correct: their own calls or connections end."""

from collections import deque
from collections.abc import Callable, Iterator
from itertools import repeat
from operator import itemgetter

import pytest
from hpack import Decoder, Encoder
from hypothesis import example, given
from hypothesis import strategies as st

from cacheservice.rpc.http2 import frames
from cacheservice.rpc.http2.connection import MAX_HEADER_BYTES, MAX_STREAMS
from cacheservice.rpc.http2.frames import (
    MAX_BLOCK_BYTES,
    MAX_IDLE_FRAMES,
    ErrorCode,
    Flag,
    FrameKind,
    ProtocolError,
    frame,
)
from cacheservice.rpc.http2.headers import (
    RESPONSE,
    TABLE_BYTES,
    CallStatus,
    encode_headers,
    timeout_header,
    trailers,
)
from cacheservice.rpc.http2.memory_budget import MAX_UNSENT_BYTES
from tests.unit.rpc.both_ends import REQUEST
from tests.unit.rpc.victim import END_HEADERS, END_STREAM, SETTINGS, Victim, held


@pytest.fixture
def server() -> Victim:
    return Victim(is_server=True)


PING = frame(FrameKind.PING, 0, 0, bytes(8))
EMPTY_MESSAGE = frame(FrameKind.DATA, 0, 1, b"\0\0\0\0\0")

FLOODS = {
    "PING": PING,
    "SETTINGS": SETTINGS,
    "PRIORITY": frame(FrameKind.PRIORITY, 0, 1, bytes(5)),
    "late DATA": frames.reset(1, ErrorCode.CANCEL) + frame(FrameKind.DATA, 0, 1, b"x"),
    "empty DATA": frame(FrameKind.DATA, 0, 1),
    "padding": frame(FrameKind.DATA, Flag.PADDED, 1, b"\1\0"),
}


def floods(server: Victim, parts: Iterator[bytes]) -> None:
    """Receives part after part, until the connection is closed for it, and not for anything else."""
    with pytest.raises(ProtocolError, match="ENHANCE_YOUR_CALM"):
        deque(map(server.receive, parts), maxlen=0)
    assert len(server.connection.streams) <= MAX_STREAMS


@pytest.mark.parametrize("part", FLOODS.values(), ids=FLOODS.keys())
def test_floods_end(server: Victim, part: bytes) -> None:
    floods(server, repeat(part, MAX_IDLE_FRAMES + 1))


@pytest.mark.slow
@pytest.mark.parametrize("end", [frames.reset, lambda _, __: b""], ids=["rapid reset", "refused"])
def test_floods_of_streams_end(server: Victim, end: Callable[[int, ErrorCode], bytes]) -> None:
    numbers = range(3, 2 * MAX_IDLE_FRAMES + 5, 2)
    floods(server, (server.headers(number) + end(number, ErrorCode.CANCEL) for number in numbers))


@pytest.mark.slow
def test_streams_that_are_reset_after_a_message_end_too(server: Victim) -> None:
    def parts() -> Iterator[bytes]:
        for number in range(3, 2 * MAX_IDLE_FRAMES + 5, 2):
            message = frame(FrameKind.DATA, 0, number, b"\0\0\0\0\1x")
            yield server.headers(number) + message + frames.reset(number, ErrorCode.CANCEL)

    floods(server, parts())


@pytest.mark.slow
def test_a_ping_for_each_response_is_no_flood(server: Victim) -> None:
    """As grpc-go does, which so finds out how large its windows have to be."""
    [stream] = server.connection.streams
    for _ in range(2 * MAX_IDLE_FRAMES):
        stream.send(b"news")
        server.receive(PING + frames.window_update(1, 100) + frames.window_update(0, 100))


def test_a_flood_of_headers_without_content_ends(server: Victim) -> None:
    server.receive(frame(FrameKind.HEADERS, 0, 3))
    floods(server, repeat(frame(FrameKind.CONTINUATION, 0, 3), MAX_IDLE_FRAMES))


@pytest.mark.slow
def test_occasional_control_frames_are_no_flood(server: Victim) -> None:
    for _ in range(10):
        for _ in range(MAX_IDLE_FRAMES // 2):
            server.receive(PING)
        server.connection.tick()
    for _ in range(10):
        for _ in range(MAX_IDLE_FRAMES // 2):
            server.receive(PING)
        server.receive(EMPTY_MESSAGE)


def test_answers_that_nobody_reads_are_bounded_however_slowly_they_are_asked_for(server: Victim) -> None:
    def parts() -> Iterator[bytes]:
        for _ in range(MAX_IDLE_FRAMES + 1):
            server.connection.tick()
            yield PING + EMPTY_MESSAGE

    server.connection.paused(True)
    floods(server, parts())


def test_endless_headers_close_the_connection(server: Victim) -> None:
    server.receive(frame(FrameKind.HEADERS, 0, 3, bytes(MAX_BLOCK_BYTES)))
    server.refuses(frame(FrameKind.CONTINUATION, 0, 3, b"x"), ErrorCode.ENHANCE_YOUR_CALM)


@pytest.mark.parametrize("bulk", [MAX_HEADER_BYTES, 3 * MAX_HEADER_BYTES])
def test_more_headers_than_a_call_may_have_cost_that_call_alone(server: Victim, bulk: int) -> None:
    block = server.encoder.encode([*REQUEST, ("x-large", "~" * bulk)], huffman=False)
    server.receive(frame(FrameKind.HEADERS, END_HEADERS | END_STREAM, 3, block))
    assert [stream.id for stream in server.connection.streams] == [1]
    headers = dict(Decoder().decode(server.written[-1][frames.HEADER_BYTES :], raw=True))
    assert headers[b"grpc-status"] == b"8"
    server.receive(server.headers(5))
    assert [stream.id for stream in server.connection.streams] == [1, 5]


def test_headers_need_not_be_utf_8(server: Victim) -> None:
    block = server.encoder.encode([*REQUEST, (b"x-user", b"Jos\xe9")])
    server.receive(frame(FrameKind.HEADERS, END_HEADERS, 3, block))
    assert [stream.id for stream in server.connection.streams] == [1, 3]


def test_a_client_that_reads_no_responses_gets_no_more_calls(server: Victim) -> None:
    [stream] = server.connection.streams
    part = bytes(1024 * 1024)
    for _ in range(MAX_UNSENT_BYTES // len(part) + 1):
        stream.send(part)
    server.receive(server.headers(3))
    assert server.written[-1] == frames.reset(3, ErrorCode.REFUSED_STREAM)
    server.receive(frames.reset(1, ErrorCode.CANCEL) + server.headers(5))
    assert [stream.id for stream in server.connection.streams] == [5]
    assert server.connection.budget.held == 0


def test_a_few_bytes_that_stand_for_many_headers(server: Victim) -> None:
    """The header is kept in the table, and then named again and again by one byte (CVE-2016-6581)."""
    large = bytes(Encoder().encode([("x-large", "a" * 3_000)]))
    server.refuses(
        frame(FrameKind.HEADERS, END_HEADERS, 3, large + b"\xbe" * 5_000), ErrorCode.COMPRESSION_ERROR
    )


def test_a_number_that_does_not_end(server: Victim) -> None:
    endless = b"\xff" * (MAX_HEADER_BYTES - 100)
    server.refuses(frame(FrameKind.HEADERS, END_HEADERS, 3, endless), ErrorCode.COMPRESSION_ERROR)


@pytest.mark.slow
@pytest.mark.parametrize("padding", [False, True])
def test_many_small_parts_of_a_message_take_little_more_than_the_message(
    server: Victim, padding: bool
) -> None:
    server.receive(frame(FrameKind.DATA, 0, 1, b"\0" + (500_000).to_bytes(4)))
    small = frame(FrameKind.DATA, Flag.PADDED, 1, b"\0x") if padding else frame(FrameKind.DATA, 0, 1, b"x")
    for _ in range(400):
        server.receive(small * 500)
    assert held(server.connection) < 400_000
    server.receive(small * 300_000)
    assert server.heard[0].messages == [b"x" * 500_000]


def test_an_overloaded_node_refuses_new_calls_and_goes_on_with_the_others(server: Victim) -> None:
    full = trailers(CallStatus(8, "full"))

    def brief(stream: int, flags: int) -> bytes:
        """Headers of a call that allows half a second."""
        return frame(FrameKind.HEADERS, flags, stream, encode_headers(REQUEST) + timeout_header(0.5))

    [stream] = server.connection.streams
    stream.start_shedding(1.0, full)
    server.receive(brief(3, END_HEADERS) + frame(FrameKind.DATA, END_STREAM, 3, EMPTY_MESSAGE[9:]))
    end = frame(FrameKind.HEADERS, END_HEADERS | END_STREAM, 3, RESPONSE + full)
    assert server.written[-1] == end + frames.reset(3, ErrorCode.NO_ERROR)
    server.receive(brief(5, END_HEADERS | END_STREAM))
    assert server.written[-1] == frame(FrameKind.HEADERS, END_HEADERS | END_STREAM, 5, RESPONSE + full)
    server.receive(EMPTY_MESSAGE)
    assert server.heard[0].messages == [b""]
    server.receive(server.headers(7))  # It has no deadline.
    stream.start_shedding(0.1, full)
    server.receive(brief(9, END_HEADERS))
    assert [stream.id for stream in server.connection.streams] == [1, 7, 9]


def as_understood(written: bytes, table_bytes: int) -> list[tuple[int, int, int, object]]:
    """Stream, kind, flags and content of each frame, for a client with a table of headers of that size."""
    decoder = Decoder()
    decoder.max_allowed_table_size = table_bytes
    understood: list[tuple[int, int, int, object]] = []
    while written:
        upper, lower, kind, flags, stream = frames.parse_header(written, 0)
        end = frames.HEADER_BYTES + (upper << 8 | lower)
        payload, written = written[frames.HEADER_BYTES : end], written[end:]
        understood.append(
            (stream, kind, flags, decoder.decode(payload) if kind == FrameKind.HEADERS else payload)
        )
    return understood


@given(
    calls=st.lists(st.sampled_from(["brief", "patient", "open", "empty", "ping"]), max_size=40),
    table_bytes=st.sampled_from([0, TABLE_BYTES - 1, TABLE_BYTES, 4_096]),
)
@example(calls=["brief"] * 20 + ["patient", "open"] + ["brief"] * 10, table_bytes=4_096)
@example(calls=["brief"] * 20, table_bytes=0)
def test_calls_are_refused_in_the_same_way_however_they_arrive(calls: list[str], table_bytes: int) -> None:
    """Those that arrive whole, one after the other, are refused together."""
    answers = []
    for is_whole in (True, False):
        server = Victim(is_server=True)
        server.connection.streams[0].start_shedding(1.0, trailers(CallStatus(8, "full")))
        parts = [frames.settings({frames.Setting.HEADER_TABLE_SIZE: table_bytes})]
        for stream, kind in zip(range(3, 99, 2), calls, strict=False):
            timeout = b"" if kind == "patient" else timeout_header(0.5)
            flags = END_HEADERS | END_STREAM if kind == "empty" else END_HEADERS
            parts.append(frame(FrameKind.HEADERS, flags, stream, encode_headers(REQUEST) + timeout))
            if kind != "empty":
                last = 0 if kind == "open" else END_STREAM
                parts.append(frame(FrameKind.DATA, last, stream, EMPTY_MESSAGE[9:]))
            if kind == "ping":
                parts.append(PING)
        server.written.clear()
        for part in [b"".join(parts)] if is_whole else parts:
            server.receive(part)
        written = b"".join(server.written)
        for stream, kind in zip(range(3, 99, 2), calls, strict=False):
            if kind != "open":
                # A call that is known to be complete needs none.
                written = written.replace(frames.reset(stream, ErrorCode.NO_ERROR), b"")
        by_stream = sorted(as_understood(written, table_bytes), key=itemgetter(0))
        answers.append((by_stream, [stream.id for stream in server.connection.streams]))
    assert answers[0] == answers[1]


def test_many_refusals_take_few_bytes_each(server: Victim) -> None:
    server.connection.streams[0].start_shedding(1.0, trailers(CallStatus(8, "full" * 50, bytes(200))))
    head = encode_headers(REQUEST) + timeout_header(0.5)
    calls = [frame(FrameKind.HEADERS, END_HEADERS | END_STREAM, stream, head) for stream in range(3, 203, 2)]
    server.receive(b"".join(calls))
    assert len(as_understood(server.written[-1], TABLE_BYTES)) == 100
    assert len(server.written[-1]) < 100 * 20


def test_calls_that_an_overloaded_node_refuses_are_no_flood(server: Victim) -> None:
    server.connection.streams[0].start_shedding(1.0, trailers(CallStatus(8, "full")))
    head = encode_headers(REQUEST) + timeout_header(0.5)
    for stream in range(3, 2 * MAX_IDLE_FRAMES + 5, 2):
        call = frame(FrameKind.HEADERS, END_HEADERS, stream, head)
        server.receive(call + frame(FrameKind.DATA, END_STREAM, stream, EMPTY_MESSAGE[9:]))
