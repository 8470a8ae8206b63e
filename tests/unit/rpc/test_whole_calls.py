"""Unary calls that arrive in one read. The fuzzer's target "calls" compares them with those in pieces."""

from cacheservice.rpc.http2.frames import Setting, settings, window_update
from tests.fuzz.calls import Served, call


async def test_only_a_call_that_waits_gets_a_stream() -> None:
    served = Served()
    served.connection.receive(call(3, b"first") + call(5, b"wait") + call(7, b"last"))
    assert served.open_streams[1:] == [0, 0, 1]
    assert [stream.id for stream in served.connection.streams] == [5]
    assert b"first" in served.written
    assert b"last" in served.written


async def test_a_window_update_before_the_request_counts_for_the_response() -> None:
    served = Served()
    served.connection.receive(settings({Setting.INITIAL_WINDOW_SIZE: 0}))
    served.connection.receive(call(3, b"hello", between=window_update(3, 8)))
    assert served.open_streams[1:] == [0]
    assert served.written.endswith(b"hel")
