"""Large messages are put together while they arrive."""

import tracemalloc
from itertools import pairwise
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.rpc.http2.frames import FrameKind, frame
from cacheservice.rpc.http2.messages import MESSAGE_HEADER_BYTES, MessageBuffer
from cacheservice.rpc.http2.step_queue import LARGE_BYTES
from tests.unit.rpc.both_ends import BothEnds
from tests.unit.rpc.victim import Victim


@given(
    st.binary(min_size=2, max_size=30), st.binary(max_size=10), st.lists(st.integers(0, 45)), st.booleans()
)
def test_messages_are_reassembled_from_any_split(
    message: bytes, following: bytes, cuts: list[int], as_views: bool
) -> None:
    data = b"12345" + message + following
    whole = memoryview(data) if as_views else data
    large = MessageBuffer(MESSAGE_HEADER_BYTES + len(message))
    left = [large.take([whole[start:end]]) for start, end in pairwise([0, *sorted(cuts), 45])]
    assert large.whole() == message
    assert b"".join(part for parts in left for part in parts) == following


def test_a_message_is_in_memory_only_once() -> None:
    part = bytes(LARGE_BYTES // 16)
    tracemalloc.start()
    try:
        large = MessageBuffer(LARGE_BYTES)
        large.take([part] * 16)
        assert len(large.whole()) == LARGE_BYTES - MESSAGE_HEADER_BYTES
        assert tracemalloc.get_traced_memory()[1] < 1.5 * LARGE_BYTES
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("at_a_time", [10_007, 300_000, 10 * LARGE_BYTES])
def test_messages_of_all_sizes_follow_each_other(at_a_time: int) -> None:
    sizes = (LARGE_BYTES, 0, LARGE_BYTES - MESSAGE_HEADER_BYTES, LARGE_BYTES, 7, LARGE_BYTES // 2)
    messages = [Random(number).randbytes(size) for number, size in enumerate(sizes)]
    ends = BothEnds(100_000, 1 << 20)
    (stream, _), (_, heard) = ends.opened()
    for message in messages:
        stream.send(message)
    for _ in range(1_000):
        ends.to_server(at_a_time)
        ends.to_client(at_a_time)
    assert heard.messages == messages
    ends.close()


def test_data_after_a_complete_message_is_not_rescanned() -> None:
    large = MessageBuffer(MESSAGE_HEADER_BYTES + 1)
    following = large.take([b"12345m", b"a", b"b"])
    assert following == [b"a", b"b"]
    assert large.take(following) is following


def test_to_announce_one_takes_no_memory() -> None:
    server = Victim(is_server=True)
    tracemalloc.start()
    try:
        server.receive(frame(FrameKind.DATA, 0, 1, b"\0" + LARGE_BYTES.to_bytes(4) + b"first"))
        assert tracemalloc.get_traced_memory()[1] < LARGE_BYTES // 2
    finally:
        tracemalloc.stop()
    assert not server.heard[0].ends
