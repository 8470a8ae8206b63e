"""Single calls over connections that come and go."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from typing import Any

import grpc
import pytest

from cacheservice.rpc.http2 import protocol
from cacheservice.rpc.http2.calls import CallFailed, ConnectFailed
from cacheservice.rpc.http2.channel import MAX_WAITING, Channel, Connector
from cacheservice.rpc.http2.connection import Stream
from cacheservice.rpc.http2.headers import DEADLINE_EXCEEDED, END, UNAVAILABLE, CallStatus, trailers
from cacheservice.rpc.http2.receiver import End
from cacheservice.rpc.http2.server import Server
from cacheservice.testing.relay import Relay
from tests.loop_time import let_pass
from tests.unit.rpc.echo import MAX_MESSAGE_BYTES
from tests.waiting import until

METHOD = "/test.Test/Ask"


class Asked:
    """A call that is answered when the test says so."""

    def __init__(self, call: Stream) -> None:
        self.call = call
        self.request = b""
        self.has_ended = False

    def headers_received(self, headers: dict[str, str]) -> None: ...

    def message_received(self, message: bytes) -> None:
        self.request = message

    def sending_ended(self) -> None:
        if self.request.startswith(b"echo"):
            self.call.send_response(self.request, END)

    def stream_ended(self, end: End) -> None:
        self.has_ended = True

    def writable(self) -> None: ...


class Answering(Server):
    """Answers what begins with "echo" at once."""

    def __init__(self, port: int = 0) -> None:
        self.calls: list[Asked] = []
        super().__init__({METHOD: self._begin}, MAX_MESSAGE_BYTES)
        self.port = self.bind("127.0.0.1", port)
        self.start()

    @property
    def connections(self) -> int:
        return len(self._open)

    def _begin(self, call: Stream) -> Asked:
        self.calls.append(Asked(call))
        return self.calls[-1]


@pytest.fixture(autouse=True)
def _has_time_to_connect(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.rpc.http2.channel.CONNECT_SECONDS", 20.0)


@pytest.fixture
async def server(stack: AsyncExitStack) -> Answering:
    made = Answering()
    stack.push_async_callback(made.close)
    return made


@pytest.fixture
async def channel(server: Answering) -> AsyncIterator[Channel]:
    made = channel_to(server.port)
    yield made
    await made.close()


def channel_to(port: int) -> Channel:
    return Channel(f"127.0.0.1:{port}", Connector(MAX_MESSAGE_BYTES))


def asking(channel: Channel) -> Callable[..., Any]:
    return channel.unary_unary(METHOD, bytes, bytes)


def streaming(channel: Channel) -> Callable[..., Any]:
    return channel.unary_stream(METHOD, bytes, bytes)


@pytest.mark.parametrize("size", [0, 10_000, 100_000, 5_000_000])
async def test_requests_of_all_sizes_are_served(channel: Channel, size: int) -> None:
    request = b"echo" + bytes(size)
    answers = await asyncio.gather(*(asking(channel)(request, timeout=60) for _ in range(3)))
    assert answers == [request] * 3


async def test_calls_share_a_connection_that_stays_open(server: Answering, channel: Channel) -> None:
    ask = asking(channel)
    await asyncio.gather(*(ask(b"echo") for _ in range(50)))
    for _ in range(2):
        await let_pass(protocol.KEEPALIVE_SECONDS)
    await ask(b"echo")
    assert server.connections == 1


async def test_an_error_has_its_status(server: Answering, channel: Channel) -> None:
    call = asyncio.create_task(asking(channel)(b"wait"))
    await until(lambda: server.calls and server.calls[0].request)
    server.calls[0].call.finish(trailers(CallStatus(9, "not so", b"details")))
    with pytest.raises(CallFailed, match="not so") as caught:
        await call
    assert (caught.value.status, caught.value.maybe_executed) == ((9, "not so", b"details"), True)


async def test_a_late_answer_is_not_waited_for(server: Answering, channel: Channel) -> None:
    connection = await channel.connect()
    with pytest.raises(CallFailed) as caught:
        await asking(channel)(b"wait", timeout=0.05)
    assert caught.value.status.code == DEADLINE_EXCEEDED
    await until(lambda: connection.accepts_calls and server.calls[0].has_ended)
    assert 0 < server.calls[0].call.block.timeout <= 0.05
    assert await asking(channel)(b"echo") == b"echo"
    assert server.connections == 1


async def test_a_caller_that_stops_waiting_ends_the_call(server: Answering, channel: Channel) -> None:
    call = asyncio.create_task(asking(channel)(b"wait"))
    await until(lambda: server.calls and server.calls[0].request)
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    await until(lambda: server.calls[0].has_ended)


async def test_a_connection_that_swallows_everything_is_replaced(
    server: Answering, stack: AsyncExitStack
) -> None:
    """As behind a firewall that has forgotten it: no error ever comes."""
    relay = await Relay.start(server.port, stack)
    channel = channel_to(relay.port)
    stack.push_async_callback(channel.close)
    ask = asking(channel)
    assert await ask(b"echo") == b"echo"
    relay.swallows = True
    with pytest.raises(CallFailed):
        await ask(b"echo", timeout=0.05)
    relay.swallows = False
    assert await ask(b"echo", timeout=10) == b"echo"
    assert relay.connections == 2


async def test_nothing_was_sent_where_nobody_listens(server: Answering) -> None:
    port = server.port
    await server.close()
    with pytest.raises(ConnectFailed, match="Connection refused") as caught:
        await asking(channel_to(port))(b"echo")
    assert (caught.value.status.code, caught.value.maybe_executed) == (UNAVAILABLE, False)


async def test_a_timeout_while_connecting_is_reported_as_not_executed(stack: AsyncExitStack) -> None:
    async def says_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    silent = await asyncio.start_server(says_nothing, "127.0.0.1", 0)
    stack.callback(silent.close)
    channel = channel_to(silent.sockets[0].getsockname()[1])
    stack.push_async_callback(channel.close)
    with pytest.raises(ConnectFailed, match="no response within") as caught:
        await asking(channel)(b"echo", timeout=0.05)
    assert (caught.value.status.code, caught.value.maybe_executed) == (DEADLINE_EXCEEDED, False)


async def test_a_server_that_restarts_is_found_again(server: Answering, channel: Channel) -> None:
    ask = asking(channel)
    await ask(b"echo")
    call = asyncio.create_task(ask(b"wait"))
    await until(lambda: len(server.calls) == 2 and server.calls[1].request)
    await server.close()
    with pytest.raises(CallFailed) as caught:
        await call
    assert caught.value.maybe_executed
    again = Answering(server.port)
    try:
        assert await ask(b"echo") == b"echo"
    finally:
        await again.close()


async def test_calls_go_elsewhere_when_the_server_wants_to_end_a_connection(
    server: Answering, channel: Channel
) -> None:
    ask = asking(channel)
    old = asyncio.create_task(ask(b"wait"))
    await until(lambda: server.calls and server.calls[0].request)
    for each in list(server._open):
        each.connection.go_away()
    await until(lambda: channel._current is not None and not channel._current.accepts_calls)
    assert await ask(b"echo") == b"echo"
    assert server.connections == 2
    server.calls[0].call.send_response(b"late", END)
    assert await old == b"late"


async def test_a_server_that_takes_few_calls_gets_more_connections(stack: AsyncExitStack) -> None:
    """Proxies allow a hundred, for example."""

    class Method(grpc.GenericRpcHandler):
        def service(self, details: Any) -> Any:
            return grpc.unary_unary_rpc_method_handler(answer)

    waiting = 0
    may_respond = asyncio.Event()

    async def answer(request: bytes, _: Any) -> bytes:
        nonlocal waiting
        waiting += 1
        await may_respond.wait()
        return request

    server = grpc.aio.server(options=[("grpc.max_concurrent_streams", 10)])
    server.add_generic_rpc_handlers((Method(),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    stack.push_async_callback(server.stop, 0)
    channel = channel_to(port)
    stack.push_async_callback(channel.close)
    await channel.connect()
    calls = [asyncio.create_task(asking(channel)(b"%d" % number, timeout=60)) for number in range(25)]
    await until(lambda: waiting == 25)
    may_respond.set()
    assert await asyncio.gather(*calls) == [b"%d" % number for number in range(25)]
    assert len(channel._open) == 3
    for _ in range(3):
        again = (asking(channel)(b"again", timeout=60) for _ in range(25))
        # For a moment, grpcio counts calls that it has already answered, and may refuse others.
        await asyncio.gather(*again, return_exceptions=True)
    assert len(channel._open) == 3


async def test_a_slow_server_gets_no_connection_for_each_late_answer(
    server: Answering, channel: Channel
) -> None:
    for _ in range(10):
        await channel.connect()
        with pytest.raises(CallFailed, match="no response before the deadline"):
            await asking(channel)(b"wait", timeout=0.02)
    assert server.connections <= 2


async def test_an_idle_connection_gets_no_call_while_it_closes(channel: Channel) -> None:
    idle = await channel.connect()
    idle.stays_open = False
    idle._keepalive()
    assert await asking(channel)(b"echo") == b"echo"
    assert idle.closed.done()


async def test_responses_come_in_order_and_wait_for_their_reader(server: Answering, channel: Channel) -> None:
    """A reader that is slow makes the server wait, not the memory grow."""
    responses = streaming(channel)(b"all")
    reading = asyncio.create_task(anext(responses))
    await until(lambda: server.calls and server.calls[0].request)
    call = server.calls[0].call
    call.send_headers()
    sent = [number.to_bytes(4) + bytes(60_000) for number in range(3 * MAX_WAITING)]
    for message in sent:
        call.send(message)
    call.finish(trailers(CallStatus(0)))
    assert await reading == sent[0]
    assert len(responses._messages) <= MAX_WAITING + 10
    assert [response async for response in responses] == sent[1:]


async def test_a_stream_ends_with_its_error(server: Answering, channel: Channel) -> None:
    responses = streaming(channel)(b"all")
    reading = asyncio.create_task(anext(responses))
    await until(lambda: server.calls and server.calls[0].request)
    server.calls[0].call.send_headers()
    server.calls[0].call.finish(trailers(CallStatus(7, "not for you")))
    with pytest.raises(CallFailed, match="not for you"):
        await reading
    responses.cancel()


async def test_closing_waits_for_calls(server: Answering, channel: Channel) -> None:
    patient = asyncio.create_task(asking(channel)(b"wait"))
    await until(lambda: server.calls and server.calls[0].request)
    closing = asyncio.create_task(channel.close(60))
    await asyncio.sleep(0)
    with pytest.raises(ConnectFailed, match="the client was closed"):
        await asking(channel)(b"echo")
    server.calls[0].call.send_response(b"done", END)
    await closing
    assert await patient == b"done"


async def test_closing_ends_calls(server: Answering, channel: Channel) -> None:
    call = asyncio.create_task(asking(channel)(b"wait"))
    responses = streaming(channel)(b"all")
    reading = asyncio.create_task(anext(responses))
    await until(lambda: len([each for each in server.calls if each.request]) == 2)
    await channel.close()
    for ended in (call, reading):
        with pytest.raises(CallFailed, match="the client was closed"):
            await ended


async def test_a_full_server_is_not_called_again_before_a_pause(
    stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.rpc.http2.channel.RECONNECT_PAUSE_SECONDS", 1_000.0)
    attempts: list[float] = []

    class FullOnce(Answering):
        def _opened(self, opened: protocol.Http2Protocol) -> None:
            super()._opened(opened)
            attempts.append(asyncio.get_running_loop().time())
            if len(attempts) == 1:
                self._reject(opened)

    server = FullOnce()
    stack.push_async_callback(server.close)
    channel = channel_to(server.port)
    stack.push_async_callback(channel.close)
    connecting = asyncio.create_task(channel.connect(10_000))
    await until(lambda: channel._retry_at or connecting.done())
    await let_pass(1_000)
    assert (await connecting).accepts_calls
    assert attempts[1] - attempts[0] >= 1_000
