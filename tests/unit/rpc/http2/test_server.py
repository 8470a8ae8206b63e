"""The server on real sockets: whoever breaks the rules, hangs or stops reading is closed, and nobody else."""

import asyncio
import gc
import gzip
import resource
import socket
from contextlib import AsyncExitStack
from typing import Any

import pytest
from hpack import Decoder
from hypothesis import given, settings
from hypothesis import strategies as st

from cacheservice.rpc import acceptor
from cacheservice.rpc.connection_pool import ConnectionPool
from cacheservice.rpc.http2 import frames, protocol, server
from cacheservice.rpc.http2.connection import MAX_TICKS
from cacheservice.rpc.http2.dispatch import ConnectionLimit, reserve_of
from cacheservice.rpc.http2.frames import PREFACE, ErrorCode, Flag, FrameKind, frame
from cacheservice.rpc.http2.headers import CallStatus, encode_headers, request_headers, trailers
from tests.effort import examples
from tests.loop_time import let_pass
from tests.unit.rpc.echo import MAX_MESSAGE_BYTES, METHOD, Echoes
from tests.unit.rpc.raw_client import (
    HELLO,
    Client,
    connected,
    echoes_fixture,  # noqa: F401
    port_fixture,  # noqa: F401
)
from tests.waiting import until


async def test_a_protocol_violation_closes_only_its_connection(
    echoes: Echoes, port: int, stack: AsyncExitStack
) -> None:
    bad, good = [await connected(stack, port) for _ in range(2)]
    for client in (bad, good):
        client.call()
        assert await client.echoes()
    bad.send(frame(FrameKind.PUSH_PROMISE, 0, 1, bytes(4)))
    assert b"PUSH_PROMISE" in await bad.heard(FrameKind.GOAWAY)
    assert await bad.is_closed()
    assert [len(call.ends) for call in echoes.calls] == [1, 0]
    assert await good.echoes()
    assert await (await connected(stack, port)).heard(FrameKind.SETTINGS)


async def test_a_defect_costs_the_connection_and_is_logged(
    port: int, stack: AsyncExitStack, caplog: pytest.LogCaptureFixture
) -> None:
    bad, good = [await connected(stack, port) for _ in range(2)]
    for client in (bad, good):
        client.call()
        assert await client.echoes()
    bad.message(b"defect")
    assert await bad.is_closed()
    assert "ZeroDivisionError: secret" in caplog.text
    assert await good.echoes()


@settings(max_examples=examples(25))
@given(st.lists(st.binary(max_size=60), max_size=6), st.booleans())
def test_the_server_survives_arbitrary_bytes(parts: list[bytes], begins_well: bool) -> None:
    async def throw() -> None:
        made = Echoes()
        async with AsyncExitStack() as stack:
            stack.push_async_callback(made.close)
            port = made.listen()
            good = await connected(stack, port)
            good.call()
            bad = await connected(stack, port, HELLO if begins_well else b"")
            for part in parts:
                bad.send(frame(part[0] % 11, part[-1], 1, part) if part and begins_well else part)
            bad.writer.write_eof()
            assert await bad.is_closed()
            assert await good.echoes()
            await until(lambda: len(made._open) == 1)

    asyncio.run(throw())


@pytest.mark.parametrize(
    ("method", "more", "status"),
    [
        ("/other/Method", (), b"12"),
        (METHOD, (("grpc-encoding", "snappy"),), b"12"),
        (METHOD, (("grpc-timeout", "soon"),), b"13"),
    ],
)
async def test_calls_that_are_refused_and_nothing_is_kept_of_what_is_sent(
    echoes: Echoes, port: int, stack: AsyncExitStack, method: str, more: Any, status: bytes
) -> None:
    client = await connected(stack, port)
    client.call(1, method, *more)
    headers = dict(Decoder().decode(await client.heard(FrameKind.HEADERS), raw=True))
    assert headers[b":status"] == b"200"
    assert headers[b"grpc-status"] == status
    assert await client.heard(FrameKind.RST_STREAM) == bytes(4)
    client.send(frame(FrameKind.DATA, 0, 1, bytes([0, 0, 255, 255, 255]) + bytes(1_000)) * 10)
    client.call(3)
    client.message(b"echo", 3)
    assert (await client.heard(FrameKind.DATA))[5:] == b"echo"
    assert len(echoes.calls) == 1
    assert [stream.id for each in echoes._open for stream in each.connection.streams] == [3]


async def test_a_request_that_is_no_grpc_call_is_served_as_http(port: int, stack: AsyncExitStack) -> None:
    client = await connected(stack, port)
    headers = [(":method", "GET"), (":scheme", "http"), (":path", "/"), (":authority", "localhost")]
    flags = Flag.END_HEADERS | Flag.END_STREAM
    client.send(frame(FrameKind.HEADERS, flags, 1, client.encoder.encode(headers)))
    told = dict(Decoder().decode(await client.heard(FrameKind.HEADERS), raw=True))
    assert told == {b":status": b"415"}
    client.call(3)
    client.message(b"echo", 3)
    assert (await client.heard(FrameKind.DATA))[5:] == b"echo"


async def test_messages_may_be_compressed(port: int, stack: AsyncExitStack) -> None:
    client = await connected(stack, port)
    client.call(1, METHOD, ("grpc-encoding", "gzip"))
    small = gzip.compress(b"a" * 1_000)
    client.send(frame(FrameKind.DATA, 0, 1, b"\1" + len(small).to_bytes(4) + small))
    assert (await client.heard(FrameKind.DATA))[5:] == b"a" * 1_000
    assert await client.echoes()


@pytest.mark.parametrize(
    ("encoding", "content", "status", "why"),
    [
        ("identity", gzip.compress(b"x"), b"13", "without a grpc-encoding"),
        ("gzip", b"what is this?", b"13", "invalid gzip"),
        ("gzip", gzip.compress(b"x" * 1_000)[:-5], b"13", "its end is missing"),
        ("gzip", None, b"8", "a message of more than"),
    ],
    ids=["no encoding", "no gzip", "cut off", "too large"],
)
async def test_a_message_that_cannot_be_decompressed_ends_only_its_call(
    port: int, stack: AsyncExitStack, encoding: str, content: bytes | None, status: bytes, why: str
) -> None:
    content = content or gzip.compress(bytes(MAX_MESSAGE_BYTES + 1))
    client = await connected(stack, port)
    for number in (1, 3):
        client.call(number, METHOD, ("grpc-encoding", encoding))
        await client.heard(FrameKind.HEADERS)
    client.send(frame(FrameKind.DATA, 0, 1, b"\1" + len(content).to_bytes(4) + content[:16_000]))
    for start in range(16_000, len(content), 16_000):
        client.send(frame(FrameKind.DATA, 0, 1, content[start : start + 16_000]))
    headers = dict(Decoder().decode(await client.heard(FrameKind.HEADERS), raw=True))
    assert headers[b"grpc-status"] == status
    assert why in headers[b"grpc-message"].decode()
    client.message(b"echo", 3)
    assert (await client.heard(FrameKind.DATA))[5:] == b"echo"


async def pinged(client: Client) -> bytes:
    """Is silent until the server asks whether it is still there; the payload of that PING."""
    assert await client.is_read()
    for _ in range(2):
        await let_pass(protocol.KEEPALIVE_SECONDS)
    return await client.heard(FrameKind.PING)


async def test_a_connection_that_has_no_call_yet_is_kept(
    port: int, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protocol, "MAX_AGE_SECONDS", 3_600.0)
    client = await connected(stack, port)
    for _ in range(3):
        client.send(frame(FrameKind.PING, Flag.ACK, 0, await pinged(client)))
    client.call()
    assert await client.echoes()


@pytest.mark.parametrize("watches_health", [False, True])
async def test_a_client_that_is_frozen_between_calls_is_kept_for_minutes(
    port: int, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch, watches_health: bool
) -> None:
    thawed, gone = await connected(stack, port), await connected(stack, port)
    for client in (thawed, gone):
        if watches_health:
            monkeypatch.setattr(protocol, "_HEALTH_WATCH", METHOD)
            client.call()
        assert await client.is_read()
    for _ in range(20):  # Beyond the connection's maximum age.
        await let_pass(protocol.KEEPALIVE_SECONDS)
    thawed.call(3)
    thawed.message(b"echo", 3)
    assert (await thawed.heard(FrameKind.DATA))[5:] == b"echo"
    await let_pass(protocol.IDLE_PING_TIMEOUT_SECONDS)
    assert await gone.is_closed()


async def test_a_full_server_does_not_wait_for_a_frozen_client(stack: AsyncExitStack) -> None:
    made = Echoes(limit=ConnectionLimit(1, (), b""))
    stack.push_async_callback(made.close)
    client = await connected(stack, made.listen())
    assert await pinged(client)
    await let_pass(protocol.PING_TIMEOUT_SECONDS)
    assert await client.is_closed()


async def test_a_bounded_number_of_peers_is_outside_the_limit_until_they_call_as_clients(
    stack: AsyncExitStack,
) -> None:
    made, pool = (
        Echoes(limit=ConnectionLimit(5, (METHOD,), b"", peer_paths=(METHOD,))),
        ConnectionPool(),
    )
    stack.push_async_callback(made.close)
    made.share(pool)
    port, pool.max_peers = made.listen(), 2
    clients = [await connected(stack, port) for _ in range(3)]
    for client in clients:
        client.call()
        assert await client.echoes()
    assert (made.count_peers(), made.count_admitted()) == (2, 1)
    clients[0].call(3, "/other/Method")
    clients[0].call(5)
    assert await clients[0].echoes()
    assert (made.count_peers(), made.count_admitted()) == (1, 2)


async def test_clients_are_asked_to_connect_anew_in_time(
    port: int, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protocol, "MAX_AGE_SECONDS", 0)
    monkeypatch.setattr(protocol, "AGE_JITTER_SECONDS", 1)
    calling, idle = await connected(stack, port), await connected(stack, port)
    calling.call()
    assert await calling.echoes()
    assert await idle.is_read()
    await let_pass(protocol.KEEPALIVE_SECONDS)
    for client in (calling, idle):
        assert (await client.heard(FrameKind.GOAWAY))[4:8] == bytes(4)
    idle.send(frame(FrameKind.PING, Flag.ACK, 0, await idle.heard(FrameKind.PING)))
    assert await idle.is_read()
    for _ in range(2):
        await let_pass(protocol.KEEPALIVE_SECONDS)
        assert await calling.echoes()
    assert await idle.is_closed()


@pytest.mark.parametrize("hello", [b"", PREFACE[:5]])
async def test_a_connection_without_a_preface_is_closed(
    port: int, stack: AsyncExitStack, hello: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protocol, "KEEPALIVE_SECONDS", 0.05)
    assert await (await connected(stack, port, hello)).is_closed()


async def test_a_caller_that_hangs_is_given_up(echoes: Echoes, port: int, stack: AsyncExitStack) -> None:
    client = await connected(stack, port)
    client.call()
    assert await pinged(client)
    await let_pass(protocol.PING_TIMEOUT_SECONDS)
    assert await client.is_closed()
    [call] = echoes.calls
    assert call.ends[0].reason == "the peer did not respond to a PING"


async def test_a_caller_that_answers_is_kept(
    port: int, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protocol, "MAX_AGE_SECONDS", 3_600.0)
    client = await connected(stack, port)
    client.call()
    for _ in range(3):
        client.send(frame(FrameKind.PING, Flag.ACK, 0, await pinged(client)))
    assert await client.echoes()


def narrow(port: int) -> socket.socket:
    """Whoever writes to it is soon behind."""
    made = socket.socket()
    made.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    made.connect(("127.0.0.1", port))
    return made


async def test_a_client_that_reads_nothing_is_still_closed(
    echoes: Echoes, port: int, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Although what was sent has not left; its call ends at once."""
    monkeypatch.setattr(protocol, "CLOSE_SECONDS", 60.0)
    reader, writer = await asyncio.open_connection(sock=narrow(port), limit=1_000)
    stack.callback(writer.close)
    client = Client(reader, writer)
    client.send(HELLO + frames.window_update(0, 2**30))
    client.send(frames.settings({frames.Setting.INITIAL_WINDOW_SIZE: 2**30}))
    client.call()
    for _ in range(2_000):
        client.message(bytes(16_000))
        await writer.drain()
    await until(lambda: echoes.calls and echoes.calls[0].received == 2_000)
    [connection] = [each.connection for each in echoes._open]
    assert connection.is_paused
    client.send(frame(FrameKind.PUSH_PROMISE, 0, 1, bytes(4)))
    await until(lambda: echoes.calls[0].ends)
    assert echoes._open
    await let_pass(protocol.CLOSE_SECONDS)
    await until(lambda: not echoes._open)


@pytest.mark.slow
async def test_the_server_closes_promptly_with_any_clients_connected(
    echoes: Echoes, port: int, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protocol, "CLOSE_SECONDS", 0.1)
    silent = await connected(stack, port, b"")
    calling = await connected(stack, port)
    calling.call()
    assert await calling.echoes()
    accepted = len(echoes._open)
    late = await connected(stack, port)
    async with asyncio.timeout(20):
        await echoes.close()
    assert accepted == 2
    for client in (silent, calling, late):
        assert await client.is_closed()
    assert not echoes._open
    with pytest.raises(ConnectionError):
        await asyncio.open_connection("127.0.0.1", port)


@pytest.mark.slow
async def test_closing_the_server_closes_connections_that_are_being_accepted() -> None:
    async def close_after(turns: int) -> None:
        made = Echoes()
        with socket.create_connection(("127.0.0.1", made.listen())) as caller:
            for _ in range(turns):
                await asyncio.sleep(0)
            await made.close()
            assert not made._open
            assert not made._handshakes
            caller.settimeout(20)
            with caller.makefile("rb") as reader:
                heard = reader.read()  # Raises if the connection is reset, or stays open.
            assert frames.goaway(0, ErrorCode.NO_ERROR) in heard

    await asyncio.gather(*map(close_after, range(6)))
    gc.collect()


async def test_without_files_to_spare_it_accepts_later(
    port: int, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(acceptor, "ACCEPT_PAUSE_SECONDS", 0.05)
    waiting = stack.enter_context(socket.socket())
    most, ever = resource.getrlimit(resource.RLIMIT_NOFILE)
    stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (most, ever))
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, ever))
    waiting.connect(("127.0.0.1", port))
    await until(lambda: "cannot accept a connection: [Errno 24]" in caplog.text)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, ever))
    waiting.setblocking(False)
    async with asyncio.timeout(20):
        assert await asyncio.get_running_loop().sock_recv(waiting, 9)


async def test_a_port_that_is_taken(port: int) -> None:
    with pytest.raises(OSError, match="Address already in use"):
        Echoes().bind("127.0.0.1", port)


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0", "::", "localhost"])
async def test_the_server_is_reachable_on_each_kind_of_host(
    echoes: Echoes, stack: AsyncExitStack, host: str
) -> None:
    """All of IPv6 is all of IPv4, too."""
    client = await connected(stack, echoes.listen(host))
    client.call()
    assert await client.echoes()


async def test_beyond_the_limit_only_certain_calls_are_accepted(
    stack: AsyncExitStack, caplog: pytest.LogCaptureFixture
) -> None:
    """And whoever has waited longest gets the next place."""
    made = Echoes(limit=ConnectionLimit(2, ("/other.Service/",), trailers(CallStatus(8, "full"))))
    stack.push_async_callback(made.close)
    port = made.listen()
    first, second, third = [await connected(stack, port) for _ in range(3)]
    await until(lambda: len(made._open) == 3)
    for client in (first, second):
        client.call()
        assert await client.echoes()
    third.call()
    assert (await third.heard(FrameKind.HEADERS)).endswith(trailers(CallStatus(8, "full")))
    assert caplog.text.count("2 clients are connected, which is the limit") == 1
    first.writer.close()
    await until(lambda: not made._over_limit)
    third.call(3)
    third.message(b"now", 3)
    assert await third.heard(FrameKind.DATA)


async def test_a_connection_beyond_all_limits_is_told_of_its_rejection(stack: AsyncExitStack) -> None:
    """A call that is accepted in any case keeps its connection, and so does the latest that has come."""
    limit = ConnectionLimit(1, (METHOD,), b"")
    made = Echoes(limit=limit)
    stack.push_async_callback(made.close)
    port = made.listen()
    clients = [await connected(stack, port) for _ in range(2)]
    clients[1].call()
    assert await clients[1].echoes()
    clients += [await connected(stack, port) for _ in range(reserve_of(limit.max_connections))]
    assert (await clients[2].heard(FrameKind.GOAWAY))[4:8] == ErrorCode.ENHANCE_YOUR_CALM.to_bytes(4)
    assert await clients[2].is_closed()
    clients[-1].call()
    assert await clients[-1].echoes()
    assert await clients[1].echoes()


async def test_lack_of_memory_rejects_idle_connections_but_no_peer(stack: AsyncExitStack) -> None:
    made, pool = Echoes(limit=ConnectionLimit(100, (METHOD,), b"")), ConnectionPool()
    stack.push_async_callback(made.close)
    made.share(pool)
    pool.resize(1)
    port, peers = made.listen(), []
    for _ in range(2 * reserve_of(1)):
        peers.append(await connected(stack, port))
        peers[-1].call()
        assert await peers[-1].echoes()
    idle = [await connected(stack, port) for _ in range(reserve_of(1) + 1)]
    assert await idle[0].heard(FrameKind.GOAWAY)
    assert all([await peer.echoes() for peer in peers])


async def test_a_rejected_connection_frees_its_place_only_once(
    stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    """None of these clients closes its connection, and none gets the place of another."""
    monkeypatch.setattr(protocol, "CLOSE_SECONDS", 60.0)
    limit = ConnectionLimit(1, (), b"")
    made = Echoes(limit=limit)
    stack.push_async_callback(made.close)
    port = made.listen()
    most = limit.max_connections + reserve_of(limit.max_connections) + server.MAX_REJECTED
    clients = []
    for _ in range(2 * most):
        clients.append(await connected(stack, port))
        await clients[-1].heard(FrameKind.SETTINGS)
    await until(lambda: len(made._open) <= most)
    clients[0].writer.close()
    await until(lambda: len(made._over_limit) < reserve_of(limit.max_connections))
    oldest = clients[-reserve_of(limit.max_connections)]
    oldest.call()
    assert await oldest.echoes()


async def test_closing_again_does_not_put_off_the_end(
    echoes: Echoes, port: int, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protocol, "CLOSE_SECONDS", 600.0)
    assert await (await connected(stack, port)).is_read()
    [closing] = echoes._open
    for _ in range(2):
        closing.close()
        await let_pass(protocol.CLOSE_SECONDS / 2)
    await until(lambda: not echoes._open)


async def test_a_client_that_never_finishes_its_headers_is_closed(
    echoes: Echoes, port: int, stack: AsyncExitStack
) -> None:
    client = await connected(stack, port)
    client.call()
    assert await client.echoes()
    [slow] = echoes._open
    slow.data_received(frame(FrameKind.HEADERS, 0, 3))
    for _ in range(MAX_TICKS + 1):
        slow.data_received(frame(FrameKind.CONTINUATION, 0, 3))
        await let_pass(protocol.KEEPALIVE_SECONDS)
    assert await client.is_closed()
    assert echoes.calls[0].ends[0].reason == "the peer does not finish its headers"


@pytest.mark.parametrize("size", [10, protocol.HEADER_WORK])
async def test_a_client_that_sends_many_new_headers_lets_others_be_read_first(
    echoes: Echoes, port: int, stack: AsyncExitStack, size: int
) -> None:
    client = await connected(stack, port)
    client.call()
    assert await client.echoes()
    [busy] = echoes._open
    assert busy._transport is not None
    head = encode_headers([*request_headers(METHOD, "node", is_tls=False), ("padding", "x" * size)])
    busy.data_received(frame(FrameKind.HEADERS, Flag.END_HEADERS, 3, head))
    assert busy._transport.is_reading() is (size < protocol.HEADER_WORK)
    assert await client.echoes()


async def test_a_client_that_is_still_sending_receives_the_final_frames(
    echoes: Echoes,
    port: int,
    stack: AsyncExitStack,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("cacheservice.rpc.http2.protocol.CLOSE_SECONDS", 60.0)
    client = await connected(stack, port)
    client.call()
    assert await client.echoes()
    [protocol] = echoes._open
    protocol.reject("there is no place")
    client.send(frame(FrameKind.PING, 0, 0, bytes(8)))
    for _ in range(200):
        client.message(bytes(16_000))
        await asyncio.sleep(0)
        await client.writer.drain()
    assert (await client.heard(FrameKind.GOAWAY)).endswith(b"there is no place")
    assert await client.is_closed()
    assert not caplog.records
