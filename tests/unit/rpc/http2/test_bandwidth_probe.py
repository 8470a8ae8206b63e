"""When the PING by which grpc-go sizes its windows is answered."""

from __future__ import annotations

import pytest

from cacheservice.rpc.http2.connection import COPIED_BYTES, Connection
from cacheservice.rpc.http2.frames import PREFACE, Flag, FrameKind, frame, settings, window_update
from cacheservice.rpc.http2.headers import END, encode_headers
from tests.unit.rpc.both_ends import MAX_MESSAGE_BYTES, REQUEST, joining

PROBE = bytes((2, 4, 16, 16, 9, 14, 7, 7))


def pinged_after(response_bytes: int, payload: bytes) -> tuple[Connection, list[bytes]]:
    written: list[bytes] = []
    server = Connection(written.append, joining(written.append), MAX_MESSAGE_BYTES, lambda *_: None)
    call = frame(FrameKind.HEADERS, Flag.END_HEADERS | Flag.END_STREAM, 1, encode_headers(REQUEST))
    server.receive(PREFACE + settings({}) + call)
    server.streams[0].send_response(bytes(response_bytes), END)
    written.clear()
    server.receive(window_update(0, response_bytes) + frame(FrameKind.PING, 0, 0, payload))
    return server, written


@pytest.mark.parametrize("following", [window_update(0, 1), frame(FrameKind.PING, 0, 0, bytes(8)), b""])
def test_after_a_small_response_it_waits_for_a_frame_or_a_tick(following: bytes) -> None:
    server, written = pinged_after(10, PROBE)
    assert not written
    if following:
        server.receive(following)
    else:
        server.tick()
    assert written[0] == frame(FrameKind.PING, Flag.ACK, 0, PROBE)


@pytest.mark.parametrize(("size", "payload"), [(COPIED_BYTES, PROBE), (10, bytes(8))])
def test_other_pings_are_answered_at_once(size: int, payload: bytes) -> None:
    assert pinged_after(size, payload)[1] == [frame(FrameKind.PING, Flag.ACK, 0, payload)]
