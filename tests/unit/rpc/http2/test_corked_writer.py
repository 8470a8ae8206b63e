import asyncio
import random
import socket
from types import SimpleNamespace

import pytest

from cacheservice.rpc.http2.protocol import MAX_HELD_BYTES, SMALL_BYTES, CorkedWriter, Http2Protocol


@pytest.fixture
def written() -> list[bytes]:
    return []


@pytest.fixture
def writer(written: list[bytes]) -> CorkedWriter:
    return CorkedWriter(written.append, lambda parts: written.append(b"".join(parts)))


def test_held_data_is_sent_in_one_write(writer: CorkedWriter, written: list[bytes]) -> None:
    writer.write(b"a")
    writer.cork()
    writer.write(b"b")
    writer.write(b"c")
    assert written == [b"a"]
    writer.uncork()
    writer.write(b"d")
    writer.cork()
    writer.uncork()
    assert written == [b"a", b"bc", b"d"]


def test_large_data_leaves_after_what_was_held(writer: CorkedWriter, written: list[bytes]) -> None:
    writer.cork()
    writer.write(b"a")
    writer.write_many([b"b", memoryview(b"c")])
    assert b"".join(written) == b"abc"


def test_the_response_to_a_batch_does_not_wait_for_the_next_one(
    writer: CorkedWriter, written: list[bytes]
) -> None:
    writer.cork()
    writer.write(b"a")
    writer.write(bytes(SMALL_BYTES + 1))
    assert written == [b"a" + bytes(SMALL_BYTES + 1)]


def test_held_data_is_bounded(writer: CorkedWriter, written: list[bytes]) -> None:
    writer.cork()
    for _ in range(100):
        writer.write(bytes(1_000))
    assert 100_000 - sum(map(len, written)) <= MAX_HELD_BYTES


async def test_the_responses_of_one_turn_leave_together(writer: CorkedWriter, written: list[bytes]) -> None:
    writer.write_soon(b"a")
    writer.write(b"b")
    writer.write_soon(b"c")
    assert not written
    await asyncio.sleep(0)
    writer.write(b"d")
    assert written == [b"abc", b"d"]


@pytest.mark.parametrize("ending", ["close", "abort"])
async def test_held_data_is_flushed_before_the_socket_closes(ending: str) -> None:
    ours, theirs = socket.socketpair()
    with theirs, theirs.makefile("rb") as received:
        _, protocol = await asyncio.get_running_loop().connect_accepted_socket(
            lambda: Http2Protocol(1_000, lambda _stream, _headers: None), ours
        )
        protocol.connection.write_soon(b"the answer")
        getattr(protocol, ending)()
        theirs.shutdown(socket.SHUT_WR)
        await protocol.closed
        assert received.read().endswith(b"the answer")


async def test_nothing_is_written_to_a_socket_that_is_lost(
    writer: CorkedWriter, written: list[bytes]
) -> None:
    writer.write_soon(b"a")
    writer.discard()
    await asyncio.sleep(0)
    assert not written


def transport_of(ours: socket.socket, written: list[bytes]) -> object:
    return SimpleNamespace(
        get_extra_info={"socket": ours}.get, get_write_buffer_size=written.__len__, write=written.append
    )


def test_a_direct_write_overtakes_nothing(writer: CorkedWriter, written: list[bytes]) -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        writer.write_directly(transport_of(ours, written))
        writer.write_now(b"a")
        writer.cork()
        writer.write_now(b"b")
        writer.uncork()
        writer.write_now(b"c")
        assert written == [b"b", b"c"]
        written.clear()
        writer.discard()
        writer.write_now(b"d")
        assert (theirs.recv(10), written) == (b"a", [])


def test_the_transport_gets_what_a_socket_does_not_take(writer: CorkedWriter, written: list[bytes]) -> None:
    ours, theirs = socket.socketpair()
    data = random.randbytes(1 << 20)
    with ours, theirs, theirs.makefile("rb") as received:
        ours.setblocking(False)
        writer.write_directly(transport_of(ours, written))
        writer.write_now(data)
        writer.write_now(b"full")
        ours.close()
        assert received.read() + b"".join(written) == data + b"full"
