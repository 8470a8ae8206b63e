"""How long a server waits for a client that sends or reads too slowly, and that it waits for idle ones."""

import pytest

from cacheservice.rpc.http2 import frames
from cacheservice.rpc.http2.connection import MAX_TICKS, MIN_PROGRESS_BYTES, Stream
from cacheservice.rpc.http2.frames import ErrorCode, Flag, FrameKind, frame
from cacheservice.rpc.http2.headers import DONE, trailers
from tests.unit.rpc.both_ends import MAX_MESSAGE_BYTES
from tests.unit.rpc.victim import Victim


@pytest.fixture
def server() -> Victim:
    return Victim(is_server=True)


@pytest.fixture
def stream(server: Victim) -> Stream:
    return server.connection.streams[0]


def data(content: bytes, flags: int = 0) -> bytes:
    return frame(FrameKind.DATA, flags, 1, content)


def prefix(size: int) -> bytes:
    return b"\0" + size.to_bytes(4)


def make_scarce(server: Victim) -> None:
    buffers = server.connection.budget.shared_budget
    buffers.used += buffers.limit * 2 // 3


def ticks_until_ended(server: Victim, each_time: bytes = b"") -> int | None:
    """Sends the same after each tick. None if neither the stream nor the connection is ended."""
    for ticks in range(1, 3 * MAX_TICKS):
        if server.connection.tick() or server.heard[0].ends:
            return ticks
        server.receive(each_time)
    return None


@pytest.mark.parametrize("content", [b"", b"x"])
@pytest.mark.parametrize("is_scarce", [False, True])
def test_a_body_that_drips_is_ended(server: Victim, content: bytes, is_scarce: bool) -> None:
    if is_scarce:
        make_scarce(server)
    server.receive(data(prefix(MAX_MESSAGE_BYTES)))
    assert ticks_until_ended(server, data(content)) == (2 if is_scarce else MAX_TICKS + 1)
    assert server.connection.budget.held == 0
    assert is_scarce or b"within 5 minutes" in server.written[-1]


def test_a_slow_body_keeps_memory_that_is_scarce(server: Victim) -> None:
    make_scarce(server)
    server.receive(data(prefix(8 * MIN_PROGRESS_BYTES)))
    for _ in range(8):
        server.connection.tick()
        server.receive(data(bytes(MIN_PROGRESS_BYTES)))
    assert server.heard[0].messages == [bytes(8 * MIN_PROGRESS_BYTES)]


@pytest.mark.parametrize("sent", [b"", prefix(20_000) + bytes(20_000)], ids=["nothing", "its message"])
@pytest.mark.parametrize("is_scarce", [False, True])
def test_a_single_request_must_be_ended(server: Victim, stream: Stream, sent: bytes, is_scarce: bool) -> None:
    if is_scarce:
        make_scarce(server)
    stream.has_one_request = True
    server.receive(data(sent))
    stream.keep(len(sent))
    assert ticks_until_ended(server) == (2 if is_scarce else MAX_TICKS + 1)
    assert server.connection.budget.held == 0


@pytest.mark.parametrize("is_scarce", [False, True])
def test_an_unread_response_is_reset(server: Victim, stream: Stream, is_scarce: bool) -> None:
    """Neither OK nor a refusal would be true."""
    if is_scarce:
        make_scarce(server)
    stream.has_one_request = True
    server.receive(data(prefix(0), Flag.END_STREAM))
    stream.send_response(bytes(MAX_MESSAGE_BYTES), trailers(DONE))
    one_byte = frames.window_update(0, 1) + frames.window_update(1, 1)
    assert ticks_until_ended(server, one_byte) == (2 if is_scarce else MAX_TICKS + 1)
    server.has_reset(1, ErrorCode.CANCEL)
    assert server.connection.budget.held == 0


def test_new_requests_do_not_excuse_unread_responses(server: Victim, stream: Stream) -> None:
    stream.send(bytes(MAX_MESSAGE_BYTES))
    assert ticks_until_ended(server, data(prefix(1) + b"x")) == MAX_TICKS + 1


def test_a_subscriber_may_lag_while_there_is_memory(server: Victim, stream: Stream) -> None:
    stream.has_one_request = True
    server.receive(data(prefix(0), Flag.END_STREAM))
    stream.send(bytes(MAX_MESSAGE_BYTES))
    assert ticks_until_ended(server) is None
    make_scarce(server)
    assert ticks_until_ended(server) == 1


@pytest.mark.parametrize("has_one_request", [False, True], ids=["Exchange", "Watch"])
def test_idle_streams_stay(server: Victim, stream: Stream, has_one_request: bool) -> None:
    make_scarce(server)
    stream.has_one_request = has_one_request
    server.receive(data(prefix(1) + b"x", Flag.END_STREAM if has_one_request else 0))
    stream.send(b"answer")
    assert ticks_until_ended(server) is None


def test_a_stream_stays_that_is_always_amid_another_message(server: Victim) -> None:
    make_scarce(server)
    server.receive(data(prefix(2) + b"a"))
    assert ticks_until_ended(server, data(b"b" + prefix(2) + b"a")) is None


def test_a_client_is_not_blamed_while_the_server_does_not_read(server: Victim, stream: Stream) -> None:
    server.receive(data(prefix(2) + b"a"))
    stream.pause()
    assert ticks_until_ended(server) is None


@pytest.mark.parametrize(
    ("first", "more"),
    [
        (frame(FrameKind.HEADERS, 0, 3), frame(FrameKind.CONTINUATION, 0, 3, b"x")),
        (frames.header(FrameKind.HEADERS, Flag.END_HEADERS, 3, 1_000), b"x"),
    ],
    ids=["block", "frame"],
)
def test_headers_that_drip_end_the_connection(server: Victim, first: bytes, more: bytes) -> None:
    server.receive(first)
    assert ticks_until_ended(server, more) == MAX_TICKS + 1


def test_a_connection_stays_that_is_always_amid_another_frame(server: Victim) -> None:
    ping = frame(FrameKind.PING, 0, 0, bytes(8))
    server.receive(ping[:4])
    assert ticks_until_ended(server, ping[4:] + ping[:4]) is None


def test_a_socket_that_stays_full_ends_the_connection(server: Victim) -> None:
    for _ in range(2 * MAX_TICKS):
        server.connection.paused(True)
        assert not server.connection.tick()
        server.connection.paused(False)
    server.connection.paused(True)
    assert ticks_until_ended(server) == MAX_TICKS + 1
