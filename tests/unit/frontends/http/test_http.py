"""The HTTP port, with clients that mean well and others."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing, suppress

import pytest

from cacheservice.frontends.http import server as http
from cacheservice.frontends.http.server import MAX_CONNECTIONS, MAX_HEAD_BYTES, HttpServer, Response
from tests.loop_time import let_pass
from tests.unit.server.telemetry.fetching import fetch
from tests.waiting import until

LARGE = b"x" * (64 << 20)


async def _small(_: str) -> Response:
    return Response(b"small\n")


async def _large(_: str) -> Response:
    return Response(LARGE)


async def _echo(query: str) -> Response:
    return Response(query.encode())


async def _broken(_: str) -> Response:
    raise ValueError("a secret")


@pytest.fixture
async def server() -> AsyncIterator[HttpServer]:
    server = HttpServer({"/small": _small, "/large": _large, "/echo": _echo, "/broken": _broken})
    yield server
    await server.close()


@pytest.fixture
async def port(server: HttpServer) -> int:
    port = server.bind("127.0.0.1", 0)
    server.start()
    return port


async def exchanged(port: int, sent: bytes) -> bytes:
    """All that the server answers before it closes the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with closing(writer):
        writer.write(sent)
        return await reader.read()


@pytest.mark.slow
async def test_pages_are_found_by_their_path(port: int) -> None:
    assert await fetch(port, "/small?query") == (200, "text/plain; charset=utf-8", "small\n")
    assert (await fetch(port, "/large")).text == LARGE.decode()
    assert await fetch(port, "/small", "HEAD") == (200, "text/plain; charset=utf-8", "")
    missing = await fetch(port, "/other")
    assert (missing.status, missing.text) == (404, "available paths: /small, /large, /echo, /broken\n")
    assert (await fetch(port, "/small", "DELETE")).status == 405


@pytest.mark.parametrize(("path", "query"), [("/echo", ""), ("/echo?key=a%20b?c", "key=a%20b?c")])
async def test_a_page_gets_the_query_as_it_was_sent(port: int, path: str, query: str) -> None:
    assert (await fetch(port, path)).text == query


async def test_a_defect_is_logged_and_not_told(port: int, caplog: pytest.LogCaptureFixture) -> None:
    answer = await fetch(port, "/broken")
    assert (answer.status, "secret" in answer.text) == (500, False)
    assert "a secret" in caplog.text


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n", b"400"),
        (b"GET /small HTTP/1.1\r\n\r\n", b"400"),
        (b"GET /" + b"a" * MAX_HEAD_BYTES + b" HTTP/1.1\r\n", b"431"),
    ],
)
async def test_a_malformed_request_is_refused(port: int, sent: bytes, status: bytes) -> None:
    answer = await exchanged(port, sent)
    assert answer.split(b" ")[:2] == [b"HTTP/1.1", status]


async def answered(port: int, sent: bytes) -> bool:
    """Whether there is any answer before the server ends the connection."""
    try:
        return await exchanged(port, sent) != b""
    except ConnectionResetError:
        return False


async def test_a_client_that_sends_slowly_is_cut_off(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "SECONDS", 0.2)
    assert not await answered(port, b"GET /small HT")


@pytest.mark.slow
async def test_a_client_that_reads_slowly_is_cut_off_and_disturbs_nobody(
    server: HttpServer, port: int, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http, "SECONDS", 600)
    reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=1)
    stack.callback(writer.close)
    writer.write(b"GET /large HTTP/1.1\r\nhost: n1\r\n\r\n")
    await reader.readexactly(1)
    assert (await fetch(port, "/small")).status == 200
    await let_pass(600)
    await until(lambda: not server.connections)
    with pytest.raises((ConnectionResetError, asyncio.IncompleteReadError)):
        await reader.readexactly(len(LARGE))


async def test_a_new_connection_replaces_the_oldest_of_too_many(
    server: HttpServer, port: int, stack: AsyncExitStack
) -> None:
    """So nobody keeps a probe out by opening connections and sending nothing."""
    readers = []
    for _ in range(2 * MAX_CONNECTIONS):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        stack.callback(writer.close)
        readers.append(reader)
    assert await answered(port, b"GET /small HTTP/1.1\r\nhost: n1\r\n\r\n")
    assert server.connections <= MAX_CONNECTIONS
    for reader in readers[:MAX_CONNECTIONS]:
        with suppress(ConnectionResetError):
            assert await reader.read() == b""
    assert not readers[-1].at_eof()


async def test_a_server_that_never_started_frees_its_port() -> None:
    for _ in range(2):
        server = HttpServer({})
        port = server.bind("127.0.0.1", 0)
        await server.close()
        again = HttpServer({})
        assert again.bind("127.0.0.1", port) == port
        await again.close()


@pytest.mark.parametrize("iterations", range(6))
async def test_closing_ends_a_connection_that_is_just_being_accepted(iterations: int) -> None:
    server = HttpServer({})
    port = server.bind("127.0.0.1", 0)
    server.start()
    with socket.create_connection(("127.0.0.1", port), timeout=10) as probe:
        for _ in range(iterations):
            await asyncio.sleep(0)
        await server.close()
        with suppress(ConnectionResetError):
            assert probe.recv(1) == b""
