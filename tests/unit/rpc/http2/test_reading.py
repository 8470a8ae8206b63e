"""When a server stops reading a socket for a while."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from typing import Any

import pytest

from cacheservice.rpc.http2 import frames
from cacheservice.rpc.http2.frames import Flag, FrameKind
from cacheservice.rpc.http2.headers import CallStatus, request_head, timeout_header, trailers
from cacheservice.rpc.http2.memory_budget import MemoryBudget
from cacheservice.rpc.http2.protocol import READ_BYTES, Http2Protocol
from tests.loop_time import let_pass
from tests.unit.rpc.echo import MAX_MESSAGE_BYTES
from tests.waiting import until

HEAD = request_head("/service/Method", "localhost", is_tls=False) + timeout_header(0.5)


class Socket(asyncio.Transport):
    """Discards what is written."""

    def __init__(self) -> None:
        super().__init__()
        self.is_read = True
        buffers = MemoryBudget(soon=asyncio.get_running_loop().call_soon)
        self.protocol = Http2Protocol(MAX_MESSAGE_BYTES, lambda *_: None, buffers)
        self.protocol.connection_made(self)
        self.protocol.data_received(frames.PREFACE + frames.settings({}))

    def call(self, stream: int) -> None:
        self.protocol.data_received(frames.frame(FrameKind.HEADERS, Flag.END_HEADERS, stream, HEAD))

    def refuse_calls(self, wait: float = 0.0) -> None:
        self.protocol.connection.streams[0].start_shedding(1.0, trailers(CallStatus(8, "full")), wait)

    def pause_reading(self) -> None:
        self.is_read = False

    def resume_reading(self) -> None:
        self.is_read = True

    def is_closing(self) -> bool:
        return False

    def write(self, data: Any) -> None: ...

    def writelines(self, list_of_data: Iterable[Any]) -> None: ...

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None: ...


@pytest.fixture
async def socket() -> AsyncIterator[Socket]:
    made = Socket()
    made.call(1)
    assert made.is_read
    yield made
    made.protocol.connection_lost(None)


async def test_after_a_refusal_calls_wait_in_the_socket(socket: Socket) -> None:
    socket.refuse_calls()
    socket.call(3)
    assert not socket.is_read
    await until(lambda: socket.is_read)


@pytest.mark.parametrize(("wait", "pause"), [(0.0, 0.01), (0.06, 0.02), (5.0, 0.05)])
async def test_reading_resumes_after_a_pause_and_after_other_queued_work(
    socket: Socket, wait: float, pause: float
) -> None:
    loop = asyncio.get_running_loop()
    now = loop.time()
    vars(loop)["time"] = lambda: now
    socket.refuse_calls(wait)
    socket.call(3)
    await let_pass(0.9 * pause)
    for _ in range(10):
        await asyncio.sleep(0)
    assert not socket.is_read
    was_read: list[bool] = []
    turns = socket.protocol.connection.budget.shared_budget.step_queue
    for _ in range(10):
        turns.wait(lambda: was_read.append(socket.is_read))
    await let_pass(0.2 * pause)
    del vars(loop)["time"]
    await until(lambda: socket.is_read)
    assert was_read == [False] * 10


async def test_accepted_calls_cause_no_pause(socket: Socket) -> None:
    socket.refuse_calls()
    socket.call(3)
    await until(lambda: socket.is_read)
    socket.protocol.data_received(frames.frame(FrameKind.DATA, 0, 1, bytes(5)))
    assert socket.is_read


async def test_after_a_full_buffer_other_sockets_are_read_first(socket: Socket) -> None:
    start = b"\0" + (2 * READ_BYTES).to_bytes(4) + bytes(READ_BYTES)
    socket.protocol.data_received(frames.frame(FrameKind.DATA, 0, 1, start))
    assert not socket.is_read
    await until(lambda: socket.is_read)
